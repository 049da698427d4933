//! The key index of topics with `key.index.enable`: reads by key, conditional appends and deduplication by ID.
//!
//! `checks` validates each record. The partition's `writer` tests its conditions, appends it, and adds it to the `index`
//! once it is committed. The index has the active segment's keys in memory, and a `file` for each sealed segment.
//!
//! A leader loads the index on first use, and unloads it when the leader epoch changes, when an erasure begins, or
//! after it has been idle.
//!
//! Invariants: every append to the partition goes through its writer. The writer checks a condition only against
//! committed records, and only while no other append that could affect it is in flight. It appends only in the leader
//! epoch in which the index was loaded. A rejection or a read is returned only after a majority has confirmed that epoch.

pub mod api;
pub mod calls;
pub mod checks;
pub mod entry;
pub(crate) mod file;
pub mod inbox;
pub mod index;
pub mod lifecycle;
mod memory;
pub(crate) mod produce;
pub mod recount;
mod reuse;
mod tail;
mod window;
mod writer;

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use consumer_groups::assigned::PartitionId;

use self::{file::KeyFile, index::IndexedPartition, lifecycle::lifecycle_of, memory::Memory};
use crate::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    memory::pools::Pool,
    partitions::Topic,
    tasks,
};

/// How often a replica looks for newly sealed segments.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

pub fn register(broker: &mut Broker) {
    broker.set_state(Keys::default());
    broker.add_meter(Pool::KeyIndexes, |broker| broker.state::<Keys>().memory.used());
    broker.add_task("key files", build_files);
    calls::register(broker);
}

/// The indexes that are loaded on this node.
#[derive(Default)]
pub struct Keys {
    loaded: Mutex<HashMap<PartitionId, Arc<IndexedPartition>>>,
    memory: Memory,
}

impl Keys {
    /// Returns the index of a partition that this node leads. It may still be loading.
    pub fn open(&self, broker: &Arc<Broker>, id: PartitionId) -> Result<Arc<IndexedPartition>, ServiceError> {
        let topic = broker.partitions.topic_by_id(id.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        require_index(&topic)?;
        let partition = broker.partitions.replica(&topic, id.index)?;

        // Read the epoch under the lock, so that an index is never replaced by one of an older epoch.
        let mut loaded = lock(&self.loaded);
        let epoch = partition.offsets()?.epoch;
        if let Some(indexed) = loaded.get(&id)
            && indexed.epoch == epoch
            && indexed.follows_erasures()
            && Arc::ptr_eq(&indexed.partition, &partition)
        {
            return Ok(Arc::clone(indexed));
        }

        let indexed = Arc::new(IndexedPartition::new(partition, epoch, lifecycle_of(broker, &topic)));
        loaded.insert(id, Arc::clone(&indexed));
        let broker = Arc::clone(broker);
        let served = Arc::clone(&indexed);
        tasks::spawn_on(indexed.partition.runtime(), async move {
            writer::serve(&broker, &served).await;
            lock(&broker.state::<Keys>().loaded).retain(|_, other| !Arc::ptr_eq(other, &served));
        });
        Ok(indexed)
    }
}

pub(crate) fn require_index(topic: &Topic) -> Result<(), ServiceError> {
    if !topic.config.has_key_index {
        return Err(ServiceError::invalid(format!(
            "topic '{}' has no key index: create a topic with key.index.enable=true",
            topic.name()
        )));
    }

    // The index expects to make every append itself.
    topic.require_unmirrored()
}

/// Writes the key files of all local replicas, so that a follower that becomes leader only reads its active segment.
pub(crate) async fn build_files(broker: Weak<Broker>) {
    let mut built = HashSet::new();
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let loaded = lock(&broker.state::<Keys>().loaded).clone();
        broker.metrics.key_index_bytes.set(broker.state::<Keys>().memory.used() as i64);

        let mut replicas = Vec::new();
        for topic in broker.partitions.topics().iter().filter(|topic| topic.config.has_key_index) {
            for index in 0..topic.partition_count() as i32 {
                if !loaded.contains_key(&PartitionId::new(topic.id(), index))
                    && let Ok(replica) = broker.partitions.replica(topic, index)
                {
                    replicas.push((replica, lifecycle_of(&broker, topic)));
                }
            }
        }
        let stopping = Arc::clone(&broker.stopping);
        drop((broker, loaded));

        let build = move || {
            let mut present = HashSet::new();
            for (replica, lifecycle) in replicas {
                let (_, segments) = replica.sealed_segments().unwrap_or_default();
                for segment in segments {
                    if stopping.is_set() {
                        break;
                    }

                    let file_id = (replica.topic_id(), replica.index(), segment);
                    // After a failure, the leader builds the file when it needs it, and reports the error.
                    if !built.contains(&file_id) {
                        let _ = KeyFile::open_or_build(&replica, lifecycle, segment);
                    }
                    present.insert(file_id);
                }
            }
            present
        };
        built = tokio::task::spawn_blocking(build).await.unwrap_or_default();
    }
}
