//! Explains why a group is behind, and when it will have caught up, as the console's `diagnosis.js` does.

use std::collections::BTreeMap;

use alluvium_cli_terminal::output::count_of;
use alluvium_client::TopicPartition;
use alluvium_protocol::messages::describe_groups::{DescribedGroup, DescribedGroupMember};
use serde_json::{Value, json};

use super::{
    insight::Insight,
    lag::Lag,
    pause_status::PauseStatus,
    trend::{Direction, Trend},
};

/// This many rebalances within `STORM_MS` are a rebalance storm, which keeps a group from working.
const STORM_REBALANCES: usize = 5;
const STORM_MS: i64 = 120_000;
/// A group with a steady lag keeps up if it consumes as many records as its lag within this time.
const KEEPING_UP_SECONDS: f64 = 60.0;
/// A partition with more than this share of the lag is named as its cause.
const HOT_SHARE: f64 = 0.7;

/// What `group describe` has found out about a group.
pub(super) struct Facts<'a> {
    pub(super) group: &'a DescribedGroup,
    pub(super) lags: &'a BTreeMap<TopicPartition, Lag>,
    pub(super) owners: &'a BTreeMap<TopicPartition, &'a DescribedGroupMember>,
    pub(super) pause: Option<&'a PauseStatus>,
}

/// Whether a group is catching up, with the figures that show it.
pub(super) struct Progress {
    finding: Finding,
    trend: Trend,
    lag: i64,
}

struct Finding {
    /// A fixed name, which scripts can compare.
    status: &'static str,
    /// The rest of a sentence that begins with the group's name.
    text: String,
    catch_up_ms: Option<i64>,
}

impl Finding {
    fn new(status: &'static str, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), catch_up_ms: None }
    }
}

impl Progress {
    /// Judges the group by its state and its recent history. Returns `None` if the broker offers this user no history.
    pub(super) async fn of(facts: &Facts<'_>, insight: &Insight, now_ms: i64) -> Option<Self> {
        let name = &*facts.group.group_id;
        let (history, rebalances) =
            tokio::join!(insight.history(name), insight.rebalances(name, now_ms - STORM_MS));
        let mut trend = Trend::of(&history?);

        // The history is a few seconds older than the offsets, so it may still show a group as behind that has caught up.
        let lag = facts.lags.values().filter_map(|lag| lag.lag).sum();
        if lag == 0 && facts.lags.values().all(|lag| lag.lag.is_some()) {
            trend.behind_ms = Some(0);
        }

        let finding = facts.by_state(lag, rebalances).unwrap_or_else(|| facts.by_trend(lag, &trend));
        Some(Self { finding, trend, lag })
    }

    pub(super) fn to_json(&self) -> Value {
        let rounded = |rate: Option<f64>| rate.map(|rate| (rate * 100.0).round() / 100.0);
        json!({
            "status": self.finding.status,
            "consumed_per_second": rounded(self.trend.consumed),
            "produced_per_second": rounded(self.trend.produced),
            "behind_ms": self.trend.behind_ms,
            "catch_up_ms": self.finding.catch_up_ms,
        })
    }

    /// The finding, and a line of figures if there are any.
    pub(super) fn explain(&self, group: &str) -> Vec<String> {
        let mut figures = Vec::new();
        if self.lag > 0 {
            figures.push(format!("lag {}", count_of(self.lag as usize, "record")));
        }
        if let Some(behind_ms) = self.trend.behind_ms.filter(|ms| *ms >= 1000) {
            figures.push(format!("at least {} behind", long_duration(behind_ms)));
        }
        if let Some(consumed) = self.trend.consumed {
            figures.push(format!("consuming {} records/s", format_rate(consumed)));
        }
        if let Some(produced) = self.trend.produced {
            figures.push(format!("producers write {} records/s", format_rate(produced)));
        }

        let mut lines = vec![format!("group '{group}' {}", self.finding.text)];
        if !figures.is_empty() {
            lines.push(figures.join(", "));
        }
        lines
    }
}

impl Facts<'_> {
    /// The findings that need no measurements.
    fn by_state(&self, lag: i64, rebalances: usize) -> Option<Finding> {
        let state = &*self.group.group_state;
        let unknown = self.lags.values().filter(|lag| lag.lag.is_none()).count();
        let mut lagging = self.lags.iter().filter(|(_, lag)| lag.lag != Some(0));

        let finding = if unknown > 0 {
            let partitions = count_of(unknown, "partition");
            Finding::new(
                "unknown",
                format!("has an unknown lag: the end offset of {partitions} is unavailable"),
            )
        } else if self.lags.is_empty() {
            Finding::new("no_offsets", "has not committed an offset yet")
        } else if state == "Empty" && self.group.group_id.ends_with(".redrive") {
            // The broker keeps such a group for a queue whose dead letters it has sent back.
            let text = "records the progress of redrives: its lag counts the dead letters from the first that was not redriven";
            Finding::new("redrive", text)
        } else if lag == 0 {
            Finding::new("caught_up", "has caught up")
        } else if self.pause.is_some_and(|pause| lagging.all(|(partition, _)| pause.stops(partition))) {
            Finding::new("paused", "lags only in paused partitions: the lag remains until the pause ends")
        } else if state == "Empty" {
            Finding::new("no_members", "has no members: the lag remains until a consumer joins")
        } else if rebalances >= STORM_REBALANCES {
            let period = long_duration(STORM_MS);
            let text = format!(
                "keeps rebalancing, {rebalances} times within {period}: the console shows the causes"
            );
            Finding::new("keeps_rebalancing", text)
        } else if state != "Stable" {
            Finding::new(
                "rebalancing",
                "is rebalancing: its members continue once they have their new partitions",
            )
        } else {
            return None;
        };
        Some(finding)
    }

    /// The finding for a stable group that has a lag.
    fn by_trend(&self, lag: i64, trend: &Trend) -> Finding {
        let consumed = trend.consumed.unwrap_or(0.0);
        match trend.direction {
            Direction::Unmeasured => {
                Finding::new("no_trend", "is behind, with too few measurements for a trend")
            }
            _ if consumed == 0.0 => {
                let text =
                    "is not committing offsets: its members may be stuck on a record, or commit rarely";
                Finding::new("not_committing", text)
            }
            Direction::Changing(growth) if growth < 0.0 => {
                let catch_up_ms = (lag as f64 / -growth * 1000.0) as i64;
                let text = format!("is catching up, in about {}", long_duration(catch_up_ms));
                Finding { catch_up_ms: Some(catch_up_ms), ..Finding::new("catching_up", text) }
            }
            Direction::Changing(growth) => {
                let text =
                    format!("is falling behind by {} records/s. {}", format_rate(growth), self.advice(lag));
                Finding::new("falling_behind", text)
            }
            _ if lag as f64 <= KEEPING_UP_SECONDS * consumed => Finding::new("keeping_up", "is keeping up"),
            Direction::Level => Finding::new("not_catching_up", "is behind, and not catching up"),
            Direction::Unclear => Finding::new("no_trend", "is behind, with no clear trend"),
        }
    }

    /// What would help a group that is falling behind.
    fn advice(&self, total_lag: i64) -> String {
        let members = self.group.members.len();
        let partitions = self.lags.len();

        if let Some((partition, lag)) = self.lags.iter().max_by_key(|(_, lag)| lag.lag) {
            if self.pause.is_some_and(|pause| pause.stops(partition)) {
                return format!("The largest lag is in {partition}, which is paused");
            }
            if partitions > 2 && lag.lag.unwrap_or(0) as f64 > HOT_SHARE * total_lag as f64 {
                let owner = match self.owners.get(partition) {
                    Some(owner) => {
                        format!("{} on {}", &*owner.client_id, owner.client_host.trim_start_matches('/'))
                    }
                    None => "no member".to_owned(),
                };
                return format!("Most of the lag is in {partition}, which {owner} reads");
            }
        }

        if members < partitions {
            let members = count_of(members, "member");
            return format!(
                "It has {members} for {partitions} partitions, so more members would share the work"
            );
        }
        "To share the work among more members, the topic needs more partitions".to_owned()
    }
}

/// Formats a rate, with decimals only if it is small.
fn format_rate(rate: f64) -> String {
    if rate == 0.0 || rate >= 10.0 { format!("{rate:.0}") } else { format!("{rate:.2}") }
}

/// Formats a duration, rounded down, in the largest unit of which there are at least two.
fn long_duration(ms: i64) -> String {
    let seconds = (ms / 1000).max(1) as usize;
    for (unit, length) in [("day", 86_400), ("hour", 3_600), ("minute", 60)] {
        if seconds >= 2 * length {
            return count_of(seconds / length, unit);
        }
    }
    count_of(seconds, "second")
}
