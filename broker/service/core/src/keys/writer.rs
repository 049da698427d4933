//! The task that loads a partition's key index and makes all appends to the partition.
//!
//! Requests are handled in order, several at a time. The writer checks their conditions against the committed log,
//! which gives an `AppendPlan`, appends what passed, and waits for the commit. A plan ends early at a request that
//! depends on another one in it.
//!
//! If the keys have a lifecycle, as those of jobs do, the broker appends *events* that change a key's state. The
//! *totals* count the keys in each state.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    convert::Infallible,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use alluvium_formats::records::pack;
use alluvium_protocol::ErrorCode;
use log_store::RecordBatch;
use replication::{Acks, Appended, Completion, ReplicationError};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::{
    REFRESH_INTERVAL,
    checks::{Check, Conflict},
    entry::{Entry, Term},
    inbox::{Content, Decision, Duplicate, Request},
    index::{Indexed, IndexedPartition},
    lifecycle::{INITIAL, Totals},
    memory::Account,
    window::Window,
};
use crate::{
    admission::{queue_length, replicas::check_writable},
    broker::Broker,
    error::ServiceError,
    partitions::{Topic, TopicCounters, local_log::run_blocking},
    tasks,
};

/// The events of a plan share one batch, which a status request reads whole.
const MAX_EVENT_BYTES: usize = 64 << 10;

/// Runs the writer until the index is to be unloaded, and then fails the waiting requests.
pub(super) async fn serve(broker: &Arc<Broker>, indexed: &Arc<IndexedPartition>) {
    indexed.inbox.touch();
    let writer = Writer {
        broker: Arc::clone(broker),
        indexed: Arc::clone(indexed),
        account: Arc::new(Account::new(broker, indexed)),
        end: None,
        totals: Totals::default(),
        window: Window::default(),
    };
    let Err(error) = tasks::spawn(writer.run()).await.unwrap_or(Err(ErrorCode::NotLeaderOrFollower.into()));
    indexed.close(error.clone());
    for request in indexed.inbox.close(error.clone()) {
        request.fail(indexed, error.clone());
    }

    if error.error == ErrorCode::KafkaStorageError {
        tracing::warn!(partition = ?indexed.partition, "failed to load the key index: {}", error.reason);
        // Keep the failed index registered for a while, so that retries do not read the log again and again.
        sleep(REFRESH_INTERVAL).await;
    }
}

struct Writer {
    broker: Arc<Broker>,
    indexed: Arc<IndexedPartition>,
    /// Counts the index's memory against the node's limit.
    account: Arc<Account>,
    /// The first offset that is not indexed; `None` before the index is loaded.
    end: Option<i64>,
    totals: Totals,
    /// Which offsets are within `dedupe.window.ms`.
    window: Window,
}

/// The last committed entry of each hash that the waiting requests depend on.
type LastEntries = HashMap<u128, Entry>;

/// The requests that are checked and appended together, by what happens to them.
#[derive(Default)]
struct AppendPlan {
    batches: Vec<Request>,
    events: Vec<Request>,
    rejected: Vec<(Request, Result<Decision, ServiceError>)>,
}

impl Writer {
    async fn run(mut self) -> Result<Infallible, ServiceError> {
        let broker = Arc::clone(&self.broker);
        let account = Arc::clone(&self.account);
        tokio::select! {
            end = self.write() => end,
            end = maintain(&account) => end,
            () = broker.stopping.wait() => Err(ErrorCode::NotLeaderOrFollower.into()),
        }
    }

    async fn write(&mut self) -> Result<Infallible, ServiceError> {
        loop {
            let topic = self.broker.partitions.topic_by_id(self.indexed.partition.topic_id());
            let topic = topic.ok_or(ErrorCode::UnknownTopicId)?;
            topic.require_unmirrored()?;
            let end = self.catch_up(&topic).await?;

            let mut requests = self.indexed.inbox.take();
            if requests.is_empty() {
                let _ = timeout(REFRESH_INTERVAL, self.indexed.inbox.arrived.notified()).await;
                continue;
            }

            let hashes: Vec<_> =
                requests.iter().flat_map(|request| &request.checks).flat_map(Check::reads).collect();
            let writable = check_writable(&self.broker, &topic, &self.indexed.partition, Acks::All);
            match writable.map_err(ServiceError::from).and(self.indexed.last(&hashes).await) {
                Ok(found) => {
                    let last = found.into_iter().flatten().map(|entry| (entry.hash, entry)).collect();
                    let plan = self.plan(&topic, end, &last, &mut requests);
                    self.indexed.inbox.put_back(requests);
                    self.commit(&topic, plan, &last).await;
                }
                Err(error) => {
                    for request in requests {
                        request.fail(&self.indexed, error.clone());
                    }
                }
            }
        }
    }

    /// Waits until the whole log is committed and indexed, and returns its end offset. An append that failed may still
    /// be in the log.
    async fn catch_up(&mut self, topic: &Topic) -> Result<i64, ServiceError> {
        loop {
            let offsets = self.indexed.offsets()?;
            if self.end == Some(offsets.log_end) {
                self.publish(topic);
                return Ok(offsets.log_end);
            }
            // All committed records are indexed, so wait for the rest to commit.
            if self.end >= Some(offsets.high_watermark) {
                sleep(Duration::from_millis(5)).await;
                continue;
            }

            match self.end {
                Some(end) => {
                    let indexed = Arc::clone(&self.indexed);
                    let range = end.max(offsets.log_start)..offsets.high_watermark;
                    run_blocking(&self.indexed.partition, move |_| indexed.read(range)).await?;
                }
                None => self.load(offsets.log_start..offsets.high_watermark).await?,
            }
            if let Some(lifecycle) = self.indexed.lifecycle {
                self.totals = Totals::load(&self.indexed, lifecycle, offsets.high_watermark).await?;
            }
            self.end = Some(offsets.high_watermark);
            self.publish(topic);
        }
    }

    /// Opens the key files, and reads the part of `log` that they do not cover.
    async fn load(&self, log: Range<i64>) -> Result<(), ServiceError> {
        let account = Arc::clone(&self.account);
        let load = run_blocking(&self.indexed.partition, move |_| {
            let files_end = account.indexed.refresh(None)?;
            account.indexed.read(files_end.max(log.start)..log.end)?;
            // After a failover, many indexes load before `maintain` has run. It repeats this if it fails.
            let _ = account.reduce();
            Ok(())
        });
        load.await
    }

    fn publish(&mut self, topic: &Topic) {
        let end = self.end.unwrap_or_default();
        self.window.note(end, Duration::from_millis(topic.config.dedupe_window_ms.unsigned_abs()));
        self.indexed.indexed.send_modify(|state| *state = Ok(Some(Indexed { end, totals: self.totals })));
    }

    /// Takes the requests for one plan from the front of `requests`.
    fn plan(
        &self,
        topic: &Topic,
        end: i64,
        last: &LastEntries,
        requests: &mut VecDeque<Request>,
    ) -> AppendPlan {
        let mut plan = AppendPlan::default();
        let mut written = HashSet::new();
        let mut event_bytes = 0;
        let mut unfinished =
            self.indexed.lifecycle.map_or(0, |lifecycle| self.totals.unfinished(lifecycle, end));
        let limit = self.indexed.lifecycle.and_then(|_| queue_length::limit(&self.broker, topic.name()));

        while let Some(request) = requests.pop_front_if(|next| {
            let is_first = plan.batches.is_empty() && plan.events.is_empty();
            let depends_on_plan = |check: &Check| {
                check.expect_end.is_some() || check.reads().any(|hash| written.contains(&hash))
            };
            is_first || (event_bytes < MAX_EVENT_BYTES && !next.checks.iter().any(depends_on_plan))
        }) {
            let rejection = match &request.content {
                // The partition answers a producer's retry with the offset of the original.
                Content::Batch(batch) if self.indexed.partition.is_duplicate(&batch.header()) => None,
                Content::Batch(_) => match self.reject(topic, end, last, &request.checks) {
                    Some(decision) => Some(Ok(decision)),
                    None => {
                        let added = request.checks.len() as u64;
                        let room = queue_length::check(topic.name(), limit, unfinished, added);
                        if room.is_ok() {
                            unfinished += added;
                        }
                        room.err().map(Err)
                    }
                },
                Content::Event(..) => self.reject(topic, end, last, &request.checks).map(Ok),
            };
            if let Some(rejection) = rejection {
                // The producer's later batches, in this plan too, must not overtake its retry.
                if rejection.is_err()
                    && let Content::Batch(batch) = &request.content
                {
                    self.indexed.partition.note_rejection(&batch.header());
                }
                plan.rejected.push((request, rejection));
                continue;
            }

            written.extend(request.checks.iter().flat_map(Check::writes));
            match &request.content {
                Content::Batch(_) => plan.batches.push(request),
                Content::Event(record, ..) => {
                    event_bytes += record.batch_bytes();
                    plan.events.push(request);
                }
            }
        }
        plan
    }

    /// Checks records against the log. Duplicates come first, so that a retry does not conflict with its original.
    fn reject(&self, topic: &Topic, end: i64, last: &LastEntries, checks: &[Check]) -> Option<Decision> {
        let duplicate = |check: &Check| self.find_duplicate(topic, last, check);
        if checks.iter().any(|check| duplicate(check).is_some()) {
            return Some(Decision::Duplicates(checks.iter().map(duplicate).collect()));
        }

        checks.iter().find_map(|check| find_conflict(end, last, check)).map(Decision::Conflict)
    }

    /// Finds the record that has the same ID within `dedupe.window.ms`, or else the one that keeps the key in use.
    fn find_duplicate(&self, topic: &Topic, last: &LastEntries, check: &Check) -> Option<Duplicate> {
        if let Some(entry) = check.id.and_then(|id| last.get(&id)) {
            let age_ms = self.broker.clock.now_ms() - self.indexed.partition.appended_ms(entry.offset);
            if entry.offset >= self.window.start && age_ms <= topic.config.dedupe_window_ms {
                return Some(Duplicate { offset: entry.offset, is_key: false });
            }
        }

        let entry = last.get(&check.key?)?;
        let is_taken = check.replaces.is_some_and(|states| !states.contains(&entry.state))
            || check.replaces_offset.is_some_and(|offset| offset != entry.offset);
        is_taken.then_some(Duplicate { offset: entry.offset, is_key: true })
    }

    /// Appends what a plan accepted, indexes it, and replies to all of the plan's requests.
    async fn commit(&mut self, topic: &Topic, plan: AppendPlan, last: &LastEntries) {
        let AppendPlan { batches, events, rejected } = plan;
        let (event_batch, totals) = self.pack_events(&events);
        let event_bytes = event_batch.as_ref().map_or(0, RecordBatch::size);
        let client_batches = batches.iter().filter_map(|request| match &request.content {
            Content::Batch(batch) => Some(batch.clone()),
            Content::Event(..) => None,
        });

        let appends = client_batches.chain(event_batch).map(|batch| {
            let (sender, receiver) = oneshot::channel();
            self.indexed.partition.append_in_epoch(self.indexed.epoch, batch, Completion::Once(sender), None);
            receiver
        });
        // Start all appends before waiting for the first.
        let appends: Vec<_> = appends.collect();
        let mut results = Vec::new();
        for append in appends {
            results.push(append.await.unwrap_or(Err(ReplicationError::NotLeader)));
        }

        let end_before = self.end;
        let mut replies = Vec::new();
        let mut replaced = Vec::new();
        for (request, result) in batches.into_iter().zip(&results) {
            if let Ok(appended) = result
                && self.index(appended, std::slice::from_ref(&request))
                && self.indexed.lifecycle.is_some()
            {
                let earlier = request.checks.iter().filter_map(|check| last.get(&check.key?));
                replaced.extend(earlier.map(|entry| entry.state));
            }
            replies.push((request.reply, result.clone().map(Decision::Stored).map_err(ServiceError::from)));
        }

        // The events' batch was appended last.
        if let Some(result) = results.get(replies.len()) {
            if let Ok(appended) = result
                && self.index(appended, &events)
            {
                self.totals = totals;
                TopicCounters::add(&topic.counters.messages_in, events.len() as u64);
                TopicCounters::add(&topic.counters.bytes_in, event_bytes as u64);
            }
            replies.extend((0..).zip(events).map(|(at, request)| {
                let of_event =
                    result.clone().map(|batch| Appended { base_offset: batch.base_offset + at, ..batch });
                (request.reply, of_event.map(Decision::Stored).map_err(ServiceError::from))
            }));
        }

        for state in replaced {
            self.totals.replace(state);
        }
        self.publish(topic);
        for (reply, result) in replies {
            reply(result);
        }

        // A commit in this epoch confirms the leadership too.
        let confirmed = if rejected.is_empty() || self.end > end_before {
            Ok(())
        } else {
            self.indexed.confirm_leadership().await
        };
        for (request, rejection) in rejected {
            match &confirmed {
                Ok(()) => (request.reply)(rejection),
                Err(error) => request.fail(&self.indexed, error.clone()),
            }
        }
    }

    /// Builds the batch of a plan's events. Also returns the totals after it, which its last event carries.
    fn pack_events(&self, events: &[Request]) -> (Option<RecordBatch>, Totals) {
        let mut totals = self.totals;
        let mut records = Vec::new();
        for request in events {
            if let Content::Event(record, from, to) = &request.content {
                totals.add(*from, *to);
                records.push(record);
            }
        }

        let Some(mut last) = records.pop().cloned() else { return (None, totals) };
        if let Some(lifecycle) = self.indexed.lifecycle {
            last.headers.push((lifecycle.totals_header().into(), Some(lifecycle.encode_totals(&totals))));
        }
        let batch = pack(records.into_iter().chain([&last]), 1 << 30, None, self.broker.clock.now_ms()).pop();
        (batch, totals)
    }

    /// Adds a committed batch to the index, if it directly follows the indexed part. Otherwise `catch_up` reads it.
    fn index(&mut self, appended: &Appended, requests: &[Request]) -> bool {
        if self.end != Some(appended.base_offset) {
            return false;
        }

        let mut entries = Vec::new();
        let mut offset = appended.base_offset;
        for request in requests {
            let state = if let Content::Event(_, _, to) = request.content { to } else { INITIAL };
            for check in &request.checks {
                entries.extend(check.writes().map(|hash| Entry { hash, offset, state }));
                offset += 1;
            }
        }
        if matches!(requests, [Request { content: Content::Event(..), .. }, ..]) {
            entries.push(Entry::new(self.indexed.hash(Term::Totals), offset - 1));
        }

        self.indexed.add(&entries);
        self.end = Some(offset);
        true
    }
}

/// The first condition of a record that does not hold, in a log that ends at `end`.
fn find_conflict(end: i64, last: &LastEntries, check: &Check) -> Option<Conflict> {
    let last_offset = check.key.and_then(|key| last.get(&key)).map_or(-1, |entry| entry.offset);
    let on_key = check.expect.map(|expected| Conflict { is_end: false, expected, actual: last_offset });
    let on_end = check.expect_end.map(|expected| Conflict { is_end: true, expected, actual: end });
    on_key.into_iter().chain(on_end).find(|condition| condition.expected != condition.actual)
}

/// Keeps the index's memory low. Ends when the index is idle or its epoch is over.
async fn maintain(account: &Arc<Account>) -> Result<Infallible, ServiceError> {
    loop {
        sleep(REFRESH_INTERVAL / 5).await;
        account.indexed.offsets()?;
        if account.is_idle() {
            return Err(ErrorCode::NotLeaderOrFollower.into());
        }
        let account_to_reduce = Arc::clone(account);
        // A failure leaves the entries as they were. It is normal while retention or compaction replaces segments.
        let _ = run_blocking(&account.indexed.partition, move |_| account_to_reduce.reduce()).await;
    }
}
