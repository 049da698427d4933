//! Charges what an idle client holds, besides its connection, to the `connections` pool.
//!
//! An AMQP channel and its readers last, so they must fit into the pool. A long poll can be ended. It therefore takes
//! what they leave and what the pool can borrow, and gives way when that is needed.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use tokio::sync::Notify;

use super::connections::{count_of_user, per_user_limit};
use crate::{
    broker::{Broker, BrokerInternals, lending::limit_with_loan},
    caller::Caller,
    error::ServiceError,
    lock,
    memory::{
        NO_ROOM_TO_WAIT,
        pools::{CONNECTION_BYTES, Pool},
    },
};

/// A waiting long poll with its request. `tests/bench/idle-clients` measures it.
const POLL_BYTES: usize = 24 << 10;
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(Idle::default());
    broker.add_meter(Pool::Connections, |broker| {
        let usage = usage(broker);
        connection_bytes(broker) + usage.channels + usage.polls
    });
    broker.add_task("long poll memory", reclaim);
}

#[derive(Default)]
struct Idle {
    state: Mutex<State>,
    /// Tells the long polls to compare their memory with `State::room_for_polls`.
    overdrawn: Notify,
}

#[derive(Default)]
struct State {
    all: Usage,
    by_user: HashMap<String, Usage>,
    /// As of the last time that it was too small.
    room_for_polls: usize,
}

/// In bytes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Usage {
    channels: usize,
    polls: usize,
}

impl State {
    fn of_user(&self, user: &str) -> Usage {
        self.by_user.get(user).copied().unwrap_or_default()
    }

    fn add(&mut self, broker: &Arc<Broker>, user: String, usage: Usage) -> Charge {
        for sum in [&mut self.all, self.by_user.entry(user.clone()).or_default()] {
            sum.channels += usage.channels;
            sum.polls += usage.polls;
        }
        Charge { broker: Arc::clone(broker), user, usage }
    }
}

/// Memory of the `connections` pool, which is returned on drop.
pub struct Charge {
    broker: Arc<Broker>,
    user: String,
    usage: Usage,
}

impl Charge {
    /// For a channel, or for a part of one.
    pub fn for_channel(Caller { broker, context }: &Caller, bytes: usize) -> Result<Self, ServiceError> {
        let user = context.user_or_address();
        let limit = broker.pools.limit(Pool::Connections);
        let user_connections = count_of_user(broker, &user) * CONNECTION_BYTES;

        let mut state = lock(&broker.state::<Idle>().state);
        let of_all = connection_bytes(broker) + state.all.channels + bytes;
        let of_user = user_connections + state.of_user(&user).channels + bytes;
        if of_all <= limit && of_user <= per_user_limit(limit) {
            return Ok(state.add(broker, user, Usage { channels: bytes, polls: 0 }));
        }
        drop(state);

        let reason = "the broker's memory for connections and channels, or this user's share of it, is exhausted (node.memory.bytes)";
        broker.rejections.record(Pool::Connections, &user, reason);
        Err(ServiceError::new(ErrorCode::PolicyViolation, reason))
    }

    /// Returns `None` if there is no room. The poll must end when `revoked` returns.
    pub fn for_poll(Caller { broker, context }: &Caller) -> Option<Self> {
        let user = context.user_or_address();
        let try_within = |limit: usize| {
            let mut state = lock(&broker.state::<Idle>().state);
            let room = limit.saturating_sub(connection_bytes(broker) + state.all.channels);
            let fits = state.all.polls + POLL_BYTES <= room
                && state.of_user(&user).polls + POLL_BYTES <= per_user_limit(room);
            fits.then(|| state.add(broker, user.clone(), Usage { channels: 0, polls: POLL_BYTES }))
        };

        try_within(broker.pools.limit(Pool::Connections))
            .or_else(|| try_within(limit_with_loan(broker, Pool::Connections)))
    }

    /// Returns when the memory of this long poll is needed for something else.
    pub async fn revoked(&self) {
        let idle = self.broker.state::<Idle>();
        loop {
            idle.overdrawn.notified().await;
            let state = lock(&idle.state);
            if state.all.polls > state.room_for_polls {
                return;
            }
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let State { all, by_user, .. } = &mut *lock(&self.broker.state::<Idle>().state);
        let Some(of_user) = by_user.get_mut(&self.user) else { return };
        for sum in [all, &mut *of_user] {
            sum.channels -= self.usage.channels;
            sum.polls -= self.usage.polls;
        }
        if *of_user == Usage::default() {
            by_user.remove(&self.user);
        }
    }
}

/// Counts and logs that a long poll could not wait, and returns its error.
pub fn reject_poll(caller: &Caller) -> ServiceError {
    caller.broker.rejections.record(Pool::Connections, &caller.context.user_or_address(), NO_ROOM_TO_WAIT);
    ServiceError::new(ErrorCode::RequestTimedOut, NO_ROOM_TO_WAIT)
}

pub(super) fn channel_bytes(broker: &Broker) -> usize {
    usage(broker).channels
}

pub(super) fn channel_bytes_of_user(broker: &Broker, user: &str) -> usize {
    lock(&broker.state::<Idle>().state).of_user(user).channels
}

fn usage(broker: &Broker) -> Usage {
    lock(&broker.state::<Idle>().state).all
}

fn connection_bytes(broker: &Broker) -> usize {
    broker.metrics.connections.get().max(0) as usize * CONNECTION_BYTES
}

/// Ends the long polls that new connections, channels or the lenders have left no room for.
async fn reclaim(broker: Weak<Broker>) {
    loop {
        tokio::time::sleep(RECLAIM_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let Usage { channels, polls } = usage(&broker);
        let lasting = connection_bytes(&broker) + channels;
        if lasting + polls <= broker.pools.limit(Pool::Connections) {
            continue;
        }

        let room = limit_with_loan(&broker, Pool::Connections).saturating_sub(lasting);
        if polls > room {
            let idle = broker.state::<Idle>();
            lock(&idle.state).room_for_polls = room;
            idle.overdrawn.notify_waiters();
        }
    }
}
