//! The queues of share groups over the partitions that this node leads.
//!
//! ```text
//!  ShareFetch, HTTP ── wait, take, acknowledge ──> `hosted`: one queue and its task ──> `reading`: the log
//!     `sessions`                                                  ├──> `calls`: the group's coordinator stores the progress
//!                                                                 └──> `dead_letters`
//! ```
//! A queue is loaded when somebody first asks for it. It ends with its leader epoch, or when nobody has asked for a while.
//!
//! Invariants: an acknowledgement succeeds only after it is stored; a record is finished only after its dead letter is committed; records are
//! delivered only after a majority has confirmed the leader.

pub mod calls;
pub mod counts;
pub mod dead_letters;
mod hosted;
mod memory;
pub mod offsets;
pub mod reading;
pub mod redrive;
pub mod sessions;
mod start;

use std::{
    collections::{HashMap, HashSet},
    ops::RangeInclusive,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use consumer_groups::{
    GroupError,
    assigned::PartitionId,
    share::queue::{Room, Sighting, Verdict, receipts::Settlement},
};
use futures_util::future::select_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use self::{
    hosted::{Hosted, Supply},
    memory::Memory,
    sessions::Sessions,
};
use crate::{
    broker::{Broker, Context},
    budget::Budget,
    clock::entropy,
    error::Refused,
    groups::settings::Reset,
    partitions::{Lookup, TopicCounters},
};

/// Even a reader that does not want to wait waits so long for a queue that is being loaded or has records to look at.
pub const CATCH_UP: Duration = Duration::from_secs(2);
/// Most bytes of one answer, but for a single larger batch.
const MOST_BYTES: usize = 16 << 20;

/// What a reader says of its records, in order of offset.
pub type Verdicts = Vec<(RangeInclusive<i64>, Verdict)>;

/// A member of a share group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Reader {
    pub group: String,
    pub member: String,
}

/// Records that were locked for a reader.
#[derive(Debug, Serialize, Deserialize)]
pub struct Taken {
    /// By offset, each with the number of this delivery.
    pub records: Vec<(Sighting, i16)>,
    /// The batches that have them.
    pub batches: Vec<u8>,
}

/// For whom a queue is loaded.
#[derive(Clone, Copy)]
pub struct Consumer<'a> {
    pub user: &'a Principal,
    /// Where a new queue begins if its group does not say.
    pub unset: Reset,
}

/// What to do about a queue that is not loaded.
#[derive(Clone, Copy)]
enum Absent<'a> {
    Leave,
    /// Load it if it has begun.
    Load,
    /// Load it, or begin a new one.
    Begin(Consumer<'a>),
}

/// See the module.
#[derive(Default)]
pub struct Queues {
    by_group: Mutex<HashMap<String, HashMap<PartitionId, Arc<Hosted>>>>,
    memory: Memory,
    /// Held while a backlog is read for its counts, so that consumers keep the other threads.
    counting: Arc<tokio::sync::Mutex<()>>,
    pub sessions: Sessions,
    /// The groups whose dead letters this node is sending back.
    pub redrives: Mutex<HashSet<String>>,
    /// Since when, and of which groups, the coordinators were told that they have consumers by HTTP.
    pub reported: Mutex<(Option<Instant>, HashSet<String>)>,
}

impl Queues {
    /// Loads the queues of these partitions, and waits until they have so many bytes ready or one has an error.
    pub async fn wait(
        &self,
        broker: &Arc<Broker>,
        group: &str,
        partitions: &[PartitionId],
        consumer: Consumer<'_>,
        min_bytes: usize,
        wait: Duration,
    ) {
        let queues: Vec<_> = partitions
            .iter()
            .filter_map(|id| self.open(broker, group, *id, Absent::Begin(consumer)).ok()?)
            .collect();
        if queues.is_empty() || queues.len() < partitions.len() {
            return;
        }
        let begun = Instant::now();
        loop {
            let changed = select_all(queues.iter().map(|queue| Box::pin(queue.readers.notified())));
            let (mut bytes, mut wait) = (0, wait);
            for queue in &queues {
                match queue.supply(broker, min_bytes) {
                    Ok(Supply::Bytes(ready)) => bytes += ready,
                    Ok(Supply::Unknown) => wait = wait.max(CATCH_UP),
                    Err(_) => return,
                }
            }
            if bytes >= min_bytes
                || begun.elapsed() >= wait
                || timeout_at(begun + wait, changed).await.is_err()
            {
                return;
            }
        }
    }

    /// Locks ready records for a reader, and reads them. Partitions without records or an error are left out.
    pub async fn take(
        &self,
        broker: &Arc<Broker>,
        budget: &Budget,
        user: &Principal,
        reader: &Reader,
        mut partitions: Vec<PartitionId>,
        mut room: Room,
    ) -> Vec<(PartitionId, Result<Taken, Refused>)> {
        room.bytes = room.bytes.min(MOST_BYTES);
        // the caller charges the batches again for its response
        let mut memory = budget.charge(0);
        // so that no partition always comes last
        let first = entropy() as usize % partitions.len().max(1);
        partitions.rotate_left(first);
        let mut all = Vec::new();
        for id in partitions {
            let taken = match self.open(broker, &reader.group, id, Absent::Leave) {
                Ok(Some(queue)) => queue.take(broker, budget, &reader.member, &mut room, &mut memory).await,
                // `wait` could not load it
                Ok(None) => self.memory.check(broker, Some(user)).map(|()| None),
                Err(refused) => Err(refused),
            };
            if let (Ok(Some(taken)), Some(topic)) = (&taken, broker.partitions.topic_by_id(id.0)) {
                TopicCounters::add(&topic.counters.bytes_out, taken.batches.len() as u64);
            }
            all.extend(taken.transpose().map(|taken| (id, taken)));
        }
        all
    }

    /// Applies a reader's verdicts. The future ends when they are stored.
    pub fn acknowledge(
        &self,
        broker: &Arc<Broker>,
        reader: &Reader,
        id: PartitionId,
        verdicts: &Verdicts,
    ) -> Result<impl Future<Output = Result<(), Refused>> + use<>, Refused> {
        let queue = self.open(broker, &reader.group, id, Absent::Leave)?.ok_or(GroupError::NotLocked)?;
        let renewals = verdicts.iter().filter(|(_, verdict)| *verdict == Verdict::Renew).count();
        let applied =
            queue.change(broker, |queue, settings, now_ms| match renewals > 0 && !settings.may_renew {
                true => Err(no_renewals()),
                false => Ok(queue.acknowledge(&reader.member, verdicts, now_ms)?),
            });
        applied?.ok_or(GroupError::NotLocked)??;
        let stores = renewals < verdicts.len();
        Ok(async move { if stores { queue.stored().await } else { Ok(()) } })
    }

    /// Settles records one by one. Returns those whose locks have ended, once the others are stored.
    async fn settle(
        &self,
        broker: &Arc<Broker>,
        reader: &Reader,
        id: PartitionId,
        offsets: Vec<i64>,
        settlement: &Settlement,
    ) -> Result<Vec<i64>, Refused> {
        let Some(queue) = self.open(broker, &reader.group, id, Absent::Leave)? else { return Ok(offsets) };
        let renews = settlement.verdict == Some(Verdict::Renew);
        let settled = queue.change(broker, |queue, settings, now_ms| match renews && !settings.may_renew {
            true => Err(no_renewals()),
            false => Ok(queue.settle(&reader.member, &offsets, settlement, now_ms)),
        });
        let Some(ended) = settled?.transpose()? else { return Ok(offsets) };
        if ended.len() < offsets.len() && !renews && settlement.verdict.is_some() {
            queue.stored().await?;
        }
        Ok(ended)
    }

    /// Frees all records of a reader.
    pub fn abandon(&self, broker: &Broker, reader: &Reader) {
        for queue in self.of_group(&reader.group) {
            // one that has ended has no locks
            let _ = queue.change(broker, |queue, _, now_ms| queue.abandon(&reader.member, now_ms));
        }
    }

    /// Ends the sessions of a connection, and frees their records.
    pub fn disconnected(&self, broker: &Broker, connection: &Context) {
        self.sessions.end_of(connection).iter().for_each(|reader| self.abandon(broker, reader));
    }

    fn of_group(&self, group: &str) -> Vec<Arc<Hosted>> {
        lock(&self.by_group).get(group).into_iter().flat_map(HashMap::values).cloned().collect()
    }

    /// The queue of a partition that is led here.
    fn open(
        &self,
        broker: &Arc<Broker>,
        group: &str,
        id: PartitionId,
        absent: Absent<'_>,
    ) -> Result<Option<Arc<Hosted>>, Refused> {
        let topic = broker.partitions.topic_by_id(id.0).ok_or(ErrorCode::UnknownTopicId)?;
        let partition = match broker.partitions.partition(&topic, id.1) {
            Lookup::Here(partition) if !broker.node.may_be_replaced(&partition) => partition,
            Lookup::Here(_) | Lookup::Elsewhere => return Err(ErrorCode::NotLeaderOrFollower.into()),
            Lookup::Unknown => return Err(ErrorCode::UnknownTopicOrPartition.into()),
        };
        let epoch = partition.offsets()?.epoch;
        let mut by_group = lock(&self.by_group);
        if let Some(queue) =
            by_group.get(group).and_then(|queues| queues.get(&id)).filter(|queue| queue.epoch == epoch)
        {
            return Ok(Some(Arc::clone(queue)));
        }
        let consumer = match absent {
            Absent::Leave => return Ok(None),
            Absent::Load => None,
            Absent::Begin(consumer) => Some(consumer),
        };
        self.memory.check(broker, consumer.map(|it| it.user))?;
        let queue = Hosted::start(broker, group, partition, epoch, consumer);
        by_group.entry(group.to_owned()).or_default().insert(id, Arc::clone(&queue));
        Ok(Some(queue))
    }

    fn remove(&self, queue: &Arc<Hosted>) {
        let mut by_group = lock(&self.by_group);
        let Some(queues) = by_group.get_mut(&queue.group) else { return };
        if queues.get(&queue.id()).is_some_and(|known| Arc::ptr_eq(known, queue)) {
            queues.remove(&queue.id());
        }
        if queues.is_empty() {
            by_group.remove(&queue.group);
        }
    }
}

fn no_renewals() -> Refused {
    Refused::new(ErrorCode::InvalidRecordState, "the group has share.renew.acknowledge.enable=false")
}

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
