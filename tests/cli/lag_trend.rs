//! The rule for the trend of a lag, on simulated consumers.

use alluvium_api::lag::{Direction, Step, Trend};

const STEP_MS: i64 = 2000;
const CONSUMED: f64 = 100.0;

/// Thirty seconds of the lag of a consumer that commits at an interval, for each second at which they can begin.
fn periods(produced: f64, commit_seconds: u32) -> Vec<Vec<Option<f64>>> {
    let lag = |second: u32| {
        let committed = CONSUMED * f64::from(second - second % commit_seconds);
        Some(20_000.0 + produced * f64::from(second) - committed)
    };
    (0..commit_seconds).map(|start| (0..15).map(|step| lag(start + 2 * step)).collect()).collect()
}

/// A consumer that catches up, and whose first commit in a further partition adds that partition's lag.
fn with_first_commit(at: usize) -> Vec<Option<f64>> {
    let mut period = periods(30.0, 5).remove(0);
    period[at] = None;
    for lag in period[at..].iter_mut().flatten() {
        *lag += 3000.0;
    }
    period
}

fn direction(period: &[Option<f64>]) -> Direction {
    let steps: Vec<_> = period.iter().map(|lag| lag.map(|lag| Step { lag, consumed: CONSUMED })).collect();
    Trend::of(&steps, STEP_MS).direction
}

#[test]
fn commits_neither_hide_a_trend_nor_make_one() {
    for produced in [0.0, 30.0, 70.0, 150.0] {
        for period in periods(produced, 5) {
            let found = direction(&period);
            let is_right =
                matches!(found, Direction::Changing(growth) if (growth - produced + CONSUMED).abs() < 1.0);
            assert!(is_right, "{found:?} in {period:?}");
        }
    }
    for period in periods(90.0, 5) {
        assert_eq!(direction(&period), Direction::Unclear, "{period:?}");
    }
    for period in periods(CONSUMED, 5) {
        assert_eq!(direction(&period), Direction::Level, "{period:?}");
    }
    for period in periods(CONSUMED, 20) {
        assert!(!matches!(direction(&period), Direction::Changing(_)), "{period:?}");
    }

    for at in 0..15 {
        let found = direction(&with_first_commit(at));
        let is_wrong =
            found == Direction::Level || matches!(found, Direction::Changing(growth) if growth > 0.0);
        assert!(!is_wrong, "{found:?} with a first commit at step {at}");
    }
}

#[test]
fn the_lag_before_a_seek_makes_no_trend() {
    let rising = periods(150.0, 5).remove(0);
    assert!(matches!(direction(&rising), Direction::Changing(growth) if growth > 0.0));

    for at in 9..15 {
        let mut period = rising.clone();
        period[at] = None;
        assert_eq!(direction(&period), Direction::Unmeasured, "a seek at step {at}");
    }
}
