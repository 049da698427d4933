//! A fault-injecting TCP proxy in front of a node's peer port. When shut, it stalls traffic in both directions like a
//! pulled cable, but the node's outbound connections still work. It can also limit bandwidth, block specific processes,
//! or redirect connections to the wrong node.

use std::{
    collections::HashMap,
    fs,
    io::{ErrorKind, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

/// How often the proxy threads check for state changes.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Blocked connections are closed after this time, so that proxy threads do not accumulate. The connecting node has
/// timed out by then.
const BLOCKED_FOR: Duration = Duration::from_secs(8);

/// Fault settings shared with the proxy threads.
#[derive(Debug, Default)]
struct State {
    shut: AtomicBool,
    /// The bandwidth limit in bytes/s, per connection and direction. 0 means unlimited.
    rate: AtomicU64,
    gone: AtomicBool,
    /// A connection closes when this number changes.
    disconnects: AtomicU64,
    /// The PIDs whose connections are blocked.
    blocked: Mutex<Vec<u32>>,
    /// A temporary destination for new connections, and its expiry time.
    redirect: Mutex<Option<(SocketAddr, Instant)>>,
}

/// A fault-injecting TCP proxy for one node.
#[derive(Debug)]
pub(crate) struct Gate {
    state: Arc<State>,
    node: SocketAddr,
    accepting: Option<thread::JoinHandle<()>>,
}

impl Gate {
    /// Listens on `address` and forwards connections to `node`.
    pub(crate) fn open(address: &str, node: &str) -> Self {
        let listener = TcpListener::bind(address).expect("the gate's port");
        listener.set_nonblocking(true).expect("a non-blocking listener");
        let node: SocketAddr = node.parse().expect("an address");
        let port = listener.local_addr().expect("an address").port();
        let state = Arc::new(State::default());
        let accepting = thread::spawn({
            let state = Arc::clone(&state);
            move || {
                while !state.gone.load(Ordering::Relaxed) {
                    let Ok((near, caller)) = listener.accept() else {
                        thread::sleep(POLL_INTERVAL);
                        continue;
                    };
                    let redirect = state
                        .redirect
                        .lock()
                        .expect("the redirect")
                        .filter(|(_, until)| Instant::now() < *until);
                    // If the node is down, drop the connection, as a closed port would.
                    let Ok(far) = TcpStream::connect(redirect.map_or(node, |(other, _)| other)) else {
                        continue;
                    };
                    let clone = |stream: &TcpStream| stream.try_clone().expect("a descriptor");
                    let caller = Arc::new(Caller {
                        ports: (caller.port(), port),
                        socket: OnceLock::new(),
                        owners: Mutex::default(),
                    });
                    for (from, to) in [(clone(&near), clone(&far)), (far, near)] {
                        let (caller, state) = (Arc::clone(&caller), Arc::clone(&state));
                        thread::spawn(move || forward(from, to, &caller, &state));
                    }
                }
            }
        });
        Self { state, node, accepting: Some(accepting) }
    }

    pub(crate) fn shut(&self, shut: bool) {
        self.state.shut.store(shut, Ordering::Relaxed);
    }

    /// Closes the open connections within 100 ms.
    pub(crate) fn disconnect(&self) {
        self.state.disconnects.fetch_add(1, Ordering::Relaxed);
    }

    /// Blocks the connections opened by one process, including traffic that it relays for other nodes.
    pub(crate) fn block(&self, pid: u32) {
        self.state.blocked.lock().expect("the blocked processes").push(pid);
    }

    pub(crate) fn unblock(&self) {
        self.state.blocked.lock().expect("the blocked processes").clear();
    }

    /// Simulates a stale DNS entry. Until `time` has passed, this proxy sends new connections to the node that is
    /// behind the `other` proxy.
    pub(crate) fn misdirect(&self, other: &Self, time: Duration) {
        *self.state.redirect.lock().expect("the redirect") = Some((other.node, Instant::now() + time));
    }

    /// Limits each connection to `rate` bytes/s in each direction. 0 means unlimited.
    pub(crate) fn limit_bandwidth(&self, rate: u64) {
        self.state.rate.store(rate, Ordering::Relaxed);
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.state.gone.store(true, Ordering::Relaxed);
        drop(self.accepting.take().map(thread::JoinHandle::join));
    }
}

/// The client side of a proxied connection.
struct Caller {
    /// The client's port and the proxy's port.
    ports: (u16, u16),
    /// The link target of the socket's entry in `/proc/PID/fd`, or `None` if it is closed.
    socket: OnceLock<Option<String>>,
    /// Caches, per PID, whether that process owns the socket.
    owners: Mutex<HashMap<u32, bool>>,
}

impl Caller {
    fn is_blocked(&self, state: &State) -> bool {
        let blocked = state.blocked.lock().expect("the blocked processes").clone();
        let mut owners = self.owners.lock().expect("the owners");
        blocked.into_iter().any(|pid| *owners.entry(pid).or_insert_with(|| self.may_be(pid)))
    }

    fn may_be(&self, pid: u32) -> bool {
        let socket = self
            .socket
            .get_or_init(|| super::sockets::inode(self.ports).map(|inode| format!("socket:[{inode}]")));
        socket.as_deref().is_none_or(|socket| {
            let mut descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            descriptors.any(|it| fs::read_link(it.path()).is_ok_and(|target| target.as_os_str() == socket))
        })
    }
}

/// Forwards bytes in one direction until either side closes or the `Gate` is dropped.
fn forward(mut from: TcpStream, mut to: TcpStream, caller: &Caller, state: &State) {
    let mut buffer = vec![0; 64 << 10];
    drop(from.set_nonblocking(false));
    drop(from.set_read_timeout(Some(Duration::from_millis(100))));
    drop(to.set_nodelay(true));
    let disconnects = state.disconnects.load(Ordering::Relaxed);
    while !state.gone.load(Ordering::Relaxed) && state.disconnects.load(Ordering::Relaxed) == disconnects {
        let count = match from.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => continue,
            Err(_) => break,
        };
        let arrived = Instant::now();
        while caller.is_blocked(state) && arrived.elapsed() < BLOCKED_FOR {
            thread::sleep(20 * POLL_INTERVAL);
        }
        if caller.is_blocked(state) {
            break;
        }
        while state.shut.load(Ordering::Relaxed) && !state.gone.load(Ordering::Relaxed) {
            thread::sleep(POLL_INTERVAL);
        }
        let rate = state.rate.load(Ordering::Relaxed);
        if let Some(micros) = (count as u64 * 1_000_000).checked_div(rate) {
            thread::sleep(Duration::from_micros(micros));
        }
        if to.write_all(&buffer[..count]).is_err() {
            break;
        }
    }
    drop(to.shutdown(Shutdown::Both));
    drop(from.shutdown(Shutdown::Both));
}
