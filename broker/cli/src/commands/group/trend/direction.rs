//! Finds the direction of a lag that rises and falls with each commit. The console's `trend.js` has the same rules.

/// The fewest measurements that can show a trend.
const MIN_MEASUREMENTS: usize = 6;
/// A lag that the group consumes within this many seconds may be only the records since its last commit.
const COMMIT_SECONDS: f64 = 6.0;
/// A lag is level if it changes by no more than this share of what is consumed.
const LEVEL_SHARE: f64 = 0.05;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Direction {
    /// There are too few measurements.
    Unmeasured,
    /// The lag is too small, or too irregular, to show a trend.
    Unclear,
    Level,
    /// By this many records per second, which is negative if the lag falls.
    Changing(f64),
}

impl Direction {
    /// Compares the first and the last third of the lags in `period`, which were measured `step_ms` apart. `consumed` is
    /// in records per second.
    pub(crate) fn of(period: &[Option<f64>], consumed: f64, step_ms: i64) -> Self {
        // The history has a gap where the group's partitions changed, and the lags on its two sides are not comparable.
        let latest = period.split(Option::is_none).rfind(|run| !run.is_empty()).unwrap_or_default();
        let lags: Vec<f64> = latest.iter().flatten().copied().collect();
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
        } else if lags.len() == period.len() && growth.abs() <= LEVEL_SHARE * consumed {
            Self::Level
        } else {
            Self::Unclear
        }
    }
}
