//! What one connection consumes, in bounded memory.

use std::time::Duration;

pub(crate) const TICK: Duration = Duration::from_secs(5);
/// How long a poll shows its client as a consumer.
const POLL_TICKS: u8 = 6;
const MAX_SOURCES: usize = 100;
/// A queue that is left out would not show its consumer.
const MAX_WITH_QUEUES: usize = 1000;
/// Enough for any topic's name.
const MAX_TEXT_BYTES: usize = 256;

/// The part of a client's text that is kept.
pub(crate) fn short(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

#[derive(Clone, Copy)]
pub enum SourceKind {
    Queue,
    Group,
    Topic,
    Filter,
}

impl SourceKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::Group => "group",
            Self::Topic => "topic",
            Self::Filter => "filter",
        }
    }
}

struct Entry {
    kind: SourceKind,
    name: Box<str>,
    subscriptions: u32,
    ticks_left: u8,
}

/// Sorted by kind and name.
#[derive(Default)]
pub(crate) struct Sources(Vec<Entry>);

impl Sources {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (SourceKind, &str)> {
        self.0.iter().map(|entry| (entry.kind, &*entry.name))
    }

    pub(super) fn poll(&mut self, kind: SourceKind, name: &str) {
        if let Some(entry) = self.entry(kind, name) {
            entry.ticks_left = POLL_TICKS;
        }
    }

    /// Counts a subscription to a queue. Returns false if there is no room for it.
    pub(super) fn hold(&mut self, queue: &str) -> bool {
        let Some(entry) = self.entry(SourceKind::Queue, queue) else { return false };
        entry.subscriptions += 1;
        true
    }

    pub(super) fn release(&mut self, queue: &str) {
        if let Ok(at) = self.position(SourceKind::Queue, queue) {
            self.0[at].subscriptions -= 1;
            if self.0[at].subscriptions == 0 {
                self.0.remove(at);
            }
        }
    }

    pub(super) fn set_filter(&mut self, filter: &str, is_subscribed: bool) {
        if is_subscribed && let Some(entry) = self.entry(SourceKind::Filter, filter) {
            entry.subscriptions = 1;
        } else if let Ok(at) = self.position(SourceKind::Filter, filter) {
            self.0.remove(at);
        }
    }

    pub(super) fn tick(&mut self) {
        self.0.retain_mut(|entry| {
            entry.ticks_left = entry.ticks_left.saturating_sub(1);
            entry.ticks_left > 0 || entry.subscriptions > 0
        });
    }

    fn position(&self, kind: SourceKind, name: &str) -> Result<usize, usize> {
        let wanted = (kind as u8, short(name));
        self.0.binary_search_by(|entry| (entry.kind as u8, &*entry.name).cmp(&wanted))
    }

    /// Finds or inserts an entry. Returns `None` if there is no room for it.
    fn entry(&mut self, kind: SourceKind, name: &str) -> Option<&mut Entry> {
        let at = match self.position(kind, name) {
            Ok(at) => at,
            Err(at) => {
                let limit = if matches!(kind, SourceKind::Queue) { MAX_WITH_QUEUES } else { MAX_SOURCES };
                if self.0.len() >= limit {
                    return None;
                }
                self.0.insert(at, Entry { kind, name: short(name).into(), subscriptions: 0, ticks_left: 0 });
                at
            }
        };
        self.0.get_mut(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(sources: &Sources) -> String {
        sources.iter().map(|(_, name)| name).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_poll_expires_and_a_queue_stays_until_its_last_subscription_ends() {
        let mut sources = Sources::default();
        sources.poll(SourceKind::Topic, "t");
        assert_eq!([sources.hold("q"), sources.hold("q")], [true; 2]);
        for _ in 1..POLL_TICKS {
            sources.tick();
        }
        assert_eq!(names(&sources), "q t");
        sources.tick();
        sources.release("q");
        assert_eq!(names(&sources), "q");
        sources.release("q");
        assert_eq!(names(&sources), "");
    }

    #[test]
    fn names_are_bounded_in_number_and_length() {
        let mut sources = Sources::default();
        for at in 0..2 * MAX_SOURCES {
            sources.set_filter(&format!("{at}{}", "é".repeat(200)), true);
        }
        assert_eq!(sources.iter().count(), MAX_SOURCES);
        assert!(sources.iter().all(|(_, name)| name.len() <= MAX_TEXT_BYTES));
        assert_eq!(
            (0..2000).filter(|number| sources.hold(&number.to_string())).count(),
            MAX_WITH_QUEUES - MAX_SOURCES
        );
    }
}
