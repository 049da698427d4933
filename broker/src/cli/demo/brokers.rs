//! The brokers of a demo: threads of this process or, where one is killed now and then, processes of their own.

use std::{
    io::{BufRead, BufReader},
    net::TcpListener,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::Arc,
    thread::JoinHandle,
};

use serde_json::Value;
use tokio::sync::oneshot;

use super::{DemoArgs, Failure};
use crate::{
    cli::failure::Exit,
    config::Config,
    ephemeral::Ephemeral,
    server::{self, Addresses, ServerOptions},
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
    Process(Child),
    Ended,
}

/// A port that is free at the moment: the wanted one, if it is.
fn free_port(wanted: u16) -> u16 {
    let port = |wanted| TcpListener::bind(("127.0.0.1", wanted)).and_then(|listener| listener.local_addr());
    port(wanted).or_else(|_| port(0)).map_or(0, |address| address.port())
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
        let peers: Vec<String> = (0..count).map(|_| format!("127.0.0.1:{}", free_port(0))).collect();
        let mut brokers = Self { members: Vec::new(), _temporary: temporary };
        let mut ready = Vec::new();
        for (place, peer) in (0..count).zip(&peers) {
            let port = match arguments.port {
                Some(0) => 0,
                Some(port) => port + place,
                None => free_port(9092 + place),
            };
            let admin = if place == 0 && arguments.port.is_none() { free_port(9644) } else { 0 };
            let data = if count == 1 { folder.clone() } else { folder.join(format!("broker-{}", place + 1)) };
            let mut set: Set = vec![
                ("node.id", (place + 1).to_string()),
                ("listeners", format!("PLAINTEXT://127.0.0.1:{port}")),
                ("admin.listen", format!("127.0.0.1:{admin}")),
                ("http.listen", format!("127.0.0.1:{}", free_port(if admin == 0 { 0 } else { 8082 }))),
                ("http.allowed.origins", "http://localhost:*,http://127.0.0.1:*".to_owned()),
                ("log.dir", data.display().to_string()),
                ("group.initial.rebalance.delay.ms", "0".to_owned()),
                // With so few partitions each can have metrics, so that there is something to look at.
                ("metrics.partition.level", "all".to_owned()),
            ];
            if count > 1 {
                set.extend([("peer.listen", peer.clone()), ("peer.seeds", peers.join(","))]);
            }
            if arguments.keep.is_none() {
                set.push(("wal.file.bytes", WAL_FILE_BYTES.to_owned()));
            }
            let (life, told) = if arguments.chaos { process(&set)? } else { thread(&set)? };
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
        if let Life::Process(child) = &mut self.members[place].life {
            // it may have ended by itself
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Starts a killed broker again, at the address that it had.
    pub(super) fn revive(&mut self, place: usize, addresses: &Addresses) -> Result<(), Failure> {
        let member = &mut self.members[place];
        for (name, value) in &mut member.set {
            if *name == "listeners" {
                *value = format!("PLAINTEXT://{}", addresses.bootstrap);
            }
        }
        (member.life, _) = process(&member.set)?;
        Ok(())
    }

    /// Why a broker did not start.
    pub(super) fn why(&mut self) -> String {
        for member in &mut self.members {
            if let Err(why) = std::mem::replace(&mut member.life, Life::Ended).join() {
                return why;
            }
        }
        "it ended at once".to_owned()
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
            Self::Process(mut child) => {
                child.kill().and_then(|()| child.wait()).map(drop).map_err(|error| error.to_string())
            }
        }
    }
}

fn thread(set: &Set) -> Result<(Life, oneshot::Receiver<Addresses>), Failure> {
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
            server::run_until(options, Some(stopped), |addresses| {
                // the receiver is dropped if the demo was interrupted
                let _ = tell.send(addresses.clone());
            })
        })
        .map_err(|error| failed("no thread", error))?;
    Ok((Life::Thread { stop, thread }, ready))
}

/// A broker in a process of its own, which ends with this one.
fn process(set: &Set) -> Result<(Life, oneshot::Receiver<Addresses>), Failure> {
    let program = std::env::current_exe().map_err(|error| failed("this program is not found", error))?;
    let mut child = Command::new(program)
        .args(["server", "--until-stdin-ends", "--print-ready", "json"])
        .args(set.iter().flat_map(|(name, value)| ["--set".to_owned(), format!("{name}={value}")]))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| failed("no process", error))?;
    let (tell, ready) = oneshot::channel();
    if let Some(stdout) = child.stdout.take() {
        std::thread::spawn(move || {
            let mut line = String::new();
            // a broker that did not start says nothing, and the receiver learns it
            let _ = BufReader::new(stdout).read_line(&mut line);
            let Ok(told) = serde_json::from_str::<Value>(&line) else { return };
            let text = |name: &str| told[name].as_str().map(str::to_owned);
            let node_id = told["node_id"].as_i64().and_then(|id| i32::try_from(id).ok()).unwrap_or(0);
            let bootstrap = text("bootstrap").unwrap_or_default();
            let _ = tell.send(Addresses { http: text("http"), bootstrap, admin: text("admin"), node_id });
        });
    }
    Ok((Life::Process(child), ready))
}
