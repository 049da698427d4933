//! Runs a redrive, which sends dead-lettered records back to their queue, inside the broker. Each step uses the
//! caller's permissions and quotas.
//!
//! A letter is a record of the dead-letter topic. The consumer group `GROUP.redrive` stores which letters have been
//! sent back (`Sent`): all below its committed offset, and the ranges in that offset's metadata.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt::Display,
    sync::Arc,
    time::Duration,
};

use alluvium_formats::records::json::{ConsumedRecord, ProducedRecord};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::AccessCheck,
    append::api::{append_moved, validate_record, wait_for_quota},
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    configs::{group_settings::GroupSettings, queue_policy::QueuePolicy},
    error::ServiceError,
    groups::api::{authorize_join, routed},
    lock,
    partitions::Topic,
    read::api::{Cursor, Positions, locate},
    tasks,
    topics::api::find,
};
use replication::metadata::access::acl::{Operation::Describe, ResourceType::Group};

use super::{
    Delivery, Disposition, HoldTerms, Lock, LockHolder, ReceiveOptions, dead_letter_topic, receive,
    sessionless::authorize,
};
pub use crate::queues::redrive::{Selection, Sent, Totals};
use crate::queues::{
    Queues,
    dead_letters::{RedriveAction, redrive_action, redrive_group},
    owner::owners,
};

const BATCH_RECORDS: usize = 1000;
const LOCK_MS: i64 = 30_000;
const RECEIVE: ReceiveOptions = ReceiveOptions {
    max_records: BATCH_RECORDS,
    max_bytes: 4 << 20,
    max_wait: Duration::ZERO,
    lock_ms: Some(LOCK_MS),
};
const HOLD: HoldTerms = HoldTerms {
    renewal_ms: Some(LOCK_MS),
    renewal_timeout: Duration::from_millis(2500),
    retries_renewal: true,
    call_timeout: None,
    is_consumer: false,
};

/// Sends dead-lettered records back to their queue (a redrive). Progress is stored as the committed offsets of the
/// group `GROUP.redrive`, so the caller needs READ on that group. A node runs at most one redrive per queue at a time.
pub async fn redrive(caller: &Caller, group: String, selection: Selection) -> Result<Totals, ServiceError> {
    let has_exchange = QueuePolicy::of(&caller.broker, &caller.broker.node().metadata(), &group)
        .dead_letter_exchange()
        .is_some();
    let needed = if has_exchange { group.clone() } else { redrive_group(&group) };
    authorize_join(caller, &needed).map_err(|error| {
        ServiceError::new(error, format!("a redrive needs READ on group '{needed:.250}'"))
    })?;

    let broker = Arc::clone(&caller.broker);
    let caller = caller.clone();
    if !lock(&broker.state::<Queues>().redrives).insert(group.clone()) {
        let reason = "a redrive of this queue is already in progress";
        return Err(ServiceError::new(ErrorCode::DuplicateResource, reason));
    }

    // Spawn a task so that the redrive finishes even if the client disconnects. Stopping between sending records and
    // committing the progress would cause duplicates later.
    // The inner task lets the cleanup follow a panic too.
    let task = tasks::spawn(async move {
        let totals = tasks::spawn(run_in_broker(caller, group.clone(), selection)).await;
        lock(&broker.state::<Queues>().redrives).remove(&group);
        totals
    });
    task.await.flatten().map_err(|_| ErrorCode::UnknownServerError)?
}

/// Returns the offsets that have been redriven from each partition of the queue's dead-letter topic.
pub async fn progress(caller: &Caller, group: &str) -> Result<Vec<(i32, Sent)>, ServiceError> {
    let Some(topic) = dead_letter_topic(caller, group) else { return Ok(Vec::new()) };
    let committed =
        routed::committed(caller, &redrive_group(group)).await?.remove(&topic).unwrap_or_default();
    Ok(committed.into_iter().map(|(index, (below, metadata))| (index, Sent::of(below, &metadata))).collect())
}

/// Whether the queue's dead-letter topic has a record that its redrives have not handled. `None` if it has no such
/// topic, or the caller may not see the progress.
pub async fn has_pending(caller: &Caller, group: &str) -> Option<bool> {
    let name = dead_letter_topic(caller, group)?;
    // A refusal would reach the audit log each time that the queue is described.
    let access = AccessCheck::new(&caller.broker, &caller.context);
    if !access.is_allowed(Describe, (Group, &redrive_group(group))) || !access.may_describe_topic(&name) {
        return None;
    }

    let topic = find(caller, &name, false).await.ok()?;
    let starts = locate(caller, &topic, None, "start").await.ok()?;
    let ends = locate(caller, &topic, None, "end").await.ok()?;
    let mut sent: BTreeMap<i32, Sent> = progress(caller, group).await.ok()?.into_iter().collect();

    for (partition, start) in starts {
        if sent.remove(&partition).unwrap_or_default().first_missing(start) < *ends.get(&partition)? {
            return Some(true);
        }
    }
    Some(false)
}

async fn run_in_broker(caller: Caller, group: String, selection: Selection) -> Result<Totals, ServiceError> {
    // AMQP redrives the letters of a dead-letter exchange itself.
    if let Some(redriven) =
        owners(&caller.broker).find_map(|owner| owner.redrive(&caller, &group, &selection))
    {
        return redriven.await;
    }
    if selection.from.is_some() {
        return Err(ServiceError::invalid("'from' is only for a queue with a dead-letter exchange"));
    }

    let topics = super::routed::share_offsets(&caller, &group).await?.into_iter();
    let sources: BTreeSet<_> =
        topics.filter(|topic| !topic.partitions.is_empty()).map(|topic| topic.name.to_string()).collect();
    let name = if sources.is_empty() { None } else { dead_letter_topic(&caller, &group) };
    let name = name.ok_or_else(|| {
        ServiceError::new(
            ErrorCode::GroupIdNotFound,
            format!("there is no queue '{group:.200}' with dead letters"),
        )
    })?;

    let topic = find(&caller, &name, false).await?;
    let committed =
        routed::committed(&caller, &redrive_group(&group)).await?.remove(&name).unwrap_or_default();
    let sent =
        committed.into_iter().map(|(index, (below, metadata))| (index, Sent::of(below, &metadata))).collect();
    let ends = locate(&caller, &topic, None, "end").await?;
    selection.check(&ends).map_err(ServiceError::invalid)?;

    let is_queue = QueuePolicy::of(&caller.broker, &caller.broker.node().metadata(), &name).is_queue();
    let mut redrive =
        Redrive { caller, group, sources, topic, selection, ends, sent, totals: Totals::default() };
    if is_queue {
        redrive.drain_queue().await?;
    } else {
        redrive.read_topic().await?;
    }
    Ok(redrive.totals)
}

struct Redrive {
    caller: Caller,
    group: String,
    /// The topics that the group consumes.
    sources: BTreeSet<String>,
    /// The dead-letter topic.
    topic: Arc<Topic>,
    selection: Selection,
    /// The topic's end offsets at the start. The redrive stops there, so that it does not resend a record that fails
    /// again.
    ends: Positions,
    /// What earlier redrives have read from the topic, by partition.
    sent: BTreeMap<i32, Sent>,
    totals: Totals,
}

/// The offsets of letters and their records, by the letters' partition, and the records' topic and partition.
type Batches = BTreeMap<(i32, String, Option<i32>), (Vec<i64>, Vec<ProducedRecord>)>;

struct Sorted {
    batches: Batches,
    /// The offsets of the letters whose records their topics do not accept.
    rejected: Vec<i64>,
}

impl Redrive {
    /// Progress is committed only after the records are appended, so an interruption loses no records.
    async fn read_topic(&mut self) -> Result<(), ServiceError> {
        for (partition, end) in self.ends.clone() {
            let mut progress = self.sent.remove(&partition).unwrap_or_default();
            // A user who may not commit fails before any record is sent.
            self.commit(partition, &progress).await?;

            let mut unread = self.selection.within(partition, progress.below..end);
            while !unread.is_empty() {
                let mut cursor = Cursor::new(Arc::clone(&self.topic), [(partition, unread.start)].into());
                let mut letters = cursor.next(&self.caller, BATCH_RECORDS, Duration::ZERO).await?;
                let read = unread.start..cursor.positions[&partition].min(unread.end);
                unread.start = read.end;

                // `progress` counts all chosen letters as sent at once, and `partial` only those whose append has
                // succeeded.
                let mut partial = progress.clone();
                progress.choose(&self.selection, &mut letters, read);
                let Sorted { batches, rejected } = self.sort(letters).await?;
                for offset in rejected {
                    progress.remove(offset);
                }
                progress.check_size().map_err(|reason| {
                    ServiceError::invalid(format!("after {} were sent back: {reason}", self.totals.sent))
                })?;

                if let Err(error) = self.send_back(batches, |_, offsets| partial.add(offsets)).await {
                    // One partition may stay full. The next redrive must not repeat the records of the others.
                    if partial.check_size().is_ok() {
                        let _ = self.commit(partition, &partial).await;
                    }
                    return Err(error);
                }
                self.commit(partition, &progress).await?;
            }
        }
        Ok(())
    }

    /// The dead-letter topic is a queue's, so only the letters that wait there are moved, and they leave it. The others are
    /// held until the end, and then returned without an attempt.
    async fn drain_queue(&mut self) -> Result<(), ServiceError> {
        let name = self.topic.name().to_string();
        authorize(&self.caller, &name, self.topic.id())?;
        require_not_paused(&self.caller.broker, &name, &name)?;

        let locks = LockHolder::start(Caller::of(&self.caller.broker), name, HOLD);
        let moved = self.move_waiting(&locks).await;
        let accepted = locks.flush().await;
        for lock in locks.forget_all() {
            locks.settle(lock, Disposition::Unsent);
        }
        accepted.and(locks.flush().await).and(moved)
    }

    async fn move_waiting(&mut self, locks: &LockHolder) -> Result<(), ServiceError> {
        let name = self.topic.name().to_string();
        loop {
            let mut received = Box::pin(receive(&self.caller, name.clone(), &name, RECEIVE, || true)).await?;
            let mut letters = Vec::new();
            let mut held = BTreeMap::new();
            let mut has_any_below_end = false;
            for Delivery { record, receipt, .. } in std::mem::take(&mut *received.records) {
                let lock = Lock::from(receipt);
                locks.hold(lock.clone());
                if self.ends.get(&record.partition).is_none_or(|end| record.offset >= *end) {
                    continue;
                }

                has_any_below_end = true;
                let was_sent = self.sent.get(&record.partition).is_some_and(|sent| sent.has(record.offset));
                if !was_sent && self.selection.has(&record) {
                    held.insert((record.partition, record.offset), lock);
                    letters.push(record);
                }
            }
            if !has_any_below_end {
                return Ok(());
            }

            let accept = |partition, offsets: Vec<i64>| {
                for lock in offsets.into_iter().filter_map(|offset| held.remove(&(partition, offset))) {
                    locks.settle(lock, Disposition::Accept);
                }
            };
            let batches = self.sort(letters).await?.batches;
            self.send_back(batches, accept).await?;
            locks.flush().await?;
        }
    }

    /// Groups the letters by destination, and counts those that cannot be sent back.
    async fn sort(&mut self, letters: Vec<ConsumedRecord>) -> Result<Sorted, ServiceError> {
        let broker = Arc::clone(&self.caller.broker);
        let takes = |name: &str| {
            self.sources.contains(name)
                && !broker.partitions().topic(name).is_some_and(|topic| topic.config.cleanup_policy.compact)
        };

        let mut batches = Batches::new();
        let mut rejected = Vec::new();
        for letter in letters {
            let ConsumedRecord { partition, offset, .. } = letter;
            match redrive_action(&self.group, letter, takes) {
                RedriveAction::To(name, record) => {
                    let target = find(&self.caller, &name, false).await?;
                    if validate_record(&broker, &target, &record, broker.clock.now_ms()).is_ok() {
                        batches
                            .entry((partition, name, record.partition))
                            .or_default()
                            .extend([(offset, record)]);
                    } else {
                        rejected.push(offset);
                    }
                }
                RedriveAction::Omitted => self.totals.omitted += 1,
                RedriveAction::Rejected => rejected.push(offset),
                RedriveAction::Foreign => {}
            }
        }

        self.totals.rejected += rejected.len();
        Ok(Sorted { batches, rejected })
    }

    /// Calls `note_sent` with the partition and the offsets of the letters whose records are stored.
    async fn send_back(
        &mut self,
        batches: Batches,
        mut note_sent: impl FnMut(i32, Vec<i64>),
    ) -> Result<(), ServiceError> {
        for ((partition, name, _), (offsets, records)) in batches {
            let appended = self.append(&name, records).await?;
            self.totals.sent += appended;
            self.totals.rejected += offsets.len() - appended;
            note_sent(partition, offsets);
        }
        Ok(())
    }

    /// Returns the number of records that are new.
    async fn append(&self, topic: &str, mut records: Vec<ProducedRecord>) -> Result<usize, ServiceError> {
        let topic = find(&self.caller, topic, false).await?;
        if topic.config.has_jobs {
            // An append keeps the first record with each ID, but only the last run of a job can be redriven.
            let last: HashMap<_, _> = records.iter().map(|record| record.key.clone()).zip(0..).collect();
            let mut positions = 0_usize..;
            records.retain(|record| positions.next() == last.get(&record.key).copied());
        }

        let appended =
            append_moved(&self.caller, wait_for_quota(&self.caller).await, &topic, &records).await?;
        appended.results.into_iter().try_for_each(|(_, offset)| offset.map(drop))?;
        Ok(records.len() - appended.duplicates.len())
    }

    async fn commit(&self, partition: i32, progress: &Sent) -> Result<(), ServiceError> {
        let commits = [(partition, (progress.below, progress.metadata().into()))].into();
        routed::commit(&self.caller, &redrive_group(&self.group), None, self.topic.name(), commits).await
    }
}

/// A paused queue of dead letters would look empty. `shown` is its name for the user.
pub fn require_not_paused(broker: &Broker, queue: &str, shown: impl Display) -> Result<(), ServiceError> {
    let pauses = GroupSettings::of(&broker.config(), &broker.node().metadata(), queue).pauses();
    if pauses.active(broker.clock.now_ms()).is_empty() {
        return Ok(());
    }

    let reason = format!("the dead letters are in queue {shown}, which is paused: resume it first");
    Err(ServiceError::new(ErrorCode::PolicyViolation, reason))
}
