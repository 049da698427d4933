//! Limits the memory of the loaded key indexes to their pool. Like queues, they are not charged to the request memory
//! budget, because they stay loaded for minutes.
//!
//! Nearly all of that memory belongs to the active segments. Above the limit, a partition that uses more than its share
//! rolls its active segment, whose entries then move into a file, and idle indexes are unloaded early. No request fails.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{Keys, index::IndexedPartition};
use crate::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    memory::pools::Pool,
};

/// An active segment whose entries take less than this is not rolled, so that segments do not become tiny.
const MIN_SHARE: usize = 512 << 10;
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const IDLE_TIMEOUT_ABOVE_LIMIT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Memory {
    used: AtomicUsize,
    indexes: AtomicUsize,
}

impl Memory {
    /// The estimated bytes of all loaded indexes.
    pub(super) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }
}

/// Counts one index against the limit, until it is dropped.
pub(super) struct Account {
    broker: Arc<Broker>,
    pub(super) indexed: Arc<IndexedPartition>,
    held: Mutex<usize>,
}

impl Account {
    pub(super) fn new(broker: &Arc<Broker>, indexed: &Arc<IndexedPartition>) -> Self {
        broker.state::<Keys>().memory.indexes.fetch_add(1, Relaxed);
        Self { broker: Arc::clone(broker), indexed: Arc::clone(indexed), held: Mutex::new(0) }
    }

    fn limit(&self) -> usize {
        self.broker.pools.limit(Pool::KeyIndexes)
    }

    fn is_above_limit(&self) -> bool {
        self.broker.state::<Keys>().memory.used() > self.limit()
    }

    pub(super) fn is_idle(&self) -> bool {
        let timeout = if self.is_above_limit() { IDLE_TIMEOUT_ABOVE_LIMIT } else { IDLE_TIMEOUT };
        self.indexed.inbox.is_idle_for(timeout)
    }

    /// Moves the entries of newly sealed segments into files. Seals the active segment too if memory requires it. Blocks.
    pub(super) fn reduce(&self) -> Result<(), ServiceError> {
        let tail_bytes = self.refresh()?;
        let share = self.limit() / 2 / self.broker.state::<Keys>().memory.indexes.load(Relaxed).max(1);
        if self.is_above_limit()
            && tail_bytes > share.max(MIN_SHARE)
            && self.indexed.partition.has_disk_space()
        {
            self.indexed.partition.roll();
            self.refresh()?;
        }
        Ok(())
    }

    /// Returns the memory of the entries that are in no file.
    fn refresh(&self) -> Result<usize, ServiceError> {
        let refreshed = self.indexed.refresh(None);
        let (tail_bytes, file_bytes) = self.indexed.memory();
        self.set(tail_bytes + file_bytes);
        refreshed.map(|_| tail_bytes)
    }

    fn set(&self, bytes: usize) {
        let used = &self.broker.state::<Keys>().memory.used;
        let mut held = lock(&self.held);
        used.fetch_add(bytes, Relaxed);
        used.fetch_sub(std::mem::replace(&mut held, bytes), Relaxed);
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.set(0);
        self.broker.state::<Keys>().memory.indexes.fetch_sub(1, Relaxed);
    }
}
