//! Counts by client and by partition, for a few seconds and in bounded memory.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use consumer_groups::assigned::PartitionId;
use uuid::Uuid;

use super::{Accounting, Flow, OTHERS};
use crate::{
    context::{Context, sources::short},
    lock,
};

/// Further clients share one entry.
pub(crate) const MAX_CLIENTS: usize = 20_000;
const MAX_TOPICS_OF_CLIENT: usize = 16;
const MAX_WINDOWS: usize = 8;
/// Orders the changes of `Accounting::windows` and `Accounting::is_watched`.
static CHANGES: Mutex<()> = Mutex::new(());

#[derive(Default)]
pub(crate) struct Window {
    hasher: RandomState,
    counts: Mutex<Counts>,
}

#[derive(Default)]
pub struct Counts {
    /// By a hash of their names, which saves copying those for each batch. `None` is the shared entry.
    pub clients: HashMap<Option<u64>, ClientCounts>,
    pub reads: HashMap<PartitionId, ReadCounts>,
}

#[derive(Default)]
pub struct ClientCounts {
    pub user: String,
    /// `CLIENT_ID@ADDRESS`.
    pub name: String,
    pub written: u64,
    pub read: u64,
    pub throttled: Duration,
    /// The bytes of its first topics, in both directions.
    pub topics: Vec<(Uuid, u64)>,
}

#[derive(Clone, Copy, Default)]
pub struct ReadCounts {
    pub bytes: u64,
    pub records: u64,
}

impl Window {
    pub(super) fn add_bytes(&self, context: &Context, flow: Flow, topic: Option<Uuid>, bytes: u64) {
        self.with_client(context, |client| {
            match flow {
                Flow::Write => client.written += bytes,
                Flow::Read => client.read += bytes,
            }

            let Some(topic) = topic else { return };
            if let Some((_, sum)) = client.topics.iter_mut().find(|(known, _)| *known == topic) {
                *sum += bytes;
            } else if client.topics.len() < MAX_TOPICS_OF_CLIENT {
                client.topics.push((topic, bytes));
            }
        });
    }

    pub(super) fn add_throttle(&self, context: &Context, delay: Duration) {
        self.with_client(context, |client| client.throttled += delay);
    }

    pub(super) fn add_read(&self, partition: PartitionId, bytes: u64, records: u64) {
        let mut counts = lock(&self.counts);
        let read = counts.reads.entry(partition).or_default();
        read.bytes += bytes;
        read.records += records;
    }

    fn with_client(&self, context: &Context, count: impl FnOnce(&mut ClientCounts)) {
        let (user, client_id, address) =
            (short(context.principal.name()), short(&context.client_id), context.peer.ip());
        let hash = Some(self.hasher.hash_one((user, client_id, address)));

        let clients = &mut lock(&self.counts).clients;
        let key = hash.filter(|_| clients.len() < MAX_CLIENTS || clients.contains_key(&hash));
        count(clients.entry(key).or_insert_with(|| {
            let user = if key.is_some() { user } else { OTHERS }.to_owned();
            let name = if key.is_some() { format!("{client_id}@{address}") } else { OTHERS.to_owned() };
            ClientCounts { user, name, ..ClientCounts::default() }
        }));
    }
}

/// A window that counts until this is dropped.
pub struct Watch<'a> {
    accounting: &'a Accounting,
    window: Arc<Window>,
}

impl Accounting {
    /// `None` if too many others are looking.
    pub fn watch(&self) -> Option<Watch<'_>> {
        let window = Arc::new(Window::default());
        let has_room = self.change_windows(|windows| {
            let has_room = windows.len() < MAX_WINDOWS;
            windows.extend(has_room.then(|| Arc::clone(&window)));
            has_room
        });
        has_room.then(|| Watch { accounting: self, window })
    }

    fn change_windows<T>(&self, change: impl FnOnce(&mut Vec<Arc<Window>>) -> T) -> T {
        let _turn = lock(&CHANGES);
        let mut windows = Vec::clone(&self.windows.load());
        let result = change(&mut windows);
        self.is_watched.store(!windows.is_empty(), Relaxed);
        self.windows.store(Arc::new(windows));
        result
    }
}

impl Watch<'_> {
    pub fn finish(self) -> Counts {
        std::mem::take(&mut *lock(&self.window.counts))
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        self.accounting.change_windows(|windows| windows.retain(|window| !Arc::ptr_eq(window, &self.window)));
    }
}
