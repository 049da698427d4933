//! Finds a group's rate, and the direction of a lag that rises and falls with each commit.
//!
//! The history has one measurement per *step*, a fixed interval. It has a gap where the lag changed for another reason
//! than reading and writing: a seek, a pause, a loss, or a first commit in a partition. Only the steps after the last
//! gap count.

/// Rates and trends are judged over this time.
pub const TREND_PERIOD_MS: i64 = 30_000;
/// The fewest measurements that can show a trend.
const MIN_MEASUREMENTS: usize = 6;
/// A lag that the group consumes within this many seconds may be only the records since its last commit.
const COMMIT_SECONDS: f64 = 6.0;
/// A lag is level if it changes by no more than this share of what is consumed.
const LEVEL_SHARE: f64 = 0.05;

/// One measurement of a group.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub lag: f64,
    /// Records per second.
    pub consumed: f64,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Trend {
    /// Records per second; `None` if it has not been measured.
    pub consumed: Option<f64>,
    pub direction: Direction,
}

impl Trend {
    /// `period` has the steps of the last `TREND_PERIOD_MS`, oldest first.
    pub fn of(period: &[Option<Step>], step_ms: i64) -> Self {
        let steps = since_last_gap(period);
        if steps.is_empty() {
            return Self::default();
        }

        let consumed = steps.iter().map(|step| step.consumed).sum::<f64>() / steps.len() as f64;
        let lags: Vec<f64> = steps.iter().map(|step| step.lag).collect();
        let is_whole_period = steps.len() == period.len();
        Self { consumed: Some(consumed), direction: Direction::of(&lags, is_whole_period, consumed, step_ms) }
    }
}

fn since_last_gap(period: &[Option<Step>]) -> Vec<Step> {
    let latest = period.rsplit(Option::is_none).next().unwrap_or_default();
    latest.iter().flatten().copied().collect()
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Direction {
    /// There are too few measurements.
    #[default]
    Unmeasured,
    /// The lag is too small, or too irregular, to show a trend.
    Unclear,
    Level,
    /// By this many records per second, which is negative if the lag falls.
    Changing(f64),
}

impl Direction {
    /// Compares the first and the last third of `lags`, which were measured `step_ms` apart. `consumed` is in records
    /// per second.
    fn of(lags: &[f64], is_whole_period: bool, consumed: f64, step_ms: i64) -> Self {
        if lags.len() < MIN_MEASUREMENTS {
            return Self::Unmeasured;
        }
        if lags.iter().all(|lag| *lag <= COMMIT_SECONDS * consumed) {
            return Self::Unclear;
        }

        let third = lags.len() / 3;
        let last_third_start = lags.len() - third;
        // The difference between the means of the two thirds, which lie `last_third_start` steps apart.
        let change =
            (lags[last_third_start..].iter().sum::<f64>() - lags[..third].iter().sum::<f64>()) / third as f64;
        let growth = change / (last_third_start as f64 * step_ms as f64 / 1000.0);

        // A single commit or a single burst of records makes no trend.
        let largest_step = lags.windows(2).map(|pair| (pair[1] - pair[0]).abs()).fold(0.0, f64::max);
        if change.abs() > largest_step {
            Self::Changing(growth)
        } else if is_whole_period && growth.abs() <= LEVEL_SHARE * consumed {
            Self::Level
        } else {
            Self::Unclear
        }
    }
}
