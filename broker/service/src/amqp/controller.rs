//! Makes changes of the topology on the controller, and creates and deletes the topics of queues.
//!
//! A queue and its topic cannot change in one commit. In between, the topic is listed as loose, so that it is deleted even
//! if the controller fails. A lock on the topic's name keeps `cleanup` from deleting one that is being created.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use alluvium_protocol::ErrorCode;
use replication::metadata::MetadataImage;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use tokio::{sync::Notify, time::Instant};
use uuid::Uuid;

use super::{
    Amqp,
    changes::Plan,
    error::{AmqpError, ReplyCode::*},
    topology::{Declaration, Key, Name, Storage},
};
use crate::{
    broker::Broker,
    caller::Caller,
    error::ServiceError,
    feature_levels,
    groups::coordinator_of,
    queues::{
        api::{AWAITED_GROUPS, QUEUE_TOPIC},
        named,
        progress::DeleteGroup,
    },
    rpc::Call,
    topics::api::{self as topics, TopicSpec},
};

const MAX_DEFINITIONS: usize = 100_000;
const MAX_DEFINITION_BYTES: usize = 4 << 10;
/// A body of 16 MiB, and its headers.
const MAX_MESSAGE_BYTES: &str = "17825792";

/// The outer error is a fault of the cluster, and the inner one a mistake of the client.
pub(crate) type Changed<T = ()> = Result<Result<T, AmqpError>, ServiceError>;

#[derive(Default)]
pub(super) struct State {
    /// A topic's name hashes to one of these.
    topic_locks: [tokio::sync::Mutex<()>; 32],
    /// When each queue with `x-expires` was last used, by its topic. A new controller starts counting again.
    pub(super) used: Mutex<HashMap<Uuid, Instant>>,
    /// Wakes `cleanup`.
    pub(super) changed: Notify,
}

impl State {
    fn topic_lock(&self, topic: &str) -> &tokio::sync::Mutex<()> {
        &self.topic_locks[crc32fast::hash(topic.as_bytes()) as usize % self.topic_locks.len()]
    }
}

/// Commits what `change` adds to a plan, unless it fails.
pub(super) async fn commit<T: Send + 'static>(
    broker: &Arc<Broker>,
    change: impl FnOnce(&mut Plan, &MetadataImage) -> Result<T, AmqpError> + Send + 'static,
) -> Changed<T> {
    let _guard = broker.node.controller_guard().await.ok_or(ErrorCode::NotController)?;
    let own = Arc::clone(broker);
    let planned = broker.node.change_definitions(move |image| {
        let mut plan = Plan::new(&own.state::<Amqp>().topology_of(image), image.next_offset);
        match change(&mut plan, image).and_then(|result| check_limits(&plan, image).map(|()| result)) {
            Ok(result) => (plan.edits, Ok(result)),
            Err(error) => (Vec::new(), Err(error)),
        }
    });
    let result = planned.await.map_err(feature_levels::error_for_broker);
    broker.state::<Amqp>().controller.changed.notify_one();
    result
}

fn check_limits(plan: &Plan, image: &MetadataImage) -> Result<(), AmqpError> {
    let sizes =
        Vec::from_iter(plan.edits.iter().filter_map(|(key, value)| Some(key.len() + value.as_ref()?.len())));
    if sizes.iter().any(|size| *size > MAX_DEFINITION_BYTES) {
        return Err(PreconditionFailed.because("the names and arguments take more than 4 KiB"));
    }
    match 2 * sizes.len() > plan.edits.len() && image.definitions.len() >= MAX_DEFINITIONS {
        true => Err(PreconditionFailed.because(format!(
            "the cluster has its maximum of {MAX_DEFINITIONS} exchanges, queues, bindings and consumers"
        ))),
        false => Ok(()),
    }
}

/// A queue to declare, and what the ACLs allow its client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NewQueue {
    pub(crate) name: Name,
    pub(crate) declaration: Declaration,
    pub(crate) may_create: bool,
    pub(crate) may_adopt: bool,
}

/// What became of one name for a queue's topic.
enum Claim {
    /// The queue exists.
    Done,
    Taken,
    Adoptable(Uuid),
    Reserved,
}

/// The names that a queue's topic may get, in order of preference.
fn topic_names(NewQueue { name, declaration, .. }: &NewQueue) -> impl Iterator<Item = String> + use<> {
    // Any user may create a server-named queue, and must not get to choose the prefix of a topic that way.
    let qualified = if declaration.creator.is_some() { name.name.clone() } else { name.qualified() };
    let legal = qualified.replace(|it: char| !it.is_ascii_alphanumeric() && !".-".contains(it), "-");
    let hash = SipHasher13::new().hash(format!("{}\0{}", name.vhost, name.name).as_bytes());
    let hashed = format!("{legal:.200}-{hash:016x}");
    let is_usable = |it: &String| {
        alluvium_config::topic_names::creation_error(it).is_none()
            && !alluvium_config::topic_names::is_internal(it)
    };
    [qualified, hashed].into_iter().filter(is_usable)
}

pub(super) async fn declare_queue(broker: &Arc<Broker>, new: NewQueue) -> Changed {
    for topic in topic_names(&new) {
        let _lock = broker.state::<Amqp>().controller.topic_lock(&topic).lock().await;
        delete_loose_topic(broker, &topic).await?;
        let (own, name) = (new.clone(), topic.clone());
        let storage = match commit(broker, move |plan, image| claim(plan, image, &own, name)).await? {
            Err(error) => return Ok(Err(error)),
            Ok(Claim::Done) => return Ok(Ok(())),
            Ok(Claim::Taken) => continue,
            Ok(Claim::Adoptable(topic_id)) => Storage { topic, topic_id, is_adopted: true },
            Ok(Claim::Reserved) => match create_topic(broker, &topic).await {
                Ok(topic_id) => Storage { topic, topic_id, is_adopted: false },
                Err(error) if error.error == ErrorCode::TopicAlreadyExists => continue,
                Err(error) => return Err(error),
            },
        };
        let topic = broker.partitions.topic_by_id(storage.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        if topic.config.has_jobs {
            let reason = format!("topic '{}' holds jobs, so it cannot be an AMQP queue", topic.name());
            return Ok(Err(PreconditionFailed.because(reason)));
        }
        match named::reserve_group(broker, &topic).await {
            // A consumer group has this ID.
            Err(error) if error.error == ErrorCode::DuplicateResource && !storage.is_adopted => continue,
            reserved => reserved?,
        }
        let add = move |plan: &mut Plan, _: &_| match plan.topology.queues.get(&new.name) {
            Some(queue) => queue.check_declaration(&new.declaration),
            None => {
                plan.add_queue(&new.name, &new.declaration, storage);
                Ok(())
            }
        };
        return commit(broker, add).await;
    }
    Ok(Err(PreconditionFailed.because(format!("no topic name is free for queue {}", new.name))))
}

fn claim(plan: &mut Plan, image: &MetadataImage, new: &NewQueue, topic: String) -> Result<Claim, AmqpError> {
    if let Some(queue) = plan.topology.queues.get(&new.name) {
        return queue.check_declaration(&new.declaration).map(|()| Claim::Done);
    }
    let is_taken =
        plan.topology.by_topic.contains_key(&topic) || plan.topology.loose_topics.contains_key(&topic);
    let refused = |missing: &str| {
        AccessRefused.because(format!("access to queue {} refused: it needs {missing}", new.name))
    };
    match image.topics.get(&*topic) {
        _ if is_taken || image.colliding(&topic).is_some_and(|it| *it.name != topic) => Ok(Claim::Taken),
        Some(_) if topic != new.name.qualified() => Ok(Claim::Taken),
        Some(existing) if new.may_adopt => Ok(Claim::Adoptable(existing.id)),
        Some(_) => Err(refused(
            "READ on the existing topic and its group, and ALTER_CONFIGS if it is exclusive or has a length limit",
        )),
        None if new.may_create => {
            plan.set(Key::LooseTopic(topic), None::<Uuid>);
            Ok(Claim::Reserved)
        }
        None => Err(refused("CREATE on the topic of that name")),
    }
}

fn topic_configs(topic: &str) -> impl Iterator<Item = (&str, &str)> {
    QUEUE_TOPIC.into_iter().chain([(AWAITED_GROUPS, topic), ("max.message.bytes", MAX_MESSAGE_BYTES)])
}

async fn create_topic(broker: &Arc<Broker>, name: &str) -> Result<Uuid, ServiceError> {
    let configs = topic_configs(name).map(|(name, value)| (name.into(), Some(value.into()))).collect();
    let topic = TopicSpec {
        name: name.into(),
        num_partitions: 1,
        replication_factor: -1,
        assignments: Vec::new(),
        configs,
    };
    Ok(topics::create(&Caller::of(broker), topic).await?.id)
}

/// Deletes a loose topic, unless a declaration holds its lock.
pub(super) async fn try_delete_loose_topic(broker: &Arc<Broker>, topic: &str) -> Result<(), ServiceError> {
    let Ok(_lock) = broker.state::<Amqp>().controller.topic_lock(topic).try_lock() else { return Ok(()) };
    delete_loose_topic(broker, topic).await
}

/// Deletes a topic and its share group if it is loose. The caller holds its lock.
async fn delete_loose_topic(broker: &Arc<Broker>, name: &str) -> Result<(), ServiceError> {
    let image = broker.node.metadata();
    let Some(id) = broker.state::<Amqp>().topology_of(&image).loose_topics.get(name).copied() else {
        return Ok(());
    };
    // If the ID is unknown, a Kafka client may have created a topic of this name first.
    let own = image.topics.get(name).filter(|topic| {
        let has_own_configs =
            || topic_configs(name).all(|(name, value)| topic.configs.get(name).is_some_and(|it| it == value));
        id.map_or_else(has_own_configs, |id| id == topic.id)
    });
    if let Some(topic) = own {
        broker.node.delete_topic(topic.id).await?;
    }
    let topic_id = own.map(|it| it.id).or(id).unwrap_or_default();
    let delete = DeleteGroup { group: name.to_owned(), topic_id };
    delete.send_with_retries(broker, coordinator_of(name)).await?;
    let key = Key::LooseTopic(name.to_owned());
    let remove = |plan: &mut Plan, _: &_| {
        plan.remove(key);
        Ok(())
    };
    commit(broker, remove).await.map(drop)
}
