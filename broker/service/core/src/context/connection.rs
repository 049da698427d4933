//! What operators see of one connection, and the signal that closes it.

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use alluvium_security::Principal;
use futures_util::task::AtomicWaker;
use tokio::{sync::SetOnce, time::Instant};

use super::sources::{SourceKind, Sources, short};
use crate::lock;

/// A handle to a client's connection. That of a forwarded or internal request does nothing.
#[derive(Clone, Default)]
pub struct Connection(pub(crate) Option<Arc<State>>);

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Connection")
    }
}

impl Connection {
    /// A connection is listed from the first call on, and its front end must then obey `closed`.
    pub fn describe(&self, protocol: &'static str, client_id: &str, software: &str) {
        if let Some(state) = &self.0 {
            let mut details = lock(&state.details);
            details.protocol = protocol;
            short(client_id).clone_into(&mut details.client_id);
            short(software).clone_into(&mut details.software);
        }
    }

    pub fn set_user(&self, user: &Principal) {
        if let Some(state) = &self.0 {
            short(user.name()).clone_into(&mut lock(&state.details).user);
        }
    }

    pub fn count_received(&self, bytes: u64) {
        if let Some(state) = &self.0 {
            state.received.fetch_add(bytes, Relaxed);
        }
    }

    pub fn count_sent(&self, bytes: u64) {
        if let Some(state) = &self.0 {
            state.sent.fetch_add(bytes, Relaxed);
        }
    }

    /// Shows the client as a consumer for the next half minute.
    pub fn polls(&self, kind: SourceKind, name: &str) {
        if let Some(state) = &self.0 {
            lock(&state.details).sources.poll(kind, name);
        }
    }

    /// Shows the client as a consumer of the queue until the guard is dropped.
    pub fn consume_queue(&self, queue: &str) -> Consuming {
        let mut state = None;
        if let Some(connection) = &self.0 {
            let is_held = lock(&connection.details).sources.hold(queue);
            if is_held {
                state = Some(Arc::clone(connection));
            }
        }
        Consuming { state, queue: short(queue).into() }
    }

    /// Shows or removes an MQTT topic filter.
    pub fn set_filter(&self, filter: &str, is_subscribed: bool) {
        if let Some(state) = &self.0 {
            lock(&state.details).sources.set_filter(filter, is_subscribed);
        }
    }

    /// Administrative tools describe groups, and consumers do not.
    pub(crate) fn note_described_groups(&self) {
        if let Some(state) = &self.0 {
            state.has_described_groups.store(true, Relaxed);
        }
    }

    pub(crate) fn has_described_groups(&self) -> bool {
        self.0.as_ref().is_some_and(|state| state.has_described_groups.load(Relaxed))
    }

    /// Whether an operator has closed the connection.
    pub fn is_closed(&self) -> bool {
        self.0.as_ref().is_some_and(|state| state.is_closed())
    }

    /// Waits until an operator closes the connection. Cancel-safe.
    pub async fn closed(&self) {
        match &self.0 {
            Some(state) => {
                state.closed.wait().await;
            }
            None => std::future::pending().await,
        }
    }

    /// For a task that checks `is_closed` in each poll, which is cheaper than polling `closed`. Call it before `describe`.
    pub fn wake_on_close(&self, waker: &Arc<AtomicWaker>) {
        if let Some(state) = &self.0 {
            state.waker.get_or_init(|| Arc::clone(waker));
        }
    }
}

#[must_use]
pub struct Consuming {
    state: Option<Arc<State>>,
    queue: Box<str>,
}

impl Drop for Consuming {
    fn drop(&mut self) {
        if let Some(state) = &self.state {
            lock(&state.details).sources.release(&self.queue);
        }
    }
}

pub(crate) struct State {
    /// Unique on this node.
    pub(crate) number: u64,
    pub(crate) peer: SocketAddr,
    pub(crate) connected_ms: i64,
    pub(crate) details: Mutex<Details>,
    received: AtomicU64,
    sent: AtomicU64,
    has_described_groups: AtomicBool,
    /// The byte counts at the last two ticks, the older first.
    samples: Mutex<[Sample; 2]>,
    closed: SetOnce<()>,
    waker: OnceLock<Arc<AtomicWaker>>,
}

/// A connection's byte counts at one moment.
#[derive(Clone, Copy)]
struct Sample {
    taken: Instant,
    received: u64,
    sent: u64,
}

#[derive(Default)]
pub(crate) struct Details {
    /// Empty during the handshake.
    pub(crate) protocol: &'static str,
    pub(crate) user: String,
    pub(crate) client_id: String,
    pub(crate) software: String,
    pub(crate) sources: Sources,
}

impl Details {
    /// Whether `Connection::describe` has been called. Until then, operators can neither see nor close the connection.
    pub(crate) fn is_described(&self) -> bool {
        !self.protocol.is_empty()
    }
}

/// Bytes per second.
pub(crate) struct Rates {
    pub(crate) received: u64,
    pub(crate) sent: u64,
}

impl State {
    pub(crate) fn new(number: u64, peer: SocketAddr, connected_ms: i64) -> Self {
        Self {
            number,
            peer,
            connected_ms,
            details: Mutex::default(),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            has_described_groups: AtomicBool::new(false),
            samples: Mutex::new([Sample { taken: Instant::now(), received: 0, sent: 0 }; 2]),
            closed: SetOnce::new(),
            waker: OnceLock::new(),
        }
    }

    /// Called once per `TICK`, so that requests need not read the clock.
    pub(crate) fn tick(&self) {
        lock(&self.details).sources.tick();

        let mut samples = lock(&self.samples);
        let latest = Sample {
            taken: Instant::now(),
            received: self.received.load(Relaxed),
            sent: self.sent.load(Relaxed),
        };
        *samples = [samples[1], latest];
    }

    /// The averages since the tick before the last.
    pub(crate) fn rates(&self) -> Rates {
        let older = lock(&self.samples)[0];
        // The handshake of a new connection must not look like a flood.
        let seconds = older.taken.elapsed().as_secs_f64().max(1.0);

        let received = self.received.load(Relaxed).saturating_sub(older.received);
        let sent = self.sent.load(Relaxed).saturating_sub(older.sent);
        let per_second = |bytes: u64| (bytes as f64 / seconds).ceil() as u64;
        Rates { received: per_second(received), sent: per_second(sent) }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.initialized()
    }

    /// Tells the front end to close the connection. Returns false if it is not described yet, or was closed before.
    pub(crate) fn close(&self) -> bool {
        let is_described = lock(&self.details).is_described();
        let was_listed = is_described && self.closed.set(()).is_ok();
        if let Some(waker) = self.waker.get() {
            waker.wake();
        }
        was_listed
    }
}
