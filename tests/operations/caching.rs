//! Topics with `write.caching` under kills and power cuts, beside topics without it.

mod consume;
mod load;
mod offsets;
mod power_cuts;
mod queues;
mod settings;

use std::time::Duration;

use kafka_protocol::messages::MetadataRequest;
use rustix::process::Signal;

use super::{CliOutput, SETTINGS, Site};
use crate::support::{
    broker::{Broker, http_get},
    cluster::StopMode,
    peer::{self, Connection},
    wait::{eventually, wait_for},
};

/// No test lasts until such a topic syncs by itself, so a power cut takes its tail for certain.
const CACHING: &str = "write.caching=true flush.ms=3600000";
const LOSS_REPORT: &str = "records may be lost";
/// For a second after a batch that must be synced, a replica syncs all others too.
const SYNCED_PERIOD: Duration = Duration::from_millis(1500);
const EPOCH_STEP: i32 = 1 << 16;

/// A cluster of three nodes, or a node without a cluster.
struct Nodes {
    site: Site,
    ids: Vec<usize>,
}

impl Nodes {
    /// Nodes for which each kill is a power cut.
    fn start(count: usize) -> Self {
        Self::start_at(Site::new(), count)
    }

    fn start_at(site: Site, count: usize) -> Self {
        let mut nodes = Self { site, ids: (1..=count).collect() };
        nodes.start_missing();
        nodes.site.wait_until_healthy();
        nodes
    }

    fn arguments(&self, id: usize) -> Vec<String> {
        let mut arguments = if self.ids.len() > 1 {
            self.site.arguments(id)
        } else {
            let host = &self.site.hosts[&id];
            let mut alone = vec![
                format!("--data-dir={}", self.site.data(id).display()),
                "--listen".to_owned(),
                format!("PLAINTEXT://{}", host.client),
                format!("--set=http.listen={}", host.http),
            ];
            alone.extend(
                self.site
                    .cuts_power
                    .then(|| format!("--simulate-power-cuts=switch={}", self.site.switch(id).display())),
            );
            alone.extend(
                SETTINGS
                    .iter()
                    .filter(|setting| !setting.starts_with("cluster."))
                    .map(|setting| format!("--set={setting}")),
            );
            alone
        };
        arguments
            .extend(["--set=amqp.listen=127.0.0.1:0", "--set=mqtt.listen=127.0.0.1:0"].map(str::to_owned));
        arguments
    }

    /// Starts the nodes at the same time, because they may wait for each other.
    fn start_missing(&mut self) {
        let mut starting = Vec::new();
        for id in self.ids.iter().filter(|id| !self.site.nodes.contains_key(id)) {
            let arguments = self.arguments(*id);
            let start = move || Broker::try_start(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
            starting.push((*id, start));
        }

        std::thread::scope(|scope| {
            let threads: Vec<_> = starting.into_iter().map(|(id, start)| (id, scope.spawn(start))).collect();
            for (id, thread) in threads {
                let started = thread.join().expect("a start");
                let broker =
                    started.unwrap_or_else(|failure| panic!("node {id} did not start:\n{}", failure.log));
                self.site.nodes.insert(id, broker);
            }
        });
    }

    /// Kills the nodes in the same instant: an election among the last of them would sync their logs.
    fn kill(&mut self, ids: &[usize]) {
        for id in ids {
            self.node(*id).signal(Signal::STOP);
        }
        self.site.end(ids, StopMode::Killed);
    }

    fn kill_and_restart(&mut self, ids: &[usize]) {
        self.kill(ids);
        self.start_missing();
    }

    fn kill_and_restart_all(&mut self) {
        self.kill_and_restart(&self.ids.clone());
    }

    fn node(&self, id: usize) -> &Broker {
        &self.site.nodes[&id]
    }

    #[track_caller]
    fn ok(&self, line: &str) -> CliOutput {
        self.site.run(line).succeeds()
    }

    /// Creates a topic with one partition. `settings` are separated by spaces.
    fn create(&self, topic: &str, settings: &str) {
        let flags: String = settings.split_whitespace().map(|setting| format!(" -c {setting}")).collect();
        self.ok(&format!("topic create {topic} -p 1{flags}"));
        self.site.wait_until_healthy();
    }

    /// Writes each word as a record. The first one of a segment is always synced.
    #[track_caller]
    fn write(&self, topic: &str, words: &str) {
        self.ok(&format!("produce {topic} {words}"));
    }

    /// Writes the record `synced` in a transaction, which syncs all before it. With its marker, it takes two offsets.
    fn sync(&self, topic: &str) {
        let end = self.end(topic);
        self.ok(&format!("produce {topic} synced --tx=sync-{topic}"));
        eventually("the marker is committed", || self.end(topic) == end + 2);
        std::thread::sleep(SYNCED_PERIOD);
    }

    fn end(&self, topic: &str) -> i64 {
        wait_for(|| {
            let mut leader = Connection::open(&peer::leader(&self.site.brokers(), topic, 0).ok()?).ok()?;
            let (error, end) = peer::end_offset(&mut leader, topic).ok()?;
            (error == 0).then_some(end)
        })
    }

    /// The committed values, separated by spaces.
    fn read(&self, topic: &str) -> String {
        self.end(topic);
        let consumed = self
            .ok(&format!("consume {topic} --offset start --exit --isolation read_committed --format %v\\n"));
        consumed.stdout.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn leader(&self, topic: &str) -> Leader {
        wait_for(|| {
            let mut connection = Connection::open(&self.site.nodes.values().next()?.bootstrap).ok()?;
            let topics = connection.call(&MetadataRequest::default().with_topics(None), 12).ok()?.topics;
            let found =
                topics.iter().find(|found| found.name.as_ref().is_some_and(|name| ***name == *topic))?;
            let partition = found.partitions.first()?;
            Some(Leader { id: usize::try_from(partition.leader_id.0).ok()?, epoch: partition.leader_epoch })
        })
    }

    /// Whether a running node's log or events say that records may be lost.
    fn reports_loss(&self) -> bool {
        self.site
            .nodes
            .values()
            .any(|node| (node.log() + &http_get(&node.admin, "/events")).contains(LOSS_REPORT))
    }
}

struct Leader {
    id: usize,
    epoch: i32,
}
