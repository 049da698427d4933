//! The demo's brokers. They run as threads, or with `--chaos` as child processes that can be killed.

use std::{
    io::{BufRead, BufReader},
    net::{Shutdown, TcpListener},
    os::{
        fd::OwnedFd,
        unix::{net::UnixStream, process::CommandExt},
    },
    process::{Child, ChildStderr, Command, Stdio},
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use alluvium_client::failure::Exit;
use alluvium_config::Config;
use alluvium_service::launch::{Addresses, Ephemeral, ServerOptions, Sockets};
use serde::Deserialize;
use tokio::{sync::oneshot, task::JoinSet};

use super::{DemoArgs, Failure, device, ports, storage::Storage};
use crate::Server;

/// WAL file size when the data directory is temporary, or when the burst would leave large files behind. The burst is the
/// million events that the demo writes and deletes at its start (`super::burst`).
const WAL_FILE_BYTES: &str = "4194304";
/// How long child processes with kept data may take to stop before they are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Broker settings as (name, value) pairs.
type BrokerSettings = Vec<(&'static str, String)>;

pub(super) struct Brokers {
    members: Vec<Member>,
    pub(super) storage: Storage,
    /// Removes the temporary data when the demo ends.
    temporary: Option<Ephemeral>,
}

struct Member {
    settings: BrokerSettings,
    handle: BrokerHandle,
}

enum BrokerHandle {
    Thread { stop: oneshot::Sender<()>, thread: JoinHandle<anyhow::Result<()>> },
    Process(Process),
    Ended,
}

/// A broker in a child process.
struct Process {
    child: Child,
    /// Reads the child's standard error to its end, and returns the error that the child exited with.
    error: JoinHandle<Option<String>>,
    /// Kept so that the ports stay reserved while the broker is down.
    sockets: Arc<Sockets>,
    /// The child process's standard input. The child stops when this stream closes. That happens whenever the demo
    /// exits, even if the demo is killed with SIGKILL.
    stdin: UnixStream,
    /// The task that rejects connections once the child has exited. Dropping this field aborts the task.
    _rejecting: JoinSet<std::io::Result<()>>,
}

impl Brokers {
    /// Starts the brokers. Each returned receiver yields a broker's addresses once that broker is ready for clients.
    pub(super) fn start(
        server: Server,
        arguments: &DemoArgs,
    ) -> Result<(Self, Vec<oneshot::Receiver<Addresses>>), Failure> {
        let (folder, temporary) = match &arguments.keep {
            Some(folder) => (folder.clone(), None),
            None => {
                let temporary = Ephemeral::create(&std::env::temp_dir())
                    .map_err(|error| failed("cannot create a temporary directory", error))?;
                (temporary.data_dir(), Some(temporary))
            }
        };

        // If the data directory comes from an earlier single-broker demo, start one broker and ignore `--nodes`.
        let count = if folder.join("meta.toml").is_file() { 1 } else { arguments.nodes };
        let sockets =
            ports::bind(arguments.port, count).map_err(|error| failed("the broker did not start", error))?;
        let peers = sockets.iter().map(|sockets| address(&sockets.peer)).collect::<Result<Vec<_>, _>>()?;

        let mut brokers = Self { members: Vec::new(), storage: Storage::new(folder, count), temporary };
        let mut ready = Vec::new();
        for (index, sockets) in sockets.into_iter().enumerate() {
            let settings = settings_of(arguments, index, &sockets, &brokers.storage, &peers)?;
            let (handle, ready_receiver) = if arguments.chaos {
                start_process(&settings, Arc::new(sockets))?
            } else {
                start_thread(server, &settings, Arc::new(sockets))?
            };

            ready.push(ready_receiver);
            brokers.members.push(Member { settings, handle });
        }
        Ok((brokers, ready))
    }

    /// Each broker's URL for `amqp` or `mqtt`.
    pub(super) fn urls(&self, protocol: &str) -> Vec<String> {
        let settings = self.members.iter().flat_map(|member| &member.settings);
        settings
            .filter(|(name, _)| name.strip_suffix(".listen") == Some(protocol))
            .map(|(_, address)| format!("{protocol}://{address}"))
            .collect()
    }

    pub(super) fn count(&self) -> usize {
        self.members.len()
    }

    /// Kills a broker, as `kill -9` does.
    pub(super) fn kill(&mut self, index: usize) {
        if let BrokerHandle::Process(Process { child, .. }) = &mut self.members[index].handle {
            // The child may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Restarts a killed broker on the same sockets, and waits until it serves clients.
    pub(super) async fn restart(&mut self, index: usize) -> Result<(), Failure> {
        let member = &mut self.members[index];
        let BrokerHandle::Process(killed) = &member.handle else { return Ok(()) };
        let (handle, ready) = start_process(&member.settings, Arc::clone(&killed.sockets))?;
        member.handle = handle;
        ready.await.map(drop).map_err(|_| failed("a broker did not restart", self.reason(index)))
    }

    /// Returns the startup error of a broker that has exited.
    pub(super) fn reason(&mut self, index: usize) -> String {
        let error = match std::mem::replace(&mut self.members[index].handle, BrokerHandle::Ended) {
            BrokerHandle::Process(Process { mut child, error, .. }) => {
                let _ = child.wait();
                error.join().ok().flatten()
            }
            handle => handle.join_or_kill().err(),
        };
        error.unwrap_or_else(|| "it exited before it was ready".to_owned())
    }

    /// Stops all brokers. The runtime keeps running meanwhile: it closes the connections of the demo's clients, for
    /// which the brokers wait, and it handles a second Ctrl-C.
    pub(super) async fn stop(self, exit: Exit) -> Exit {
        tokio::task::spawn_blocking(move || self.stop_and_wait(exit)).await.unwrap_or(Exit::Failed)
    }

    fn stop_and_wait(mut self, mut exit: Exit) -> Exit {
        // Ask every broker to stop before waiting for any.
        let mut handles = Vec::new();
        for member in &mut self.members {
            handles.push(match std::mem::replace(&mut member.handle, BrokerHandle::Ended) {
                BrokerHandle::Thread { stop, thread } => {
                    // The broker may have stopped already.
                    let _ = stop.send(());
                    // Sending consumed `stop`. A sender that nobody listens to fills its place.
                    BrokerHandle::Thread { stop: oneshot::channel().0, thread }
                }
                BrokerHandle::Process(process) => {
                    let _ = process.stdin.shutdown(Shutdown::Both);
                    BrokerHandle::Process(process)
                }
                BrokerHandle::Ended => BrokerHandle::Ended,
            });
        }

        // If the data is kept, give child processes time to exit before they are killed below. A clean stop shrinks the
        // write-ahead log, which the demo's opening burst of events has grown.
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.temporary.is_none()
            && handles.iter_mut().any(BrokerHandle::is_running_process)
            && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(10));
        }

        for handle in handles {
            if let Err(reason) = handle.join_or_kill() {
                eprintln!("error: a broker did not stop cleanly: {reason}");
                exit = Exit::Failed;
            }
        }
        exit
    }
}

impl BrokerHandle {
    fn is_running_process(&mut self) -> bool {
        let Self::Process(process) = self else { return false };
        matches!(process.child.try_wait(), Ok(None))
    }

    /// Waits for a thread to end, but kills a child process that is still running.
    fn join_or_kill(self) -> Result<(), String> {
        match self {
            Self::Ended => Ok(()),
            Self::Thread { thread, .. } => match thread.join() {
                Ok(ended) => ended.map_err(|error| format!("{error:#}")),
                Err(_) => Err("the broker thread panicked".to_owned()),
            },
            // Killing is safe: the data is either temporary or recovered on the next start.
            Self::Process(Process { mut child, .. }) => {
                child.kill().and_then(|()| child.wait()).map(drop).map_err(|error| error.to_string())
            }
        }
    }
}

/// The settings of the broker at `index`. `peers` has the peer address of each broker.
fn settings_of(
    arguments: &DemoArgs,
    index: usize,
    sockets: &Sockets,
    storage: &Storage,
    peers: &[String],
) -> Result<BrokerSettings, Failure> {
    let mut settings = vec![
        ("node.id", (index + 1).to_string()),
        ("listeners", format!("PLAINTEXT://{}", address(&sockets.kafka)?)),
        ("admin.listen", address(&sockets.admin)?),
        ("http.listen", address(&sockets.http)?),
        ("amqp.listen", address(&sockets.amqp)?),
        ("mqtt.listen", address(&sockets.mqtt)?),
        ("mqtt.topic", device::TOPIC.to_owned()),
        ("http.allowed.origins", "http://localhost:*,http://127.0.0.1:*".to_owned()),
        ("log.dir", storage.brokers[index].display().to_string()),
        ("group.initial.rebalance.delay.ms", "0".to_owned()),
        // The demo has few partitions, so it can afford per-partition metrics.
        ("metrics.partition.level", "all".to_owned()),
    ];

    if peers.len() > 1 {
        settings.extend([("peer.listen", peers[index].clone()), ("peer.seeds", peers.join(","))]);
        // The default, `all`, delays the start by two seconds. It only matters for a cluster whose nodes have lost their data.
        settings.push(("cluster.bootstrap", "majority".to_owned()));
    }
    if arguments.keep.is_none() || arguments.has_burst() {
        settings.push(("wal.file.bytes", WAL_FILE_BYTES.to_owned()));
    }
    Ok(settings)
}

/// Starts a broker in a thread of this process.
fn start_thread(
    server: Server,
    settings: &BrokerSettings,
    sockets: Arc<Sockets>,
) -> Result<(BrokerHandle, oneshot::Receiver<Addresses>), Failure> {
    let settings: Vec<_> = settings.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let options = ServerOptions {
        config: Config::with(&settings).map_err(|error| Failure::usage("demo", error.to_string()))?,
        ephemeral: false,
        print_ready: false,
        temporary: std::env::temp_dir(),
        disk: Arc::new(log_store::disk::RealDisk),
    };

    let (stop, stopped) = oneshot::channel();
    let (ready_sender, ready) = oneshot::channel();
    let thread = std::thread::Builder::new()
        .name("broker".to_owned())
        .spawn(move || {
            let on_ready = |addresses: &Addresses| {
                // Ignore a failed send: the receiver is dropped if the demo was interrupted.
                let _ = ready_sender.send(addresses.clone());
            };
            (server.run_until)(sockets, options, stopped, Box::new(on_ready))
        })
        .map_err(|error| failed("cannot spawn a thread", error))?;
    Ok((BrokerHandle::Thread { stop, thread }, ready))
}

/// Starts a broker in a child process that exits when the demo does.
fn start_process(
    settings: &BrokerSettings,
    sockets: Arc<Sockets>,
) -> Result<(BrokerHandle, oneshot::Receiver<Addresses>), Failure> {
    let program =
        std::env::current_exe().map_err(|error| failed("cannot locate the current executable", error))?;
    let (stdin, child_stdin) =
        UnixStream::pair().map_err(|error| failed("cannot create a socket pair", error))?;
    sockets.send(&stdin).map_err(|error| failed("could not pass the sockets", error))?;

    let mut child = Command::new(program)
        .args(["server", "--sockets-from-stdin", "--until-stdin-ends", "--print-ready", "json"])
        .args(settings.iter().flat_map(|(name, value)| ["--set".to_owned(), format!("{name}={value}")]))
        // Keep the terminal's Ctrl-C from the child. The demo may still need it to delete the burst.
        .process_group(0)
        .stdin(OwnedFd::from(child_stdin))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| failed("cannot spawn a process", error))?;

    let stderr = child.stderr.take();
    let error = std::thread::spawn(move || last_error(stderr?));

    let (ready_sender, ready) = oneshot::channel();
    let (alive, exited) = oneshot::channel::<()>();
    if let Some(stdout) = child.stdout.take() {
        std::thread::spawn(move || {
            let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
            // A broker that fails to start prints nothing; the receiver then sees `ready_sender` dropped.
            if let Some(addresses) = lines.next().as_deref().and_then(parse_ready_line) {
                let _ = ready_sender.send(addresses);
            }
            // The pipe closes when the child exits, whoever killed it.
            for _line in lines {}
            drop(alive);
        });
    }

    let reserved = Arc::clone(&sockets);
    let mut rejecting = JoinSet::new();
    rejecting.spawn(async move {
        let _ = exited.await;
        ports::reject_connections(&reserved).await
    });
    Ok((BrokerHandle::Process(Process { child, error, sockets, stdin, _rejecting: rejecting }), ready))
}

/// Reads a broker's standard error to its end, and returns the last error message.
fn last_error(stderr: ChildStderr) -> Option<String> {
    let mut last = None;
    for line in BufReader::new(stderr).split(b'\n').map_while(Result::ok) {
        if let Some(message) = line.strip_prefix(b"error: ") {
            last = Some(String::from_utf8_lossy(message).into_owned());
        }
    }
    last
}

/// The line that `server --print-ready json` prints.
#[derive(Deserialize)]
struct ReadyLine {
    bootstrap: String,
    admin: Option<String>,
    http: Option<String>,
    node_id: i32,
}

fn parse_ready_line(line: &str) -> Option<Addresses> {
    let ReadyLine { bootstrap, admin, http, node_id } = serde_json::from_str(line).ok()?;
    Some(Addresses { bootstrap, admin, http, node_id })
}

fn address(listener: &TcpListener) -> Result<String, Failure> {
    listener
        .local_addr()
        .map(|address| address.to_string())
        .map_err(|error| failed("cannot get the listener's address", error))
}

fn failed(what: &str, error: impl std::fmt::Display) -> Failure {
    Failure::local(Exit::Failed, "SERVER", "broker", format!("{what}: {error}"))
}
