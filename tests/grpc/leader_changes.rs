//! Deliveries through planned changes of leader, and through a lost connection to it.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{bytes, client::Client, produce, text};
use crate::support::{
    broker::client_command,
    http::ok,
    nodes::{Nodes, leader_of},
    wait::{eventually, poll},
};

const WORKERS: usize = 6;
const LEADER_CHANGES: usize = 4;

/// The locks outlast the test, so a record is missing if a failed delivery leaves it locked.
#[test]
#[ignore = ".ci/run cluster"]
fn a_delivery_that_a_leader_change_interrupts_uses_no_attempt() {
    for are_jobs in [false, true] {
        let (nodes, urls) = Nodes::start("http");
        let run = |line: &str| run(&nodes, line);
        let kind = if are_jobs { "--jobs" } else { "" };
        run(&format!("queue create q --partitions 1 --attempts 1 --url {} {kind}", urls[0]));
        run("group config q share.partition.max.record.locks=120000");
        let is_done = AtomicBool::new(false);
        let (mut sent, mut received) = (Vec::new(), Vec::new());
        thread::scope(|scope| {
            let workers = Vec::from_iter((0..WORKERS).map(|at| {
                let (client, is_done) = (Client::open(&urls[at % 3]), &is_done);
                scope.spawn(move || {
                    let values = (0..).take_while(|_| !is_done.load(Relaxed)).map(|it| format!("{at}-{it}"));
                    Vec::from_iter(values.map(|value| {
                        send(&client, &value, are_jobs);
                        (value, receive(&client))
                    }))
                })
            }));
            let changes = scope.spawn(|| {
                for _ in 0..LEADER_CHANGES {
                    thread::sleep(Duration::from_millis(500));
                    let leader = leader_of(&urls[0], "q");
                    let [first, second, third] = [1, 2, 0].map(|it| (leader + it) % 3 + 1);
                    run(&format!("cluster reassign q 0:{first},{second},{third}"));
                    eventually("the leader changes", || leader_of(&urls[0], "q") + 1 == first);
                }
            });
            let changed = changes.join();
            is_done.store(true, Relaxed);
            for (value, values) in workers.into_iter().flat_map(|it| it.join().unwrap()) {
                sent.push(value);
                received.extend(values);
            }
            changed.unwrap();
        });
        let client = Client::open(&urls[0]);
        poll(|| {
            received.extend(receive(&client));
            (received.len() >= sent.len()).then_some(())
        });
        let missing = Vec::from_iter(sent.iter().filter(|it| !received.contains(it)).take(20));
        if are_jobs {
            for id in &missing {
                println!("{}", ok(&urls[0], &format!("GET /v1/jobs/q/{id}"), Value::Null));
                println!("{}", ok(&urls[0], "GET /v1/queues/q", Value::Null)["counts"]);
            }
        }
        assert_eq!((missing, received.len()), (Vec::new(), sent.len()), "jobs: {are_jobs}");
    }
}

/// Node 1 leads, and cannot commit while node 2 is frozen. Node 3 loses its connection to the leader meanwhile.
#[test]
#[ignore = ".ci/run long"]
fn a_job_returns_if_its_request_is_lost_while_the_attempt_is_committed() {
    let (nodes, urls) = Nodes::start("http");
    run(&nodes, &format!("queue create q --partitions 1 --attempts 1 --jobs --url {}", urls[0]));
    run(&nodes, "cluster reassign q 0:1,2");
    let follower = nodes.cluster.nodes[1].as_ref().unwrap();
    // A queue remembers fewer than 100 fenced members.
    for numbers in [0..1, 1..2, 2..102, 102..202] {
        let ids = Vec::from_iter(numbers.map(|it| format!("{it:03}")));
        eventually("node 1 leads", || {
            let partition = &ok(&urls[2], "GET /v1/topics/q", Value::Null)["partitions"][0];
            partition["leader"] == 1 && partition["replicas"] == json!([1, 2])
        });
        run(&nodes, "cluster health --wait");
        // A connection is closed if its first call takes 10 s to come, so none is opened before a wait.
        let client = Client::open(&urls[2]);
        assert!(receive(&client).is_empty());
        for id in ids.iter() {
            send(&client, id, true);
        }
        let workers = Vec::from_iter(ids.iter().map(|_| Client::open(&urls[2])));
        follower.signal(Signal::STOP);
        let mut received = thread::scope(|scope| {
            let requests = Vec::from_iter(workers.into_iter().map(|it| scope.spawn(move || receive(&it))));
            thread::sleep(Duration::from_millis(100));
            nodes.cluster.gates[0].disconnect();
            thread::sleep(Duration::from_millis(500));
            follower.signal(Signal::CONT);
            Vec::from_iter(requests.into_iter().flat_map(|it| it.join().unwrap()))
        });
        eventually("the jobs are delivered", || {
            received.extend(receive(&client));
            received.sort();
            received == ids
        });
    }
}

fn run(nodes: &Nodes, line: &str) {
    let arguments = line.split_whitespace();
    let ran = client_command().args(arguments).args(["-B", &nodes.cluster.brokers()]).output();
    let ran = ran.expect("a command");
    assert!(ran.status.success(), "{line}: {ran:?}");
}

fn send(client: &Client, value: &str, is_job: bool) {
    let mut record = produce("q", value);
    record["idempotency_key"] = value.into();
    let stored = if is_job {
        client.call("Jobs/Submit", json!({"queue": "q", "id": value, "payload": bytes(value)}))
    } else {
        client.call("Topics/Produce", record)
    };
    stored.expect("a stored record");
}

fn receive(client: &Client) -> Vec<String> {
    let received =
        client.call("Queues/Receive", json!({"queue": "q", "lock_ms": 600_000})).expect("a response");
    let first_attempt = |it: &Value| {
        assert_eq!(it["delivery_count"], 1, "{it}");
        text(&it["record"]["value"])
    };
    received["deliveries"].as_array().into_iter().flatten().map(first_attempt).collect()
}
