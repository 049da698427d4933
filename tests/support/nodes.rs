//! Three nodes that fail, for the protocols whose clients do not discover the nodes.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    thread,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::Value;

use super::{
    cluster::{Cluster, StopMode},
    http::ok,
    ports::free_addresses,
    wait::wait_for,
};

/// A cluster whose nodes keep the address of one protocol across restarts.
pub(crate) struct Nodes {
    pub(crate) cluster: Cluster,
    protocol: &'static str,
    addresses: Vec<String>,
}

fn settings(protocol: &str, address: &str) -> Vec<String> {
    vec!["--set=offsets.topic.num.partitions=3".to_owned(), format!("--set={protocol}.listen={address}")]
}

impl Nodes {
    /// `protocol` is `http`, `amqp` or `mqtt`. Also returns the nodes' URLs.
    pub(crate) fn start(protocol: &'static str) -> (Self, Vec<String>) {
        let addresses = free_addresses(3);
        let mut each = addresses.iter();
        let cluster = Cluster::behind_gates(&mut || settings(protocol, each.next().expect("an address")));
        let bases = addresses.iter().map(|it| format!("{protocol}://{it}")).collect();
        (Self { cluster, protocol, addresses }, bases)
    }

    pub(crate) fn restart(&mut self, at: usize, mode: StopMode, pause: Duration) {
        self.cluster.end(at, mode);
        thread::sleep(pause);
        self.cluster.start_all(&mut || settings(self.protocol, &self.addresses[at]));
    }

    /// Starts the nodes that are not running.
    pub(crate) fn start_all(&mut self) {
        let missing: Vec<usize> = (0..3).filter(|at| self.cluster.nodes[*at].is_none()).collect();
        let mut each = missing.iter().map(|at| settings(self.protocol, &self.addresses[*at]));
        self.cluster.start_nodes(&missing, &mut || each.next().expect("an address"));
    }

    /// Kills, freezes or isolates a node for a while.
    pub(crate) fn inject(&mut self, choice: u64) {
        let (at, pause) = ((choice % 3) as usize, Duration::from_millis(1000 + choice / 12 % 2500));
        match choice / 3 % 4 {
            0 | 1 => self.restart(at, StopMode::Killed, pause),
            2 => {
                let node = self.cluster.nodes[at].as_ref().expect("a node");
                node.signal(Signal::STOP);
                thread::sleep(pause);
                node.signal(Signal::CONT);
            }
            _ => self.isolate(at, || thread::sleep(pause)),
        }
        thread::sleep(Duration::from_millis(1500));
    }

    /// Kills, freezes and isolates a node in turn. `seed` chooses the nodes and the durations.
    pub(crate) fn inject_each_fault(&mut self, seed: u64) {
        for kind in 1..=3_u64 {
            // `inject` takes the node from the remainder by 3, the kind from the next factor of 4, and then the duration.
            let drawn = random((seed, kind));
            self.inject(drawn % 3 + 3 * kind + 12 * (drawn / 3 % 2500));
        }
    }

    /// Cuts a node off from the others, but not from its clients.
    pub(crate) fn isolate(&self, at: usize, meanwhile: impl FnOnce()) {
        let pid = self.cluster.nodes[at].as_ref().expect("a node").pid();
        self.cluster.gates[at].shut(true);
        for gate in self.cluster.gates.iter() {
            gate.block(pid);
        }
        meanwhile();
        for gate in self.cluster.gates.iter() {
            gate.unblock();
        }
        self.cluster.gates[at].shut(false);
    }
}

/// The position of the node that leads a topic's first partition. `base` is the HTTP URL of any node.
pub(crate) fn leader_of(base: &str, topic: &str) -> usize {
    let describe = || ok(base, &format!("GET /v1/topics/{topic}"), Value::Null);
    wait_for(|| describe()["partitions"][0]["leader"].as_u64()) as usize - 1
}

pub(crate) fn random(parts: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    parts.hash(&mut hasher);
    hasher.finish()
}
