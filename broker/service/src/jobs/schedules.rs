//! Cron schedules, which are stored in the metadata catalog.
//!
//! The leader of the partition that a schedule's name hashes to submits a job with the ID `NAME@TIME` at each tick. A new
//! leader submits the latest tick again, and the ID makes that a duplicate. So it goes back no further than the topic is
//! sure to remember the ID.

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
};
use alluvium_protocol::ErrorCode;
use alluvium_security::log_limit::LineLimit;
use bytes::Bytes;
use chrono::{DateTime, TimeZone};
use chrono_tz::{TZ_VARIANTS, Tz};
use croner::Cron;
use replication::CLOCK_TOLERANCE_MS;
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use uuid::Uuid;

use crate::{
    append::{
        api::{append, wait_for_quota},
        delivery_headers::PRIORITY,
    },
    broker::Broker,
    caller::Caller,
    error::ServiceError,
    partitions::Topic,
    rpc::kafka::context_of,
    tasks,
};

const MAX_PATTERN_BYTES: usize = 200;
/// After an outage, a tick that is older than this is skipped.
const MAX_CATCH_UP_MS: i64 = 60 * 60 * 1000;
/// How often to look for changes of the schedules and of leadership.
const CHECK_INTERVAL_MS: i64 = 500;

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
pub(crate) struct Stored {
    pub(crate) schedule: Schedule,
    /// The identity that submits the jobs; see `routing::client_id_for`.
    pub(crate) creator: String,
    /// Earlier ticks do not run.
    pub(crate) created_ms: i64,
}

/// The ticks of a schedule.
pub struct Ticks(Cron, Tz);

impl Ticks {
    /// # Errors
    /// The pattern or the time zone is invalid.
    pub fn parse(cron: &str, time_zone: &str) -> Result<Self, String> {
        let invalid = |reason: &str| {
            format!(
                "the cron pattern '{cron:.200}' is invalid: {}; expected [SECOND] MINUTE HOUR DAY MONTH WEEKDAY, such as \
                 '30 2 * * MON-FRI', or @hourly, @daily, @weekly or @monthly",
                reason.trim_end_matches('.')
            )
        };
        if cron.len() > MAX_PATTERN_BYTES || !cron.is_ascii() {
            return Err(invalid(&format!("it must be at most {MAX_PATTERN_BYTES} ASCII characters")));
        }
        let pattern = cron.parse().map_err(|error: croner::errors::CronError| invalid(&error.to_string()))?;
        let zone = TZ_VARIANTS.iter().find(|it| it.name().eq_ignore_ascii_case(time_zone)).ok_or_else(|| {
            format!("unknown time zone '{time_zone:.100}': expected an IANA name, such as Europe/Berlin or UTC")
        })?;
        Ok(Self(pattern, *zone))
    }

    /// The first tick after a time.
    pub fn after(&self, ms: i64) -> Option<i64> {
        Some(self.0.find_next_occurrence(&self.whole_second(ms)?, false).ok()?.timestamp_millis())
    }

    /// The last tick at or before a time.
    pub fn until(&self, ms: i64) -> Option<i64> {
        Some(self.0.find_previous_occurrence(&self.whole_second(ms)?, true).ok()?.timestamp_millis())
    }

    fn whole_second(&self, ms: i64) -> Option<DateTime<Tz>> {
        self.1.timestamp_opt(ms.div_euclid(1000), 0).single()
    }
}

/// A schedule as one node follows it.
struct Followed {
    value: Bytes,
    stored: Stored,
    ticks: Ticks,
    /// The first tick that this node has not submitted.
    next_ms: Arc<AtomicI64>,
    submission: Option<JoinHandle<()>>,
}

impl Followed {
    fn new(value: &Bytes) -> Option<Self> {
        let stored: Stored = postcard::from_bytes(value).ok()?;
        let ticks = Ticks::parse(&stored.schedule.cron, &stored.schedule.time_zone).ok()?;
        let next_ms = Arc::new(ticks.after(stored.created_ms).unwrap_or(i64::MAX).into());
        Some(Self { value: value.clone(), stored, ticks, next_ms, submission: None })
    }

    fn check(&mut self, broker: &Arc<Broker>, topic: Uuid, name: &str, now_ms: i64) {
        if self.next_ms.load(Ordering::Relaxed) > now_ms
            || self.submission.as_ref().is_some_and(|it| !it.is_finished())
        {
            return;
        }
        let leads = |topic: &Arc<Topic>| {
            let index = partition_of_key(name.as_bytes(), topic.partition_count()) as i32;
            broker.partitions.replica(topic, index).is_ok_and(|it| it.offsets().is_ok())
        };
        let Some(topic) = broker.partitions.topic_by_id(topic).filter(leads) else { return };
        let following_ms = self.ticks.after(now_ms).unwrap_or(i64::MAX);
        let Some(tick_ms) = self.ticks.until(now_ms).filter(|it| now_ms - it <= catch_up_ms(&topic)) else {
            return self.next_ms.store(following_ms, Ordering::Relaxed);
        };
        let id = format!("{name}@{}Z", Rfc3339(tick_ms).to_string().trim_end_matches(".000Z"));
        let (broker, stored, next_ms) = (Arc::clone(broker), self.stored.clone(), Arc::clone(&self.next_ms));
        self.submission = Some(tasks::spawn(async move {
            static LINES: LineLimit = LineLimit::new(5);
            let submitted = submit(&broker, &topic, stored, &id).await;
            if submitted.as_ref().is_err_and(|it| it.error.is_retriable()) {
                return;
            }
            next_ms.store(following_ms, Ordering::Relaxed);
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

/// Half of the time for which a topic keeps a job at least. The other half allows for clock skew and slow submissions.
fn catch_up_ms(topic: &Topic) -> i64 {
    let config = &topic.config;
    let retained_ms =
        if config.retention_bytes.is_some() { 0 } else { config.retention_ms.unwrap_or(i64::MAX) };
    (retained_ms.max(config.dedupe_window_ms) / 2).min(MAX_CATCH_UP_MS)
}

async fn submit(broker: &Arc<Broker>, topic: &Topic, stored: Stored, id: &str) -> Result<(), ServiceError> {
    let context = context_of(&stored.creator).filter(|it| !broker.has_deleted(it));
    let mut context = context.ok_or_else(|| {
        ServiceError::new(
            ErrorCode::TopicAuthorizationFailed,
            "the user who created the schedule no longer exists",
        )
    })?;
    (context.api, context.client_id, context.is_forwarded) = ("Schedule", "http".into(), false);
    let (caller, Schedule { payload, priority, .. }) =
        (Caller { broker: Arc::clone(broker), context }, stored.schedule);
    let headers =
        Vec::from_iter((priority > 0).then(|| (PRIORITY.into(), Some(priority.to_string().into()))));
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
    let (mut followed, mut catalog) = (HashMap::<(Uuid, String), Followed>::new(), Default::default());
    let mut checked_ms = 0;
    while let Some(broker) = broker.upgrade() {
        let (image, now_ms) = (broker.node.metadata(), broker.clock.now_ms());
        // If the other nodes have outvoted this node's clock, the next ticks were computed from a wrong time.
        let is_set_back = std::mem::replace(&mut checked_ms, now_ms) > now_ms + CLOCK_TOLERANCE_MS;
        if is_set_back {
            followed.clear();
        }
        if is_set_back || image.catalog != catalog {
            catalog = image.catalog.clone();
            let entries =
                catalog.iter().filter(|(_, name, _)| is_schedule(name)).filter_map(|(topic, name, value)| {
                    let known = followed.remove(&(topic, name.to_owned())).filter(|it| it.value == value);
                    Some(((topic, name.to_owned()), known.or_else(|| Followed::new(value))?))
                });
            followed = entries.collect();
        }
        // With a clock that is not trusted, the node would submit ticks of the future.
        if broker.clock.untrusted_skew_ms() <= CLOCK_TOLERANCE_MS && !broker.stopping.is_set() {
            followed.iter_mut().for_each(|((topic, name), it)| it.check(&broker, *topic, name, now_ms));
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
fn is_schedule(entry: &str) -> bool {
    !entry.starts_with('/')
}

#[cfg(test)]
mod tests {
    use alluvium_formats::time::Instant;
    use proptest::prelude::*;

    use super::*;

    fn ticks(cron: &str, from: &str, count: usize) -> Vec<String> {
        let ticks = Ticks::parse(cron, "europe/berlin").unwrap();
        let all = std::iter::successors(Some(Instant::parse(from).unwrap().ms), |ms| ticks.after(*ms))
            .skip(1)
            .take(count);
        let all = all.inspect(|ms| assert_eq!(ticks.until(ms + 999), Some(*ms)));
        all.map(|ms| Rfc3339(ms).to_string()[5..16].to_owned()).collect()
    }

    #[test]
    fn a_daily_tick_fires_once_on_the_days_when_the_clocks_change() {
        assert_eq!(
            ticks("30 2 * * *", "2027-03-27T00:00Z", 3),
            ["03-27T01:30", "03-28T01:00", "03-29T00:30"]
        );
        assert_eq!(
            ticks("30 2 * * *", "2027-10-30T00:00Z", 3),
            ["10-30T00:30", "10-31T00:30", "11-01T01:30"]
        );
        assert_eq!(ticks("@hourly", "2027-10-30T23:30Z", 3), ["10-31T00:00", "10-31T01:00", "10-31T02:00"]);
    }

    #[test]
    fn the_second_pass_of_a_repeated_hour_has_no_other_latest_tick() {
        let (daily, ms) =
            (Ticks::parse("30 2 * * *", "Europe/Berlin").unwrap(), |text| Instant::parse(text).unwrap().ms);
        assert_eq!(daily.until(ms("2027-10-31T01:45Z")), Some(ms("2027-10-31T00:30Z")));
        assert_eq!(daily.after(ms("2027-10-31T01:15Z")), Some(ms("2027-11-01T01:30Z")));
    }

    proptest! {
        #[test]
        fn any_pattern_is_rejected_or_moves_forward(cron in "(([0-9*]{1,2}([-/,#][0-9L]{1,2})?|[LW?]|MON|@daily) ){1,7}") {
            let now_ms = 1_800_000_000_000;
            if let Some(next_ms) = Ticks::parse(&cron, "UTC").ok().and_then(|it| it.after(now_ms)) {
                prop_assert!(next_ms > now_ms);
            }
        }
    }
}
