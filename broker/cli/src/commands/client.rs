//! `alluvium client`: lists and closes client connections.

use alluvium_api::clients::{Client, Clients};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded},
};
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, OutputMode, Report},
};
use alluvium_client::failure::Exit;
use alluvium_config::reports::PROTOCOLS;
use alluvium_formats::time::Rfc3339;
use clap::Subcommand;
use hyper::Method;
use serde_json::{Value, json};

/// List and close the client connections of all protocols
#[derive(Subcommand)]
pub(crate) enum ClientCommand {
    /// List the connections of all nodes, with their rates and what they consume
    List {
        /// Only connections of this protocol
        #[arg(long, value_parser = PROTOCOLS)]
        protocol: Option<String>,
        /// Only connections of this user
        #[arg(long, value_name = "USER")]
        for_user: Option<String>,
        /// Only consumers of this queue, group, topic or MQTT topic filter
        #[arg(long, value_name = "NAME")]
        consumes: Option<String>,
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// Close connections; their clients may connect again
    Close {
        /// IDs from `client list`
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
        #[command(flatten)]
        urls: UrlArgs,
    },
}

impl ClientCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::List { .. } => "client list",
            Self::Close { .. } => "client close",
        }
    }
}

const COLUMNS: [Column; 11] = [
    Column::left("ID", "id"),
    Column::right("NODE", "node").wide(),
    Column::left("PROTOCOL", "protocol"),
    Column::left("USER", "user"),
    Column::left("ADDRESS", "address"),
    Column::left("CLIENT-ID", "client_id").in_csv("client_id"),
    Column::left("SOFTWARE", "software"),
    Column::left("CONNECTED", "connected").wide(),
    Column::right("BYTES-IN/S", "bytes_in_rate").in_csv("bytes_in_rate"),
    Column::right("BYTES-OUT/S", "bytes_out_rate").in_csv("bytes_out_rate"),
    Column::left("CONSUMES", "consumes"),
];

pub(crate) async fn run(context: &Context, command: ClientCommand) -> Result<Exit, CommandError> {
    let (ClientCommand::List { urls, .. } | ClientCommand::Close { urls, .. }) = &command;
    let api = Api::connect(context, urls).await?;
    let name = command.name();

    match command {
        ClientCommand::List { protocol, for_user, consumes, .. } => {
            let request = Request::new(Method::GET, "clients".to_owned())
                .with("protocol", protocol)
                .with("user", for_user)
                .with("consumes", consumes);
            print_listing(context, name, api.call_for("clients", request).await?)
        }
        ClientCommand::Close { ids, .. } => {
            let mut report = Report::new(name, &[Column::left("ID", "id"), Column::left("RESULT", "result")]);
            for id in ids {
                let request = Request::new(Method::DELETE, format!("clients/{}", encoded(&id)));
                match api.call(&id, request).await {
                    Ok(_) => report.row(json!({"id": id, "result": "closed"})),
                    Err(failure) => report.fail(failure),
                }
            }
            report.print(&context.terminal)
        }
    }
}

fn print_listing(context: &Context, name: &'static str, listing: Clients) -> Result<Exit, CommandError> {
    let terminal = &context.terminal;
    let is_json = matches!(terminal.mode, OutputMode::Json | OutputMode::Jsonl);

    let mut report = Report::new(name, &COLUMNS);
    for client in &listing.clients {
        report.row(if is_json { json!(client) } else { table_row(client) });
    }

    for node in listing.silent_nodes {
        terminal.warn(&format!("the connections of node {node} are missing: it did not respond"));
    }
    if listing.truncated {
        terminal.warn("the list is truncated: narrow it with --protocol, --for-user or --consumes");
    }
    report.print(terminal)
}

/// The client's fields, with its connection time and what it consumes as text.
fn table_row(client: &Client) -> Value {
    let mut row = json!(client);
    row["connected"] = Rfc3339(client.connected_ms).to_string().into();
    row["consumes"] =
        client.consumes.iter().map(|source| format!("{}:{}", source.kind, source.name)).collect();
    row
}
