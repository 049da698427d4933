//! Who reads and writes how much.
//!
//! Counters by user and by rack always run, and cost a lookup for each request. Counts by client and partition run only in
//! a `Window`, while somebody looks. A client's bytes count where its quota does: on the node that it is connected to.

pub mod window;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use consumer_groups::assigned::PartitionId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::window::Window;
use crate::context::{Context, sources::short};

/// Further users share the counters of `OTHERS`.
const MAX_USERS: usize = 100;
pub(crate) const OTHERS: &str = "(others)";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Flow {
    Write,
    Read,
}

/// Where the two ends of a connection are.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Route {
    WithinRack,
    BetweenRacks,
    /// One end has not said. Producers never do.
    Unknown,
}

impl Route {
    pub const ALL: [Self; 3] = [Self::WithinRack, Self::BetweenRacks, Self::Unknown];

    pub fn of(one: Option<&str>, other: Option<&str>) -> Self {
        match one.zip(other) {
            Some((one, other)) if one == other => Self::WithinRack,
            Some(_) => Self::BetweenRacks,
            None => Self::Unknown,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::WithinRack => "within",
            Self::BetweenRacks => "between",
            Self::Unknown => "unknown",
        }
    }
}

#[derive(Default)]
pub struct UserCounters {
    /// By [`Flow`].
    pub bytes: [AtomicU64; 2],
    pub throttled_micros: AtomicU64,
}

pub struct Accounting {
    rack: Option<String>,
    users: ArcSwap<HashMap<Box<str>, Arc<UserCounters>>>,
    /// By [`Flow`] and [`Route`].
    routes: [[AtomicU64; 3]; 2],
    windows: ArcSwap<Vec<Arc<Window>>>,
    /// Whether there is a window.
    is_watched: AtomicBool,
}

impl Accounting {
    pub(crate) fn new(rack: Option<String>) -> Self {
        Self {
            rack,
            users: ArcSwap::from_pointee(HashMap::from([(OTHERS.into(), Arc::default())])),
            routes: Default::default(),
            windows: ArcSwap::default(),
            is_watched: AtomicBool::new(false),
        }
    }

    /// Begins the count of one request. `rack` is empty unless the client has named its own.
    pub fn tally<'a>(&'a self, context: &'a Context, flow: Flow, rack: &str) -> Tally<'a> {
        let route = Route::of(self.rack.as_deref(), Some(rack).filter(|rack| !rack.is_empty()));
        Tally { accounting: self, context, flow, route, bytes: 0 }
    }

    /// Counts what a replica on this node has served, for any client.
    pub fn count_read(&self, partition: PartitionId, bytes: usize, records: u64) {
        if bytes > 0 {
            self.in_windows(|window| window.add_read(partition, bytes as u64, records));
        }
    }

    pub(crate) fn count_throttle(&self, context: &Context, delay: Duration) {
        self.with_user(context, |user| {
            _ = user.throttled_micros.fetch_add(delay.as_micros() as u64, Relaxed)
        });
        self.in_windows(|window| window.add_throttle(context, delay));
    }

    pub fn users(&self) -> Arc<HashMap<Box<str>, Arc<UserCounters>>> {
        self.users.load_full()
    }

    pub fn client_bytes(&self, flow: Flow, route: Route) -> u64 {
        self.routes[flow as usize][route as usize].load(Relaxed)
    }

    fn in_windows(&self, count: impl Fn(&Window)) {
        if self.is_watched.load(Relaxed) {
            for window in self.windows.load().iter() {
                count(window);
            }
        }
    }

    fn with_user(&self, context: &Context, count: impl FnOnce(&UserCounters)) {
        let name = short(context.principal.name());
        let mut users = self.users.load();
        if !users.contains_key(name) && users.len() <= MAX_USERS {
            self.users.rcu(|known| {
                let mut users = HashMap::clone(known);
                if users.len() <= MAX_USERS {
                    users.entry(name.into()).or_default();
                }
                users
            });
            users = self.users.load();
        }
        count(users.get(name).unwrap_or_else(|| &users[OTHERS]));
    }
}

/// The bytes of one request, which are added to the counters when it is dropped.
pub struct Tally<'a> {
    accounting: &'a Accounting,
    context: &'a Context,
    flow: Flow,
    route: Route,
    bytes: u64,
}

impl Tally<'_> {
    pub fn add(&mut self, topic: Option<Uuid>, bytes: usize) {
        if bytes > 0 && !self.context.is_forwarded && !self.context.is_broker_request {
            self.bytes += bytes as u64;
            self.accounting
                .in_windows(|window| window.add_bytes(self.context, self.flow, topic, bytes as u64));
        }
    }
}

impl Drop for Tally<'_> {
    fn drop(&mut self) {
        if self.bytes > 0 {
            let flow = self.flow as usize;
            self.accounting.routes[flow][self.route as usize].fetch_add(self.bytes, Relaxed);
            self.accounting
                .with_user(self.context, |user| _ = user.bytes[flow].fetch_add(self.bytes, Relaxed));
        }
    }
}

#[cfg(test)]
mod tests {
    use alluvium_security::Principal;

    use super::*;

    #[test]
    fn any_number_of_users_and_clients_takes_bounded_memory_and_loses_no_byte() {
        let accounting = Accounting::new(None);
        let watch = accounting.watch().unwrap();
        let mut context = Context::new(([127, 0, 0, 1], 1).into(), 0);
        for number in 0..30_000 {
            context.principal = Principal::user(&number.to_string());
            accounting.tally(&context, Flow::Write, "").add(None, 1);
        }

        let users = accounting.users();
        assert_eq!(users.len(), MAX_USERS + 1);
        assert_eq!(
            users.values().map(|user| user.bytes[Flow::Write as usize].load(Relaxed)).sum::<u64>(),
            30_000
        );

        let clients = watch.finish().clients;
        assert_eq!(clients.len(), window::MAX_CLIENTS + 1);
        assert_eq!(clients.values().map(|client| client.written).sum::<u64>(), 30_000);
        assert!(!accounting.is_watched.load(Relaxed));
    }
}
