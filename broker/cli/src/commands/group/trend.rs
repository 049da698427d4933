//! Derives a group's rates and the trend of its lag from the brokers' history.
//!
//! The history has one measurement per *step*, a fixed interval.

mod direction;

use alluvium_api::history::History;

pub(super) use self::direction::Direction;

/// Rates and trends are judged over this time.
const PERIOD_MS: i64 = 30_000;

/// Rates are in records per second. A figure is `None` if it has not been measured.
pub(super) struct Trend {
    pub(super) consumed: Option<f64>,
    pub(super) produced: Option<f64>,
    /// A lower bound on the age of the oldest unconsumed record.
    pub(super) behind_ms: Option<i64>,
    pub(super) direction: Direction,
}

impl Trend {
    /// `history` is the response of `/v1/history` for one group.
    pub(super) fn of(history: &History) -> Self {
        let step_ms = history.step_ms.max(1);
        let steps = (PERIOD_MS / step_ms) as usize;

        // The rate is unknown unless that of every topic is known.
        let produced = if history.topics.is_empty() {
            None
        } else {
            history.topics.iter().map(|topic| mean(latest(&topic.traffic.records_in, steps))).sum()
        };

        let Some(group) = history.groups.first() else {
            return Self { consumed: None, produced, behind_ms: None, direction: Direction::Unmeasured };
        };
        let consumed = mean(latest(&group.consumed, steps));
        let behind_ms = latest(&group.behind_ms, steps).iter().flatten().next_back().copied();

        let lags: Vec<Option<f64>> =
            latest(&group.lag, steps).iter().map(|lag| lag.map(|records| records as f64)).collect();
        let direction = Direction::of(&lags, consumed.unwrap_or(0.0), step_ms);
        Self { consumed, produced, behind_ms, direction }
    }
}

fn latest<T>(series: &[T], steps: usize) -> &[T] {
    &series[series.len().saturating_sub(steps)..]
}

/// The mean of the rates that were measured, if there are any.
fn mean(series: &[Option<f32>]) -> Option<f64> {
    // Through its decimal form, because `f64::from` would turn 150000.1 into 150000.09375.
    let rates: Vec<f64> = series.iter().flatten().filter_map(|rate| rate.to_string().parse().ok()).collect();
    if rates.is_empty() {
        return None;
    }
    Some(rates.iter().sum::<f64>() / rates.len() as f64)
}
