//! Recent leader changes and replica moves, for `/events`.

use std::{collections::VecDeque, sync::Mutex};

use super::NodeContext;
use crate::lock;

/// Maximum number of events kept per node.
const MAX_EVENTS: usize = 500;
/// Maximum number of partitions listed in an event.
const MAX_LISTED_PARTITIONS: usize = 20;

/// A leader change, replica move or node removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Milliseconds since the epoch.
    pub at_ms: i64,
    /// What happened, and why.
    pub what: String,
    /// The number of affected partitions.
    pub count: usize,
    /// The names of the first few affected partitions, such as `orders-3`.
    pub partitions: Vec<String>,
}

/// Statistics on a node's Raft groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupStats {
    /// Partitions led by this node that are being reassigned.
    pub moving: u64,
    /// Raft groups led by this node that are in joint consensus.
    pub joint: u64,
    /// Hibernating followers, whose Raft tasks are stopped until needed.
    pub hibernating: u64,
    pub hibernating_leaders: u64,
    /// The number of corrupt replicas that this node has replaced while acting as controller, counted since startup.
    pub repaired: u64,
    /// Unclean elections that this node has held since its start, as the controller.
    pub unclean_elections: u64,
    pub possible_losses: PossibleLosses,
}

/// The elections since this node's start in which it has found that acknowledged records may be lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PossibleLosses {
    pub partitions: u64,
    /// The time of the last one, in milliseconds since the epoch, or 0.
    pub last_ms: i64,
}

/// A node's most recent events.
#[derive(Debug, Default)]
pub(crate) struct Events {
    recent: Mutex<VecDeque<Event>>,
    possible_losses: Mutex<PossibleLosses>,
}

impl NodeContext {
    /// Logs an event and adds it to the history.
    pub(crate) fn note(&self, what: &str, partitions: Vec<String>) {
        let count = partitions.len();
        match partitions.first() {
            None => tracing::info!("{what}"),
            Some(first) => tracing::info!(partitions = count, first, "{what}"),
        }

        let partitions = partitions.into_iter().take(MAX_LISTED_PARTITIONS).collect();
        let event = Event { at_ms: (self.options.now)(), what: what.to_owned(), count, partitions };

        let mut events = lock(&self.events.recent);
        if events.len() == MAX_EVENTS {
            events.pop_front();
        }
        events.push_back(event);
    }

    /// Recent leader changes and replica moves initiated or performed by this node, oldest first.
    pub(crate) fn events(&self) -> Vec<Event> {
        lock(&self.events.recent).iter().cloned().collect()
    }

    /// Like `note`, for partitions that may have lost acknowledged records. It also counts them for the metrics.
    pub(crate) fn note_possible_loss(&self, what: &str, partitions: Vec<String>) {
        let mut losses = lock(&self.events.possible_losses);
        losses.partitions += partitions.len() as u64;
        losses.last_ms = (self.options.now)();
        drop(losses);

        self.note(what, partitions);
    }

    pub(crate) fn possible_losses(&self) -> PossibleLosses {
        *lock(&self.events.possible_losses)
    }
}
