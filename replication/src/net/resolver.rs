//! Resolves the names of other nodes.
//!
//! `getaddrinfo` cannot be cancelled, and waits for many seconds if a name server is down. So at most one lookup per
//! name runs at a time, on its own thread. If the lookup is slow or fails, a connection uses the last known addresses.
//! An outdated address does no harm, because the handshake identifies the node that answers.

use std::{
    collections::HashMap,
    fmt, io,
    net::{SocketAddr, ToSocketAddrs},
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{sync::watch, time::timeout};

use crate::lock;

/// How long a connection attempt waits for a DNS lookup if an earlier lookup has already provided addresses.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a connection waits for the first lookup. Shorter than the connect timeout, so that the error identifies DNS
/// as the cause.
const FIRST_TIMEOUT: Duration = Duration::from_millis(800);

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

pub(super) struct Resolver {
    lookup: Arc<Lookup>,
    names: Mutex<HashMap<String, watch::Sender<Name>>>,
}

/// What is known about one `host:port`.
#[derive(Default)]
struct Name {
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed.
    error: Option<String>,
    /// Whether a lookup is running.
    is_pending: bool,
}

impl Name {
    /// Marks a lookup as running. Returns false if one already is.
    fn begin_lookup(&mut self) -> bool {
        let was_pending = std::mem::replace(&mut self.is_pending, true);
        !was_pending
    }

    /// Records the result of a lookup. A failure keeps the last known addresses.
    fn end_lookup(&mut self, result: io::Result<Vec<SocketAddr>>) {
        self.is_pending = false;
        match result {
            Ok(addresses) => {
                self.addresses = addresses;
                self.error = None;
            }
            Err(error) => self.error = Some(error.to_string()),
        }
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Resolver {
    pub(super) fn system() -> Self {
        Self::new(Arc::new(|address| Ok(address.to_socket_addrs()?.collect())))
    }

    fn new(lookup: Arc<Lookup>) -> Self {
        Self { lookup, names: Mutex::default() }
    }

    /// The socket addresses of `host:port`.
    pub(super) async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }

        let mut name = self.look_up(address)?;
        let wait = if name.borrow().addresses.is_empty() { FIRST_TIMEOUT } else { REFRESH_TIMEOUT };
        drop(timeout(wait, name.wait_for(|name| !name.is_pending)).await);

        let name = name.borrow();
        if !name.addresses.is_empty() {
            return Ok(name.addresses.clone());
        }
        let cause = name.error.as_deref().unwrap_or("the name server has not responded yet");
        Err(io::Error::other(format!("cannot resolve {address}: {cause}")))
    }

    /// Starts a lookup unless one is pending.
    fn look_up(&self, address: &str) -> io::Result<watch::Receiver<Name>> {
        let name = lock(&self.names).entry(address.to_owned()).or_default().clone();

        let is_new_lookup = name.send_if_modified(Name::begin_lookup);
        if is_new_lookup {
            let lookup = Arc::clone(&self.lookup);
            let address = address.to_owned();
            let publisher = name.clone();
            let spawned = std::thread::Builder::new().name("dns".to_owned()).spawn(move || {
                let result = lookup(&address);
                publisher.send_modify(|name| name.end_lookup(result));
            });

            if let Err(error) = spawned {
                name.send_modify(|name| name.is_pending = false);
                return Err(error);
            }
        }

        Ok(name.subscribe())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        atomic::{AtomicUsize, Ordering},
        mpsc,
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_name_server_costs_one_thread_and_keeps_the_last_address() {
        let (respond, responses) = mpsc::channel::<io::Result<Vec<SocketAddr>>>();
        let (responses, lookups) = (Mutex::new(responses), Arc::new(AtomicUsize::new(0)));
        let counted = Arc::clone(&lookups);
        let resolver = Resolver::new(Arc::new(move |_| {
            counted.fetch_add(1, Ordering::SeqCst);
            lock(&responses).recv().map_err(io::Error::other)?
        }));
        let complete = async |response| {
            let mut name = lock(&resolver.names)["node:1"].subscribe();
            respond.send(response).unwrap();
            drop(name.wait_for(|name| !name.is_pending).await);
        };
        let [first, second] = ["10.0.0.1:1", "10.0.0.2:1"].map(|it| vec![it.parse::<SocketAddr>().unwrap()]);

        for _ in 0..20 {
            let error = resolver.resolve("node:1").await.unwrap_err();
            assert!(error.to_string().contains("cannot resolve node:1"), "{error}");
        }
        complete(Ok(first.clone())).await;
        assert_eq!(lookups.load(Ordering::SeqCst), 1);
        assert_eq!(resolver.resolve("node:1").await.unwrap(), first, "while the next lookup is pending");
        complete(Err(io::Error::other("planted"))).await;
        assert_eq!(resolver.resolve("node:1").await.unwrap(), first, "after a failed lookup");
        complete(Ok(second.clone())).await;
        assert_eq!(resolver.resolve("node:1").await.unwrap(), second);
    }
}
