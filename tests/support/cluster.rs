//! Three brokers as processes that make a cluster.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    thread,
};

use super::{
    broker::{Broker, program},
    gate::Gate,
    peer,
    ports::free_addresses,
};

/// Three nodes; each keeps its ports and its directory.
pub(crate) struct Cluster {
    pub(crate) folder: tempfile::TempDir,
    /// Where in the folder the data directories are, each under the node's number.
    data: PathBuf,
    /// Where each node is reached by the others.
    pub(crate) seeds: Vec<String>,
    /// How many of these are named to all nodes.
    founders: usize,
    pub(crate) nodes: Vec<Option<Broker>>,
    /// Where clients reach each node.
    pub(crate) bootstrap: Vec<String>,
    /// Where each node listens for the others, if they do not reach it directly.
    behind: Vec<String>,
    /// In front of these nodes.
    pub(crate) gates: Vec<Gate>,
    /// What nodes are started with from now on.
    pub(crate) program: PathBuf,
}

/// How a node ends.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fall {
    /// SIGKILL.
    Killed,
    /// SIGTERM.
    Stopped,
}

/// Copies a data directory in place of another one.
pub(crate) fn copy(from: &Path, to: &Path) {
    _ = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp").success());
}

impl Cluster {
    /// Three nodes; `more` gives arguments for each start of one.
    pub(crate) fn start(more: &mut dyn FnMut() -> Vec<String>) -> Self {
        Self::on(tempfile::tempdir().expect("a folder"), "".as_ref(), more)
    }

    /// Three nodes that run another program.
    pub(crate) fn start_as(program: PathBuf) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let data = folder.path().to_owned();
        Self::with(program, folder, data, (free_addresses(3), Vec::new()), &mut Vec::new)
    }

    /// One node behind a gate, which others can join: [`Cluster::add`].
    pub(crate) fn alone(more: &mut dyn FnMut() -> Vec<String>) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let data = folder.path().to_owned();
        let mut cluster = Self {
            folder,
            data,
            seeds: Vec::new(),
            founders: 1,
            nodes: Vec::new(),
            bootstrap: Vec::new(),
            behind: Vec::new(),
            gates: Vec::new(),
            program: program(),
        };
        cluster.add(&free_addresses(1), more);
        cluster.ignore_disk_use();
        cluster
    }

    /// Starts more nodes behind gates; these are their addresses for clients.
    pub(crate) fn add(&mut self, bootstrap: &[String], more: &mut dyn FnMut() -> Vec<String>) {
        for client in bootstrap {
            let [seed, behind] = free_addresses(2).try_into().expect("two addresses");
            self.gates.push(Gate::open(&seed, &behind));
            self.seeds.push(seed);
            self.behind.push(behind);
            self.bootstrap.push(client.clone());
            self.nodes.push(None);
        }
        self.start_all(more);
    }

    /// Removes the directories of nodes that have left, so that others can have their numbers.
    pub(crate) fn forget_leavers(&mut self) {
        let stay = self.nodes.len();
        for left in stay..self.bootstrap.len() {
            std::fs::remove_dir_all(self.data.join((left + 1).to_string())).expect("removing a directory");
        }
        self.bootstrap.truncate(stay);
        self.seeds.truncate(stay);
        self.behind.truncate(stay);
        self.gates.truncate(stay);
    }

    /// Three nodes with directories that may be there already, in a part of a folder.
    pub(crate) fn on(folder: tempfile::TempDir, part: &Path, more: &mut dyn FnMut() -> Vec<String>) -> Self {
        let data = folder.path().join(part);
        Self::with(program(), folder, data, (free_addresses(3), Vec::new()), more)
    }

    /// Three nodes, each with a gate in front of the port through which the others reach it.
    pub(crate) fn behind_gates(more: &mut dyn FnMut() -> Vec<String>) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let data = folder.path().to_owned();
        let (seeds, behind) = (free_addresses(3), free_addresses(3));
        let gates = seeds.iter().zip(&behind).map(|(seed, node)| Gate::open(seed, node)).collect();
        Self { gates, ..Self::with(program(), folder, data, (seeds, behind), more) }
    }

    fn with(
        program: PathBuf,
        folder: tempfile::TempDir,
        data: PathBuf,
        (seeds, behind): (Vec<String>, Vec<String>),
        more: &mut dyn FnMut() -> Vec<String>,
    ) -> Self {
        let (nodes, bootstrap) = (vec![None, None, None], free_addresses(3));
        let gates = Vec::new();
        let mut cluster = Self { folder, data, seeds, founders: 3, nodes, bootstrap, behind, gates, program };
        cluster.start_all(more);
        cluster
    }

    /// Starts every node that does not run. They wait for each other, so they start at the same time.
    pub(crate) fn start_all(&mut self, more: &mut dyn FnMut() -> Vec<String>) {
        self.start_from(0, more);
    }

    /// The same without the first nodes, which have left.
    pub(crate) fn start_from(&mut self, first: usize, more: &mut dyn FnMut() -> Vec<String>) {
        let missing: Vec<usize> = (first..self.nodes.len()).filter(|at| self.nodes[*at].is_none()).collect();
        let arguments: Vec<_> =
            missing.iter().map(|at| (*at, [self.arguments(*at), more()].concat())).collect();
        let (program, folder, bootstrap) = (&self.program, self.data.as_path(), &self.bootstrap);
        let started: Vec<_> = thread::scope(|scope| {
            let starting: Vec<_> = arguments
                .iter()
                .map(|(at, arguments)| {
                    scope.spawn(move || (*at, start(program, folder, *at, &bootstrap[*at], arguments)))
                })
                .collect();
            starting.into_iter().map(thread::ScopedJoinHandle::join).collect()
        });
        if started.iter().any(Result::is_err) {
            let others = self.nodes.iter().flatten().map(|node| node.log());
            panic!("a node did not start; the others say:\n{}", others.collect::<Vec<_>>().join("\n"));
        }
        for (at, broker) in started.into_iter().flatten() {
            self.nodes[at] = Some(broker);
        }
    }

    /// How a node is started.
    pub(crate) fn arguments(&self, at: usize) -> Vec<String> {
        let own = [
            ("--node-id", (at + 1).to_string()),
            ("--peer-listen", self.behind.get(at).unwrap_or(&self.seeds[at]).clone()),
            ("--peer-advertise", self.seeds[at].clone()),
            ("--seeds", self.seeds[..self.founders].join(",")),
            ("--set", "wal.file.bytes=4194304".to_owned()),
        ];
        own.into_iter().flat_map(|(name, value)| [name.to_owned(), value]).collect()
    }

    /// Ends a node, if it runs.
    pub(crate) fn end(&mut self, at: usize, fall: Fall) {
        let Some(mut broker) = self.nodes[at].take() else { return };
        match fall {
            Fall::Killed => broker.kill(),
            Fall::Stopped => {
                broker.terminate();
                assert!(
                    broker.wait().success(),
                    "node {} did not stop in good order:\n{}",
                    at + 1,
                    broker.log()
                );
            }
        }
    }

    /// Lets replicas move however full this machine's disk is.
    pub(crate) fn ignore_disk_use(&self) {
        self.set_for_all("replica.moves.disk.max.percent", "100");
    }

    /// Changes a setting of all nodes, through the first one.
    pub(crate) fn set_for_all(&self, name: &str, value: &str) {
        let mut first = peer::Connection::open(&self.bootstrap[0]).expect("a connection");
        assert_eq!(peer::set_for_all_brokers(&mut first, name, value).expect("an answer"), 0, "{name}");
    }

    /// All addresses for clients.
    pub(crate) fn brokers(&self) -> String {
        self.bootstrap.join(",")
    }
}

fn start(program: &Path, folder: &Path, at: usize, bootstrap: &str, arguments: &[String]) -> Broker {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    Broker::again_as(program, &folder.join((at + 1).to_string()), bootstrap, &arguments)
}
