//! Derives a group's rates and the trend of its lag from the brokers' history. The console's `groups.js` has the same rules.

use serde_json::Value;

use crate::http::{items, number};

/// Rates and trends are judged over this time.
const PERIOD_MS: i64 = 30_000;
/// The fewest measurements that can show a trend.
const MIN_MEASUREMENTS: usize = 4;
/// Fewer measurements than this can lie on one slope of the sawtooth that commits make.
const AMPLE_MEASUREMENTS: usize = 8;
/// The records of this many seconds are no more than what lies between two commits.
const COMMIT_SECONDS: f64 = 6.0;

/// Rates are in records per second. A figure is `None` if it has not been measured.
pub(super) struct Trend {
    pub(super) consumed: Option<f64>,
    pub(super) produced: Option<f64>,
    /// A lower bound on the age of the oldest unconsumed record.
    pub(super) behind_ms: Option<i64>,
    /// How fast the lag grows. It is 0 if the lag has no clear direction.
    pub(super) growth: Option<f64>,
}

impl Trend {
    /// `history` is the response of `/v1/history` for one group.
    pub(super) fn of(history: &Value) -> Self {
        let step_ms = number(&history["step_ms"]).max(1);
        let steps = MIN_MEASUREMENTS.max((PERIOD_MS / step_ms) as usize);
        let recent = |series: &Value| -> Vec<f64> {
            let series = items(series);
            series[series.len().saturating_sub(steps)..].iter().filter_map(Value::as_f64).collect()
        };

        let group = &history["groups"][0];
        let consumed = mean(&recent(&group["consumed"]));
        let topics = items(&history["topics"]);
        let produced: Option<f64> = topics.iter().map(|topic| mean(&recent(&topic["records_in"]))).sum();

        Self {
            consumed,
            produced: produced.filter(|_| !topics.is_empty()),
            behind_ms: recent(&group["behind_ms"]).last().map(|ms| *ms as i64),
            growth: growth(&recent(&group["lag"]), consumed.unwrap_or(0.0), step_ms),
        }
    }
}

fn mean(values: &[f64]) -> Option<f64> {
    (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64)
}

fn highest(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::MIN, f64::max)
}

fn lowest(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::MAX, f64::min)
}

/// Lag rises and falls with each commit, so a change counts only if the two halves of the period do not overlap.
fn growth(lags: &[f64], consumed: f64, step_ms: i64) -> Option<f64> {
    if lags.len() < MIN_MEASUREMENTS {
        return None;
    }
    if highest(lags) <= COMMIT_SECONDS * consumed {
        return Some(0.0);
    }

    let half = lags.len() / 2;
    let distance = lags.len() - half;
    let (before, after) = (&lags[..half], &lags[distance..]);
    let is_clear = lowest(after) > highest(before) || highest(after) < lowest(before);
    let is_monotonic = lags.is_sorted() || lags.iter().rev().is_sorted();
    if !is_clear || lags.len() < AMPLE_MEASUREMENTS && !is_monotonic {
        return Some(0.0);
    }

    let seconds = distance as f64 * step_ms as f64 / 1000.0;
    Some((mean(after)? - mean(before)?) / seconds)
}
