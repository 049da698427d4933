//! `alluvium exchange`: lists AMQP's exchanges and bindings.

use alluvium_api::exchanges::{Exchange, Exchanges};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs},
};
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, OutputMode, Report},
};
use alluvium_client::failure::{Exit, Failure};
use clap::Subcommand;
use hyper::Method;
use serde_json::json;

/// List AMQP's exchanges and bindings
#[derive(Subcommand)]
pub(crate) enum ExchangeCommand {
    /// List exchanges with their numbers of bindings and messages per second
    List {
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// List the bindings of one exchange or of all, with their messages per second
    Bindings {
        /// The exchange, in any virtual host
        exchange: Option<String>,
        #[command(flatten)]
        urls: UrlArgs,
    },
}

impl ExchangeCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::List { .. } => "exchange list",
            Self::Bindings { .. } => "exchange bindings",
        }
    }
}

pub(crate) async fn run(context: &Context, command: ExchangeCommand) -> Result<Exit, CommandError> {
    let (ExchangeCommand::List { urls } | ExchangeCommand::Bindings { urls, .. }) = &command;
    let api = Api::connect(context, urls).await?;
    let Exchanges { mut exchanges } =
        api.call_for("exchanges", Request::new(Method::GET, "exchanges".to_owned())).await?;

    if let ExchangeCommand::Bindings { exchange: Some(name), .. } = &command {
        exchanges.retain(|exchange| exchange.name == *name);
        if exchanges.is_empty() {
            let message = format!("no exchange '{name}' is in use");
            return Err(Failure::local(Exit::NotFound, "NOT_FOUND", name.as_str(), message).into());
        }
    }

    let report = match command {
        ExchangeCommand::List { .. } => exchanges_report(command.name(), &exchanges),
        ExchangeCommand::Bindings { .. } => bindings_report(context, command.name(), &exchanges),
    };
    report.print(&context.terminal)
}

fn exchanges_report(title: &'static str, exchanges: &[Exchange]) -> Report {
    let columns = [
        Column::left("EXCHANGE", "name"),
        Column::left("VHOST", "vhost"),
        Column::left("TYPE", "type"),
        Column::right("BINDINGS", "bindings"),
        Column::right("MESSAGES/S", "rate").in_csv("rate"),
        Column::left("ARGUMENTS", "arguments").wide(),
    ];

    let mut report = Report::new(title, &columns);
    for exchange in exchanges {
        let mut row = json!(exchange);
        row["bindings"] = exchange.bindings.len().into();
        report.row(row);
    }
    report
}

fn bindings_report(context: &Context, title: &'static str, exchanges: &[Exchange]) -> Report {
    let mut columns = vec![
        Column::left("EXCHANGE", "exchange"),
        Column::left("VHOST", "vhost"),
        Column::left("ROUTING-KEY", "routing_key").in_csv("routing_key"),
        Column::left("DESTINATION", "destination"),
        Column::left("TYPE", "destination_type").in_csv("destination_type"),
        Column::left("TOPIC", "topic"),
    ];
    // CSV has no column for the rate, because scripts depend on its number of columns.
    if context.terminal.mode != OutputMode::Csv {
        columns.push(Column::right("MESSAGES/S", "rate"));
    }
    columns.push(Column::left("ARGUMENTS", "arguments").wide());

    let mut report = Report::new(title, &columns);
    for exchange in exchanges {
        for binding in &exchange.bindings {
            let mut row = json!(binding);
            row["exchange"] = json!(exchange.name);
            row["vhost"] = json!(exchange.vhost);
            report.row(row);
        }
    }
    report
}
