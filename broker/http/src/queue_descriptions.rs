//! Lists and describes queues of every kind.

use std::time::Duration;

use alluvium_api::{
    UnknownFields,
    queue_descriptions::{
        AmqpName, DeadLetterTarget, Declaration, DeclaredAttribute, ListedQueue, Queue, QueueBinding,
        QueueKind, QueueSetting, Queues,
    },
};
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
use tokio::time::timeout;

use crate::{
    Reply, User,
    clients::describe_client,
    forwarding::route_body,
    groups::{queues_of, total_counts},
    openapi::routes,
    parameters::Path,
    pauses::pause_entries,
};

/// A dead-letter topic without a leader must not hold up the description of its queue.
const PENDING_TIMEOUT: Duration = Duration::from_secs(2);

routes! {
    get "/v1/queues" => list_queues,
    get "/v1/queues/{group}" => describe_queue,
}

/// List queues
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/queues", responses((status = 200, body = Queues), (status = "default", body = crate::Failure))))]
async fn list_queues(user: User) -> Reply<Queues> {
    let mut listed = Vec::new();
    for (name, group) in routed::list(&user).await? {
        if group.kind == "share" {
            listed.push(ListedQueue {
                kind: queues::kind_of(&user, &name).into(),
                state: group.state,
                amqp: amqp_name(&user, &name),
                pauses: pause_entries(&pauses::active(&user, &name)),
                name,
            });
        }
    }
    Ok(Json(Queues { queues: listed }))
}

/// Show a queue's policy, declarations, bindings and consumers
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/queues/{group}", responses((status = 200, body = Queue), (status = "default", body = crate::Failure))))]
async fn describe_queue(user: User, Path(group): Path<String>) -> Reply<Queue> {
    let queue = queues::describe(&user, &group).await?;
    let kind = QueueKind::from(queue.kind);
    let state = group_state(&user, &group, &kind).await?;
    let partitions = queues_of(&user, &group).await?;

    let mut topics: Vec<&str> = partitions.iter().map(|partition| partition.topic.as_str()).collect();
    topics.dedup();
    let mut pause_warnings = queues::pause_warnings(&user, &group, &topics);
    pause_warnings.extend(queue.pause_warnings);

    let counts = total_counts(&partitions);
    let pending = match &counts {
        Some(counts) if counts.dead_lettered == 0 => Some(false),
        _ => timeout(PENDING_TIMEOUT, has_pending_letters(&user, &group, &queue.dead_letters))
            .await
            .ok()
            .flatten(),
    };

    let consumers = queues::consumers(&user, &group).await?;
    Ok(Json(Queue {
        amqp: amqp_name(&user, &group),
        pauses: pause_entries(&pauses::active(&user, &group)),
        pause_warnings,
        name: group,
        kind,
        state,
        counts,
        owned_topics: queue.owned_topics,
        settings: queue.settings.into_iter().map(setting_body).collect(),
        dead_letters: dead_letter_target_body(queue.dead_letters, pending),
        declarations: queue.declarations.into_iter().map(declaration_body).collect(),
        bindings: queue.bindings.into_iter().map(binding_body).collect(),
        consumers: consumers.into_iter().map(describe_client).collect(),
        routes: queue.routes.into_iter().map(route_body).collect(),
        dropped: queue.dropped,
        warnings: queue.warnings,
        unknown: UnknownFields::new(),
    }))
}

/// Whether dead letters wait for a redrive, or `None` if that is unknown. A redrive takes those in a queue out of it, and
/// keeps track of those in a plain topic.
async fn has_pending_letters(user: &User, group: &str, target: &queues::DeadLetterTarget) -> Option<bool> {
    let holders = match &target.topic {
        _ if target.exchange.is_some() => &target.queues[..],
        Some(topic) if QueueKind::from(queues::kind_of(user, topic)) != QueueKind::Share => {
            std::slice::from_ref(topic)
        }
        _ => return queues::redrive::has_pending(user, group).await,
    };

    for holder in holders {
        if total_counts(&queues_of(user, holder).await.ok()?)?.ready > 0 {
            return Some(true);
        }
    }
    Some(false)
}

/// The state of a queue's share group. A queue that was created or declared exists even if its group does not yet.
async fn group_state(user: &User, group: &str, kind: &QueueKind) -> Result<String, ServiceError> {
    match routed::describe(user, group).await {
        Ok(described) if described.kind.is_some_and(|kind| kind.name() == "share") => Ok(described.state),
        Err(error) if error.error != ErrorCode::GroupIdNotFound => Err(error),
        // `QueueKind::Share` is a plain share group, which was neither created nor declared as a queue.
        Err(_) if *kind != QueueKind::Share => Ok("Empty".to_owned()),
        _ => Err(ServiceError::new(ErrorCode::GroupIdNotFound, format!("there is no queue '{group:.200}'"))),
    }
}

fn amqp_name(user: &User, group: &str) -> Option<AmqpName> {
    let amqp::Name { name, vhost } = amqp::names::name_of(user, group)?;
    Some(AmqpName { name, vhost, unknown: UnknownFields::new() })
}

fn setting_body(setting: queues::QueueSetting) -> QueueSetting {
    let queues::QueueSetting { name, value, source, declared } = setting;
    QueueSetting {
        name: name.to_owned(),
        value,
        source: source.into(),
        declared,
        unknown: UnknownFields::new(),
    }
}

fn dead_letter_target_body(target: queues::DeadLetterTarget, pending: Option<bool>) -> DeadLetterTarget {
    let queues::DeadLetterTarget { topic, exchange, routing_key, queues } = target;
    DeadLetterTarget { topic, exchange, routing_key, queues, pending, unknown: UnknownFields::new() }
}

fn declaration_body((protocol, declared): (&str, Vec<queues::Attribute>)) -> Declaration {
    let mut attributes = Vec::new();
    for queues::Attribute { name, value, has_effect } in declared {
        attributes.push(DeclaredAttribute { name, value, has_effect, unknown: UnknownFields::new() });
    }
    Declaration { protocol: protocol.to_owned(), attributes, unknown: UnknownFields::new() }
}

fn binding_body(binding: queues::QueueBinding) -> QueueBinding {
    let queues::QueueBinding { exchange, routing_key, arguments } = binding;
    QueueBinding { exchange, routing_key, arguments, unknown: UnknownFields::new() }
}
