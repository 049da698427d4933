//! `alluvium queue routes` and `queue take-over`.

use alluvium_client::failure::{Exit, Failure};
use clap::Args;
use hyper::Method;
use serde_json::Value;

use crate::{
    Context,
    confirmation::Consent,
    error::CommandError,
    http::{Api, Request, UrlArgs},
    output::{Column, Report},
};

const COLUMNS: [Column; 6] = [
    Column::left("SOURCE", "source"),
    Column::left("DESTINATION", "destination"),
    Column::left("KIND", "kind"),
    Column::left("QUEUE", "queue"),
    Column::left("ROUTING-KEY", "routing_key").in_csv("routing_key"),
    Column::left("USERS", "users"),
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
    urls: UrlArgs,
}

impl RoutesArgs {
    async fn call(&self, api: &Api, method: Method, path: &str) -> Result<Vec<Value>, Failure> {
        let request = Request::new(method, path.to_owned())
            .with("queue", self.queue.as_ref())
            .with("user", self.of_user.as_ref())
            .with("kind", self.kind.as_ref())
            .with("suspended", Some(self.suspended));
        Ok(api.call("routes", request).await?["routes"]
            .as_array_mut()
            .map(std::mem::take)
            .unwrap_or_default())
    }
}

#[derive(Args)]
pub(crate) struct TakeOverArgs {
    #[command(flatten)]
    routes: RoutesArgs,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn list(context: &Context, routes: RoutesArgs) -> Result<Exit, CommandError> {
    let api = Api::connect(context, &routes.urls).await?;
    let mut report =
        Report::new("queue routes", &[&COLUMNS[..], &[Column::left("SUSPENDED", "suspended")]].concat());
    for route in routes.call(&api, Method::GET, "routes").await? {
        report.row(route);
    }
    report.print(&context.terminal)
}

pub(super) async fn take_over(
    context: &Context,
    TakeOverArgs { routes, consent }: TakeOverArgs,
) -> Result<Exit, CommandError> {
    if routes.queue.is_none() && routes.of_user.is_none() {
        return Err(Failure::usage("routes", "name a queue, or a user with --of-user".to_owned()).into());
    }
    let api = Api::connect(context, &routes.urls).await?;
    let mut rows = routes.call(&api, Method::GET, "routes").await?;
    let targets = rows.iter().map(|it| format!("{} to {}", it["source"], it["destination"])).collect();
    if consent.allows("Take over", targets, "route").await? {
        rows = routes.call(&api, Method::POST, "routes/take-over").await?;
    }
    let mut report =
        Report::new("queue take-over", &[&COLUMNS[..], &[Column::left("RESULT", "result")]].concat());
    for mut row in rows {
        row["result"] = if consent.is_dry_run() { "would be taken over" } else { "taken over" }.into();
        report.row(row);
    }
    report.print(&context.terminal)
}
