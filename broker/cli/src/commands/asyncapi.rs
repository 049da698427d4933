//! `alluvium asyncapi`: prints the cluster's AsyncAPI document.

use std::io::{self, Write};

use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs},
};
use alluvium_cli_terminal::error::CommandError;
use alluvium_client::failure::Exit;
use clap::Args;
use hyper::Method;

/// Describe topics, their schemas and their consumer groups as an AsyncAPI 3 document
#[derive(Args)]
pub(crate) struct AsyncapiArgs {
    /// Only the topics whose names begin with this
    prefix: Option<String>,
    #[command(flatten)]
    urls: UrlArgs,
}

pub(crate) async fn run(context: &Context, arguments: AsyncapiArgs) -> Result<Exit, CommandError> {
    let request = Request::new(Method::GET, "asyncapi.json".to_owned()).with("prefix", arguments.prefix);
    let document = Api::connect(context, &arguments.urls).await?.call("asyncapi", request).await?;

    writeln!(io::stdout().lock(), "{}", alluvium_formats::printable::json(&format!("{document:#}")))?;
    Ok(Exit::Success)
}
