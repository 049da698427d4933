//! The way back after a failover. The cluster that took over becomes the source, and a mirror here *adopts* the
//! original topics: it truncates what the source lacks, and continues them as copies.
//!
//! - `plan` finds each partition's *fork*, up to which both logs agree. `origin` proves that the source's topic was
//!   copied from the one here.
//! - `blocking` creates the mirror, and *holds* the topics: they reject writes, and nothing is copied into them yet.
//! - The caller saves the records beyond the forks, and reports the log ends up to which it has saved them.
//! - `adopting` truncates the logs, sets the groups back (`readers`), and makes the topics ordinary copies.
//!
//! Raft cannot take back committed records. So a topic that must be truncated is replaced: what it keeps is copied to a
//! spare topic (`logs`), and from there to a new topic of the same name. The new ID leaves behind all that was derived
//! from the old log: producers, key indexes, delivery state, and objects in the bucket.
//!
//! A held topic has a mirror's name and state, but no source ID, so the `View` lacks it.
//!
//! Invariants:
//! 1. A log is truncated only if it ends where the caller has saved it.
//! 2. The kept records are in the old topic, the spare one or the new one at all times.
//! 3. Each step follows from the metadata and the log ends alone, so any controller can repeat it.

mod adopting;
pub(super) mod blocking;
pub(super) mod logs;
pub(crate) mod origin;
pub(super) mod plan;
mod readers;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex},
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock, rpc,
};
use log_store::config::{MIRROR_SOURCE_ID, MIRROR_STATE};
use replication::metadata::{MetadataImage, TopicInfo, mirrors::MirrorEdits};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use uuid::Uuid;

use super::{stored, view::Mirror};

const ADOPTIONS: &str = "adoption/";

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(Reversals::default());
    broker.add_task("reversed mirrors", adopting::run);
    rpc::register::<blocking::ChangeReversal>(broker);
    logs::register(broker);
    readers::register(broker);
}

#[derive(Default)]
struct Reversals {
    /// Wakes the `adopting` loop.
    requested: Arc<Notify>,
    /// On the controller: how far each topic's adoption is, or what holds it up.
    notes: Mutex<HashMap<String, String>>,
}

/// Where a partition's logs part.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Fork {
    /// The first offset at which the source may have another record.
    offset: i64,
    /// The start of the first transaction that is open there, which the source has aborted. Otherwise `offset`.
    unstable: i64,
    /// The log is kept below this: `offset`, or 0 if the partition must be copied again.
    kept: i64,
    /// The offsets from `offset` on that the source has deleted.
    missed: i64,
}

/// A held topic. The metadata has it under `adoption/TOPIC`, and it is part of `ChangeReversal`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Adoption {
    topic: String,
    mirror: String,
    /// The topic's ID before any replacement.
    id: Uuid,
    source_id: Uuid,
    source_partitions: usize,
    /// A time before the source took its first write.
    forked_ms: i64,
    forks: Vec<Fork>,
    /// The start offsets of the source's share groups, by group and partition.
    share_starts: BTreeMap<String, BTreeMap<i32, i64>>,
    /// The size of the topic, counting one replica of each partition.
    bytes: u64,
    /// The log ends up to which the caller has saved the records. `None` until then.
    saved_ends: Option<Vec<i64>>,
}

impl Adoption {
    fn all(image: &MetadataImage) -> Vec<Self> {
        stored::under(image, ADOPTIONS).map(|(_, value)| stored::decode(Some(value))).collect()
    }

    /// `None` also if the topic has been deleted since.
    fn find(image: &MetadataImage, topic: &str) -> Option<Self> {
        let value = image.mirrors.get(&format!("{ADOPTIONS}{topic}"))?;
        let is_current = image.topics.get(topic).is_some_and(|info| is_held(info));
        is_current.then(|| stored::decode(Some(value)))
    }

    fn key(&self) -> String {
        format!("{ADOPTIONS}{}", self.topic)
    }

    fn store(&self, edits: &mut MirrorEdits) {
        edits.stored.push(stored::entry(self.key(), self));
    }

    /// The partitions that both clusters have.
    fn kept_forks(&self) -> &[Fork] {
        &self.forks[..self.forks.len().min(self.source_partitions)]
    }

    /// Whether a topic with these log ends must be replaced.
    fn needs_replacement(&self, ends: &[i64]) -> bool {
        let has_surplus = self.forks.iter().zip(ends).any(|(fork, end)| *end > fork.kept);
        has_surplus || self.forks.len() > self.source_partitions
    }
}

fn is_held(topic: &TopicInfo) -> bool {
    topic.configs.contains_key(MIRROR_STATE) && !topic.configs.contains_key(MIRROR_SOURCE_ID)
}

fn rejected(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::PolicyViolation, reason)
}

/// Corrects a status's reasons why topics are not copied, for those that the mirror is adopting or has just adopted.
pub(super) fn explain_skipped(
    broker: &Broker,
    image: &MetadataImage,
    mirror: &Mirror,
    skipped: &mut BTreeMap<String, String>,
) {
    skipped.retain(|topic, _| !mirror.topics.contains_key(topic.as_str()));

    let notes = lock(&broker.state::<Reversals>().notes);
    for adoption in Adoption::all(image) {
        if adoption.mirror != mirror.name {
            continue;
        }
        let reason = if adoption.saved_ends.is_none() {
            "it rejects writes until 'alluvium mirror reverse' has finished: repeat that command".to_owned()
        } else {
            let note = notes.get(&adoption.topic).map_or("waiting for its turn", String::as_str);
            format!("it is being adopted: {note}")
        };
        skipped.insert(adoption.topic, reason);
    }
}

/// Call this when a mirror is deleted. The `adopting` loop then releases the topics that it only holds.
pub(super) fn plan_deletion(
    image: &MetadataImage,
    mirror: &Mirror,
    edits: &mut MirrorEdits,
) -> Result<(), ServiceError> {
    for adoption in Adoption::all(image) {
        if adoption.mirror == mirror.name && adoption.saved_ends.is_some() {
            return Err(rejected(format!("topic '{}' is being adopted: wait for that", adoption.topic)));
        }
    }

    origin::keep(image, mirror, edits);
    Ok(())
}
