//! Deliveries through planned changes of leader.

use std::{
    process::Command,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use super::{bytes, client::Client, produce, text};
use crate::support::{
    broker::program,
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
        let run = |line: &str| {
            let arguments = line.split_whitespace();
            let ran = Command::new(program()).args(arguments).args(["-B", &nodes.cluster.brokers()]).output();
            let ran = ran.expect("a command");
            assert!(ran.status.success(), "{line}: {ran:?}");
        };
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
        assert_eq!((missing, received.len()), (Vec::new(), sent.len()), "jobs: {are_jobs}");
    }
}

fn send(client: &Client, value: &str, is_job: bool) {
    let mut record = produce("q", value);
    record["idempotency_key"] = value.into();
    match is_job {
        true => client.call("Jobs/Submit", json!({"queue": "q", "id": value, "payload": bytes(value)})),
        false => client.call("Topics/Produce", record),
    }
    .expect("a stored record");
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
