//! Rate-limits repeated log lines. Two lines are identical if their message and all their fields are equal.

use std::{
    collections::HashMap,
    fmt::{self, Write as _},
    sync::{LazyLock, Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;
use tracing::{Event, Level, Subscriber, field::Field};
use tracing_subscriber::{Layer, layer::Context};

const WINDOW: Duration = Duration::from_secs(60);
const PER_WINDOW: u64 = 10;
/// Maximum number of distinct lines tracked. Further lines are not rate-limited.
const MAX_LINES: usize = 4096;

static REPEATS: LazyLock<Mutex<Repeats>> = LazyLock::new(Mutex::default);

/// Each line's count, and when its window began.
#[derive(Default)]
struct Repeats(HashMap<String, (u64, Instant)>);

impl Repeats {
    fn admits(&mut self, line: String, now: Instant) -> bool {
        if self.0.len() >= MAX_LINES && !self.0.contains_key(&line) {
            return true;
        }
        let (count, _) = self.0.entry(line).or_insert((0, now));
        *count += 1;
        *count <= PER_WINDOW
    }

    /// Removes the rate-limiting windows that have expired. Returns each log line that was suppressed in its window,
    /// and how many times it was suppressed.
    fn expire(&mut self, now: Instant) -> Vec<(String, u64)> {
        let over = self.0.extract_if(|_, (_, begun)| now - *begun >= WINDOW);
        over.filter(|(_, (count, _))| *count > PER_WINDOW)
            .map(|(line, (count, _))| (line, count - PER_WINDOW))
            .collect()
    }
}

/// A `tracing` layer that suppresses repeated lines.
pub(super) struct Limit;

impl<S: Subscriber> Layer<S> for Limit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        // Never suppress audit, debug or trace events.
        if *event.metadata().level() > Level::INFO || event.metadata().target().ends_with("audit") {
            return true;
        }
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(line, "{value:?}"),
                name => write!(line, " {name}={value:?}"),
            };
        });
        REPEATS.lock().unwrap_or_else(PoisonError::into_inner).admits(line, Instant::now())
    }
}

/// Logs how often lines were suppressed. Has to be called regularly.
pub(super) fn report() {
    let suppressed = REPEATS.lock().unwrap_or_else(PoisonError::into_inner).expire(Instant::now());
    for (line, times) in suppressed {
        tracing::info!(times, line, "a repeating line was suppressed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_limited_within_its_window_and_then_counted() {
        let (mut repeats, now) = (Repeats::default(), Instant::now());
        let mut admitted = 0;
        for _ in 0..25 {
            if repeats.admits("a".to_owned(), now) {
                admitted += 1;
            }
        }
        assert_eq!(admitted, 10);
        assert!(repeats.admits("b".to_owned(), now));
        assert_eq!(repeats.expire(now + WINDOW / 2), []);
        assert_eq!(repeats.expire(now + WINDOW), [("a".to_owned(), 15)]);
        assert!(repeats.admits("a".to_owned(), now + WINDOW));
    }
}
