//! The verdict on a group: whether it has caught up, and if not, why.

use serde::{Deserialize, Serialize};

use super::{Direction, PartitionLag, TotalLag, Trend};

/// `STORM_REBALANCES` within this time keep a group from working.
pub const REBALANCE_PERIOD_MS: i64 = 120_000;
const STORM_REBALANCES: usize = 5;
/// A group with a steady lag keeps up if it consumes as many records as its lag within this time.
const KEEPING_UP_SECONDS: f64 = 60.0;
/// A partition with more than this share of the lag is named as its cause.
const HOT_SHARE: f64 = 0.7;

/// What a verdict needs besides the lag.
#[derive(Default)]
pub struct Circumstances<'a> {
    /// Whether the group's offsets only record which dead letters were sent back to their queue.
    pub is_redrive: bool,
    /// As Kafka names it.
    pub state: &'a str,
    pub members: usize,
    /// Those within `REBALANCE_PERIOD_MS`, except for pauses and live seeks, which an operator asked for.
    pub rebalances: usize,
    pub trend: Trend,
    /// Records per second, in all of the group's topics.
    pub produced: Option<f64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Unknown,
    NoOffsets,
    Redrive,
    LostRecords,
    PossiblyLost,
    CaughtUp,
    Paused,
    NoMembers,
    KeepsRebalancing,
    Rebalancing,
    NoTrend,
    NotCommitting,
    CatchingUp,
    FallingBehind,
    KeepingUp,
    NotCatchingUp,
    #[serde(untagged)]
    Other(String),
}

impl Status {
    /// `CatchingUp` or `FallingBehind`, if the lag has a clear direction.
    pub fn of_direction(direction: Direction) -> Option<Self> {
        let Direction::Changing(growth) = direction else { return None };
        Some(if growth < 0.0 { Self::CatchingUp } else { Self::FallingBehind })
    }
}

/// Rates are in records per second. A figure is null if it has not been measured, or does not apply to the status.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = GroupProgress))]
pub struct Progress {
    /// `unknown`, `no_offsets`, `redrive`, `lost_records`, `possibly_lost`, `caught_up`, `paused`, `no_members`,
    /// `keeps_rebalancing`, `rebalancing`, `no_trend`, `not_committing`, `catching_up`, `falling_behind`, `keeping_up` or
    /// `not_catching_up`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub status: Status,
    pub consumed_per_second: Option<f64>,
    pub produced_per_second: Option<f64>,
    /// The change of the lag, which is negative if it falls.
    pub growth_per_second: Option<f64>,
    pub catch_up_ms: Option<i64>,
    /// The rebalances of the last two minutes.
    pub rebalances: usize,
    /// What would help a group that is falling behind.
    pub advice: Option<String>,
}

impl Progress {
    pub(super) fn of(partitions: &[PartitionLag], total: &TotalLag, group: &Circumstances<'_>) -> Self {
        let lag = total.known_lag;
        let status = by_state(partitions, total, group).unwrap_or_else(|| by_trend(lag, &group.trend));

        let growth = match (&status, group.trend.direction) {
            (Status::CatchingUp | Status::FallingBehind, Direction::Changing(growth)) => Some(growth),
            _ => None,
        };
        let decline = growth.filter(|growth| *growth < 0.0).map(f64::abs);

        let rounded = |rate: f64| (rate * 100.0).round() / 100.0;
        Self {
            consumed_per_second: group.trend.consumed.map(rounded),
            produced_per_second: group.produced.map(rounded),
            growth_per_second: growth.map(rounded),
            catch_up_ms: decline.map(|decline| (lag as f64 / decline * 1000.0) as i64),
            rebalances: group.rebalances,
            advice: (status == Status::FallingBehind).then(|| advice(partitions, lag, group.members)),
            status,
        }
    }
}

/// The verdicts that need no history.
fn by_state(partitions: &[PartitionLag], total: &TotalLag, group: &Circumstances<'_>) -> Option<Status> {
    let is_empty = group.state == "Empty";
    let mut lagging = partitions.iter().filter(|partition| partition.lag != Some(0));

    let status = if total.unavailable > 0 {
        Status::Unknown
    } else if partitions.iter().all(|partition| partition.committed.is_none()) {
        Status::NoOffsets
    } else if group.is_redrive {
        Status::Redrive
    } else if total.lag.is_none() {
        Status::Unknown
    } else if total.lag == Some(0) {
        match (total.lost, total.possibly_lost) {
            (0, 0) => Status::CaughtUp,
            (0, _) => Status::PossiblyLost,
            _ => Status::LostRecords,
        }
    } else if lagging.all(|partition| partition.paused) {
        Status::Paused
    } else if is_empty {
        Status::NoMembers
    } else if group.rebalances >= STORM_REBALANCES {
        Status::KeepsRebalancing
    } else if group.state != "Stable" {
        Status::Rebalancing
    } else {
        return None;
    };
    Some(status)
}

/// The verdict on a stable group that has a lag.
fn by_trend(lag: i64, trend: &Trend) -> Status {
    let Some(consumed) = trend.consumed.filter(|_| trend.direction != Direction::Unmeasured) else {
        return Status::NoTrend;
    };

    if consumed == 0.0 {
        Status::NotCommitting
    } else if let Some(status) = Status::of_direction(trend.direction) {
        status
    } else if lag as f64 <= KEEPING_UP_SECONDS * consumed {
        Status::KeepingUp
    } else if trend.direction == Direction::Level {
        Status::NotCatchingUp
    } else {
        Status::NoTrend
    }
}

fn advice(partitions: &[PartitionLag], total_lag: i64, members: usize) -> String {
    let count = partitions.len();

    if let Some(worst) = partitions.iter().max_by_key(|partition| partition.lag) {
        let name = format!("{}-{}", worst.topic, worst.partition);
        if worst.paused {
            return format!("The largest lag is in {name}, which is paused");
        }
        if count > 2 && worst.lag.is_some_and(|lag| lag as f64 > HOT_SHARE * total_lag as f64) {
            let reader = worst.reader.as_deref().unwrap_or("no member");
            return format!(
                "Most of the lag is in {name}, which {reader} reads. 'alluvium cluster top' names its most frequent keys"
            );
        }
    }

    if members < count {
        let noun = if members == 1 { "member" } else { "members" };
        return format!(
            "It has {members} {noun} for {count} partitions, so more members would share the work"
        );
    }
    "To share the work among more members, the topic needs more partitions".to_owned()
}
