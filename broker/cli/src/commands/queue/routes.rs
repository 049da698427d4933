//! `alluvium queue routes` and `queue take-over`.
//!
//! A *route* is a rule by which the broker forwards messages, such as a binding or a dead-letter target. It works with
//! the permissions of the users who set it up, and is *suspended* while they lack one. Taking it over makes it depend
//! on the caller's permissions.

use std::collections::HashMap;

use alluvium_api::forwarding::{Route, Routes};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::failure::{Exit, Failure};
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use super::names::{self, VhostArgs};

const COLUMNS: [Column; 8] = [
    Column::left("SOURCE", "source"),
    Column::left("DESTINATION", "destination"),
    Column::left("KIND", "kind"),
    Column::left("QUEUE", "queue"),
    Column::left("VHOST", "vhost").optional(),
    Column::left("ROUTING-KEY", "routing_key").in_csv("routing_key"),
    Column::left("USERS", "users"),
    Column::left("GROUPS", "groups").optional(),
];

#[derive(Args)]
pub(crate) struct RoutesArgs {
    /// Only the dead-letter route and the bindings of this queue
    queue: Option<String>,
    /// Only the routes of this user
    #[arg(long, value_name = "USER")]
    of_user: Option<String>,
    /// Only the routes of this kind
    #[arg(long, value_parser = ["dead-letters", "binding", "alternate-exchange"])]
    kind: Option<String>,
    /// Only the routes whose users lack a permission
    #[arg(long)]
    suspended: bool,
    #[command(flatten)]
    vhost: VhostArgs,
    #[command(flatten)]
    urls: UrlArgs,
}

impl RoutesArgs {
    /// Replaces the queue's AMQP name with the name of its topic, by which the API knows it.
    async fn find_queue(&mut self, context: &Context) -> Result<(), Failure> {
        let vhost = self.vhost.name();
        match &mut self.queue {
            Some(queue) => *queue = names::find(context, Some(&self.urls), queue, vhost).await?.stored,
            None if vhost.is_some() => {
                return Err(Failure::usage("--vhost", "--vhost needs the name of a queue"));
            }
            None => {}
        }
        Ok(())
    }

    /// Sends a request with these filters, and returns the routes that match.
    async fn call(&self, api: &Api, method: Method, path: &str) -> Result<Vec<Route>, Failure> {
        let request = Request::new(method, path.to_owned())
            .with("queue", self.queue.as_ref())
            .with("user", self.of_user.as_ref())
            .with("kind", self.kind.as_ref())
            .with("suspended", Some(self.suspended));
        Ok(api.call_for::<Routes>("routes", request).await?.routes)
    }
}

#[derive(Args)]
pub(crate) struct TakeOverArgs {
    #[command(flatten)]
    routes: RoutesArgs,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn list(context: &Context, mut arguments: RoutesArgs) -> Result<Exit, CommandError> {
    arguments.find_queue(context).await?;
    let api = Api::connect(context, &arguments.urls).await?;
    let routes = arguments.call(&api, Method::GET, "routes").await?;

    let columns = [&COLUMNS[..], &[Column::left("SUSPENDED", "suspended")]].concat();
    let mut report = Report::new("queue routes", &columns);
    for row in rows(context, &api, &routes).await {
        report.row(row);
    }
    report.print(&context.terminal)
}

pub(super) async fn take_over(context: &Context, arguments: TakeOverArgs) -> Result<Exit, CommandError> {
    let TakeOverArgs { routes: mut selection, consent } = arguments;
    if selection.queue.is_none() && selection.of_user.is_none() {
        return Err(Failure::usage("routes", "name a queue, or a user with --of-user".to_owned()).into());
    }
    selection.find_queue(context).await?;
    let api = Api::connect(context, &selection.urls).await?;

    let mut routes = selection.call(&api, Method::GET, "routes").await?;
    let targets = routes
        .iter()
        .map(|route| format!("{} to {}", json!(route.source), json!(route.destination)))
        .collect();
    if consent.allows("Take over", targets, "route").await? {
        routes = selection.call(&api, Method::POST, "routes/take-over").await?;
    }

    let result = if consent.is_dry_run() { "would be taken over" } else { "taken over" };
    let columns = [&COLUMNS[..], &[Column::left("RESULT", "result")]].concat();
    let mut report = Report::new("queue take-over", &columns);
    for mut row in rows(context, &api, &routes).await {
        row["result"] = result.into();
        report.row(row);
    }
    report.print(&context.terminal)
}

/// A row for each route. In tables, AMQP queues have their AMQP names.
async fn rows(context: &Context, api: &Api, routes: &[Route]) -> Vec<Value> {
    let mut amqp_queues = HashMap::new();
    if context.terminal.is_table() && !routes.is_empty() {
        amqp_queues = names::amqp_queues(api).await;
    }

    let mut rows = Vec::new();
    for route in routes {
        let mut row = json!(route);
        // The column of the users' directory groups is left out if it is null in every row.
        if route.groups.is_empty() {
            row["groups"] = Value::Null;
        }
        if let Some(amqp) = route.queue.as_ref().and_then(|queue| amqp_queues.get(queue)) {
            row["queue"] = json!(amqp.name);
            row["vhost"] = json!(amqp.vhost);
        }
        rows.push(row);
    }
    rows
}
