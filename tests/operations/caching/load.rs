//! Faults that must lose nothing, while producers write and the setting is switched.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{CACHING, EPOCH_STEP, Nodes};
use crate::{
    operations::Site,
    support::{
        peer::{self, Connection},
        wait::eventually,
    },
};

const TOPICS: [&str; 4] = ["plain", "cached", "brief", "switched"];
const PAUSE: Duration = Duration::from_millis(5);

struct Acknowledged {
    offset: i64,
    value: String,
}

/// Writes numbered records to a topic, one at a time.
struct Producer {
    topic: &'static str,
    acknowledged: Arc<Mutex<Vec<Acknowledged>>>,
    is_stopping: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Producer {
    fn start(brokers: String, topic: &'static str) -> Self {
        let acknowledged = Arc::<Mutex<Vec<Acknowledged>>>::default();
        let is_stopping = Arc::<AtomicBool>::default();
        let results = Arc::clone(&acknowledged);
        let must_stop = Arc::clone(&is_stopping);
        let thread = thread::spawn(move || {
            let mut leader = None;
            for number in 0.. {
                if must_stop.load(Ordering::Relaxed) {
                    return;
                }
                thread::sleep(PAUSE);

                let connect = || Connection::open(&peer::leader(&brokers, topic, 0).ok()?).ok();
                let Some(mut connection) = leader.take().or_else(connect) else { continue };
                let value = format!("{topic}-{number}");
                let batch = peer::batch(std::slice::from_ref(&value));
                if let Ok((0, offset)) = peer::produce_within(&mut connection, topic, 0, batch, 5000) {
                    results.lock().expect("no panic").push(Acknowledged { offset, value });
                    leader = Some(connection);
                }
            }
        });
        Self { topic, acknowledged, is_stopping, thread: Some(thread) }
    }

    fn count(&self) -> usize {
        self.acknowledged.lock().expect("no panic").len()
    }

    fn stop(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.stop();
    }
}

struct Load {
    producers: Vec<Producer>,
    switches: usize,
}

impl Load {
    fn start(nodes: &Nodes) -> Self {
        let settings = ["", CACHING, "write.caching=true internal.segment.bytes=20000", CACHING];
        for (topic, settings) in TOPICS.into_iter().zip(settings) {
            nodes.create(topic, settings);
        }
        let producers = TOPICS.map(|topic| Producer::start(nodes.site.brokers(), topic));
        Self { producers: producers.into(), switches: 0 }
    }

    /// Lets each topic take more records, and switches the setting three times meanwhile.
    fn run(&mut self, nodes: &Nodes) {
        nodes.site.wait_until_healthy();
        for _ in 0..3 {
            self.switches += 1;
            nodes.ok(&format!("topic config set switched write.caching={}", self.switches.is_multiple_of(2)));
            for producer in &self.producers {
                let goal = producer.count() + 10;
                eventually(producer.topic, || producer.count() >= goal);
            }
        }
    }

    fn assert_nothing_is_lost(self, nodes: &Nodes) {
        for mut producer in self.producers {
            producer.stop();
            let topic = producer.topic;
            let values = peer::read_at_leader(&nodes.site.brokers(), topic, 0);
            for Acknowledged { offset, value } in producer.acknowledged.lock().expect("no panic").iter() {
                assert_eq!(values.get(*offset as usize), Some(value), "{topic} at {offset}");
            }
            assert!(nodes.leader(topic).epoch < EPOCH_STEP, "{topic}");
        }
        assert!(!nodes.reports_loss());
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn killed_processes_lose_no_cached_record() {
    kill_under_load(1);
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn processes_that_are_killed_repeatedly_lose_no_cached_record() {
    kill_under_load(2);
}

/// Each round kills the leader, and then all nodes.
fn kill_under_load(rounds: usize) {
    for count in [1, 3] {
        let mut nodes = Nodes::start_at(Site { cuts_power: false, ..Site::new() }, count);
        let mut load = Load::start(&nodes);
        for _ in 0..rounds {
            load.run(&nodes);
            nodes.kill_and_restart(&[nodes.leader("cached").id]);
            load.run(&nodes);
            nodes.kill_and_restart_all();
        }
        load.run(&nodes);
        load.assert_nothing_is_lost(&nodes);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_power_cut_of_a_minority_loses_no_cached_record() {
    let mut nodes = Nodes::start(3);
    let mut load = Load::start(&nodes);
    for topic in ["cached", "switched"] {
        load.run(&nodes);
        nodes.kill_and_restart(&[nodes.leader(topic).id]);

        load.run(&nodes);
        let follower = nodes.leader(topic).id % 3 + 1;
        nodes.kill_and_restart(&[follower]);
    }
    load.run(&nodes);
    load.assert_nothing_is_lost(&nodes);
}
