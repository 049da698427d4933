//! Limits how many of a queue's idle consumers on this node poll its leader. The others wait in line, which takes no CPU time.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
};

use alluvium_service_core::lock;
use tokio::sync::Semaphore;
use uuid::Uuid;

const POLLS_PER_QUEUE: usize = 16;

#[derive(Default)]
pub(super) struct Waiters(Mutex<Lines>);

#[derive(Default)]
struct Lines {
    by_topic: HashMap<Uuid, Weak<Semaphore>>,
    /// The size at which the queues without consumers are removed from the map.
    sweep_at: usize,
}

impl Waiters {
    /// The permits to poll the queue that has this topic.
    pub(super) fn of(&self, topic: Uuid) -> Arc<Semaphore> {
        let Lines { by_topic, sweep_at } = &mut *lock(&self.0);
        if let Some(polls) = by_topic.get(&topic).and_then(Weak::upgrade) {
            return polls;
        }
        if by_topic.len() >= *sweep_at {
            by_topic.retain(|_, turns| turns.strong_count() > 0);
            *sweep_at = 2 * by_topic.len() + 64;
        }
        let polls = Arc::new(Semaphore::new(POLLS_PER_QUEUE));
        by_topic.insert(topic, Arc::downgrade(&polls));
        polls
    }
}
