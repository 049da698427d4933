//! Logs the writes that keep producers waiting, with what they waited for.

use std::{
    fmt::Write,
    sync::Mutex,
    time::{Duration, Instant},
};

use crate::lock;

/// A write that takes longer than this is logged.
const SLOW: Duration = Duration::from_millis(50);
/// At most one write is logged in this time. The next line counts the others.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// A shorter step is left out of the line.
const NOTABLE: Duration = Duration::from_millis(1);

/// The time that one write has spent in each of its steps.
#[derive(Default)]
pub(super) struct Steps {
    begun: Option<Instant>,
    times: Vec<StepTime>,
}

struct StepTime {
    name: &'static str,
    time: Duration,
}

impl Steps {
    pub(super) fn begin(&mut self) {
        self.begun = Some(Instant::now());
    }

    /// Ends a step, and begins the next.
    pub(super) fn end(&mut self, step: &'static str) {
        let now = Instant::now();
        if let Some(begun) = self.begun.replace(now) {
            self.add(step, now - begun);
        }
    }

    fn add(&mut self, step: &'static str, time: Duration) {
        match self.times.iter_mut().find(|known| known.name == step) {
            Some(known) => known.time += time,
            None => self.times.push(StepTime { name: step, time }),
        }
    }

    /// The notable steps, the longest first.
    fn describe(&mut self) -> String {
        self.times.sort_by_key(|step| std::cmp::Reverse(step.time));

        let mut text = String::new();
        for StepTime { name, time } in self.times.iter().filter(|step| step.time >= NOTABLE) {
            let separator = if text.is_empty() { "" } else { ", " };
            _ = write!(text, "{separator}{} ms for {name}", time.as_millis());
        }
        text
    }
}

#[derive(Default)]
pub(super) struct SlowWrites(Mutex<Unlogged>);

/// The slow writes since the last line.
#[derive(Default)]
struct Unlogged {
    since: Option<Instant>,
    count: u64,
    longest: Duration,
}

impl SlowWrites {
    /// Logs a write if it was slow, and clears `steps` for the next one.
    pub(super) fn report(&self, what: &str, steps: &mut Steps) {
        if let Some(line) = self.line(what, steps, Instant::now()) {
            tracing::info!("{line}");
        }
        steps.times.clear();
    }

    fn line(&self, what: &str, steps: &mut Steps, now: Instant) -> Option<String> {
        let total: Duration = steps.times.iter().map(|step| step.time).sum();
        if total <= SLOW {
            return None;
        }

        let mut unlogged = lock(&self.0);
        if unlogged.since.is_some_and(|since| now - since < LOG_INTERVAL) {
            unlogged.count += 1;
            unlogged.longest = unlogged.longest.max(total);
            return None;
        }

        let Unlogged { count, longest, .. } =
            std::mem::replace(&mut *unlogged, Unlogged { since: Some(now), ..Unlogged::default() });
        let mut line = format!("a slow {what} took {} ms: it waited {}", total.as_millis(), steps.describe());
        if count > 0 {
            _ = write!(
                line,
                ". Slow writes since the last such line: {count}, of up to {} ms",
                longest.as_millis()
            );
        }
        Some(line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_writes_are_logged_with_their_steps_at_a_limited_rate() {
        let slow = SlowWrites::default();
        let start = Instant::now();
        let line = |sync_ms, at_secs| {
            let mut steps = Steps::default();
            steps.add("segment writes", Duration::from_millis(2));
            steps.add("the WAL write", Duration::from_micros(80));
            steps.add("the WAL sync", Duration::from_millis(sync_ms));
            steps.add("segment writes", Duration::from_millis(3));
            slow.line("group commit", &mut steps, start + Duration::from_secs(at_secs))
        };

        assert_eq!(line(44, 0), None);
        let first =
            "a slow group commit took 65 ms: it waited 60 ms for the WAL sync, 5 ms for segment writes";
        assert_eq!(line(60, 0).as_deref(), Some(first));
        assert_eq!((line(300, 1), line(70, 9)), (None, None));
        assert_eq!(
            line(60, 10),
            Some(format!("{first}. Slow writes since the last such line: 2, of up to 305 ms"))
        );
    }
}
