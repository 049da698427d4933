//! Creates and deletes the topics of queues, on the controller.
//!
//! A queue and its topic cannot change in one commit. In between, the metadata lists the topic as *loose*, so that it is
//! deleted even if the controller fails. A lock on the topic's name keeps `cleanup` from deleting one that is being created.
//!
//! A queue can also *adopt* an existing topic, which then outlives it.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex},
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    configs::{queue_policy::QueuePolicy, queue_topic, safekeeping},
    error::ServiceError,
    groups::coordinator_of,
    lock,
    read::api::rotate_randomly,
    rpc::Call,
    topics::reserved,
};
use alluvium_service_queues::queues::{named, progress::DeleteGroup, storage};
use futures_util::future::join_all;
use log_store::config::MIRROR_STATE;
use replication::metadata::MetadataImage;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use tokio::{sync::Notify, time::Instant};
use uuid::Uuid;

use super::{
    Amqp,
    changes::Plan,
    commits::{Changed, commit},
    ended::{EndedQueues, Loss},
    error::{AmqpError, ReplyCode::*},
    known_topology, policy,
    topology::{Declaration, Key, Name, Storage},
};

/// The number of topics that one commit deletes.
const MAX_DELETIONS: usize = 64;
/// The permissions that making a queue of an existing topic takes.
const TO_ADOPT: &str = "READ on the existing topic and its group, and ALTER_CONFIGS if it is exclusive or its arguments change the policy";
/// A body of 16 MiB, and its headers.
const MAX_MESSAGE_BYTES: &str = "17825792";

#[derive(Default)]
pub(super) struct State {
    locked_topics: Mutex<HashSet<String>>,
    unlocked: Notify,
    /// When each queue with `x-expires` was last used, by its topic. A new controller starts counting again.
    pub(super) used: Mutex<HashMap<Uuid, Instant>>,
    pub(super) ended: EndedQueues,
    /// Wakes `cleanup`.
    pub(super) changed: Notify,
}

struct TopicLock<'a> {
    state: &'a State,
    name: String,
}

impl Drop for TopicLock<'_> {
    fn drop(&mut self) {
        lock(&self.state.locked_topics).remove(&self.name);
        self.state.unlocked.notify_waiters();
    }
}

impl State {
    fn try_lock_topic(&self, name: &str) -> Option<TopicLock<'_>> {
        let is_free = lock(&self.locked_topics).insert(name.to_owned());
        is_free.then(|| TopicLock { state: self, name: name.to_owned() })
    }

    async fn lock_topic(&self, name: &str) -> TopicLock<'_> {
        loop {
            let unlocked = self.unlocked.notified();
            match self.try_lock_topic(name) {
                Some(locked) => return locked,
                None => unlocked.await,
            }
        }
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
    /// The name is not available, so the next one is tried.
    Taken,
    /// A topic has the name, and may become the queue's.
    Adoptable(Uuid),
    /// The name is listed as loose, and its topic can be created.
    Reserved,
}

/// Creates or adopts a topic under the first name that is free, reserves its group, and then adds the queue.
pub(super) async fn declare_queue(broker: &Arc<Broker>, new: NewQueue) -> Changed {
    for topic in topic_names(&new) {
        let locked = [broker.state::<Amqp>().controller.lock_topic(&topic).await];
        delete_loose_topics(broker, &locked).await?;
        if new.may_create {
            reserved::create_before_queue(broker, &topic).await?;
        }

        let request = new.clone();
        let candidate = topic.clone();
        let storage = match commit(broker, move |plan, image| claim(plan, image, &request, candidate)).await?
        {
            Err(error) => return Ok(Err(error)),
            Ok(Claim::Done) => return Ok(Ok(())),
            Ok(Claim::Taken) => continue,
            Ok(Claim::Adoptable(topic_id)) => match adopt(broker, &new, topic_id).await? {
                Ok(storage) => storage,
                Err(error) => return Ok(Err(error)),
            },
            Ok(Claim::Reserved) => match create_topic(broker, &topic).await {
                Ok(topic_id) => Storage { topic, topic_id, is_adopted: false },
                // INVALID_TOPIC_EXCEPTION means that the name collides with a topic that was created at the same time.
                Err(ServiceError {
                    error: ErrorCode::TopicAlreadyExists | ErrorCode::InvalidTopicException,
                    ..
                }) => continue,
                Err(error) => return Err(error),
            },
        };

        let topic = broker.partitions().topic_by_id(storage.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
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

/// The names that a queue's topic may get, in order of preference.
fn topic_names(NewQueue { name, declaration, .. }: &NewQueue) -> impl Iterator<Item = String> + use<> {
    // Any user may create a server-named queue, and must not get to choose the prefix of a topic that way.
    let qualified = if declaration.creator.is_some() { name.name.clone() } else { name.qualified() };
    let legal =
        qualified.replace(|letter: char| !letter.is_ascii_alphanumeric() && !".-".contains(letter), "-");
    let hash = SipHasher13::new().hash(format!("{}\0{}", name.vhost, name.name).as_bytes());
    let hashed = format!("{legal:.200}-{hash:016x}");

    let is_usable = |topic: &String| {
        alluvium_config::topic_names::creation_error(topic).is_none()
            && !alluvium_config::topic_names::is_internal(topic)
    };
    [qualified, hashed].into_iter().filter(is_usable)
}

fn claim(plan: &mut Plan, image: &MetadataImage, new: &NewQueue, topic: String) -> Result<Claim, AmqpError> {
    if let Some(queue) = plan.topology.queues.get(&new.name) {
        return queue.check_declaration(&new.declaration).map(|()| Claim::Done);
    }

    let is_taken = plan.topology.by_topic.contains_key(&topic)
        || plan.topology.loose_topics.contains_key(&topic)
        || image.colliding(&topic).is_some_and(|other| *other.name != topic);
    if is_taken {
        return Ok(Claim::Taken);
    }

    match image.topics.get(&*topic) {
        Some(_) if topic != new.name.qualified() => Ok(Claim::Taken),
        Some(existing) if new.may_adopt || new.may_create => Ok(Claim::Adoptable(existing.id)),
        Some(_) => Err(refused(new, TO_ADOPT)),
        None if new.may_create => {
            plan.set(Key::LooseTopic(topic), None::<Uuid>);
            Ok(Claim::Reserved)
        }
        None => Err(refused(new, "CREATE on the topic of that name")),
    }
}

fn topic_configs(topic: &str) -> impl Iterator<Item = (&str, &str)> {
    queue_topic::settings(topic).chain([("max.message.bytes", MAX_MESSAGE_BYTES)])
}

async fn create_topic(broker: &Arc<Broker>, name: &str) -> Result<Uuid, ServiceError> {
    storage::forget_predecessor(broker, name).await?;
    storage::create(&Caller::of(broker), name, 1, &topic_configs(name).collect::<Vec<_>>()).await
}

/// Makes a queue of an existing topic.
async fn adopt(broker: &Arc<Broker>, new: &NewQueue, topic_id: Uuid) -> Changed<Storage> {
    let topic = broker.partitions().topic_by_id(topic_id).ok_or(ErrorCode::UnknownTopicId)?;
    let name = &**topic.name();
    if topic.config.has_jobs {
        return Ok(Err(
            PreconditionFailed.because(format!("topic '{name}' holds jobs, so it cannot be an AMQP queue"))
        ));
    }

    // A temporary queue would take the topic away from the Kafka client that waits on it.
    let Declaration { owner, is_auto_delete, arguments, .. } = &new.declaration;
    // A topic that a Kafka client has only auto-created becomes the queue's own, and is deleted with it. A temporary
    // queue must not take it away from that client.
    let is_temporary = owner.is_some() || *is_auto_delete || arguments.get("x-expires").is_some();
    let is_own = new.may_create
        && !is_temporary
        && storage::claim_if_unused(broker, &topic, &topic_configs(name).collect::<Vec<_>>()).await?;
    if !is_own && !new.may_adopt {
        return Ok(Err(refused(new, TO_ADOPT)));
    }

    storage::forget_predecessor(broker, name).await?;
    let checked = QueuePolicy::of(broker, &broker.node().metadata(), name)
        .check_declaration(&policy::values(&new.declaration.arguments));
    if !is_own && let Err(error) = checked {
        let reason = format!("inequivalent arg for queue {}: {}", new.name, error.reason);
        return Ok(Err(PreconditionFailed.because(reason)));
    }
    Ok(Ok(Storage { topic: name.to_owned(), topic_id, is_adopted: !is_own }))
}

fn refused(new: &NewQueue, missing: &str) -> AmqpError {
    AccessRefused.because(format!("access to queue {} refused: it needs {missing}", new.name))
}

/// Deletes some of the loose topics whose lock no declaration holds.
pub(super) async fn try_delete_loose_topics(broker: &Arc<Broker>) -> Result<(), ServiceError> {
    let state = &broker.state::<Amqp>().controller;
    let names = rotate_randomly(known_topology(broker).loose_topics.keys().cloned().collect());
    let locked: Vec<_> =
        names.into_iter().filter_map(|name| state.try_lock_topic(&name)).take(MAX_DELETIONS).collect();
    delete_loose_topics(broker, &locked).await
}

/// Deletes those of the topics that are loose, and their share groups.
async fn delete_loose_topics(broker: &Arc<Broker>, locked: &[TopicLock<'_>]) -> Result<(), ServiceError> {
    let image = broker.node().metadata();
    let topology = broker.state::<Amqp>().topology_of(&image);

    let mut topics = Vec::new();
    let mut group_deletions = Vec::new();
    for TopicLock { name, .. } in locked {
        let Some(id) = topology.loose_topics.get(name).copied() else { continue };
        let own = image.topics.get(&**name).filter(|topic| match id {
            Some(id) => id == topic.id,
            // A Kafka client may have created a topic of this name first.
            None => topic_configs(name)
                .all(|(key, value)| topic.configs.get(key).is_some_and(|stored| stored == value)),
        });

        let must_stay = own.is_some_and(|topic| {
            topic.require_unprotected().is_err() || topic.configs.contains_key(MIRROR_STATE)
        });
        if must_stay {
            tracing::info!(
                topic = name,
                "a temporary queue has ended; its topic stays, because it is protected or mirrored"
            );
            if let Some(id) = id {
                broker.state::<Amqp>().controller.ended.take(id);
            }
            forget_topic(broker, name).await?;
            continue;
        }

        let own_id = own.map(|topic| topic.id);
        topics.extend(own_id);
        group_deletions.push(delete_group(broker, name, own_id.or(id).unwrap_or_default()));
    }

    if !topics.is_empty() {
        delete_topics(broker, &image, topics).await?;
    }
    join_all(group_deletions).await.into_iter().collect()
}

/// Deletes the topics of queues that have ended, and records the messages that are lost with them.
async fn delete_topics(
    broker: &Arc<Broker>,
    image: &MetadataImage,
    topics: Vec<Uuid>,
) -> Result<(), ServiceError> {
    // A topic is saved to the bucket, so that its deletion can be undone, only if that may be a person's mistake: the
    // queue has a chosen name, and has not ended by itself.
    let ended = &broker.state::<Amqp>().controller.ended;
    let mut undoable: Vec<_> = topics.iter().filter_map(|id| image.topics_by_id.get(id)).cloned().collect();
    undoable.retain(|topic| !ended.has(topic.id) && !topic.name.starts_with("amq."));
    // The queue has ended already, so it is too late to refuse.
    let is_final = true;
    safekeeping::before_deletion(broker, &undoable, is_final).await;

    let counting: Vec<_> = topics.iter().map(|id| Loss::of(broker, *id)).collect();
    let losses = join_all(counting).await;
    let results = broker.node().delete_topics(topics).await;
    safekeeping::after_deletion(broker, &undoable).await;

    for (loss, result) in losses.into_iter().zip(&results) {
        if let (Some(loss), Ok(())) = (loss, result) {
            loss.record(broker);
        }
    }
    results.into_iter().collect::<Result<(), _>>()?;
    Ok(())
}

/// Deletes the group of a loose topic that is gone, and then forgets the topic.
async fn delete_group(broker: &Arc<Broker>, name: &str, topic_id: Uuid) -> Result<(), ServiceError> {
    DeleteGroup { group: name.to_owned(), topic_id }.send_with_retries(broker, coordinator_of(name)).await?;
    forget_topic(broker, name).await
}

async fn forget_topic(broker: &Broker, name: &str) -> Result<(), ServiceError> {
    let key = Key::LooseTopic(name.to_owned());
    let remove = |plan: &mut Plan, _: &_| {
        plan.remove(key);
        Ok(())
    };
    commit(broker, remove).await.map(drop)
}
