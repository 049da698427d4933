//! What moved lately, and why: for whoever asks in the morning what happened at night.

use std::{collections::VecDeque, sync::Mutex};

use super::NodeContext;
use crate::lock;

/// How many events a node remembers.
const KEPT: usize = 500;
/// How many partitions an event names.
const NAMED: usize = 20;

/// Leaders or replicas moved, or a node left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Milliseconds since the epoch.
    pub at_ms: i64,
    /// What happened, and why.
    pub what: String,
    /// How many partitions it concerns.
    pub count: usize,
    /// The first of these partitions, such as `orders-3`.
    pub partitions: Vec<String>,
}

/// What moves on a node now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupStats {
    /// Partitions led here whose replicas come or go.
    pub moving: u64,
    /// Groups led here that are between two sets of voters.
    pub joint: u64,
    /// Followers that have ended their cores until they are needed.
    pub resting: u64,
    /// Damaged replicas that this node has had replaced since its start, as the leader of the metadata.
    pub repaired: u64,
    /// Unclean elections that this node has held since its start, as the controller.
    pub unclean_elections: u64,
}

/// The last events of a node.
#[derive(Debug, Default)]
pub(crate) struct Events(Mutex<VecDeque<Event>>);

impl NodeContext {
    /// Logs what happens to partitions, and remembers it.
    pub(crate) fn note(&self, what: &str, partitions: Vec<String>) {
        let count = partitions.len();
        match count {
            0 => tracing::info!("{what}"),
            _ => tracing::info!(partitions = count, first = partitions[0], "{what}"),
        }
        let partitions = partitions.into_iter().take(NAMED).collect();
        let event = Event { at_ms: (self.options.now)(), what: what.to_owned(), count, partitions };
        let mut events = lock(&self.events.0);
        if events.len() == KEPT {
            events.pop_front();
        }
        events.push_back(event);
    }

    /// The last moves of leaders and replicas that this node decided or made, oldest first.
    pub(crate) fn events(&self) -> Vec<Event> {
        lock(&self.events.0).iter().cloned().collect()
    }
}
