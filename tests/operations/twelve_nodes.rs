//! A cluster grows from three nodes to twelve and shrinks again, while librdkafka produces and consumes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::Write,
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::{Host, Site};
use crate::support::{broker::try_http_get, machine, toolchain, wait::eventually};

const PARTITIONS: usize = 48;
const KEYS: usize = 500;
/// About 2,000 records per second.
const RECORDS_PER_TURN: usize = 100;
const TURN: Duration = Duration::from_millis(50);

/// A kcat process, whose output goes to files.
struct Client {
    process: Child,
    output: PathBuf,
    log: PathBuf,
}

impl Client {
    fn start(site: &Site, name: &str, arguments: &str) -> Self {
        let output = site.folder.path().join(format!("{name}.out"));
        let log = site.folder.path().join(format!("{name}.log"));
        let process = Command::new(toolchain::kcat())
            .args(["-b", &site.brokers(), "-K", ":"])
            .args(arguments.split(' '))
            .stdin(Stdio::piped())
            .stdout(File::create(&output).expect("a file"))
            .stderr(File::create(&log).expect("a file"))
            .spawn()
            .expect("starting kcat");
        Self { process, output, log }
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).expect("the log")
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Calls `turn` on a thread of its own, until it is finished or dropped.
struct Repeated<T> {
    stops: Arc<AtomicBool>,
    thread: Option<JoinHandle<T>>,
}

impl<T: Send + 'static> Repeated<T> {
    fn start(mut state: T, mut turn: impl FnMut(&mut T) + Send + 'static) -> Self {
        let stops = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&stops);
        let thread = thread::spawn(move || {
            while !is_stopped.load(Relaxed) {
                turn(&mut state);
                thread::sleep(TURN);
            }
            state
        });
        Self { stops, thread: Some(thread) }
    }

    fn finish(mut self) -> T {
        self.stops.store(true, Relaxed);
        self.thread.take().expect("a thread").join().expect("its result")
    }
}

impl<T> Drop for Repeated<T> {
    fn drop(&mut self) {
        self.stops.store(true, Relaxed);
    }
}

/// Counts the failed health checks of a node by their reasons.
fn watch_health(admin: String) -> Repeated<BTreeMap<String, usize>> {
    Repeated::start(BTreeMap::new(), move |failures| {
        let health = try_http_get(&admin, "/healthz").unwrap_or_else(|error| error.to_string());
        for check in health.split("{\"check\":").filter(|check| check.contains("\"ok\":false")) {
            *failures.entry(check.to_owned()).or_default() += 1;
        }
    })
}

fn has_even_shares(site: &Site) -> bool {
    let placed = site.assignment("orders").concat();
    let share = 3 * PARTITIONS / site.nodes.len();
    let held = |node: &usize| placed.iter().filter(|holder| *holder == node).count();
    placed.len() == 3 * PARTITIONS && site.nodes.keys().all(|node| held(node).abs_diff(share) <= share / 4)
}

#[test]
#[ignore = ".ci/run interop"]
fn a_cluster_grows_to_twelve_nodes_and_shrinks_without_a_client_error() {
    let _alone = machine::heavy_test();
    let mut site = Site { cuts_power: false, ..Site::new() }.started(3);
    site.hosts.extend((6..=12).map(|id| (id, Host::new())));
    site.run(&format!("topic create orders -p {PARTITIONS} -r 3")).succeeds();

    let mut producer = Client::start(&site, "producer", "-P -t orders -X enable.idempotence=true");
    let consumer = Client::start(&site, "consumer", "-G billing -u -X auto.offset.reset=earliest orders");
    let mut input = producer.process.stdin.take().expect("a pipe");
    let writing = Repeated::start(0, move |sent| {
        for number in *sent..*sent + RECORDS_PER_TURN {
            writeln!(input, "{}:{number:0100}", number % KEYS).expect("the producer runs");
        }
        *sent += RECORDS_PER_TURN;
    });
    eventually("the consumer reads", || fs::metadata(&consumer.output).is_ok_and(|file| file.len() > 0));
    site.wait_until_healthy();
    let health = watch_health(site.nodes[&1].admin.clone());

    let begun = Instant::now();
    site.start(&Vec::from_iter(4..=12));
    eventually("the new nodes have their shares", || has_even_shares(&site));
    println!("grew to twelve nodes in {:.1?}", begun.elapsed());

    let begun = Instant::now();
    for id in (4..=12).rev() {
        site.run(&format!("cluster decommission {id} --wait --yes")).succeeds();
        assert!(site.nodes.remove(&id).expect("the node").wait().success());
    }
    println!("shrank to three in {:.1?}", begun.elapsed());
    let failed_checks = health.finish();

    let sent = writing.finish();
    assert!(producer.process.wait().expect("an exit status").success(), "{}", producer.log());
    let received = || fs::read_to_string(&consumer.output).expect("the records");
    eventually("the consumer has all records", || received().matches('\n').count() >= sent);

    let mut next: Vec<usize> = (0..KEYS).collect();
    for line in received().lines() {
        let number: usize = line.split_once(':').expect("a key").1.parse().expect("a number");
        assert_eq!(number, next[number % KEYS], "a record is missing, repeated or out of order");
        next[number % KEYS] += KEYS;
    }
    println!("{sent} records");

    // librdkafka also logs the end of each connection to a node that has left.
    let logs = producer.log() + &consumer.log();
    let errors =
        BTreeSet::from_iter(logs.lines().filter(|line| line.starts_with("% ") && line.contains("fail")));
    assert!(errors.iter().all(|line| line.contains("Broker transport failure")), "{errors:#?}");
    assert!(failed_checks.is_empty(), "{failed_checks:#?}");
}
