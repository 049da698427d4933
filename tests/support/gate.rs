//! A port in front of a node's own, through which the others reach it. It can be shut: bytes then wait in both directions, as behind a
//! cable that was pulled, while the node still reaches the others. Or it can be narrow, shut for some callers only, or lead to the wrong node.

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

/// How soon a change of the gate is seen.
const LOOK: Duration = Duration::from_millis(5);
/// A blocked connection is closed after this time. Its caller has given up by then, and its threads would pile up.
const BLOCKED_FOR: Duration = Duration::from_secs(8);

/// The states of a gate.
#[derive(Debug, Default)]
struct State {
    shut: AtomicBool,
    /// Most bytes a second in each direction of a connection; 0: as many as come.
    rate: AtomicU64,
    gone: AtomicBool,
    /// The processes whose connections carry nothing.
    blocked: Mutex<Vec<u32>>,
    /// Where new connections lead instead, and until when.
    detour: Mutex<Option<(SocketAddr, Instant)>>,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Gate {
    state: Arc<State>,
    node: SocketAddr,
    accepting: Option<thread::JoinHandle<()>>,
}

impl Gate {
    /// Takes connections at `address` and carries them to `node`.
    pub(crate) fn open(address: &str, node: &str) -> Self {
        let listener = TcpListener::bind(address).expect("the gate's port");
        listener.set_nonblocking(true).expect("a listener that does not wait");
        let node: SocketAddr = node.parse().expect("an address");
        let port = listener.local_addr().expect("an address").port();
        let state = Arc::new(State::default());
        let accepting = thread::spawn({
            let state = Arc::clone(&state);
            move || {
                while !state.gone.load(Ordering::Relaxed) {
                    let Ok((near, caller)) = listener.accept() else {
                        thread::sleep(LOOK);
                        continue;
                    };
                    let detour =
                        state.detour.lock().expect("the detour").filter(|(_, until)| Instant::now() < *until);
                    // nobody behind the gate: the connection ends, as at a closed port
                    let Ok(far) = TcpStream::connect(detour.map_or(node, |(other, _)| other)) else {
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
                        thread::spawn(move || carry(from, to, &caller, &state));
                    }
                }
            }
        });
        Self { state, node, accepting: Some(accepting) }
    }

    pub(crate) fn shut(&self, shut: bool) {
        self.state.shut.store(shut, Ordering::Relaxed);
    }

    /// Shuts the gate for the connections that one process opens. What that process relays for others is among them.
    pub(crate) fn block(&self, pid: u32) {
        self.state.blocked.lock().expect("the callers").push(pid);
    }

    pub(crate) fn unblock(&self) {
        self.state.blocked.lock().expect("the callers").clear();
    }

    /// Leads new connections to the node of another gate for a time, as a stale name does.
    pub(crate) fn misdirect(&self, other: &Self, time: Duration) {
        *self.state.detour.lock().expect("the detour") = Some((other.node, Instant::now() + time));
    }

    /// Lets no more than so many bytes a second pass in each direction of a connection; 0: as many as come.
    pub(crate) fn narrow(&self, rate: u64) {
        self.state.rate.store(rate, Ordering::Relaxed);
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.state.gone.store(true, Ordering::Relaxed);
        drop(self.accepting.take().map(thread::JoinHandle::join));
    }
}

/// The end of a connection that its caller has.
struct Caller {
    /// Its port, and the gate's.
    ports: (u16, u16),
    /// What a descriptor of its socket links to, unless it is closed.
    socket: OnceLock<Option<String>>,
    /// Which processes have it.
    owners: Mutex<HashMap<u32, bool>>,
}

impl Caller {
    fn is_blocked(&self, state: &State) -> bool {
        let blocked = state.blocked.lock().expect("the callers").clone();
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

/// Carries bytes in one direction until an end closes or the gate is gone.
fn carry(mut from: TcpStream, mut to: TcpStream, caller: &Caller, state: &State) {
    let mut buffer = vec![0; 64 << 10];
    drop(from.set_nonblocking(false));
    drop(from.set_read_timeout(Some(Duration::from_millis(100))));
    drop(to.set_nodelay(true));
    while !state.gone.load(Ordering::Relaxed) {
        let count = match from.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => continue,
            Err(_) => break,
        };
        let arrived = Instant::now();
        while caller.is_blocked(state) && arrived.elapsed() < BLOCKED_FOR {
            thread::sleep(20 * LOOK);
        }
        if caller.is_blocked(state) {
            break;
        }
        while state.shut.load(Ordering::Relaxed) && !state.gone.load(Ordering::Relaxed) {
            thread::sleep(LOOK);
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
