//! Derives a group's rates and the trend of its lag from the brokers' history.
//!
//! A trend starts anew when the group commits in a further partition.

mod direction;

use serde_json::Value;

pub(super) use self::direction::Direction;
use crate::connection::http::{items, number};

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
    pub(super) fn of(history: &Value) -> Self {
        let step_ms = number(&history["step_ms"]).max(1);
        let steps = (PERIOD_MS / step_ms) as usize;
        let period = |series: &Value| -> Vec<Option<f64>> {
            let series = items(series);
            series[series.len().saturating_sub(steps)..].iter().map(Value::as_f64).collect()
        };
        let recent = |series: &Value| -> Vec<f64> { period(series).into_iter().flatten().collect() };

        let group = &history["groups"][0];
        let consumed = mean(&recent(&group["consumed"]));
        let topics = items(&history["topics"]);
        let produced: Option<f64> = topics.iter().map(|topic| mean(&recent(&topic["records_in"]))).sum();

        Self {
            consumed,
            produced: produced.filter(|_| !topics.is_empty()),
            behind_ms: recent(&group["behind_ms"]).last().map(|ms| *ms as i64),
            direction: Direction::of(&period(&group["lag"]), consumed.unwrap_or(0.0), step_ms),
        }
    }
}

fn mean(values: &[f64]) -> Option<f64> {
    (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64)
}
