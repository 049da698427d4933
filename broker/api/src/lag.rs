//! A consumer group's lag: `/v1/groups/{group}/lag`, and the rules by which it is computed.
//!
//! ```text
//!  committed       log start                 log end
//!      │─── lost ──────│── lag: the records ────│
//! ```
//! The broker counts the records, and the CLI subtracts offsets where a cluster has no such endpoint. Either puts a
//! [`Reading`] of each partition into this model. `trend` finds the direction of the lag, and `progress` the verdict.

mod loss;
mod progress;
mod trend;

use serde::{Deserialize, Serialize};

pub use self::{
    loss::{Loss, MAX_TRAILING_MARKERS},
    progress::{Circumstances, Progress, REBALANCE_PERIOD_MS, Status},
    trend::{Direction, Step, TREND_PERIOD_MS, Trend},
};

/// What a partition's leader holds for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    pub log_start: i64,
    /// The high watermark.
    pub log_end: i64,
    /// The records from the committed offset on, or all if there is none.
    pub records: i64,
    /// Whether `records` includes offsets that may hold no record for the group.
    pub is_upper_bound: bool,
    /// How many deleted offsets in a row may have held only markers.
    pub max_markers: i64,
}

impl Reading {
    /// Takes every offset for a record.
    pub fn from_offsets(committed: Option<i64>, log_start: i64, log_end: i64) -> Self {
        let records = (log_end - committed.unwrap_or(log_start).max(log_start)).max(0);
        Self { log_start, log_end, records, is_upper_bound: records > 0, max_markers: MAX_TRAILING_MARKERS }
    }

    /// Without a commit, the consumer's `auto.offset.reset` decides what it reads, unless there is nothing to read.
    pub fn lag(&self, committed: Option<i64>) -> Option<i64> {
        (committed.is_some() || self.records == 0).then_some(self.records)
    }

    /// The offsets that were deleted ahead of the committed offset.
    pub fn lost(&self, committed: Option<i64>) -> i64 {
        committed.map_or(0, |committed| (self.log_start - committed).max(0))
    }

    /// The loss, as far as this reading alone can tell.
    pub fn loss(&self, committed: Option<i64>) -> Loss {
        let mut loss = Loss::default();
        loss.add_offsets(self.lost(committed), self.max_markers);
        loss
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupLag {
    /// Every partition of the topics that the group has committed in, or that its members are assigned.
    pub partitions: Vec<PartitionLag>,
    pub total: TotalLag,
    pub progress: Progress,
}

impl GroupLag {
    pub fn new(partitions: Vec<PartitionLag>, circumstances: &Circumstances<'_>) -> Self {
        let total = TotalLag::of(&partitions);
        let progress = Progress::of(&partitions, &total, circumstances);
        Self { partitions, total, progress }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PartitionLag {
    pub topic: String,
    pub partition: i32,
    /// Null if the group has not committed in this partition.
    pub committed: Option<i64>,
    /// Null if the leader is unavailable.
    pub log_end: Option<i64>,
    /// The records that the group would still receive, without transaction markers, aborted records and offsets that
    /// compaction has removed. Null if the leader is unavailable, or the partition has records but no commit.
    pub lag: Option<i64>,
    /// Whether `lag` includes offsets that were not examined, or records of an open transaction.
    pub upper_bound: bool,
    /// The records that were deleted before the group read them. They count until an hour after it has moved past them.
    /// Null if the leader is unavailable.
    pub lost: Option<i64>,
    /// Whether `lost` includes offsets that were not examined.
    pub lost_upper_bound: bool,
    /// The deleted offsets that `lost` omits, because they are few enough to have held only transaction markers.
    pub possibly_lost: i64,
    /// A lower bound on the age of the oldest unread record; null if it is unknown.
    pub behind_ms: Option<i64>,
    /// When the oldest unread record exceeds `retention.ms`, in milliseconds since the Unix epoch. Null if there is no
    /// such record, if it does not expire by age, or if the time is unknown.
    pub expires_at_ms: Option<i64>,
    /// Whether a pause keeps the members from reading the partition.
    pub paused: bool,
    /// The client ID and host of the member that is assigned the partition.
    pub reader: Option<String>,
}

impl PartitionLag {
    /// `reading` is `None` if the leader is unavailable.
    pub fn new(topic: &str, partition: i32, committed: Option<i64>, reading: Option<Reading>) -> Self {
        let lag = reading.and_then(|reading| reading.lag(committed));
        let mut partition = Self {
            topic: topic.to_owned(),
            partition,
            committed,
            log_end: reading.map(|reading| reading.log_end),
            lag,
            upper_bound: lag.is_some() && reading.is_some_and(|reading| reading.is_upper_bound),
            lost: None,
            lost_upper_bound: false,
            possibly_lost: 0,
            behind_ms: (lag == Some(0)).then_some(0),
            expires_at_ms: None,
            paused: false,
            reader: None,
        };
        if let Some(reading) = reading {
            partition.set_loss(reading.loss(committed));
        }
        partition
    }

    pub fn set_loss(&mut self, loss: Loss) {
        self.lost = Some(loss.records);
        self.lost_upper_bound = loss.is_upper_bound;
        self.possibly_lost = loss.possible;
    }

    pub fn set_reader(&mut self, client_id: &str, host: &str) {
        self.reader = Some(format!("{client_id} on {}", host.trim_start_matches('/')));
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TotalLag {
    /// Null if the lag of a partition is unknown.
    pub lag: Option<i64>,
    /// The sum over the partitions whose lag is known.
    pub known_lag: i64,
    /// Whether the lag of a partition is an upper bound.
    pub upper_bound: bool,
    /// The sum over the partitions whose leader is available.
    pub lost: i64,
    /// Whether the loss of a partition is an upper bound.
    pub lost_upper_bound: bool,
    /// The sum over the partitions whose leader is available.
    pub possibly_lost: i64,
    /// The partitions that have records but no committed offset.
    pub uncommitted: usize,
    /// The partitions whose leader is unavailable.
    pub unavailable: usize,
    /// The largest of the partitions' figures.
    pub behind_ms: Option<i64>,
    /// The earliest of the partitions' times.
    pub expires_at_ms: Option<i64>,
}

impl TotalLag {
    pub fn of<'a>(partitions: impl IntoIterator<Item = &'a PartitionLag>) -> Self {
        let mut total = Self {
            lag: None,
            known_lag: 0,
            upper_bound: false,
            lost: 0,
            lost_upper_bound: false,
            possibly_lost: 0,
            uncommitted: 0,
            unavailable: 0,
            behind_ms: None,
            expires_at_ms: None,
        };

        for partition in partitions {
            match partition.lag {
                Some(lag) => total.known_lag = total.known_lag.saturating_add(lag),
                None if partition.log_end.is_some() => total.uncommitted += 1,
                None => total.unavailable += 1,
            }
            total.upper_bound |= partition.upper_bound;
            total.lost = total.lost.saturating_add(partition.lost.unwrap_or(0));
            total.lost_upper_bound |= partition.lost_upper_bound;
            total.possibly_lost = total.possibly_lost.saturating_add(partition.possibly_lost);
            total.behind_ms = total.behind_ms.max(partition.behind_ms);
            total.expires_at_ms = total.expires_at_ms.into_iter().chain(partition.expires_at_ms).min();
        }

        if total.uncommitted + total.unavailable == 0 {
            total.lag = Some(total.known_lag);
        }
        if total.lag != Some(0) && total.behind_ms == Some(0) && total.known_lag == 0 {
            // Only the partitions without a lag have an age.
            total.behind_ms = None;
        }
        total
    }
}
