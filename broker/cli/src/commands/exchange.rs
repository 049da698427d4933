//! `alluvium exchange`: lists AMQP's exchanges and bindings.

use alluvium_client::failure::{Exit, Failure};
use clap::Subcommand;
use hyper::Method;
use serde_json::Value;

use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs},
    terminal::{
        error::CommandError,
        output::{Column, OutputMode, Report},
    },
};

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

fn take_list(value: &mut Value, field: &str) -> Vec<Value> {
    value[field].as_array_mut().map(std::mem::take).unwrap_or_default()
}

pub(crate) async fn run(context: &Context, command: ExchangeCommand) -> Result<Exit, CommandError> {
    let (ExchangeCommand::List { urls } | ExchangeCommand::Bindings { urls, .. }) = &command;
    let request = Request::new(Method::GET, "exchanges".to_owned());
    let mut exchanges =
        take_list(&mut Api::connect(context, urls).await?.call("exchanges", request).await?, "exchanges");
    let ExchangeCommand::Bindings { exchange: wanted, .. } = &command else {
        let columns = [
            Column::left("EXCHANGE", "name"),
            Column::left("VHOST", "vhost"),
            Column::left("TYPE", "type"),
            Column::right("BINDINGS", "bindings"),
            Column::right("MESSAGES/S", "rate").in_csv("rate"),
            Column::left("ARGUMENTS", "arguments").wide(),
        ];
        let mut report = Report::new(command.name(), &columns);
        for mut exchange in exchanges {
            exchange["bindings"] = take_list(&mut exchange, "bindings").len().into();
            report.row(exchange);
        }
        return report.print(&context.terminal);
    };
    exchanges.retain(|it| wanted.as_ref().is_none_or(|name| it["name"] == **name));
    if let Some(name) = &wanted
        && exchanges.is_empty()
    {
        return Err(Failure::local(
            Exit::NotFound,
            "NOT_FOUND",
            &**name,
            format!("no exchange '{name}' is in use"),
        )
        .into());
    }
    let mut columns = vec![
        Column::left("EXCHANGE", "exchange"),
        Column::left("VHOST", "vhost"),
        Column::left("ROUTING-KEY", "routing_key").in_csv("routing_key"),
        Column::left("DESTINATION", "destination"),
        Column::left("TYPE", "destination_type").in_csv("destination_type"),
        Column::left("TOPIC", "topic"),
        Column::left("ARGUMENTS", "arguments").wide(),
    ];
    // Scripts depend on the number of CSV columns.
    if context.terminal.mode != OutputMode::Csv {
        columns.insert(columns.len() - 1, Column::right("MESSAGES/S", "rate"));
    }
    let mut report = Report::new(command.name(), &columns);
    for mut exchange in exchanges {
        for mut binding in take_list(&mut exchange, "bindings") {
            (binding["exchange"], binding["vhost"]) = (exchange["name"].clone(), exchange["vhost"].clone());
            report.row(binding);
        }
    }
    report.print(&context.terminal)
}
