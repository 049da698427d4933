//! How requests share threads and batches.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use log_store::RecordBatch;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    mirrors::site::Site,
    support::{
        broker::{Broker, http_get},
        http::{each, ok, send_within},
        wait::wait_for,
    },
};

const POST: &str = "POST /v1/topics/t/records?partition=0";

#[test]
fn small_requests_share_batches_and_get_their_own_offsets() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &["--set=http.listen=127.0.0.1:0", "--set=node.threads=4"]);
    let base = &broker.http;
    let post = |number: usize| {
        let values = [format!("{number}a"), format!("{number}b")];
        let response = ok(base, POST, values.iter().map(|it| json!({"value": it})).collect());
        [0, 1].map(|at| (response["offsets"][at]["offset"].as_i64(), values[at].clone()))
    };
    let mut acknowledged = BTreeMap::from(post(400));
    thread::scope(|scope| {
        let client = |first| scope.spawn(move || Vec::from_iter((first..400).step_by(40).flat_map(post)));
        for client in Vec::from_iter((0..40).map(client)) {
            acknowledged.extend(client.join().expect("a client"));
        }
    });
    let stored = ok(base, "GET /v1/topics/t/records?limit=1000", Value::Null);
    assert!(acknowledged.keys().copied().eq((0..802).map(Some)));
    assert_eq!(each(&stored["records"], "value"), Value::from_iter(acknowledged.into_values()));
    let metrics = http_get(&broker.admin, "/metrics");
    assert!(metrics.contains("totalproducerequests_total{topic=\"t\"} 401\n"), "{metrics}");
    broker.terminate();
    broker.wait();
    let mut segment =
        std::fs::read(data.path().join("t-0/00000000000000000000.log")).expect("the segment").into();
    let batches = std::iter::from_fn(|| RecordBatch::take_first(&mut segment).expect("a batch")).count();
    assert!(batches < 401, "each request has its own batch");
}

#[test]
#[ignore = ".ci/run long"]
fn a_client_that_gives_up_duplicates_no_record_of_its_batch() {
    const CLIENTS: usize = 32;
    const PAUSE: Duration = Duration::from_secs(2);
    let (nodes, site) = Site::three_nodes();
    site.ok("topic create t -p 1");
    let leader =
        || wait_for(|| site.brokers.iter().position(|broker| Some(broker) == site.leader("t", 0).as_ref()));

    let mut acknowledged = Vec::new();
    for round in 0..4 {
        site.ok("cluster health --wait");
        let paused = leader();
        let url = &site.urls[(paused + 1) % 3];
        let is_over = AtomicBool::new(false);
        let post_until_over = |client: usize| {
            let timeout = if client.is_multiple_of(4) { PAUSE / 8 } else { 20 * PAUSE };
            let mut stored = Vec::new();
            for number in 0.. {
                if is_over.load(Ordering::Relaxed) {
                    break;
                }
                let value = format!("{round}-{client}-{number}");
                if send_within(timeout, url, POST, &[("Content-Type", "text/plain")], value.as_bytes()).0
                    == 200
                {
                    stored.push(value);
                }
            }
            stored
        };

        thread::scope(|scope| {
            let clients: Vec<_> =
                (0..CLIENTS).map(|client| scope.spawn(move || post_until_over(client))).collect();
            let node = nodes.cluster.nodes[paused].as_ref().expect("a running node");
            thread::sleep(PAUSE / 4);
            node.signal(Signal::STOP);
            thread::sleep(PAUSE);
            is_over.store(true, Ordering::Relaxed);
            node.signal(Signal::CONT);
            for client in clients {
                acknowledged.extend(client.join().expect("a client"));
            }
        });
    }

    let mut copies: BTreeMap<String, usize> = BTreeMap::new();
    for (_, value) in site.read("t").records() {
        *copies.entry(value).or_default() += 1;
    }
    assert!(!acknowledged.is_empty());
    acknowledged.retain(|value| copies.get(value) != Some(&1));
    assert!(acknowledged.is_empty(), "not stored exactly once: {acknowledged:?}");
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = ".ci/run timing"]
fn light_load_wakes_one_worker_and_one_flusher() {
    use log_store::batch::BatchBuilder;
    use uuid::Uuid;

    use crate::{conformance::requests, support::wire::Wire};

    const BATCHES: u64 = 200;
    let broker = Broker::ephemeral_with(&[
        "--set=http.listen=127.0.0.1:0",
        "--set=node.threads=4",
        "--set=num.partitions=4",
    ]);
    ok(&broker.http, POST, json!([{"value": "a"}]));
    let wakeups = || {
        let tasks = std::fs::read_dir(format!("/proc/{}/task", broker.pid())).expect("the threads");
        BTreeMap::from_iter(tasks.filter_map(|task| {
            let status = std::fs::read_to_string(task.ok()?.path().join("status")).ok()?;
            let field = |name| Some(status.lines().find_map(|it| it.strip_prefix(name))?.trim().to_owned());
            Some((field("Name:")?, field("voluntary_ctxt_switches:")?.parse::<u64>().ok()?))
        }))
    };
    let mut wires = [(); 3].map(|()| Wire::open(&broker.bootstrap));
    let mut batch = BatchBuilder::default();
    batch.append(-1, None, Some(b"a"), &[]);
    let batch = batch.build().to_bytes();
    let mut woken_threads = || {
        let before = wakeups();
        for at in 0..BATCHES as usize {
            let produced =
                requests::produce(&mut wires[at % 3], 9, "t", Uuid::nil(), at as i32 % 4, batch.clone());
            assert_eq!(produced.error_code, 0);
            thread::sleep(Duration::from_millis(2));
        }
        let mut after = wakeups();
        after.retain(|name, count| *count > before.get(name).unwrap_or(&0) + BATCHES / 4);
        println!("{after:?}");
        Vec::from_iter(after.into_keys())
    };
    // The workers gather after a calm second, and a busy machine may have none.
    let is_gathered = |threads: Vec<String>| matches!(&threads[..], [flusher, worker] if flusher.starts_with("flusher") && worker == "worker-0");
    assert!(
        (0..10).any(|_| is_gathered(woken_threads()) && broker.metric("alluvium_worker_threads_in_use") == 1)
    );
}
