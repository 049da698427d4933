//! The rule for the trend of a lag, on simulated consumers. The CLI and the console must agree on it.

#[path = "../../broker/cli/src/commands/group/trend/direction.rs"]
mod direction;

use std::process::Command;

use serde_json::{Value, json};

use self::direction::Direction;
use crate::support::toolchain;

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
    Direction::of(period, CONSUMED, STEP_MS)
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
#[ignore = ".ci/run interop"]
fn the_console_finds_the_same_trends() {
    let mut all: Vec<_> = (0..15).map(with_first_commit).collect();
    all.extend([Vec::new(), vec![None; 15], vec![Some(50.0); 15]]);
    for produced in [0.0, 30.0, 90.0, 100.0, 150.0] {
        for commit_seconds in [1, 5, 20] {
            all.extend(periods(produced, commit_seconds));
        }
    }

    let mut cases = Vec::new();
    for period in all {
        let expected = match direction(&period) {
            Direction::Changing(growth) => json!(growth),
            other => json!(format!("{other:?}").to_lowercase()),
        };
        cases.push(json!({"period": period, "consumed": CONSUMED, "stepMs": STEP_MS, "expected": expected}));
    }

    let mut node = Command::new("node");
    node.arg(toolchain::sources().join("js/console/trend.mjs"));
    node.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/http/src/console/trend.js"));
    let printed = toolchain::run(&mut node, &Value::Array(cases).to_string());
    assert!(printed.success, "{}", printed.stderr);
}
