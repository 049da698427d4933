//! Cron schedules, which are stored in the metadata catalog.
//!
//! A tick is a time that a schedule's pattern matches. At each, the leader of the partition that the schedule's name
//! hashes to submits a job with the ID `NAME@TIME`. A new leader submits the latest tick again, and the topic drops
//! that as a duplicate. The leader therefore skips a tick that is so old that the topic may have forgotten its ID.

mod calendar;
mod pattern;
#[cfg(test)]
mod tests;
mod ticks;
mod time_slice;

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use alluvium_formats::{
    records::{json::ProducedRecord, partition_of_key},
    time::Rfc3339,
    time_zone,
};
use alluvium_protocol::ErrorCode;
use alluvium_security::log_limit::LineLimit;
use alluvium_service_core::{
    append::{
        api::{append, wait_for_quota},
        delivery_headers::PRIORITY,
    },
    broker::{Broker, BrokerInternals},
    caller::Caller,
    error::ServiceError,
    partitions::Topic,
    rpc::kafka::context_of,
    tasks,
};
use bytes::Bytes;
use replication::metadata::CLOCK_TOLERANCE_MS;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use uuid::Uuid;

pub use self::ticks::Ticks;
pub(crate) use self::{
    pattern::{stored_form, warning},
    time_slice::TimeSlice,
};

/// After an outage, a tick that is older than this is skipped.
const MAX_CATCH_UP_MS: i64 = 60 * 60 * 1000;
/// How often to look for changes of the schedules and of leadership.
const CHECK_INTERVAL_MS: i64 = 500;
/// How often to look for new rules in the time zone database.
const ZONE_CHECK_INTERVAL_MS: i64 = 60_000;

/// What a user defines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    pub cron: String,
    /// An IANA name.
    pub time_zone: String,
    pub payload: Option<Bytes>,
    pub priority: u8,
}

/// The value of a catalog entry, encoded with `postcard`. Add fields only at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stored {
    pub schedule: Schedule,
    /// The identity that submits the jobs, encoded as the client ID of a forwarded request.
    pub creator: String,
    /// Earlier ticks do not run.
    pub created_ms: i64,
}

/// A schedule as one node follows it.
struct Followed {
    /// The catalog entry that `stored` was decoded from.
    value: Bytes,
    stored: Stored,
    ticks: Ticks,
    /// The first tick that this node has not submitted.
    next_ms: Arc<AtomicI64>,
    submission: Option<JoinHandle<()>>,
}

impl Followed {
    fn new(name: &str, value: &Bytes, now_ms: i64) -> Option<Self> {
        static LINES: LineLimit = LineLimit::new(5);
        let stored: Stored = postcard::from_bytes(value).ok()?;
        let ticks = Ticks::parse(&stored.schedule.cron, &stored.schedule.time_zone);
        if let Err(reason) = &ticks
            && let Some(suppressed) = LINES.allow(now_ms)
        {
            tracing::warn!(name, suppressed, "this node cannot run a schedule: {reason}");
        }

        let ticks = ticks.ok()?;
        let next_ms = Arc::new(ticks.after(stored.created_ms).unwrap_or(i64::MAX).into());
        Some(Self { value: value.clone(), stored, ticks, next_ms, submission: None })
    }

    fn is_current(&self, value: &Bytes) -> bool {
        self.value == value
            && time_zone::find(&self.stored.schedule.time_zone).is_ok_and(|zone| zone == self.ticks.zone)
    }

    /// Starts to submit the latest tick that is due, if this node leads the schedule's partition.
    ///
    /// Earlier ticks that were missed do not run, and neither does one that is older than `catch_up_ms`. If a schedule for
    /// every ten minutes has no leader from 11:55 to 12:25, only the tick of 12:20 runs, and the next is that of 12:30.
    /// After a retriable error, `next_ms` stays, so that the next check tries again.
    fn submit_if_due(&mut self, broker: &Arc<Broker>, topic: Uuid, name: &str, now_ms: i64) {
        if self.next_ms.load(Ordering::Relaxed) > now_ms
            || self.submission.as_ref().is_some_and(|task| !task.is_finished())
        {
            return;
        }

        let leads = |topic: &Arc<Topic>| {
            let index = partition_of_key(name.as_bytes(), topic.partition_count()) as i32;
            broker.partitions().replica(topic, index).is_ok_and(|partition| partition.is_leader())
        };
        let Some(topic) = broker.partitions().topic_by_id(topic).filter(leads) else { return };
        // The source's schedule submits the jobs of a mirrored queue.
        if topic.config.mirror.is_some() {
            return;
        }

        let first_future_tick_ms = self.ticks.after(now_ms).unwrap_or(i64::MAX);
        let oldest_allowed_ms = self.next_ms.load(Ordering::Relaxed).max(now_ms - catch_up_ms(&topic));
        let Some(due_tick_ms) = self.ticks.latest(oldest_allowed_ms, now_ms) else {
            self.next_ms.store(first_future_tick_ms, Ordering::Relaxed);
            return;
        };

        let id = format!("{name}@{}Z", Rfc3339(due_tick_ms).to_string().trim_end_matches(".000Z"));
        let broker = Arc::clone(broker);
        let stored = self.stored.clone();
        let next_ms = Arc::clone(&self.next_ms);
        self.submission = Some(tasks::spawn(async move {
            static LINES: LineLimit = LineLimit::new(5);
            let submitted = submit(&broker, &topic, stored, &id).await;
            if submitted.as_ref().is_err_and(|failure| failure.error.is_retriable()) {
                return;
            }

            next_ms.store(first_future_tick_ms, Ordering::Relaxed);
            if let Err(ServiceError { reason, .. }) = submitted
                && let Some(suppressed) = LINES.allow(broker.clock.now_ms())
            {
                tracing::warn!(
                    queue = &**topic.name(),
                    id,
                    suppressed,
                    "failed to submit a scheduled job: {reason}"
                );
            }
        }));
    }
}

/// How old a tick may be and still run: half of the time for which the topic is sure to keep a job's ID. The other half
/// allows for clock skew and slow submissions.
fn catch_up_ms(topic: &Topic) -> i64 {
    let config = &topic.config;
    // A limit on the size can delete a record at any age.
    let retained_ms =
        if config.retention_bytes.is_some() { 0 } else { config.retention_ms.unwrap_or(i64::MAX) };
    (retained_ms.max(config.dedupe_window_ms) / 2).min(MAX_CATCH_UP_MS)
}

async fn submit(broker: &Arc<Broker>, topic: &Topic, stored: Stored, id: &str) -> Result<(), ServiceError> {
    let context = context_of(&stored.creator).filter(|context| !broker.has_deleted(context));
    let mut context = context.ok_or_else(|| {
        ServiceError::new(
            ErrorCode::TopicAuthorizationFailed,
            "the user who created the schedule no longer exists",
        )
    })?;
    context.api = "Schedule";
    context.client_id = "http".into();
    context.charge_quotas();
    let caller = Caller { broker: Arc::clone(broker), context };

    let Schedule { payload, priority, .. } = stored.schedule;
    let headers =
        if priority > 0 { vec![(PRIORITY.into(), Some(priority.to_string().into()))] } else { Vec::new() };
    let record = ProducedRecord {
        key: Some(id.to_owned().into()),
        value: payload,
        headers,
        ..ProducedRecord::default()
    };

    let appended = append(&caller, wait_for_quota(&caller).await, topic, &[record], None).await?;
    appended.results.into_iter().try_for_each(|(_, result)| result.map(drop))
}

/// Submits the jobs of the schedules that this node is responsible for.
pub(crate) async fn run(broker: Weak<Broker>) {
    let mut followed = HashMap::<(Uuid, String), Followed>::new();
    let mut catalog = Default::default();
    let mut last_check_ms = 0;
    let mut last_load_ms = 0;
    while let Some(broker) = broker.upgrade() {
        let image = broker.node().metadata();
        let now_ms = broker.clock.now_ms();

        // If the other nodes have outvoted this node's clock, the next ticks were computed from a wrong time.
        let is_set_back = std::mem::replace(&mut last_check_ms, now_ms) > now_ms + CLOCK_TOLERANCE_MS;
        if is_set_back {
            followed.clear();
        }

        // With a clock that is not trusted, the node would submit ticks of the future.
        let is_trusted = broker.clock.untrusted_skew_ms() <= CLOCK_TOLERANCE_MS;
        let mut slice = TimeSlice::start();
        if is_set_back || image.catalog != catalog || now_ms - last_load_ms >= ZONE_CHECK_INTERVAL_MS {
            catalog = image.catalog.clone();
            last_load_ms = now_ms;
            let mut before = std::mem::take(&mut followed);
            let schedules: Vec<_> = catalog.iter().filter(|(_, name, _)| is_schedule(name)).collect();
            for (topic, name, value) in schedules {
                let key = (topic, name.to_owned());
                let known = before.remove(&key).filter(|known| known.is_current(value));
                if let Some(schedule) = known.or_else(|| Followed::new(name, value, now_ms)) {
                    followed.insert(key, schedule);
                }
                slice.yield_if_over().await;
            }
        }

        if is_trusted && !broker.stopping.is_set() {
            for ((topic, name), schedule) in &mut followed {
                schedule.submit_if_due(&broker, *topic, name, now_ms);
                slice.yield_if_over().await;
            }
        }

        // Ticks are whole seconds, so wake just after each half second.
        let pause_ms = if followed.is_empty() {
            2 * CHECK_INTERVAL_MS
        } else {
            CHECK_INTERVAL_MS - now_ms % CHECK_INTERVAL_MS
        };
        drop((broker, image));
        tokio::time::sleep(Duration::from_millis(pause_ms.unsigned_abs())).await;
    }
}

/// The catalog entries of other features begin with a slash, which a schedule's name cannot contain.
pub fn is_schedule(entry: &str) -> bool {
    !entry.starts_with('/')
}
