//! A node with 1 GiB serves a client while others fill all of its pools.

use std::{
    io::Write,
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use kafka_protocol::messages::{GroupId, JoinGroupRequest, join_group_request::JoinGroupRequestProtocol};
use log_store::batch::BatchBuilder;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use super::{PORTS, deep_filter, pools, register, retain, run_ok};
use crate::{
    limits::{open, producers::produce},
    mqtt::client::{Client, Connect},
    support::{
        broker::Broker,
        http::{ok, send_json},
        peer::{self, Connection},
        wait::{DEADLINE, eventually},
    },
};

const STORED_SESSIONS: usize = 8;

/// The kernel enforces this cap, which also counts unused address space.
#[test]
#[ignore = ".ci/run long, not drawn"]
fn all_pools_fit_under_a_data_limit_of_1_gib() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("more descriptors");
    let settings = [
        "--set=node.threads=2",
        "--set=log.cleaner.backoff.ms=100",
        "--set=log.cleaner.io.max.bytes.per.second=1048576",
        "--set=group.initial.rebalance.delay.ms=0",
        // Each queue would get a dead-letter topic, and partitions are in no pool.
        "--set=auto.create.topics.enable=false",
    ];
    let broker = Broker::ephemeral_after_shell("ulimit -d 1048576", &[&PORTS[..], &settings].concat());
    for topic in [
        "calm",
        "t -p 40",
        "work",
        "keyed0 -p 1 -c key.index.enable=true",
        "keyed1 -p 1 -c key.index.enable=true",
        "keyed2 -p 1 -c key.index.enable=true",
        "keyed3 -p 1 -c key.index.enable=true",
        "compacted -c cleanup.policy=compact -c segment.bytes=4194304",
    ] {
        run_ok(&broker, &format!("topic create {topic}"), "");
    }
    let mut calm = Connection::open_from("127.0.0.99", &broker.bootstrap);
    eventually("a group commits", || {
        peer::coordinator(&mut calm, "calm").is_ok()
            && peer::commit(&mut calm, "calm", "calm", 0).is_ok_and(|it| it == 0)
    });
    let mut peak = 0;
    thread::scope(|scope| {
        let flood = scope.spawn(|| Flood { broker: &broker, held: Vec::new(), filled: Vec::new() }.run());
        while !flood.is_finished() {
            round_trip(&mut calm).unwrap_or_else(|error| panic!("{error}\n{}", broker.log()));
            peak = peak.max(broker.anonymous_bytes());
            thread::sleep(Duration::from_millis(250));
        }
    });
    println!("peak: {} MiB", peak >> 20);
    assert!(peak < 960 << 20, "the code and the kernel need the rest");
    assert!(!broker.log().contains("panicked"), "{}", broker.log());
}

fn round_trip(client: &mut Connection) -> std::io::Result<()> {
    let (code, offset) = peer::produce(client, "calm", 0, peer::batch(&["x".repeat(1000)]))?;
    assert_eq!(code, 0);
    assert_eq!(peer::fetch(client, "calm", 0, offset, 5000)?.records.len(), 1);
    assert_eq!(peer::commit(client, "calm", "calm", offset)?, 0);
    Ok(())
}

struct Flood<'a> {
    broker: &'a Broker,
    held: Vec<TcpStream>,
    /// Each pool, and the usage that it has reached.
    filled: Vec<(&'static str, u64)>,
}

impl Flood<'_> {
    fn run(mut self) {
        let begun = Instant::now();
        // Queues and shared subscriptions come late, because they slow down all later steps.
        self.kafka_state();
        self.registry();
        self.sessions();
        self.store_sessions();
        self.mqtt();
        self.queues();
        self.members();
        self.borrow();
        self.coordinators();
        let mut writer = self.connect(50);
        self.reach("key_indexes", 70, |_, at| write_keys(&mut writer, &format!("keyed{}", at % 4), at));
        for at in 0..30 {
            write_keys(&mut writer, "compacted", at);
        }
        // The frames come last, because the broker soon closes their connections.
        let senders = Vec::from_iter((0..400).map(|_| open(&self.broker.bootstrap, &[])));
        self.connections();
        self.requests(senders);
        let used = pools(self.broker, "used");
        // On a slow machine, the producers have been idle for long enough to expire early.
        self.filled.retain(|(pool, _)| *pool != "producers" || begun.elapsed() < Duration::from_secs(600));
        assert!(self.filled.iter().all(|(pool, bytes)| used[*pool] >= *bytes), "{used:?} {:?}", self.filled);
        // The storage pools are in use only while records are written and compacted.
        self.reach("compaction", 90, |_, at| write_keys(&mut writer, "compacted", 30 + at));
        self.return_borrowed();
    }

    /// Each takes 1 MiB while it is connected.
    fn store_sessions(&self) {
        for at in 0..STORED_SESSIONS {
            let mut client = Client::persistent(&self.broker.mqtt, &format!("stored{at}"));
            for it in 0..32 {
                assert_eq!(client.subscribe(&format!("s{}", deep_filter(32 * at + it)), 0), 0);
            }
            assert_eq!(client.subscribe("$share/g0/none", 1), 1);
            client.disconnect();
        }
    }

    fn resume(&self, at: usize) -> Option<Client> {
        let connect = Connect { id: &format!("stored{at}"), expiry: 3600, ..Connect::default() };
        Client::try_with(&self.broker.mqtt, &connect).ok()
    }

    /// Loads stored MQTT state beyond its pools, while others still have room.
    fn borrow(&mut self) {
        let resumed = Vec::from_iter((0..STORED_SESSIONS).filter_map(|at| self.resume(at)));
        assert!(resumed.len() >= STORED_SESSIONS / 2, "{}", resumed.len());
        self.held.extend(resumed.into_iter().map(|it| it.socket));
        let mut writer = self.connect(0);
        for at in 0..400 {
            let mut batch = BatchBuilder::default();
            batch.append(peer::now_ms(), Some(format!("k/{at}").as_bytes()), Some(&vec![0; 500_000]), &[]);
            let written = peer::produce(&mut writer, "mqtt.retained", 0, batch.build().to_bytes());
            assert_eq!(written.expect("a response").0, 0);
        }
        eventually("the retained messages exceed their pool", || {
            retain(&mut Client::open(&self.broker.mqtt, ""), 0);
            pools(self.broker, "used")["mqtt_retained"] > pools(self.broker, "limit")["mqtt_retained"]
        });
    }

    fn return_borrowed(&mut self) {
        self.broker.wait_for_log("unloaded MQTT state");
        let sum = |kind| {
            let pools = pools(self.broker, kind);
            pools.values().sum::<u64>() - pools["requests"]
        };
        eventually("the pools fit their sum", || sum("used") <= sum("limit"));
        let retained = pools(self.broker, "used")["mqtt_retained"];
        self.held.clear();
        eventually("the stored state is served again", || {
            self.resume(0).is_some_and(|mut it| it.is_resumed && it.subscribe("none", 0) == 0)
                && pools(self.broker, "used")["mqtt_retained"] > retained
        });
    }

    /// Each address counts as a user.
    fn connect(&self, user: usize) -> Connection {
        Connection::open_from(&format!("127.0.0.{}", 2 + user), &self.broker.bootstrap)
    }

    /// Repeats `step` until `percent` of the pool are in use. Returns the number of steps.
    fn reach(&mut self, pool: &'static str, percent: u64, mut step: impl FnMut(&mut Self, usize)) -> usize {
        let wanted = pools(self.broker, "limit")[pool] / 100 * percent;
        let begun = Instant::now();
        let mut steps = 0;
        while pools(self.broker, "used")[pool] < wanted {
            assert!(begun.elapsed() < 3 * DEADLINE, "{pool}: {:?}", pools(self.broker, "used"));
            step(self, steps);
            steps += 1;
        }
        println!(
            "{pool}: {} MiB after {:.1?}, {} MiB resident",
            wanted >> 20,
            begun.elapsed(),
            self.broker.anonymous_bytes() >> 20
        );
        self.filled.push((pool, wanted));
        steps
    }

    /// Reaches `percent`, which is about what the users of `step` may take, and then asks for 150 % of the pool.
    fn fill(&mut self, pool: &'static str, percent: u64, mut step: impl FnMut(&mut Self, usize)) {
        let steps = self.reach(pool, percent, &mut step);
        for at in steps..steps * 150 / percent as usize {
            step(self, at);
        }
        // Some pools learn of their usage with a delay.
        let [used, limit] = ["used", "limit"].map(|kind| pools(self.broker, kind)[pool]);
        assert!(used <= limit / 3 * 4, "{pool}: {used} of {limit}");
    }

    fn registry(&mut self) {
        self.reach("schemas", 90, |flood, at| _ = register(flood.broker, at));
        self.reach("schema_cache", 60, |flood, at| {
            let line = format!("POST /compatibility/subjects/s{at}/versions/1");
            send_json(&flood.broker.http, &line, json!({"schema": "\"int\""}));
        });
    }

    fn mqtt(&mut self) {
        let url = &self.broker.mqtt;
        let mut publisher = Client::open(url, "publisher");
        self.fill("mqtt_retained", 90, |_, at| _ = retain(&mut publisher, at));
        let subscribe = |flood: &mut Self, at: usize| {
            let mut client = Client::open(url, "");
            for number in 0..32 {
                client.subscribe(&deep_filter(32 * at + number), 0);
            }
            flood.held.push(client.socket);
        };
        let steps = self.reach("mqtt_subscriptions", 70, subscribe);
        self.reach("mqtt_subscriptions", 150, |flood, at| subscribe(flood, steps + at));
        // What is borrowed does not last.
        self.filled.pop();
    }

    fn members(&mut self) {
        let url = &self.broker.mqtt;
        self.fill("mqtt_shared", 60, |flood, _| {
            let mut client = Client::open(url, "");
            for group in 0..32 {
                client.subscribe(&format!("$share/g{group}/none"), 1);
            }
            flood.held.push(client.socket);
        });
    }

    /// Copies a stored session under long keys, which is much faster than connecting 15,000 clients.
    fn sessions(&mut self) {
        const TOPIC: &str = "__mqtt_sessions";
        Client::persistent(&self.broker.mqtt, "original").disconnect();
        let mut writer = self.connect(0);
        let mut records = Vec::new();
        eventually("the session is stored without its connection", || {
            records = peer::fetch(&mut writer, TOPIC, 0, 0, 0).expect("a response").records;
            records.len() >= 2
        });
        let (_, value) = records.pop().expect("a record");
        for at in 0..pools(self.broker, "limit")["mqtt_sessions"] / 64_000 {
            let mut batch = BatchBuilder::default();
            batch.append(peer::now_ms(), Some(format!("{at:060000}").as_bytes()), Some(&value[..]), &[]);
            let written = peer::produce(&mut writer, TOPIC, 0, batch.build().to_bytes());
            assert_eq!(written.expect("a response").0, 0);
        }
        self.reach("mqtt_sessions", 90, |_, _| thread::sleep(Duration::from_millis(200)));
    }

    fn queues(&mut self) {
        let base = &self.broker.http;
        for _ in 0..100 {
            ok(base, "POST /v1/topics/work/records", json!(vec![json!({"value": ""}); 128]));
        }
        self.reach("queues", 90, |_, at| {
            in_parallel(32, |it| {
                let line = format!("POST /v1/queues/q{at}-{it}/receive?topic=work&limit=1&wait=2&lock=3600");
                let (status, response) = send_json(base, &line, Value::Null);
                assert!(status == 200 || status >= 500, "{response}");
            });
        });
    }

    fn kafka_state(&mut self) {
        let mut users = Vec::from_iter((0..8).map(|it| self.connect(it)));
        self.reach("producers", 70, |_, at| {
            let first = 1000 * (at as i64 + 1);
            produce(&mut users[at % 8], 0, first..first + 1000, 0);
        });
        let mut fetch = peer::fetch_request("t", 1, 0, 0).with_session_epoch(0);
        let first = fetch.topics[0].partitions[0].clone();
        fetch.topics[0].partitions.extend((2..100).map(|it| first.clone().with_partition(it)));
        self.fill("fetch_sessions", 90, |_, _| {
            for _ in 0..50 {
                users[0].call(&fetch, 11).expect("a response");
            }
        });
    }

    /// Afterwards, no further queue or shared subscription can be created.
    fn coordinators(&mut self) {
        let mut users = Vec::from_iter((0..8).map(|it| self.connect(it)));
        let protocol =
            JoinGroupRequestProtocol::default().with_name("p".into()).with_metadata(vec![0; 200_000].into());
        self.fill("coordinators", 90, |_, at| {
            for (number, user) in users.iter_mut().enumerate() {
                let request = JoinGroupRequest::default()
                    .with_group_id(GroupId(format!("g{at}-{number}").into()))
                    .with_session_timeout_ms(600_000)
                    .with_rebalance_timeout_ms(600_000)
                    .with_protocol_type("other".into())
                    .with_protocols(vec![protocol.clone()]);
                user.call(&request, 3).expect("a response");
            }
        });
    }

    /// Sends frames that lack their last byte.
    fn requests(&mut self, mut senders: Vec<TcpStream>) {
        let frame = [&1_000_000_u32.to_be_bytes()[..], &[0, 0, 0, 9], &vec![0; 999_995]].concat();
        self.fill("requests", 70, |flood, _| {
            for mut socket in senders.split_off(senders.len().saturating_sub(40)) {
                socket.set_write_timeout(Some(Duration::from_millis(20))).expect("a timeout");
                drop(socket.write_all(&frame));
                flood.held.push(socket);
            }
        });
    }

    /// With its client ID, each connection takes about as much as it counts.
    fn connections(&mut self) {
        let api_versions =
            [&8010_u32.to_be_bytes()[..], &[0, 18, 0, 0, 0, 0, 0, 0], &8000_u16.to_be_bytes(), &[b'c'; 8000]]
                .concat();
        eventually("connections are rejected", || {
            self.held.extend((0..500).map(|_| open(&self.broker.bootstrap, &api_versions)));
            let [used, limit] = ["used", "limit"].map(|kind| pools(self.broker, kind)["connections"]);
            assert!(used <= limit);
            self.broker.log().contains("connection rejected")
        });
    }
}

fn write_keys(writer: &mut Connection, topic: &str, round: usize) {
    let mut batch = BatchBuilder::default();
    for key in 10_000 * round as u32..10_000 * (round as u32 + 1) {
        batch.append(peer::now_ms(), Some(&key.to_be_bytes()), Some(b""), &[]);
    }
    let (code, _) = peer::produce(writer, topic, 0, batch.build().to_bytes()).expect("a response");
    assert_eq!(code, 0);
    // The usage of key indexes is measured periodically.
    thread::sleep(Duration::from_millis(100));
}

fn in_parallel(count: usize, work: impl Fn(usize) + Sync) {
    thread::scope(|scope| {
        for first in 0..16 {
            let work = &work;
            scope.spawn(move || {
                for index in (first..count).step_by(16) {
                    work(index);
                }
            });
        }
    });
}
