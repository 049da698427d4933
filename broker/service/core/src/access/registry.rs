//! This node's open client connections, of all protocols.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use alluvium_clock::entropy;

use crate::{
    broker::{Broker, BrokerInternals},
    context::{
        Context,
        connection::{Connection, State},
    },
    lock,
};

/// A task that visits all connections releases the lock and yields after this many.
const PAGE: usize = 512;

pub(crate) struct Registry {
    next_number: AtomicU64,
    open: Mutex<BTreeMap<u64, Arc<State>>>,
}

impl Registry {
    /// The numbers start at random, so that one from before a restart does not name another client.
    pub(super) fn new() -> Self {
        Self { next_number: AtomicU64::new(entropy() >> 24), open: Mutex::default() }
    }

    pub(crate) fn find(&self, number: u64) -> Option<Arc<State>> {
        lock(&self.open).get(&number).cloned()
    }

    /// Visits the connections, the oldest first, while `visit` returns true. Returns whether it always did.
    pub(crate) async fn visit_while(&self, mut visit: impl FnMut(&State) -> bool) -> bool {
        let mut from = 0;
        loop {
            let page = self.page(from);
            for state in &page {
                if !visit(state) {
                    return false;
                }
                from = state.number + 1;
            }
            if page.len() < PAGE {
                return true;
            }
            tokio::task::yield_now().await;
        }
    }

    fn page(&self, from: u64) -> Vec<Arc<State>> {
        lock(&self.open).range(from..).take(PAGE).map(|(_, state)| Arc::clone(state)).collect()
    }
}

/// Keeps a connection in the registry until it is dropped. Copies of the context may live longer.
pub struct Registration {
    broker: Arc<Broker>,
    number: u64,
}

impl Registration {
    /// Sets `context.connection`.
    pub fn new(broker: &Arc<Broker>, context: &mut Context) -> Self {
        let registry = broker.state::<Registry>();
        let number = registry.next_number.fetch_add(1, Ordering::Relaxed);
        let state = Arc::new(State::new(number, context.peer, broker.clock.now_ms()));

        lock(&registry.open).insert(number, Arc::clone(&state));
        context.connection = Connection(Some(state));
        context.connection.set_user(&context.principal);
        Self { broker: Arc::clone(broker), number }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        lock(&self.broker.state::<Registry>().open).remove(&self.number);
    }
}
