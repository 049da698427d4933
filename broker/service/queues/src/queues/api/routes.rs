//! Lists the routes that forward messages on a user's behalf, and takes them over.
//!
//! A route is a queue's dead-letter destination, or an AMQP binding or alternate exchange. It forwards with the
//! permissions of its authors, the users who set it up, and is suspended while they lack one.

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER, audit, byte_rate},
    broker::BrokerInternals,
    caller::Caller,
    configs::{
        api::{self as configs, GROUP, authorize_changes},
        dead_letter_route::DeadLetterRoute,
        queue_policy::QueuePolicy,
    },
    error::ServiceError,
};
use replication::metadata::access::{
    Quota,
    acl::{Operation::Describe, ResourceType::Group},
};

pub use crate::queues::routes::{Route, RouteFilter, RouteKind};
use crate::queues::{owner::owners, routes::find};

/// Requires DESCRIBE on the cluster, like listing the ACLs. Leaves out the routes whose ends the caller may not describe.
pub async fn list(caller: &Caller, filter: RouteFilter) -> Result<Vec<Route>, ServiceError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    access.require(Describe, CLUSTER)?;

    // Without a controller, what this node knows is better than nothing.
    let _ = caller.broker.node().confirmed_metadata().await;
    let mut routes = find(&caller.broker, filter).await;
    routes.retain(|route| is_visible(&access, route));
    Ok(routes)
}

pub(super) fn is_visible(access: &AccessCheck<'_>, route: &Route) -> bool {
    access.is_allowed(Describe, CLUSTER)
        && [&route.source, &route.destination]
            .iter()
            .all(|topic| topic.is_empty() || access.may_describe_topic(topic))
        && dead_letter_group(route).is_none_or(|group| access.is_allowed(Describe, (Group, group)))
}

fn dead_letter_group(route: &Route) -> Option<&str> {
    if route.kind == RouteKind::DeadLetters { route.queue.as_deref() } else { None }
}

/// Makes the caller the only user of the routes that `list` returns, and returns them as they were. Requires what each route
/// needs, and for dead letters the permission to change the policy. Everything is checked first, and a call that is interrupted
/// can be repeated.
pub async fn take_over(caller: &Caller, filter: RouteFilter) -> Result<Vec<Route>, ServiceError> {
    if filter.queue.is_none() && filter.user.is_none() {
        return Err(ServiceError::invalid("name the queue or the user whose routes to take over"));
    }

    let routes = list(caller, filter).await?;
    let access = AccessCheck::new(&caller.broker, &caller.context);
    for route in &routes {
        let may_configure = |group| authorize_changes(&access, (Group, group), std::iter::empty());
        let allowed = access
            .require_all(&route.needs)
            .and_then(|()| dead_letter_group(route).map_or(Ok(()), may_configure));
        allowed.map_err(|code| ServiceError::from(code).of(format_args!("{}", title(route))))?;
    }

    for route in &routes {
        audit::change_requested(&caller.context, "take over a route", title(route));
        byte_rate::throttle(caller, Quota::Mutation).await;
        byte_rate::charge(caller, Quota::Mutation, 1);
        Box::pin(replace_authors(caller, route)).await?;
    }
    Ok(routes)
}

fn title(route: &Route) -> String {
    format!(
        "the route from '{:.300}' to '{:.300}'",
        dead_letter_group(route).unwrap_or(&route.source),
        route.destination
    )
}

async fn replace_authors(caller: &Caller, route: &Route) -> Result<(), ServiceError> {
    let broker = &caller.broker;
    let changed = || {
        let reason = format!("{} has changed meanwhile", title(route));
        ServiceError::new(ErrorCode::InvalidRecordState, reason)
    };

    if let Some(group) = dead_letter_group(route) {
        let current = || DeadLetterRoute::of(broker, &broker.node().metadata(), group, Some(&route.source));
        let image = broker.node().metadata();
        let policy = QueuePolicy::on_topic(broker, &image, group, &route.source);
        let same = current().filter(|found| found.destination == route.destination).ok_or_else(changed)?;
        // Storing the group's setting again, unchanged, makes the caller its author.
        if let Some(name) = same.own_setting(&policy) {
            configs::alter(caller, GROUP, group, vec![(name.into(), Some(policy.text(name).into()))]).await?;
            let is_own = |found: &DeadLetterRoute| {
                found.authors.iter().all(|author| author.name == caller.context.principal.name())
            };
            return current().filter(is_own).map(drop).ok_or_else(changed);
        }
    }

    // Otherwise, the feature that stores the route changes it.
    let change = owners(broker).find_map(|owner| owner.take_over(caller, route));
    change.ok_or_else(changed)?.await
}
