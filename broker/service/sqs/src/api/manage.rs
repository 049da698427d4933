//! Creates, changes and deletes SQS queues.
//!
//! A queue's *definition* is its attributes and tags, in the catalog of its topic. The queue, its topic and its share
//! group have the same name. The topic is either the queue's *own*, and is deleted with it, or *adopted*, and outlives
//! it. [`create`] decides which.

use std::collections::BTreeMap;

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{
        AccessCheck,
        author::Author,
        byte_rate, mutations,
        trail::{self, Actor, Change, SettingChange},
    },
    broker::BrokerInternals,
    caller::{Caller, CallerInternals},
    configs::{
        group_settings::{DEAD_LETTER_EXCHANGE, DEAD_LETTERS},
        queue_policy::{self, Protocol, QueuePolicy, Values},
        queue_topic,
    },
    error::ServiceError,
    groups::coordinator_of,
    partitions::Topic,
    rpc::{
        Call,
        routing::{RetryBackoff, RouteTarget},
    },
    topics::{api as topics, reserved},
};
use alluvium_service_queues::queues::{named, pauses, progress::DeleteGroup, storage};
use replication::metadata::{
    Configs,
    access::{Quota, acl::ResourceType},
    catalog::MAX_ENTRY_BYTES,
};
use uuid::Uuid;

use super::{Attributes, Definition, Queue, find_current};
use crate::{calls::Define, definition::ENTRY, policy};

/// A message of 1 MiB, and the headers that it may get as a dead letter.
const MAX_RECORD_BYTES: &str = "1114112";

/// The settings of a queue's own topic.
fn topic_configs<'a>(name: &'a str, attributes: &Attributes) -> impl Iterator<Item = (&'a str, &'a str)> {
    let index = attributes.fifo.map(|_| ("key.index.enable", "true"));
    queue_topic::settings(name).chain([("max.message.bytes", MAX_RECORD_BYTES)]).chain(index)
}

fn invalid(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::InvalidConfig, reason)
}

/// Stores or removes a definition. Returns false if the current one is no longer the `expected` one.
async fn define(
    caller: &Caller,
    topic: Uuid,
    expected: Option<&Definition>,
    next: Option<&Definition>,
) -> Result<bool, ServiceError> {
    let call =
        Define { topic, expected: expected.map(Definition::encode), value: next.map(Definition::encode) };
    call.send_with_retries(&caller.broker, RouteTarget::Controller).await
}

/// Records the *author* of the redrive policy: the user on whose behalf the broker moves dead letters. The broker
/// stops moving them while the author lacks a permission for that. A policy that was set without ACLs has no author,
/// and needs no permissions.
///
/// - A caller who changes the policy becomes its author. `check` then authorizes the caller.
/// - A caller who repeats the policy replaces its author only if it has the permissions. `check` skips an unchanged
///   policy, so the repetition could otherwise stop the dead letters.
/// - A repeated policy that has no author gets none.
fn set_author(
    Caller { broker, context }: &Caller,
    name: &str,
    before: Option<&Attributes>,
    next: &mut Definition,
) {
    let is_repeated = before.is_some_and(|before| before.redrive == next.attributes.redrive);
    let caller_has_permissions = policy::dead_letter_route(name, next)
        .zip(Author::of(broker, context))
        .is_some_and(|(route, author)| author.denial(broker, &route.needs).is_none());
    if !is_repeated || (caller_has_permissions && next.author.is_some()) {
        next.author = match next.attributes.redrive {
            Some(_) => Author::of(broker, context),
            None => None,
        };
    }
}

/// Validates a definition, and authorizes a new redrive policy.
fn check(
    caller: &Caller,
    name: &str,
    before: Option<&Attributes>,
    next: &Definition,
) -> Result<(), ServiceError> {
    if ENTRY.len() + next.encode().len() > MAX_ENTRY_BYTES {
        return Err(ServiceError::invalid(format!(
            "a queue's attributes and tags have at most {MAX_ENTRY_BYTES} bytes"
        )));
    }

    let Some(redrive) = &next.attributes.redrive else { return Ok(()) };
    if before.is_some_and(|before| before.redrive.as_ref() == Some(redrive)) {
        return Ok(());
    }
    check_redrive(caller, name, &next.attributes, &redrive.queue)
}

/// Fails unless the caller may send the dead letters of queue `name` to `target`, and that queue accepts them.
fn check_redrive(
    caller: &Caller,
    name: &str,
    attributes: &Attributes,
    target: &str,
) -> Result<(), ServiceError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    access.reads(name)?;
    access.require_group_read(name)?;
    access.writes(target)?;

    let reject =
        |reason: &str| Err(invalid(format!("RedrivePolicy: the dead-letter queue '{target}' {reason}")));
    if target == name {
        return reject("is the queue itself");
    }
    let Some(queue) = Queue::lookup(caller, target) else { return reject("does not exist") };

    let Attributes { fifo, allowed_sources, .. } = &queue.definition.attributes;
    if fifo.is_some() != attributes.fifo.is_some() {
        return reject("must be of the same type as its source, FIFO or standard");
    }
    if let Some(sources) = allowed_sources
        && !sources.iter().any(|source| source == name)
    {
        return reject("has a RedriveAllowPolicy that does not allow this queue");
    }
    Ok(())
}

/// Creates a queue, or returns the one that exists, whose attributes may differ. A call that is interrupted can be
/// repeated.
///
/// The topic is the queue's own if it ends up with all of `topic_configs`, and is adopted otherwise:
///
/// | The topic of this name | What happens to it | Result |
/// | --- | --- | --- |
/// | does not exist | it is created with `topic_configs` | own |
/// | was auto-created for a client, and is unused | it is *claimed*: it gets `topic_configs` | own |
/// | has `topic_configs` from an interrupted or concurrent call | nothing | own |
/// | is any other | it keeps its settings | adopted, if `check_adoption` allows |
///
/// `prepare_topic` has the conditions for a claim, and one exception to the first row.
pub async fn create(
    caller: &Caller,
    name: &str,
    attributes: Attributes,
    tags: BTreeMap<String, String>,
) -> Result<Queue, ServiceError> {
    let Caller { broker, context } = caller;
    AccessCheck::new(broker, context).describes(name)?;
    caller.confirm_metadata().await?;
    if let Some(queue) = Queue::lookup(caller, name) {
        return Ok(queue);
    }

    let now_ms = broker.clock.now_ms();
    let mut definition = Definition {
        attributes,
        tags,
        created_ms: now_ms,
        modified_ms: now_ms,
        is_adopted: false,
        author: None,
    };
    set_author(caller, name, None, &mut definition);
    check(caller, name, None, &definition)?;

    let attributes = &definition.attributes;
    prepare_topic(caller, name, attributes).await?;
    let is_created_here =
        broker.partitions().topic(name).is_none() && create_topic(caller, name, attributes).await?;
    let topic = topics::find(caller, name, false).await?;
    if !is_created_here {
        // Another client may have created the topic since `prepare_topic` checked, so check again.
        check_adoption(caller, &topic, attributes)?;
    }

    definition.is_adopted = !is_own(&topic, attributes);
    if definition.is_adopted {
        // The topic may be a queue of another protocol already.
        check_policy(caller, name, policy::values(&definition), &[])?;
        mutations::admit(caller).await;
    }

    if let Err(error) = named::reserve_group(broker, &topic).await {
        if is_created_here && error.error == ErrorCode::DuplicateResource {
            // A consumer group has the name, so undo the creation. If that fails, the next attempt uses the topic.
            let _ = topics::delete(&Caller::of(broker), name).await;
        }
        return Err(error);
    }

    // If another call has defined the queue first, its definition stays.
    define(caller, topic.id(), None, Some(&definition)).await?;
    find_current(caller, name).await
}

/// Creates a reserved topic or claims an unused one, if the caller may create the topic. Then checks that the caller
/// may create or adopt it, and only then removes the group settings that an earlier queue of this name has left.
async fn prepare_topic(caller: &Caller, name: &str, attributes: &Attributes) -> Result<(), ServiceError> {
    let Caller { broker, context } = caller;

    // MQTT and the schema registry *reserve* the names of their topics. If such a topic is missing, it is created as that
    // feature would create it, and from here on counts as an existing topic.
    if reserved::settings(broker, name).is_some() && AccessCheck::new(broker, context).creates(name).is_ok() {
        reserved::create_before_queue(broker, name).await?;
    }

    // Claim a topic that `auto.create.topics.enable` has created, if it is unused: it has no records, settings or queue.
    // A FIFO queue claims none, because it needs a key index, which a topic can get only at its creation.
    if attributes.fifo.is_none()
        && let Some(topic) = broker.partitions().topic(name)
        && topic.info.is_automatic()
        && AccessCheck::new(broker, context).creates(name).is_ok()
    {
        let configs: Vec<_> = topic_configs(name, attributes).collect();
        storage::claim_if_unused(broker, &topic, &configs).await?;
    }

    match broker.partitions().topic(name) {
        Some(topic) => check_adoption(caller, &topic, attributes)?,
        None => AccessCheck::new(broker, context).creates(name)?,
    }
    storage::forget_predecessor(broker, name).await?;
    Ok(())
}

/// Returns false if a concurrent call has created the topic.
async fn create_topic(caller: &Caller, name: &str, attributes: &Attributes) -> Result<bool, ServiceError> {
    match storage::create(caller, name, 1, &topic_configs(name, attributes).collect::<Vec<_>>()).await {
        Err(error) if error.error == ErrorCode::TopicAlreadyExists => {
            caller.confirm_metadata().await.map(|()| false)
        }
        created => created.map(|_| true),
    }
}

/// Whether `create` has created or claimed the topic, in this call or another. The topic's settings show that.
fn is_own(topic: &Topic, attributes: &Attributes) -> bool {
    topic_configs(topic.name(), attributes)
        .all(|(name, value)| topic.info.configs.get(name).is_some_and(|actual| actual == value))
}

/// Fails unless the caller may make an existing topic the queue's, and the topic is suitable. For an own topic,
/// the permission to create it is enough.
fn check_adoption(caller: &Caller, topic: &Topic, attributes: &Attributes) -> Result<(), ServiceError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    let name = &**topic.name();
    if is_own(topic, attributes) {
        return Ok(access.creates(name)?);
    }

    access.reads(name)?;
    access.require_group_read(name)?;
    queue_policy::authorize(&access, name, ResourceType::Topic)?;

    let reason = if topic.is_internal() || name.starts_with("__") {
        "is internal"
    } else if topic.config.has_jobs {
        "holds jobs"
    } else if attributes.fifo.is_some() && !topic.config.has_key_index {
        "has no key index, which a FIFO queue needs"
    } else {
        return Ok(());
    };
    Err(ServiceError::new(ErrorCode::DuplicateResource, format!("topic '{name}' exists, and {reason}")))
}

/// Fails if the SQS attributes contradict what is set for the queue elsewhere: in another protocol's declaration of it,
/// or in the settings of its share group.
///
/// `values` are the attributes, expressed as group settings. `replaced` names the group settings that the request
/// overrides, which therefore cannot conflict.
fn check_policy(
    Caller { broker, .. }: &Caller,
    name: &str,
    values: Values,
    replaced: &[&str],
) -> Result<(), ServiceError> {
    let image = broker.node().metadata();
    let mut kept_settings = image.group_configs.get(name).cloned().unwrap_or_default();
    kept_settings.retain(|setting, _| !replaced.contains(&&**setting));

    // The queue's policy as it would be without the SQS attributes and the replaced settings.
    let mut without_sqs = QueuePolicy::of(broker, &image, name);
    without_sqs.group = without_sqs.group.with_own(Some(&kept_settings));
    without_sqs.declarations.retain(|declared| declared.protocol != Protocol::Sqs);

    let has_dead_letters = values.iter().any(|(setting, _)| *setting == DEAD_LETTERS);
    // A dead-letter queue rules out an AMQP dead-letter exchange. The empty value conflicts with any exchange that is set.
    let no_exchange = has_dead_letters.then(|| (DEAD_LETTER_EXCHANGE, String::new()));
    without_sqs.check_declaration(&no_exchange.into_iter().chain(values).collect())
}

/// Changes the attributes or tags of a queue. `given` names the attributes in the request, which replace the group
/// settings that they stand for. `change` may be called more than once.
pub async fn alter<E: From<ServiceError>>(
    caller: &Caller,
    name: &str,
    given: &[&str],
    change: impl Fn(&mut Definition) -> Result<(), E>,
) -> Result<(), E> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    queue_policy::authorize(&access, name, ResourceType::Topic).map_err(ServiceError::from)?;
    byte_rate::throttle(caller, Quota::Mutation).await;

    let retries = RetryBackoff::new();
    loop {
        let Queue { topic, definition, .. } = find_current(caller, name).await?;
        let mut next = definition.clone();
        change(&mut next)?;
        if next.attributes != definition.attributes {
            next.modified_ms = caller.broker.clock.now_ms();
        }
        if given.contains(&"RedrivePolicy") || next.attributes.redrive != definition.attributes.redrive {
            set_author(caller, name, Some(&definition.attributes), &mut next);
        }
        check(caller, name, Some(&definition.attributes), &next)?;

        let replaced = replaced_settings(given, &definition.attributes, &next.attributes);
        let mut values = policy::values(&next);
        values.retain(|(setting, _)| replaced.contains(setting));
        check_policy(caller, name, values, &replaced)?;

        if next == definition || define(caller, topic.id(), Some(&definition), Some(&next)).await? {
            byte_rate::charge(caller, Quota::Mutation, usize::from(next != definition));
            record_attributes(caller, name, &definition, &next);
            return Ok(storage::reset_settings(&caller.broker, name, &replaced).await?);
        }

        let contended =
            ServiceError::new(ErrorCode::RequestTimedOut, "other requests keep changing the queue");
        retries.back_off(contended).await?;
    }
}

/// The queue's own settings that the `given` attributes replace. A `RedrivePolicy` that is and stays empty replaces none.
fn replaced_settings(given: &[&str], old: &Attributes, new: &Attributes) -> Vec<&'static str> {
    let has_redrive = old.redrive.is_some() || new.redrive.is_some();
    let mut replaced = Vec::new();
    for &attribute in given {
        if has_redrive || attribute != "RedrivePolicy" {
            replaced.extend_from_slice(policy::settings_of(attribute));
        }
    }
    replaced
}

/// Adds the changes of the attributes that become the queue's policy to the audit trail.
fn record_attributes(caller: &Caller, name: &str, old: &Definition, new: &Definition) {
    let settings_of = |definition: &Definition| -> Configs {
        policy::values(definition).into_iter().map(|(setting, value)| (setting.to_owned(), value)).collect()
    };

    let settings = SettingChange::between(&settings_of(old), &settings_of(new));
    if !settings.is_empty() {
        let what = format!("changed the attributes of SQS queue '{name}'");
        let change = Change::of_queue("settings_changed", name, name, what).settings(settings);
        trail::record(&caller.broker, Actor::Client(&caller.context), change);
    }
}

/// Deletes a queue with its topic and its share group. An adopted topic and the group's progress stay.
pub async fn delete(caller: &Caller, name: &str) -> Result<(), ServiceError> {
    let retries = RetryBackoff::new();
    loop {
        let Queue { topic, definition, .. } = find_current(caller, name).await?;
        if !definition.is_adopted {
            topics::delete(caller, name).await?;
            let delete = DeleteGroup { group: name.to_owned(), topic_id: topic.id() };
            // A group that stays has no progress, and a new queue of this name can use it.
            let _ = delete.send_with_retries(&caller.broker, coordinator_of(name)).await;
            break;
        }

        queue_policy::authorize(
            &AccessCheck::new(&caller.broker, &caller.context),
            name,
            ResourceType::Topic,
        )?;
        if define(caller, topic.id(), Some(&definition), None).await? {
            Box::pin(pauses::end_with_declaration(&caller.broker, name)).await?;
            break;
        }
        retries.back_off(ErrorCode::RequestTimedOut.into()).await?;
    }

    let change = Change::of_queue("queue_deleted", name, name, format!("deleted SQS queue '{name}'"));
    trail::record(&caller.broker, Actor::Client(&caller.context), change);
    Ok(())
}
