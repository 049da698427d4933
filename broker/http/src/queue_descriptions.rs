//! Lists and describes queues of every kind.

use std::collections::BTreeMap;

use alluvium_api::{clients::Client, groups::QueueCounts};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    operations::{
        amqp,
        groups::{pauses, routed},
        queues,
    },
};
use axum::Json;
use serde::Serialize;

use crate::{
    Reply, User,
    clients::describe_client,
    forwarding::Route,
    groups::{queues_of, total_counts},
    openapi::routes,
    parameters::Path,
    pauses::PauseEntry,
};

routes! {
    get "/v1/queues" => list_queues,
    get "/v1/queues/{group}" => describe_queue,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Queues {
    queues: Vec<ListedQueue>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ListedQueue {
    name: String,
    /// What has created it: `named`, `jobs`, `amqp`, `sqs`, or `share` for a plain share group.
    kind: &'static str,
    state: String,
    amqp: Option<AmqpName>,
    pauses: Vec<PauseEntry>,
}

/// The name by which AMQP clients know a queue.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct AmqpName {
    name: String,
    vhost: String,
}

impl AmqpName {
    fn of(user: &User, group: &str) -> Option<Self> {
        let amqp::Name { name, vhost } = amqp::names::name_of(user, group)?;
        Some(Self { name, vhost })
    }
}

/// List queues
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/queues", responses((status = 200, body = Queues), (status = "default", body = crate::Failure))))]
async fn list_queues(user: User) -> Reply<Queues> {
    let mut listed = Vec::new();
    for (name, group) in routed::list(&user).await? {
        if group.kind == "share" {
            listed.push(ListedQueue {
                kind: queues::kind_of(&user, &name),
                state: group.state,
                amqp: AmqpName::of(&user, &name),
                pauses: PauseEntry::list(&pauses::active(&user, &name)),
                name,
            });
        }
    }
    Ok(Json(Queues { queues: listed }))
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Queue {
    name: String,
    kind: &'static str,
    state: String,
    amqp: Option<AmqpName>,
    /// Null unless all partition leaders respond.
    counts: Option<QueueCounts>,
    /// The topics that are deleted with the queue.
    owned_topics: Vec<String>,
    /// The policy that is in effect. Empty without the permission to describe settings.
    settings: Vec<QueueSetting>,
    dead_letters: DeadLetterTarget,
    declarations: Vec<Declaration>,
    bindings: Vec<QueueBinding>,
    /// Those that depend on a user's permissions. Empty without the permission to describe the cluster.
    routes: Vec<Route>,
    consumers: Vec<Client>,
    /// The records that were dropped since the brokers started, by reason.
    dropped: BTreeMap<String, u64>,
    warnings: Vec<String>,
    /// The pauses that are in effect.
    pauses: Vec<PauseEntry>,
    /// What can lose or reject records while the queue is paused, whether or not it is now.
    pause_warnings: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct QueueSetting {
    name: &'static str,
    value: String,
    /// `default`, `topic`, `queue`, `amqp` or `sqs`.
    source: &'static str,
    /// The declared value that this one overrides.
    declared: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct DeadLetterTarget {
    topic: Option<String>,
    exchange: Option<String>,
    routing_key: Option<String>,
    /// The queues that the exchange may route them to.
    queues: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Declaration {
    protocol: &'static str,
    attributes: Vec<DeclaredAttribute>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct DeclaredAttribute {
    name: String,
    value: String,
    /// False if it is ignored or overridden.
    has_effect: bool,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct QueueBinding {
    exchange: String,
    routing_key: String,
    arguments: String,
}

/// Show a queue's policy, declarations, bindings and consumers
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/queues/{group}", responses((status = 200, body = Queue), (status = "default", body = crate::Failure))))]
async fn describe_queue(user: User, Path(group): Path<String>) -> Reply<Queue> {
    let queue = queues::describe(&user, &group).await?;
    let state = match routed::describe(&user, &group).await {
        Ok(it) if it.kind.is_some_and(|kind| kind.name() == "share") => it.state,
        Err(error) if error.error != ErrorCode::GroupIdNotFound => return Err(error.into()),
        Err(_) if queue.kind != "share" => "Empty".to_owned(),
        _ => {
            return Err(ServiceError::new(
                ErrorCode::GroupIdNotFound,
                format!("there is no queue '{group:.200}'"),
            )
            .into());
        }
    };
    let partitions = queues_of(&user, &group).await?;
    let counts = total_counts(&partitions);

    let mut topics: Vec<&str> = partitions.iter().map(|partition| partition.topic.as_str()).collect();
    topics.dedup();
    let mut pause_warnings = queues::pause_warnings(&user, &group, &topics);
    pause_warnings.extend(queue.pause_warnings);

    let consumers = queues::consumers(&user, &group).await?;
    let queues::DeadLetterTarget { topic, exchange, routing_key, queues } = queue.dead_letters;
    let attribute =
        |queues::Attribute { name, value, has_effect }| DeclaredAttribute { name, value, has_effect };
    let declaration = |(protocol, all): (_, Vec<_>)| Declaration {
        protocol,
        attributes: all.into_iter().map(attribute).collect(),
    };
    let setting = |queues::QueueSetting { name, value, source, declared }| QueueSetting {
        name,
        value,
        source,
        declared,
    };
    let binding = |queues::QueueBinding { exchange, routing_key, arguments }| QueueBinding {
        exchange,
        routing_key,
        arguments,
    };
    Ok(Json(Queue {
        amqp: AmqpName::of(&user, &group),
        pauses: PauseEntry::list(&pauses::active(&user, &group)),
        pause_warnings,
        name: group,
        kind: queue.kind,
        state,
        counts,
        owned_topics: queue.owned_topics,
        settings: queue.settings.into_iter().map(setting).collect(),
        dead_letters: DeadLetterTarget { topic, exchange, routing_key, queues },
        declarations: queue.declarations.into_iter().map(declaration).collect(),
        bindings: queue.bindings.into_iter().map(binding).collect(),
        consumers: consumers.into_iter().map(describe_client).collect(),
        routes: queue.routes.into_iter().map(Route::from).collect(),
        dropped: queue.dropped,
        warnings: queue.warnings,
    }))
}
