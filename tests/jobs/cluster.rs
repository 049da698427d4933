//! Jobs, conditional appends and schedules on three nodes that fail. `ALLUVIUM_CRASH_ROUNDS` sets the number of faults.

use std::{
    collections::BTreeMap,
    fs,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use super::{Worker, append, get, keys::CREATE, run_ok, when};
use crate::support::{
    broker::program,
    cluster::StopMode,
    http::{ok, send_within},
    nodes::{Nodes, random},
    seed::seed,
    wait::{eventually, wait_for},
};

/// Sends a request to one node after the other, until one gives a final response.
fn insist(bases: &[String], first: usize, line: &str, headers: &[(&str, &str)], body: &str) -> (u16, Value) {
    let mut nodes = bases.iter().cycle().skip(first);
    wait_for(|| {
        let response = send_within(Duration::from_secs(2), nodes.next()?, line, headers, body.as_bytes());
        (![0, 503].contains(&response.0)).then_some(response)
    })
}

fn read_all(base: &str, topic: &str) -> Vec<Value> {
    let (mut records, mut next) = (Vec::new(), "start".to_owned());
    loop {
        let mut page = get(base, &format!("topics/{topic}/records?limit=10000&wait=1&offset={next}"));
        let more: Vec<Value> = serde_json::from_value(page["records"].take()).expect("records");
        if more.is_empty() {
            return records;
        }
        records.extend(more);
        page["next"].as_str().expect("a cursor").clone_into(&mut next);
    }
}

/// Adds 1 to random counters until `is_done`. Returns the key and new value of each acknowledged increment.
fn count_up(bases: &[String], seed: (u64, usize), is_done: &AtomicBool) -> Vec<(String, u64)> {
    let mut acknowledged = Vec::new();
    for step in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        let (key, node) = (format!("k{}", random((seed, step)) % 100), random((step, seed)) as usize % 3);
        let (status, read) =
            insist(bases, node, &format!("GET /v1/topics/t/records?key={key}&offset=-1"), &[], "");
        assert_eq!(status, 200, "{read}");
        let last = &read["records"][0];
        let value = 1 + last["value"].as_str().map_or(0, |it| it.parse().expect("a number"));
        let (tag, request) = (last["offset"].as_i64().unwrap_or(-1).to_string(), format!("{seed:?} {step}"));
        let headers = [("If-Match", &*tag), ("Idempotency-Key", &request), ("Content-Type", "text/plain")];
        match insist(
            bases,
            node + 1,
            &format!("POST /v1/topics/t/records?key={key}"),
            &headers,
            &value.to_string(),
        ) {
            (200, _) => acknowledged.push((key, value)),
            (status, body) => assert_eq!(status, 412, "{body}"),
        }
    }
    acknowledged
}

/// Stops the clients even if the test fails.
struct Done<'a>(&'a AtomicBool);

impl Drop for Done<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn jobs_counters_and_ticks_survive_the_faults_of_nodes_and_workers() {
    let (seed, rounds) =
        (seed(), std::env::var("ALLUVIUM_CRASH_ROUNDS").map_or(5, |it| it.parse().expect("a number")));
    let ((mut nodes, bases), folder) = (Nodes::start("http"), tempfile::tempdir().expect("a directory"));
    let (brokers, base, bases, is_done) =
        (&nodes.cluster.brokers(), &bases[0], &bases, &AtomicBool::new(false));
    run_ok(brokers, &format!("{CREATE} -p 3 -c segment.bytes=1048576"), "");
    run_ok(brokers, "queue create q --jobs -p 3 --attempts 0 --backoff 10ms --lock 3s", "");
    ok(base, "PUT /v1/jobs/q/schedules/tick", json!({"cron": "* * * * * *"}));
    let script = "echo $ALLUVIUM_JOB_ID $ALLUVIUM_JOB_ATTEMPT >>runs; sleep 0.2; echo $ALLUVIUM_JOB_ATTEMPT";
    let worker =
        || Worker::start(brokers, &format!("q -j 4 --url {}", bases.join(",")), folder.path(), script);
    let mut workers = [worker(), worker()];
    let (submitted, mut increments) = thread::scope(|scope| {
        let writers = Vec::from_iter(
            (0..16).map(|writer| scope.spawn(move || count_up(bases, (seed, writer), is_done))),
        );
        let submitter = scope.spawn(move || {
            let ids = (0..).take_while(|_| !is_done.load(Ordering::Relaxed)).inspect(|id| {
                assert!(
                    [200, 201]
                        .contains(&insist(bases, id % 3, &format!("POST /v1/jobs/q?id={id}"), &[], "").0)
                );
                if id % 7 == 0 {
                    assert!([200, 409].contains(
                        &insist(bases, id % 2, &format!("DELETE /v1/jobs/q/{}", id / 14 * 13), &[], "").0
                    ));
                }
                thread::sleep(Duration::from_millis(50));
            });
            ids.count()
        });
        let done = Done(is_done);
        for round in 0..rounds {
            workers[round % 2] = worker();
            nodes.inject(random((seed, round)));
        }
        drop(done);
        (
            submitter.join().expect("jobs"),
            Vec::from_iter(writers.into_iter().flat_map(|it| it.join().expect("increments"))),
        )
    });
    assert_eq!(insist(bases, 0, "DELETE /v1/jobs/q/schedules/tick", &[], "").0, 204);
    let (counts, events) = wait_for(|| {
        let counts = || insist(bases, 0, "GET /v1/jobs/q?limit=1", &[], "").1["counts"].take();
        let before = Some(counts()).filter(|it| it["pending"] == 0 && it["running"] == 0)?;
        Some((before, read_all(base, "q"))).filter(|(before, _)| *before == counts())
    });

    let mut states: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let runs = fs::read_to_string(folder.path().join("runs")).expect("the runs");
    for event in &events {
        let (id, headers) =
            (event["key"].as_str().expect("an ID"), event["headers"].as_array().expect("headers"));
        let state = headers
            .iter()
            .find(|it| it[0] == "alluvium-job")
            .and_then(|it| it[1].as_str())
            .unwrap_or("submitted");
        states.entry(id.to_owned()).or_default().push(state);
        if state == "completed" {
            let run = format!("{id} {}", event["value"].as_str().expect("a result").trim());
            assert_eq!(runs.lines().filter(|it| *it == run).count(), 1, "{run}");
        }
    }
    for (id, states) in &states {
        let [first, between @ .., last] = &states[..] else { panic!("{id}: {states:?}") };
        let is_open = between.iter().all(|it| ["pending", "running"].contains(it));
        assert!(
            *first == "submitted" && is_open && ["completed", "cancelled"].contains(last),
            "{id}: {states:?}"
        );
    }
    let ticks = states.keys().filter(|id| id.starts_with("tick@")).count();
    let ended = ["completed", "cancelled"].map(|state| counts[state].as_u64().expect("a count") as usize);
    assert_eq!((states.len() - ticks, ended[0] + ended[1]), (submitted, states.len()));

    let (mut counters, mut stored) = (BTreeMap::new(), Vec::new());
    for record in read_all(base, "t") {
        let key = record["key"].as_str().expect("a key").to_owned();
        let value = *counters.entry(key.clone()).and_modify(|it| *it += 1).or_insert(1_u64);
        assert_eq!(record["value"], value.to_string(), "an update of {key} was lost");
        stored.push((key, value));
    }
    increments.sort();
    stored.sort();
    assert!(
        increments == stored,
        "{} increments were acknowledged, and {} stored",
        increments.len(),
        stored.len()
    );
    println!("{submitted} jobs, {} runs, {ticks} ticks, {} increments", runs.lines().count(), stored.len());
    assert!(ticks >= rounds && submitted >= rounds && stored.len() >= rounds);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_rolling_restart_starts_no_running_job_again() {
    let ((mut nodes, bases), folder) = (Nodes::start("http"), tempfile::tempdir().expect("a directory"));
    let (brokers, base) = (&nodes.cluster.brokers(), &bases[0]);
    run_ok(brokers, "queue create q --jobs -p 3 --lock 10s", "");
    run_ok(brokers, "queue create plain -p 3", "");
    for queue in ["q", "plain"] {
        eventually("the append", || {
            append(base, queue, (0..6).map(|id| json!({"key": id.to_string(), "value": ""})).collect()).0
                == 200
        });
    }
    // The workers have free slots, so they would take a job that is delivered again.
    let script = "echo $ALLUVIUM_JOB_QUEUE $ALLUVIUM_JOB_ID >>runs; until [ -e go ]; do sleep 0.2; done";
    let _workers = ["q -j 12", "plain -j 12"].map(|line| Worker::start(brokers, line, folder.path(), script));
    let runs = || fs::read_to_string(folder.path().join("runs")).unwrap_or_default().lines().count();
    eventually("all jobs run", || runs() == 12);
    let mut waiting = Command::new(program());
    waiting.args(["job", "wait", "q", "0", "--brokers", brokers]).stdout(Stdio::null());
    let mut waiting = Worker(waiting.spawn().expect("a command"));
    for (mode, at) in
        [StopMode::Stopped, StopMode::Killed].into_iter().flat_map(|mode| (0..3).map(move |at| (mode, at)))
    {
        nodes.restart(at, mode, Duration::ZERO);
        run_ok(brokers, "cluster health --wait", "");
    }
    fs::write(folder.path().join("go"), "").expect("writing");
    for id in 0..6 {
        assert_eq!(when(base, &id.to_string(), "completed")["attempts"], 1);
    }
    eventually("the plain queue is finished", || {
        let counts = &get(base, "groups/plain")["counts"];
        counts["in_flight"] == 0 && counts["ready"] == 0
    });
    assert_eq!(runs(), 12);
    assert!(waiting.0.wait().expect("the command").success());
}
