//! Transactional producers and groups stop for good when a fault begins, and the checker only reads. A coordinator that
//! does its work only when a request wakes it fails this test.
//!
//! Idempotent producers keep running meanwhile, also through restores and unclean elections.
//!
//! No producer ID or epoch may be given out twice.

use std::{
    collections::BTreeSet,
    process::Command,
    sync::Mutex,
    thread::{self, sleep},
    time::{Duration, Instant},
};

use kafka_protocol::messages::{
    GroupId, InitProducerIdRequest, JoinGroupRequest, SyncGroupRequest,
    join_group_request::JoinGroupRequestProtocol,
};
use log_store::batch::BatchBuilder;
use rustix::process::Signal;

use super::{
    growth::wait_while_copying,
    minutes,
    progress::Progress,
    random::Random,
    router::{self, Router, To, text},
    thresholds::{self, Marks},
    transactions::{BALANCES, LEDGER, Producer, read_committed},
};
use crate::support::{
    broker::{http_get, program},
    cluster::{Cluster, StopMode, copy},
    peer,
    ports::free_addresses,
    seed::seed,
    wait::{eventually, wait_for},
};

const STATE: &str = "__transaction_state";
const OFFSETS: &str = "__consumer_offsets";
/// The topic of the idempotent producers.
const EVENTS: &str = "events";
/// The timeout of the silent clients' transactions and sessions.
const TIMEOUT_MS: i32 = 3000;
const SETTINGS: [&str; 4] = [
    "--set=offsets.topic.num.partitions=1",
    "--set=transaction.state.log.num.partitions=1",
    "--set=group.min.session.timeout.ms=1000",
    "--set=group.initial.rebalance.delay.ms=0",
];

#[derive(Clone, Copy, Debug)]
enum Event {
    /// Kills the leader of this topic.
    Kill(&'static str),
    Pause(&'static str),
    Restore,
    UncleanElection,
}

const ONE_PASS: [Event; 7] = [
    Event::Kill(STATE),
    Event::Kill(STATE),
    Event::Pause(STATE),
    Event::Kill(OFFSETS),
    Event::Pause(OFFSETS),
    Event::Restore,
    Event::UncleanElection,
];

/// What the clients were told.
#[derive(Default)]
struct Told {
    identities: Mutex<BTreeSet<(i64, i16)>>,
    /// The acknowledged records of [`EVENTS`], each with the time at which it was first sent.
    events: Mutex<Vec<(Instant, String)>>,
}

impl Told {
    fn add_identity(&self, identity: (i64, i16)) {
        assert!(
            self.identities.lock().expect("the identities").insert(identity),
            "{identity:?} was given out twice"
        );
    }
}

/// Writes with up to five producers in turn, and often starts a new one.
fn produce(brokers: &[String], mut random: Random, told: &Told, progress: &Progress) {
    let mut router = Router::new(brokers);
    let leader = To::Leader(EVENTS, 0);
    let mut producers: Vec<(i64, i32, Option<Instant>)> = Vec::new();
    progress.repeat(|| {
        sleep(Duration::from_millis(50));
        if producers.is_empty() || random.below(10) == 0 {
            let request = InitProducerIdRequest::default().with_transactional_id(None);
            let Some(new) = router.call(&leader, &request, 1).ok().filter(|it| it.error_code == 0) else {
                return false;
            };
            told.add_identity((new.producer_id.0, new.producer_epoch));
            producers.insert(0, (new.producer_id.0, 0, None));
            producers.truncate(5);
        }
        let at = random.below(producers.len() as u64) as usize;
        let (id, sequence, sent) = &mut producers[at];
        let first_sent = *sent.get_or_insert_with(Instant::now);
        let value = format!("{id}:{sequence}");
        let mut batch = BatchBuilder::default().producer(*id, 0, *sequence);
        batch.append(peer::now_ms(), None, Some(value.as_bytes()), &[]);
        let response =
            router.call(&leader, &peer::produce_request(EVENTS, 0, batch.build().to_bytes(), 1000), 9);
        let code = response.ok().map(|it| it.responses[0].partition_responses[0].error_code);
        match code {
            Some(0) => {
                told.events.lock().expect("the events").push((first_sent, value));
                *sequence += 1;
                *sent = None;
            }
            // OUT_OF_ORDER_SEQUENCE_NUMBER: the partition has lost records.
            Some(45) => _ = producers.remove(at),
            _ => router.forget(&leader),
        }
        code == Some(0)
    });
}

struct Run<'a> {
    cluster: Cluster,
    random: Random,
    told: &'a Told,
    marks: Marks,
    /// The end of the last event that may lose records.
    lossless_since: Instant,
    /// Makes the names of silent clients unique.
    round: u32,
}

fn arguments(random: &mut Random) -> Vec<String> {
    SETTINGS.map(str::to_owned).into_iter().chain(thresholds::arguments(random)).collect()
}

impl Run<'_> {
    /// The client addresses of the nodes that run.
    fn brokers(&self) -> Vec<String> {
        self.cluster.nodes.iter().flatten().map(|it| it.bootstrap.clone()).collect()
    }

    fn position(&self, address: &str) -> usize {
        self.cluster.bootstrap.iter().position(|it| it == address).expect("a node")
    }

    fn leader(&self, topic: &str) -> usize {
        self.position(&wait_for(|| peer::leader(&self.brokers().join(","), topic, 0).ok()))
    }

    /// Repeats a command until it succeeds.
    fn command(&self, line: &str) {
        eventually(line, || {
            let output = Command::new(program())
                .args(line.split(' '))
                .args(["-B", &self.brokers().join(",")])
                .output();
            output.expect("the command").status.success()
        });
    }

    fn kill(&mut self, nodes: impl IntoIterator<Item = usize>) {
        self.marks.collect(&self.cluster);
        for at in nodes {
            self.cluster.end(at, StopMode::Killed);
        }
    }

    fn heal(&mut self) {
        self.cluster.start_all(&mut || arguments(&mut self.random));
        // With the lowest thresholds, a new replica gets three of many thousand batches per round trip.
        wait_while_copying(&self.cluster, "after an event", || {
            let before = self.missing_bytes();
            sleep(Duration::from_secs(10));
            let after = self.missing_bytes();
            println!("a replica of {EVENTS} lacked {before} bytes, and now lacks {after}");
            after + 1000 < before
        });
    }

    /// The difference between the largest and the smallest replica of [`EVENTS`].
    fn missing_bytes(&self) -> u64 {
        let sizes = BTreeSet::from_iter((1..=self.cluster.nodes.len()).filter_map(|node| {
            let files =
                self.cluster.folder.path().join(format!("{node}/{EVENTS}-0")).read_dir().ok()?.flatten();
            let segments = files.filter(|it| it.path().extension() == Some("log".as_ref()));
            Some(segments.filter_map(|it| Some(it.metadata().ok()?.len())).sum::<u64>())
        }));
        sizes.last().zip(sizes.first()).map_or(0, |(largest, smallest)| largest - smallest)
    }

    /// Waits until no transaction is open in the partition, and reads it from its leader.
    fn read(&self, topic: &str, partition: i32) -> Vec<String> {
        let mut values = None;
        eventually(&format!("no transaction is open in {topic}-{partition}"), || {
            let leader = peer::leader(&self.brokers().join(","), topic, partition).ok();
            values = leader
                .filter(|it| self.brokers().contains(it))
                .and_then(|it| read_committed(&it, topic, partition, "").ok());
            values.is_some()
        });
        values.unwrap_or_default()
    }

    /// How many records of a transactional ID each partition of [`LEDGER`] shows.
    fn visible(&self, id: &str) -> [usize; 3] {
        [0, 1, 2].map(|partition| {
            self.read(LEDGER, partition).iter().filter(|it| it.split(' ').next() == Some(id)).count()
        })
    }

    /// Starts a producer, and commits one transaction.
    fn commit(&self, id: &str) {
        let progress = Progress::new(id);
        let mut producer = Producer::new(&progress, true, &self.brokers());
        eventually("a transaction commits", || {
            self.told.add_identity(producer.initialize());
            producer.transact(true).is_ok()
        });
    }

    /// Commits an offset for a group, and leaves a member in it.
    fn join(&self, group: &str) {
        let mut router = Router::new(&self.brokers());
        let to = To::GroupCoordinator(group.to_owned());
        let join = JoinGroupRequest::default()
            .with_group_id(GroupId(text(group)))
            .with_session_timeout_ms(TIMEOUT_MS)
            .with_protocol_type(text("silent"))
            .with_protocols(vec![JoinGroupRequestProtocol::default().with_name(text("any"))]);
        wait_for(|| {
            router.forget(&to);
            let committed = router.call(&to, &peer::commit_request(group, LEDGER, 0), 8).ok()?;
            (committed.topics[0].partitions[0].error_code == 0).then_some(())?;
            let joined = router.call(&to, &join.clone().with_rebalance_timeout_ms(TIMEOUT_MS), 3).ok()?;
            let sync = SyncGroupRequest::default()
                .with_group_id(join.group_id.clone())
                .with_generation_id(joined.generation_id)
                .with_member_id(joined.member_id);
            router.call(&to, &sync, 3).ok().filter(|it| it.error_code == 0)
        });
    }

    /// Leaves an open transaction, a commit and a group member behind, and stops the leader of `topic`. Its successor
    /// must finish all three while the fault lasts.
    fn fail_over(&mut self, topic: &str, kills: bool) {
        let [open, committed, group] =
            ["open", "committed", "group"].map(|it| format!("{it}-{}", self.round));
        self.join(&group);
        let at = self.leader(topic);
        let progress = Progress::new(&open);
        let mut producer = Producer::new(&progress, true, &self.brokers());
        producer.timeout_ms = TIMEOUT_MS;
        self.told.add_identity(producer.initialize());
        // On a busy machine, the transaction may time out already.
        let _ = producer.write();
        self.commit(&committed);
        if kills {
            self.kill([at]);
        }
        let paused = self.cluster.nodes[at].take().inspect(|node| node.signal(Signal::STOP));

        assert_eq!(self.visible(&open), [0; 3], "{open}");
        assert_eq!(self.visible(&committed), [1; 3], "{committed}");
        let metric = format!("kafka_consumergroup_members{{consumergroup=\"{group}\"}} ");
        eventually("one node reports the group, without its member", || {
            let pages: String = self
                .cluster
                .nodes
                .iter()
                .flatten()
                .map(|it| http_get(&it.current_admin(), "/metrics"))
                .collect();
            pages.lines().filter_map(|line| line.strip_prefix(&metric)).eq(["0"])
        });
        self.cluster.nodes[at] = paused.inspect(|node| node.signal(Signal::CONT));
    }

    fn restore(&mut self) {
        let folder = self.cluster.folder.path().to_owned();
        let paths = |at: usize| [format!("{}", at + 1), format!("backup-{at}")].map(|name| folder.join(name));
        let nodes = 0..self.cluster.nodes.len();
        for node in self.cluster.nodes.iter().flatten() {
            node.signal(Signal::STOP);
        }
        // A thread stops only after its system call.
        sleep(Duration::from_millis(300));
        for [data, backup] in nodes.clone().map(paths) {
            copy(&data, &backup);
        }
        for node in self.cluster.nodes.iter().flatten() {
            node.signal(Signal::CONT);
        }
        self.commit("application");
        sleep(Duration::from_secs(1));
        self.kill(nodes.clone());
        for [data, backup] in nodes.map(paths) {
            copy(&backup, &data);
        }
    }

    /// Continues the transaction log from a replica that has missed a transaction.
    fn elect_unclean(&mut self) {
        let replicas =
            wait_for(|| router::replicas(&self.brokers()[0], STATE, 0).ok().filter(|it| it.len() == 3));
        let mut replicas = Vec::from_iter(replicas.iter().map(|it| self.position(it)));
        let behind = replicas.remove(self.random.below(3) as usize);
        self.kill([behind]);
        self.commit("application");
        self.kill(replicas);
        self.cluster.start_nodes(&[behind], &mut || arguments(&mut self.random));
        eventually("the replica that is behind leads", || {
            self.command("cluster recover --all --yes");
            peer::leader(&self.cluster.bootstrap[behind], STATE, 0)
                .is_ok_and(|it| self.position(&it) == behind)
        });
    }

    fn handle(&mut self, event: Event) {
        self.round += 1;
        match event {
            Event::Kill(topic) => self.fail_over(topic, true),
            Event::Pause(topic) => self.fail_over(topic, false),
            Event::Restore => self.restore(),
            Event::UncleanElection => self.elect_unclean(),
        }
        self.heal();
        if matches!(event, Event::Restore | Event::UncleanElection) {
            self.lossless_since = Instant::now();
            self.command("transaction abort-hanging --yes");
            let before = self.visible("application");
            self.commit("application");
            assert_eq!(self.visible("application"), before.map(|count| count + 1));
        }
        // Preferred leaders often return in this time, so that the same nodes take over again.
        sleep(Duration::from_millis(self.random.below(6000)));
        let acknowledged = self.told.events.lock().expect("the events").clone();
        let stored = BTreeSet::from_iter(self.read(EVENTS, 0));
        let lost =
            acknowledged.iter().find(|(sent, value)| *sent > self.lossless_since && !stored.contains(value));
        assert_eq!(lost, None, "an acknowledged record is lost");
    }
}

/// Stops the producers on drop, also after a panic.
struct Stopping<'a>(&'a Progress);

impl Drop for Stopping<'_> {
    fn drop(&mut self) {
        self.0.stop();
    }
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn coordinators_finish_what_silent_clients_leave() {
    let mut random = Random::new(seed());
    let mut cluster = Cluster::behind_gates(&mut || arguments(&mut random));
    cluster.ignore_disk_use();
    cluster.add(&free_addresses(2), &mut || arguments(&mut random));
    let told = &Told::default();
    let begun = Instant::now();
    let mut run = Run { cluster, random, told, marks: Marks::default(), lossless_since: begun, round: 0 };
    for topic in [
        format!("{LEDGER} -p 3"),
        format!("{BALANCES} -p 1 -c cleanup.policy=compact"),
        format!("{EVENTS} -p 1"),
    ] {
        let segment_bytes = 2000 << run.random.below(5);
        run.command(&format!("topic create {topic} -r 3 -c internal.segment.bytes={segment_bytes}"));
    }
    run.commit("application");
    // An unclean election kills all replicas but one, which must leave a majority of the nodes.
    run.command(&format!("cluster reassign {STATE} 0:1,2,3"));
    run.heal();
    let progress = &Progress::new("produce");
    thread::scope(|scope| {
        let _stopping = Stopping(progress);
        let brokers = run.brokers();
        let random = Random::new(run.random.next());
        scope.spawn(move || produce(&brokers, random, told, progress));
        while run.round == 0 || begun.elapsed() < Duration::from_secs(60 * minutes()) {
            let mut events = ONE_PASS.to_vec();
            while !events.is_empty() {
                let event = events.remove(run.random.below(events.len() as u64) as usize);
                println!("{:.0?}: {event:?}", begun.elapsed());
                run.handle(event);
            }
            let ended = Instant::now();
            eventually("the producers still write", || progress.is_after(ended));
        }
    });
    println!("{} events, {} records", run.round, told.events.lock().expect("the events").len());
    run.marks.collect(&run.cluster);
    assert!(run.marks.report_missed("broker/service") == 0 || minutes() < 30);
}
