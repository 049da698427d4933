//! `alluvium queue routes` and `queue take-over`.

use alluvium_client::failure::{Exit, Failure};
use clap::Args;
use hyper::Method;
use serde_json::Value;

use super::names::{self, VhostArgs};
use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs, text},
    terminal::{
        confirmation::Consent,
        error::CommandError,
        output::{Column, Report},
    },
};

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
    /// Replaces the queue's name with its stored one.
    async fn find_queue(&mut self, context: &Context) -> Result<(), Failure> {
        let vhost = self.vhost.vhost.as_deref();
        match &mut self.queue {
            Some(queue) => *queue = names::find(context, Some(&self.urls), queue, vhost).await?.stored,
            None if vhost.is_some() => {
                return Err(Failure::usage("--vhost", "--vhost needs the name of a queue"));
            }
            None => {}
        }
        Ok(())
    }

    async fn call(&self, api: &Api, method: Method, path: &str) -> Result<Vec<Value>, Failure> {
        let request = Request::new(method, path.to_owned())
            .with("queue", self.queue.as_ref())
            .with("user", self.of_user.as_ref())
            .with("kind", self.kind.as_ref())
            .with("suspended", Some(self.suspended));
        let mut response = api.call("routes", request).await?;
        let mut routes = response["routes"].as_array_mut().map(std::mem::take).unwrap_or_default();
        // A null leaves the column out.
        for route in routes.iter_mut().filter(|route| route["groups"].as_array().is_some_and(Vec::is_empty)) {
            route["groups"].take();
        }
        Ok(routes)
    }
}

#[derive(Args)]
pub(crate) struct TakeOverArgs {
    #[command(flatten)]
    routes: RoutesArgs,
    #[command(flatten)]
    consent: Consent,
}

async fn show_amqp_names(context: &Context, api: &Api, routes: &mut [Value]) {
    if !context.terminal.is_table() || routes.is_empty() {
        return;
    }

    let names = names::amqp_names(api).await;
    for route in routes {
        if let Some(amqp) = names.get(text(&route["queue"])) {
            route["queue"] = amqp.name.as_str().into();
            route["vhost"] = amqp.vhost.as_str().into();
        }
    }
}

pub(super) async fn list(context: &Context, mut routes: RoutesArgs) -> Result<Exit, CommandError> {
    routes.find_queue(context).await?;
    let api = Api::connect(context, &routes.urls).await?;
    let mut report =
        Report::new("queue routes", &[&COLUMNS[..], &[Column::left("SUSPENDED", "suspended")]].concat());
    let mut rows = routes.call(&api, Method::GET, "routes").await?;
    show_amqp_names(context, &api, &mut rows).await;
    for row in rows {
        report.row(row);
    }
    report.print(&context.terminal)
}

pub(super) async fn take_over(
    context: &Context,
    TakeOverArgs { mut routes, consent }: TakeOverArgs,
) -> Result<Exit, CommandError> {
    if routes.queue.is_none() && routes.of_user.is_none() {
        return Err(Failure::usage("routes", "name a queue, or a user with --of-user".to_owned()).into());
    }
    routes.find_queue(context).await?;
    let api = Api::connect(context, &routes.urls).await?;
    let mut rows = routes.call(&api, Method::GET, "routes").await?;
    let targets = rows.iter().map(|it| format!("{} to {}", it["source"], it["destination"])).collect();
    if consent.allows("Take over", targets, "route").await? {
        rows = routes.call(&api, Method::POST, "routes/take-over").await?;
    }
    show_amqp_names(context, &api, &mut rows).await;
    let mut report =
        Report::new("queue take-over", &[&COLUMNS[..], &[Column::left("RESULT", "result")]].concat());
    for mut row in rows {
        row["result"] = if consent.is_dry_run() { "would be taken over" } else { "taken over" }.into();
        report.row(row);
    }
    report.print(&context.terminal)
}
