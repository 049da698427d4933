//! Lists and takes over *routes*: the dead-letter settings, AMQP bindings and alternate exchanges by which the broker
//! forwards messages on a user's behalf. A route is suspended if its user was deleted or lacks a permission.

use alluvium_api::{
    UnknownFields,
    forwarding::{Route, Routes},
};
use alluvium_service::operations::queues::routes::{self as forwarding, RouteFilter, RouteKind};
use axum::Json;
use serde::Deserialize;

use crate::{Reply, User, openapi::routes, parameters::Query};

routes! {
    get "/v1/routes" => list_routes,
    post "/v1/routes/take-over" => take_over_routes,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct RouteParams {
    /// Only the dead-letter route and the bindings of this queue.
    queue: Option<String>,
    /// Only the routes of this user.
    user: Option<String>,
    /// Only `dead-letters`, `binding` or `alternate-exchange`.
    #[cfg_attr(feature = "openapi", param(value_type = Option<String>))]
    kind: Option<RouteKind>,
    /// If true, only the routes that are suspended.
    suspended: Option<bool>,
}

impl From<RouteParams> for RouteFilter {
    fn from(RouteParams { queue, user, kind, suspended }: RouteParams) -> Self {
        let user = user.map(|user| user.strip_prefix("User:").unwrap_or(&user).to_owned());
        Self { queue, user, kind, only_suspended: suspended.unwrap_or(false) }
    }
}

/// List the dead-letter routes, bindings and alternate exchanges that depend on a user's permissions
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/routes", params(RouteParams),
    responses((status = 200, body = Routes), (status = "default", body = crate::Failure))))]
async fn list_routes(user: User, Query(query): Query<RouteParams>) -> Reply<Routes> {
    let routes = forwarding::list(&user, query.into()).await?;
    Ok(Json(Routes { routes: routes.into_iter().map(route_body).collect() }))
}

/// Become the user of a queue's or a user's routes, which are returned as they were
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/routes/take-over", params(RouteParams),
    responses((status = 200, body = Routes), (status = "default", body = crate::Failure))))]
async fn take_over_routes(user: User, Query(query): Query<RouteParams>) -> Reply<Routes> {
    let routes = forwarding::take_over(&user, query.into()).await?;
    Ok(Json(Routes { routes: routes.into_iter().map(route_body).collect() }))
}

pub(crate) fn route_body(route: forwarding::Route) -> Route {
    let kind = match route.kind {
        RouteKind::DeadLetters => "dead-letters",
        RouteKind::Binding => "binding",
        RouteKind::AlternateExchange => "alternate-exchange",
    };
    Route {
        kind: kind.to_owned(),
        queue: route.queue,
        source: route.source,
        destination: route.destination,
        routing_key: route.routing_key,
        users: route.users,
        groups: route.groups,
        suspended: route.suspension,
        unknown: UnknownFields::new(),
    }
}
