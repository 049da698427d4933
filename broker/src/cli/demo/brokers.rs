//! The brokers of a demo: threads of this process or, where one is killed now and then, processes of their own.

use std::{
    io::{BufRead, BufReader},
    net::TcpListener,
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::Arc,
    thread::JoinHandle,
};

use alluvium_client::failure::Exit;
use alluvium_service::config::Config;
use serde_json::Value;
use tokio::{sync::oneshot, task::JoinSet};

use super::{DemoArgs, Failure, ports};
use crate::{
    ephemeral::Ephemeral,
    server,
    server::{Addresses, ServerOptions, Sockets},
};

/// Bytes of each file of the write-ahead log, where the data is temporary.
const WAL_FILE_BYTES: &str = "4194304";

/// Settings by name.
type Set = Vec<(&'static str, String)>;

/// All brokers of a demo.
pub(super) struct Brokers {
    members: Vec<Member>,
    /// Removes the temporary data when the demo ends.
    _temporary: Option<Ephemeral>,
}

struct Member {
    set: Set,
    life: Life,
}

enum Life {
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
    /// The child's standard input. It closes when the demo exits, even by SIGKILL, and the child then stops.
    _stdin: UnixStream,
    /// Rejects connections once the child has exited. Dropping it aborts the task.
    _rejecting: JoinSet<std::io::Result<()>>,
}

fn address(listener: &TcpListener) -> Result<String, Failure> {
    listener.local_addr().map(|address| address.to_string()).map_err(|error| failed("no address", error))
}

fn failed(what: &str, error: impl std::fmt::Display) -> Failure {
    Failure::local(Exit::Failed, "SERVER", "broker", format!("{what}: {error}"))
}

impl Brokers {
    /// Starts the brokers; returns them with the addresses of each, which come once clients are served.
    pub(super) fn start(arguments: &DemoArgs) -> Result<(Self, Vec<oneshot::Receiver<Addresses>>), Failure> {
        let temporary = match &arguments.keep {
            Some(_) => None,
            None => {
                let made = Ephemeral::create(&std::env::temp_dir());
                Some(made.map_err(|error| failed("no temporary directory", error))?)
            }
        };
        let folder = match (&arguments.keep, &temporary) {
            (Some(folder), _) => folder.clone(),
            (None, Some(temporary)) => temporary.data_dir(),
            (None, None) => PathBuf::new(),
        };
        // a directory that one broker has kept is served by one broker again
        let count = if folder.join("meta.toml").is_file() { 1 } else { arguments.nodes };
        let sockets =
            ports::bind(arguments.port, count).map_err(|error| failed("the broker did not start", error))?;
        let peers = sockets.iter().map(|sockets| address(&sockets.peer)).collect::<Result<Vec<_>, _>>()?;
        let mut brokers = Self { members: Vec::new(), _temporary: temporary };
        let mut ready = Vec::new();
        for (place, sockets) in sockets.into_iter().enumerate() {
            let data = if count == 1 { folder.clone() } else { folder.join(format!("broker-{}", place + 1)) };
            let mut set: Set = vec![
                ("node.id", (place + 1).to_string()),
                ("listeners", format!("PLAINTEXT://{}", address(&sockets.kafka)?)),
                ("admin.listen", address(&sockets.admin)?),
                ("http.listen", address(&sockets.http)?),
                ("http.allowed.origins", "http://localhost:*,http://127.0.0.1:*".to_owned()),
                ("log.dir", data.display().to_string()),
                ("group.initial.rebalance.delay.ms", "0".to_owned()),
                // With so few partitions each can have metrics, so that there is something to look at.
                ("metrics.partition.level", "all".to_owned()),
            ];
            if count > 1 {
                set.extend([("peer.listen", peers[place].clone()), ("peer.seeds", peers.join(","))]);
            }
            if arguments.keep.is_none() {
                set.push(("wal.file.bytes", WAL_FILE_BYTES.to_owned()));
            }
            let start = if arguments.chaos { process } else { thread };
            let (life, told) = start(&set, Arc::new(sockets))?;
            ready.push(told);
            brokers.members.push(Member { set, life });
        }
        Ok((brokers, ready))
    }

    /// How many there are.
    pub(super) fn count(&self) -> usize {
        self.members.len()
    }

    /// Kills a broker, as `kill -9` does.
    pub(super) fn kill(&mut self, place: usize) {
        if let Life::Process(Process { child, .. }) = &mut self.members[place].life {
            // it may have ended by itself
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Restarts a killed broker on the same sockets, and waits until it serves clients.
    pub(super) async fn restart(&mut self, place: usize) -> Result<(), Failure> {
        let member = &mut self.members[place];
        let Life::Process(killed) = &member.life else { return Ok(()) };
        let (life, ready) = process(&member.set, Arc::clone(&killed.sockets))?;
        member.life = life;
        ready.await.map(drop).map_err(|_| failed("a broker did not restart", self.why(place)))
    }

    /// Why this broker, which has exited, did not start.
    pub(super) fn why(&mut self, place: usize) -> String {
        let error = match std::mem::replace(&mut self.members[place].life, Life::Ended) {
            Life::Process(Process { mut child, error, .. }) => {
                let _ = child.wait();
                error.join().ok().flatten()
            }
            life => life.join().err(),
        };
        error.unwrap_or_else(|| "it exited before it was ready".to_owned())
    }

    /// Stops all brokers.
    pub(super) fn stop(mut self, exit: Exit) -> Exit {
        let mut lives = Vec::new();
        for member in &mut self.members {
            lives.push(match std::mem::replace(&mut member.life, Life::Ended) {
                Life::Thread { stop, thread } => {
                    // it may have stopped already
                    let _ = stop.send(());
                    Life::Thread { stop: oneshot::channel().0, thread }
                }
                life => life,
            });
        }
        let mut exit = exit;
        for life in lives {
            if let Err(why) = life.join() {
                eprintln!("error: a broker did not stop in good order: {why}");
                exit = Exit::Failed;
            }
        }
        exit
    }
}

impl Life {
    fn join(self) -> Result<(), String> {
        match self {
            Self::Ended => Ok(()),
            Self::Thread { thread, .. } => match thread.join() {
                Ok(ended) => ended.map_err(|error| format!("{error:#}")),
                Err(_) => Err("it panicked".to_owned()),
            },
            // what it has is removed, or can be recovered
            Self::Process(Process { mut child, .. }) => {
                child.kill().and_then(|()| child.wait()).map(drop).map_err(|error| error.to_string())
            }
        }
    }
}

fn thread(set: &Set, sockets: Arc<Sockets>) -> Result<(Life, oneshot::Receiver<Addresses>), Failure> {
    let set: Vec<_> = set.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let options = ServerOptions {
        config: Config::with(&set).map_err(|error| Failure::usage("demo", error.to_string()))?,
        ephemeral: false,
        print_ready: false,
        temporary: std::env::temp_dir(),
        disk: Arc::new(log_store::disk::RealDisk),
    };
    let (stop, stopped) = oneshot::channel();
    let (tell, ready) = oneshot::channel();
    let thread = std::thread::Builder::new()
        .name("broker".to_owned())
        .spawn(move || {
            server::run_on_until(Some(sockets), options, Some(stopped), |addresses| {
                // the receiver is dropped if the demo was interrupted
                let _ = tell.send(addresses.clone());
            })
        })
        .map_err(|error| failed("no thread", error))?;
    Ok((Life::Thread { stop, thread }, ready))
}

/// A broker in a process of its own, which ends with this one.
fn process(set: &Set, sockets: Arc<Sockets>) -> Result<(Life, oneshot::Receiver<Addresses>), Failure> {
    let program = std::env::current_exe().map_err(|error| failed("this program is not found", error))?;
    let (stdin, child_stdin) = UnixStream::pair().map_err(|error| failed("no socket pair", error))?;
    sockets.send(&stdin).map_err(|error| failed("could not pass the sockets", error))?;
    let mut child = Command::new(program)
        .args(["server", "--sockets-from-stdin", "--until-stdin-ends", "--print-ready", "json"])
        .args(set.iter().flat_map(|(name, value)| ["--set".to_owned(), format!("{name}={value}")]))
        .stdin(OwnedFd::from(child_stdin))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| failed("no process", error))?;
    let stderr = child.stderr.take();
    let error = std::thread::spawn(move || {
        let lines = BufReader::new(stderr?).split(b'\n').map_while(Result::ok);
        lines
            .filter_map(|line| Some(String::from_utf8_lossy(line.strip_prefix(b"error: ")?).into_owned()))
            .last()
    });
    let (tell, ready) = oneshot::channel();
    let (alive, exited) = oneshot::channel::<()>();
    if let Some(stdout) = child.stdout.take() {
        std::thread::spawn(move || {
            let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
            // A broker that fails to start prints nothing; the receiver then sees `tell` dropped.
            if let Some(addresses) = lines.next().as_deref().and_then(parse_ready_line) {
                let _ = tell.send(addresses);
            }
            // The pipe closes when the child exits, whoever killed it.
            lines.for_each(drop);
            drop(alive);
        });
    }
    let (mut rejecting, reserved) = (JoinSet::new(), Arc::clone(&sockets));
    rejecting.spawn(async move {
        let _ = exited.await;
        ports::reject_connections(&reserved).await
    });
    Ok((Life::Process(Process { child, error, sockets, _stdin: stdin, _rejecting: rejecting }), ready))
}

fn parse_ready_line(line: &str) -> Option<Addresses> {
    let ready: Value = serde_json::from_str(line).ok()?;
    let text = |name: &str| ready[name].as_str().map(str::to_owned);
    let node_id = i32::try_from(ready["node_id"].as_i64()?).ok()?;
    Some(Addresses { http: text("http"), bootstrap: text("bootstrap")?, admin: text("admin"), node_id })
}
