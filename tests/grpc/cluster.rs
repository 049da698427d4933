//! gRPC through failures.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::{
    assert_fails, bytes,
    client::Client,
    produce, read, text, values, verdict,
    work::{assert_old_stream_is_fenced, finished, submit},
};
use crate::support::{
    broker::client_command,
    cluster::StopMode,
    http::ok,
    nodes::{Nodes, leader_of, random},
    seed::seed,
    toolchain,
    wait::wait_for,
};

#[test]
#[ignore = ".ci/run cluster"]
fn repeated_requests_and_resumed_reads_give_each_record_once_through_faults() {
    let ((mut nodes, urls), seed, is_done) = (Nodes::start("http"), seed(), AtomicBool::new(false));
    let connect = |at: usize| {
        let mut client = Client::try_open(&urls[at % 3]).ok()?;
        client.metadata = vec![("grpc-timeout", "2S".to_owned())];
        Some(client)
    };
    Client::open(&urls[0]).call("Topics/Produce", produce("t", "0")).unwrap();
    let (count, followed) = thread::scope(|scope| {
        let producer = scope.spawn(|| {
            let mut attempts = 0..;
            let mut send = |value: String| {
                let mut request = produce("t", &value);
                request["idempotency_key"] = value.into();
                wait_for(|| connect(attempts.next()?)?.call("Topics/Produce", request.clone()).ok());
            };
            let count =
                (1..).take_while(|_| !is_done.load(Relaxed)).map(|it: u64| send(it.to_string())).count();
            send("end".to_owned());
            count
        });
        let reader = scope.spawn(|| {
            let (mut next, mut all, mut attempts) = (json!(""), Vec::new(), 0..);
            wait_for(|| {
                let mut call = connect(attempts.next()?)?
                    .stream("Topics/Read", json!({"topic": "t", "offset": next, "follow": true}))
                    .ok()?;
                while all.last().is_none_or(|it| it != "end") {
                    let mut response = call.next().ok()??;
                    all.extend(
                        response["records"].as_array().into_iter().flatten().map(|it| text(&it["value"])),
                    );
                    next = response["next"].take();
                }
                Some(())
            });
            all
        });
        for round in 0..4 {
            nodes.inject(random((seed, round)));
        }
        is_done.store(true, Relaxed);
        (producer.join().expect("the producer"), reader.join().expect("the reader"))
    });
    assert!(count > 10, "{count}");
    assert_eq!(followed, Vec::from_iter((0..=count).map(|it| it.to_string()).chain(["end".to_owned()])));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_worker_keeps_its_locks_and_gets_records_beside_an_offline_partition() {
    work_beside_an_offline_partition();
}

#[test]
#[ignore = ".ci/run timing"]
fn an_offline_partition_does_not_delay_the_report_of_a_lost_lock() {
    let delay = work_beside_an_offline_partition();
    assert!(delay < Duration::from_secs(12), "{delay:?}");
}

/// Returns how long it took until the worker learned of a lock that it had lost on an online partition.
fn work_beside_an_offline_partition() -> Duration {
    let (mut nodes, urls) = Nodes::start("http");
    ok(&urls[0], "POST /v1/topics", json!({"name": "q", "partitions": 3, "replicas": 1}));
    let partitions = ok(&urls[0], "GET /v1/topics/q", Value::Null)["partitions"].take();
    let is_online = |partition: &Value| partitions[partition.as_u64().unwrap_or(0) as usize]["leader"] != 3;
    let client = Client::open(&urls[0]);
    let produce = |partition: &Value, value| {
        let records = json!([{"partition": partition, "value": bytes(value)}]);
        client.call("Topics/Produce", json!({"topic": "q", "records": records})).expect("a stored record");
    };
    for partition in 0..3 {
        produce(&partition.into(), "early");
    }
    let (mut worker, mut held) = (client.start("Queues/Work").expect("a call"), Vec::new());
    worker.send(json!({"queue": "q", "credit": 10}));
    while held.len() < 3 {
        held.extend(worker.until("deliveries").as_array().expect("deliveries").iter().cloned());
    }
    held.retain(|it| is_online(&it["record"]["partition"]));
    assert_eq!(held.len(), 2, "{partitions}");

    nodes.cluster.end(2, StopMode::Killed);
    let killed = Instant::now();
    // By now, a renewal has failed on the offline partition. That must not delay the report of a lost lock on another.
    thread::sleep(Duration::from_secs(4));
    let lost = held.remove(0);
    client
        .call("Queues/Settle", json!({"queue": "q", "verdicts": [verdict(&lost, "ACK")]}))
        .expect("a response");
    let settled = Instant::now();
    assert_eq!(worker.until("failures")[0]["receipt"], lost["receipt"]);
    let report_delay = settled.elapsed();
    // A lock lasts for 30 s, and the worker keeps its record longer without renewing the lock itself.
    thread::sleep(Duration::from_secs(33).saturating_sub(killed.elapsed()));
    for delivery in &held {
        worker.send(json!({"verdicts": [verdict(delivery, "ACK")]}));
        assert_eq!(worker.next(), Ok(Some(finished(delivery))));
        produce(&delivery["record"]["partition"], "late");
        assert_eq!(text(&worker.until("deliveries")[0]["record"]["value"]), "late");
    }
    report_delay
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_old_stream_stays_fenced_after_a_failover() {
    // Both cases mostly wait, so they run at once.
    thread::scope(|scope| {
        for are_jobs in [false, true] {
            scope.spawn(move || assert_fence_survives_a_failover(are_jobs));
        }
    });
}

fn assert_fence_survives_a_failover(are_jobs: bool) {
    let (mut nodes, urls) = Nodes::start("http");
    match Client::open(&urls[0]) {
        client if are_jobs => {
            for id in ["a", "b"] {
                submit(&client, id);
            }
        }
        client => _ = client.call("Topics/Produce", produce("q", "a b")).expect("stored records"),
    }

    let leader = leader_of(&urls[0], "q");
    let [old, new] = [1, 2].map(|at| Client::open(&urls[(leader + at) % 3]));
    assert_old_stream_is_fenced(&old, &new, || nodes.cluster.end(leader, StopMode::Killed));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_record_that_is_resumed_during_a_failover_is_kept_once_its_renewal_does_not_fail() {
    let (mut nodes, urls) = Nodes::start("http");
    Client::open(&urls[0]).call("Topics/Produce", produce("q", "a")).unwrap();
    let leader = leader_of(&urls[0], "q");
    let client = Client::open(&urls[(leader + 1) % 3]);
    let request = json!({"queue": "q", "wait_ms": 20_000, "lock_ms": 20_000});
    let held = client.call("Queues/Receive", request).unwrap()["deliveries"][0].take();
    nodes.cluster.end(leader, StopMode::Killed);
    let mut worker = client.start("Queues/Work").unwrap();
    // Only a job takes a result.
    let invalid = json!({"receipt": held["receipt"], "action": "ACK", "result": bytes("r")});
    wait_for(|| {
        worker.send(json!({"queue": "q", "verdicts": [verdict(&held, "RENEW"), invalid]}));
        (worker.until("failures")[0]["error"] == "INVALID_REQUEST").then_some(())
    });
    // Together, the waits outlast a lock that nobody renews.
    for _ in 0..3 {
        let received = client.call("Queues/Receive", json!({"queue": "q", "wait_ms": 13_000})).unwrap();
        assert_eq!(received["deliveries"], Value::Null);
    }
    worker.send(json!({"verdicts": [verdict(&held, "ACK")]}));
    assert_eq!(worker.next(), Ok(Some(finished(&held))));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_node_with_stale_metadata_does_not_reject_an_existing_topic_by_quota() {
    let (nodes, urls) = Nodes::start("http");
    let connect = |at: usize| Client::open(&urls[at]);
    let quota = "quota set --for-client grpc controller_mutation_rate=0.001 --brokers".split(' ');
    let ran = toolchain::run(client_command().args(quota).arg(nodes.cluster.brokers()), "");
    assert!(ran.success, "{}", ran.stderr);
    let mut names = (0..).map(|it| format!("t{it}"));
    wait_for(|| connect(0).call("Topics/Produce", produce(&names.next()?, "a")).err().filter(|it| it.0 == 8));
    thread::scope(|scope| {
        nodes.isolate(0, || {
            wait_for(|| connect(1).call("Topics/Produce", produce("known", "a")).ok());
            wait_for(|| connect(2).call("Jobs/Submit", json!({"queue": "jobs"})).ok());
            scope.spawn(|| connect(0).call("Topics/Produce", produce("known", "b")).unwrap());
            scope.spawn(|| connect(0).call("Jobs/Submit", json!({"queue": "jobs"})).unwrap());
            scope.spawn(|| assert_fails(connect(0).call("Topics/Produce", produce("new", "a")), 8, "quota"));
            thread::sleep(Duration::from_secs(3));
        });
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_node_without_a_controller_waits_instead_of_reporting_a_topic_as_missing() {
    let (nodes, urls) = Nodes::start("http");
    let connect = |at: usize| Client::open(&urls[at]);
    thread::scope(|scope| {
        nodes.isolate(0, || {
            wait_for(|| connect(1).call("Topics/Produce", produce("known", "a")).ok());
            scope.spawn(|| assert_eq!(values(&read(&connect(0), json!({"topic": "known"})).unwrap()), "a"));
            scope.spawn(|| connect(0).call("Topics/Produce", produce("new", "b")).unwrap());
            scope.spawn(|| connect(0).call("Jobs/Submit", json!({"queue": "jobs"})).unwrap());
            scope.spawn(|| assert_fails(read(&connect(0), json!({"topic": "missing"})), 5, "no such topic"));
            thread::sleep(Duration::from_secs(3));
        });
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn every_node_reports_why_the_controller_rejects_an_auto_creation() {
    let (_nodes, urls) = Nodes::start("http");
    Client::open(&urls[0]).call("Topics/Produce", produce("a.b", "a")).unwrap();
    for url in &urls {
        assert_fails(Client::open(url).call("Topics/Produce", produce("a_b", "a")), 3, "collides with 'a.b'");
    }
}
