//! Warns of the routes that `user delete` would suspend. A *route* is a rule by which the broker forwards messages with
//! its users' permissions, such as an AMQP binding.

use std::time::Duration;

use alluvium_api::forwarding::{Route, Routes};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs},
};
use alluvium_cli_terminal::{notice, output::count_of};
use alluvium_client::failure::Failure;
use hyper::Method;

/// The deletion does not wait longer for an HTTP port that cannot be reached from here.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_LISTED: usize = 20;

/// Warns of the routes that work on behalf of `users`, or says that they cannot be listed.
pub(super) async fn preview(context: &Context, urls: &UrlArgs, users: &[String]) {
    if users.is_empty() {
        return;
    }

    let reason = match tokio::time::timeout(LIST_TIMEOUT, routes_of(context, urls, users)).await {
        Ok(Ok(routes)) => return warn_of(&routes),
        Ok(Err(failure)) => failure.message,
        Err(_) => "the HTTP API does not respond".to_owned(),
    };
    notice::note(format!("cannot list the routes that the deletion would suspend: {reason}"));
}

async fn routes_of(context: &Context, urls: &UrlArgs, users: &[String]) -> Result<Vec<Route>, Failure> {
    let api = Api::connect(context, urls).await?;

    let mut routes = Vec::new();
    for user in users {
        let request = Request::new(Method::GET, "routes".to_owned()).with("user", Some(user));
        let listing: Routes = api.call_for("routes", request).await?;

        for route in listing.routes {
            // A route of several users is in the listing of each, so take it only from that of the first.
            let first_deleted = route.users.iter().find(|owner| users.contains(owner));
            if first_deleted == Some(user) {
                routes.push(route);
            }
        }
    }
    Ok(routes)
}

fn warn_of(routes: &[Route]) {
    if routes.is_empty() {
        return;
    }

    notice::warn(format!(
        "a route stops forwarding messages when its last user is deleted; this concerns {}:",
        count_of(routes.len(), "route")
    ));
    for route in routes.iter().take(MAX_LISTED) {
        notice::warn(describe(route));
    }
    if routes.len() > MAX_LISTED {
        notice::warn("'alluvium queue routes --of-user USER' lists the others");
    }
    notice::note("'alluvium queue take-over --of-user USER' keeps the routes working");
}

fn describe(Route { kind, source, destination, users, .. }: &Route) -> String {
    format!("{kind} route from '{source}' to '{destination}', of {}", users.join(", "))
}
