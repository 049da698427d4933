//! The readers whose unfinished records a topic's retention keeps.
//!
//! A topic always waits for the groups in `retention.wait.for.groups`, and for its jobs. Unless it has its own
//! `retention.ms` or `retention.bytes`, it also waits for the queue of its name, the groups of HTTP's and gRPC's
//! workers, the redrive of its dead letters, and MQTT's sessions.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex},
};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    configs::{
        group_settings::{DEAD_LETTERS, LACKS_DEAD_LETTERS, WORKED_TOPICS, takes_dead_letters},
        queue_policy::QueuePolicy,
    },
    groups::{api::routed, coordinator_of},
    lock,
    partitions::Topic,
    rpc::{Call, routing::REQUEST_TIMEOUT},
};
use futures_util::future::BoxFuture;
use imbl::OrdMap;
use log_store::config::LogConfig;
use replication::metadata::Configs;
use tokio::time::timeout;

use super::{dead_letters::redrive_group, progress::Starts};

/// The first offset that a reader has not finished, by partition. It is empty where that is unknown.
pub type Unfinished = BTreeMap<i32, i64>;

/// Readers that are not a group, such as MQTT's sessions.
pub trait Subscribers: Sync {
    /// `configs` are the topic's own settings, which may be proposed ones.
    fn are_awaited(&self, broker: &Broker, topic: &str, configs: &Configs) -> bool;

    fn unfinished<'a>(&self, broker: &'a Arc<Broker>, topic: &'a Topic) -> BoxFuture<'a, Vec<Unfinished>>;
}

/// What one topic waits for.
#[derive(Default)]
pub struct Awaited {
    groups: Vec<String>,
    /// The share groups of workers. Unlike `groups`, one that was deleted keeps nothing.
    workers: Vec<String>,
    /// Whether it keeps dead letters until they are redriven.
    has_dead_letters: bool,
    subscribers: Vec<&'static dyn Subscribers>,
}

impl Awaited {
    pub fn by(broker: &Broker, topic: &Topic) -> Self {
        Self::with_settings(broker, topic.name(), &topic.info.configs, &topic.config)
    }

    /// `config` follows from the topic's own `configs`.
    pub fn with_settings(broker: &Broker, topic: &str, configs: &Configs, config: &LogConfig) -> Self {
        let mut awaited = Self { groups: config.awaited_groups.clone(), ..Self::default() };
        awaited.subscribers.extend(broker.extensions::<dyn Subscribers>());
        awaited.subscribers.retain(|subscribers| subscribers.are_awaited(broker, topic, configs));

        let has_own_limit = configs.contains_key("retention.ms") || configs.contains_key("retention.bytes");
        if !has_own_limit {
            awaited.workers = broker.state::<Workers>().of(broker, topic);
        }
        if awaited.groups.iter().any(|group| group == topic) {
            return awaited;
        }

        if config.has_jobs || (!has_own_limit && has_workers(broker, topic)) {
            awaited.groups.push(topic.to_owned());
        } else if !has_own_limit {
            awaited.has_dead_letters = takes_dead_letters(&broker.node().metadata(), topic);
        }
        awaited
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
            && self.workers.is_empty()
            && !self.has_dead_letters
            && self.subscribers.is_empty()
    }

    /// Whether `other` waits for a reader that this one does not.
    pub fn lacks_any_of(&self, other: &Self) -> bool {
        other.groups.iter().chain(&other.workers).any(|group| !self.has_group(group))
            || (other.has_dead_letters && !self.has_dead_letters)
            || other.subscribers.len() > self.subscribers.len()
    }

    pub(crate) fn has_group(&self, group: &str) -> bool {
        self.groups.iter().chain(&self.workers).any(|awaited| awaited == group)
    }

    /// Asks the coordinators how far the readers have got. See [`first_unfinished`].
    pub async fn progress(&self, broker: &Arc<Broker>, topic: &Topic) -> Vec<Unfinished> {
        let mut all = Vec::new();
        let mut groups = self.groups.clone();
        if self.has_dead_letters {
            let redrives = redrive_groups(broker, topic.name());
            // The letters of a queue that is gone stay until somebody deletes them.
            if redrives.is_empty() {
                all.push(Unfinished::new());
            }
            groups.extend(redrives);
        }

        for group in &groups {
            all.push(progress_of_group(broker, topic, group).await);
        }
        for group in self.workers.iter().filter(|group| !groups.contains(group)) {
            let starts =
                Starts { group: group.clone(), topic: topic.id() }.send(broker, coordinator_of(group));
            match timeout(REQUEST_TIMEOUT / 2, starts).await {
                // The group was deleted, or has no progress in this topic, so it keeps nothing.
                Ok(Ok(starts)) if starts.is_empty() => {}
                Ok(Ok(starts)) => all.push(starts),
                // Its progress is unknown, so it keeps all records.
                Ok(Err(_)) | Err(_) => all.push(Unfinished::new()),
            }
        }
        for subscribers in &self.subscribers {
            all.extend(subscribers.unfinished(broker, topic).await);
        }
        all
    }
}

/// Finds the groups whose workers have received from a topic. Each lists such topics in its setting `WORKED_TOPICS`.
#[derive(Default)]
pub(crate) struct Workers(Mutex<WorkerIndex>);

#[derive(Default)]
struct WorkerIndex {
    /// What `by_topic` was built from.
    group_configs: OrdMap<String, Configs>,
    by_topic: HashMap<String, Vec<String>>,
}

impl Workers {
    fn of(&self, broker: &Broker, topic: &str) -> Vec<String> {
        let mut index = lock(&self.0);
        let image = broker.node().metadata();
        if !index.group_configs.ptr_eq(&image.group_configs) {
            *index = WorkerIndex { group_configs: image.group_configs.clone(), by_topic: HashMap::new() };
            for (group, settings) in &image.group_configs {
                for worked in settings.get(WORKED_TOPICS).into_iter().flat_map(|topics| topics.split(',')) {
                    index.by_topic.entry(worked.to_owned()).or_default().push(group.clone());
                }
            }
        }
        index.by_topic.get(topic).cloned().unwrap_or_default()
    }
}

/// Whether the topic has a queue of its name that AMQP or SQS has declared, or that HTTP's workers use.
fn has_workers(broker: &Broker, topic: &str) -> bool {
    let image = broker.node().metadata();
    let policy = QueuePolicy::of(broker, &image, topic);
    !policy.declarations.is_empty()
        || policy.group.is_set(DEAD_LETTERS)
        || policy.group.is_set(LACKS_DEAD_LETTERS)
}

fn redrive_groups(broker: &Broker, topic: &str) -> Vec<String> {
    let image = broker.node().metadata();
    let sources = image
        .group_configs
        .iter()
        .filter(|(_, settings)| settings.get(DEAD_LETTERS).is_some_and(|name| name == topic));
    sources.map(|(group, _)| redrive_group(group)).collect()
}

/// The offset from which a partition must keep its records. Without readers, it is beyond all records.
///
/// A reader without an offset for the partition keeps all of it: `{0: 7, 1: 9}` and `{0: 5}` give 5 for partition 0, and 0
/// for partition 1.
pub fn first_unfinished(readers: &[Unfinished], index: i32) -> i64 {
    readers.iter().map(|reader| reader.get(&index).copied().unwrap_or(0)).min().unwrap_or(i64::MAX)
}

/// A group's progress in a topic, as stored by the coordinator of a share group or a consumer group.
pub async fn progress_of_group(broker: &Arc<Broker>, topic: &Topic, group: &str) -> Unfinished {
    let ask = async {
        let call = Starts { group: group.to_owned(), topic: topic.id() };
        let starts: Unfinished = call.send(broker, coordinator_of(group)).await.ok()?;
        if !starts.is_empty() || (topic.config.has_jobs && *group == **topic.name()) {
            return Some(starts);
        }

        let commits = routed::committed(&Caller::of(broker), group).await.ok()?.remove(&**topic.name())?;
        Some(commits.into_iter().map(|(index, (offset, _))| (index, offset)).collect())
    };
    timeout(REQUEST_TIMEOUT / 2, ask).await.ok().flatten().unwrap_or_default()
}
