//! Reads and changes the status of jobs in a partition that this node leads.
//!
//! A job's status is the last record with its ID as the key, which the key index finds. A change appends an event, on
//! the condition that no other has come first.

use std::{collections::HashMap, ops::ControlFlow, sync::Arc};

use alluvium_service_core::{
    broker::Broker,
    error::ServiceError,
    keys::{
        checks::Check,
        entry::{Term, visit},
        inbox::{Content, Decision},
        index::IndexedPartition,
        lifecycle::KeyState,
    },
    memory::Share,
    partitions::local_log::run_blocking,
    rpc::record::WireRecord,
};
use bytes::Bytes;
use log_store::batch::record::Record;
use replication::Partition;
use serde::{Deserialize, Serialize};

use super::event::{Event, Status};

/// A job's history lists at most this many changes of state, the latest ones.
const MAX_HISTORY: usize = 200;

/// A job, and its status if that is known. The status may be outdated.
#[derive(Clone)]
pub(crate) struct Tracked {
    pub(crate) id: Bytes,
    /// After `refresh` or `update`, `None` means that there is no such job.
    pub(crate) status: Option<Status>,
    /// Whether `update` appended the status.
    pub(crate) is_changed: bool,
}

impl Tracked {
    pub(crate) fn new(id: Bytes, status: Option<Status>) -> Self {
        Self { id, status, is_changed: false }
    }

    /// A job as of one of its records.
    pub(crate) fn of(record: &Record<'_>) -> Self {
        Self::new(Bytes::copy_from_slice(record.key.unwrap_or_default()), Some(Status::of(record)))
    }
}

/// Reads records and converts them, by offset.
pub(crate) async fn read<T: Send + 'static>(
    partition: &Arc<Partition>,
    mut offsets: Vec<i64>,
    convert: fn(&Record<'_>) -> T,
) -> Result<HashMap<i64, T>, ServiceError> {
    if offsets.is_empty() {
        return Ok(HashMap::new());
    }
    offsets.sort_unstable();
    run_blocking(partition, move |partition| {
        let mut found = HashMap::new();
        visit(partition, &offsets, |record| {
            found.insert(record.offset, convert(&record));
            ControlFlow::Continue(())
        })?;
        Ok(found)
    })
    .await
}

/// Brings the statuses up to date. Reads only those that have changed.
pub(crate) async fn refresh(
    indexed: &Arc<IndexedPartition>,
    jobs: &mut [&mut Tracked],
) -> Result<(), ServiceError> {
    // Waits until the index is loaded.
    indexed.reach(0).await?;
    let hashes: Vec<_> = jobs.iter().map(|job| indexed.hash(Term::Key(&job.id))).collect();
    let last = indexed.last(&hashes).await?;

    let mut outdated = Vec::new();
    for (job, last) in jobs.iter_mut().zip(last) {
        // A status that was read from the log may be ahead of the index, which is updated after the commit.
        if let Some(last) = last
            && job.status.as_ref().is_none_or(|known| known.offset < last.offset)
        {
            outdated.push((job, last.offset));
        }
    }

    let offsets = outdated.iter().map(|(_, offset)| *offset).collect();
    let found = read(&indexed.partition, offsets, Status::of).await?;
    for (job, offset) in outdated {
        job.status = found.get(&offset).cloned();
    }
    Ok(())
}

/// Appends the event that `decide` derives from each job's status, with its result. If another event comes first,
/// `decide` is called again. Its first argument is the index in `jobs`.
pub(crate) async fn update(
    broker: &Broker,
    indexed: &Arc<IndexedPartition>,
    jobs: &mut [Tracked],
    decide: impl Fn(usize, &Status) -> Option<(Event, Option<Bytes>)>,
) -> Result<(), ServiceError> {
    let (mut positions, mut jobs): (Vec<_>, Vec<_>) = jobs.iter_mut().enumerate().unzip();
    while !jobs.is_empty() {
        refresh(indexed, &mut jobs).await?;

        let time_ms = broker.clock.now_ms();
        let mut appends = Vec::new();
        for (at, job) in std::mem::take(&mut positions).into_iter().zip(std::mem::take(&mut jobs)) {
            let Some(status) = &job.status else { continue };
            let Some((event, result)) = decide(at, status) else { continue };
            debug_assert!(!status.event.state.is_final(), "the totals rely on a final state being the last");

            let check = Check {
                key: Some(indexed.hash(Term::Key(&job.id))),
                expect: Some(status.offset),
                ..Check::default()
            };
            let mut record = event.to_record(&job.id, result);
            record.timestamp = Some(time_ms);
            let content = Content::Event(record, status.event.state as KeyState, event.state as KeyState);
            let append = indexed.append(broker, content, vec![check]);
            appends.push((at, job, event, append));
        }

        for (at, job, event, append) in appends {
            match append.await? {
                Decision::Stored(appended) => {
                    job.status = Some(Status { offset: appended.base_offset, time_ms, event });
                    job.is_changed = true;
                }
                // Another event came first, so the next round decides again.
                _ => {
                    job.status = None;
                    positions.push(at);
                    jobs.push(job);
                }
            }
        }
    }
    Ok(())
}

/// All that the log says about a job.
#[derive(Debug, Serialize, Deserialize)]
pub struct Job {
    pub status: Status,
    pub result: Option<Bytes>,
    /// The changes of state, oldest first.
    pub history: Vec<Status>,
    /// `None` once retention has deleted it.
    pub(crate) record: Option<WireRecord>,
    /// The reservation for a large job in the memory budget, released on drop.
    #[serde(skip)]
    pub memory: Option<Share>,
}

impl Job {
    /// The approximate size in bytes.
    pub(crate) fn size(&self) -> usize {
        let statuses: usize = self.history.iter().chain([&self.status]).map(Status::size).sum();
        statuses
            + self.record.as_ref().map_or(0, WireRecord::memory)
            + self.result.as_ref().map_or(0, Bytes::len)
    }

    pub fn headers(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.record
            .iter()
            .flat_map(|record| &record.headers)
            .map(|(name, value)| (&name[..], value.as_deref()))
    }

    pub fn payload(&self) -> Option<&Bytes> {
        self.record.as_ref()?.value.as_ref()
    }
}

/// Reads the job whose last record is at `offset`.
pub(crate) async fn describe(
    partition: &Arc<Partition>,
    offset: i64,
    queue_delay_ms: i64,
) -> Result<Option<Job>, ServiceError> {
    run_blocking(partition, move |partition| {
        let read = |offset| {
            let mut found = None;
            visit(partition, &[offset], |record| {
                found = Some((Status::shown(&record, queue_delay_ms), WireRecord::from(record)));
                ControlFlow::Break(())
            })
            .map(|()| found)
        };

        let Some((status, last)) = read(offset)? else { return Ok(None) };
        if status.event.job == offset {
            return Ok(Some(Job {
                status,
                result: None,
                history: Vec::new(),
                record: Some(last),
                memory: None,
            }));
        }

        let mut history = if status.event.is_update { Vec::new() } else { vec![status.clone()] };
        let mut previous = status.event.previous;
        while history.len() < MAX_HISTORY
            && let Some(offset) = previous
            && let Some((earlier, _)) = read(offset)?
        {
            previous = earlier.event.previous;
            history.push(earlier);
        }
        history.reverse();

        let record = read(status.event.job)?.map(|(_, record)| record);
        Ok(Some(Job { status, result: last.value, history, record, memory: None }))
    })
    .await
}
