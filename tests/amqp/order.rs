//! What a sole consumer, and a crowd that reconnects, can rely on while nodes fail.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use super::{
    assert_closed,
    client::{Client, EXCLUSIVE},
    cluster::{connect, start},
    run_ok,
};
use crate::support::{
    cluster::StopMode,
    http::{ok, send_json},
    nodes::{Nodes, leader_of},
    wait::eventually,
};

fn http(nodes: &Nodes, at: usize) -> String {
    nodes.cluster.nodes[at].as_ref().expect("a node").http.clone()
}

fn fill(client: &mut Client, queue: &str, count: usize) {
    for number in 0..count {
        client.publish(["", queue], &number.to_string());
    }
    client.sync().expect("an open channel");
}

/// Stops or kills the two other nodes in turn, while `work` runs for three queues through the first.
fn during_failovers(nodes: &mut Nodes, work: &(dyn Fn(&str, &AtomicBool) + Sync)) {
    let is_done = &AtomicBool::new(false);
    thread::scope(|scope| {
        for queue in ["a", "b", "c"] {
            scope.spawn(move || work(queue, is_done));
        }
        for (at, mode) in
            [(1, StopMode::Killed), (2, StopMode::Stopped), (2, StopMode::Killed), (1, StopMode::Killed)]
        {
            thread::sleep(Duration::from_secs(2));
            nodes.restart(at, mode, Duration::ZERO);
            run_ok(&nodes.cluster.brokers(), "cluster health --wait", "");
        }
        is_done.store(true, Relaxed);
    });
}

#[test]
#[ignore = ".ci/run long"]
fn prefetch_1_keeps_the_order_across_requeues_and_failovers() {
    let (mut nodes, urls) = start();
    during_failovers(&mut nodes, &|queue, is_done| {
        let mut client = connect(&urls, 0);
        client.queue(queue, []);
        fill(&mut client, queue, 10_000);
        client.prefetch(1, false).and_then(|()| client.consume(queue, 0)).unwrap();
        for expected in (0..10_000).take_while(|_| !is_done.load(Relaxed)) {
            let first = client.receive();
            client.reject(first.tag, true);
            let second = client.receive();
            assert_eq!([first.body.parse(), second.body.parse()], [Ok(expected), Ok(expected)]);
            assert_eq!([first.flag, second.flag], [false, true], "{expected}");
            client.ack(second.tag, false).unwrap();
        }
    });
}

#[test]
#[ignore = ".ci/run long"]
fn a_delivery_that_no_client_saw_uses_no_attempt() {
    let (mut nodes, _) = start();
    let base = http(&nodes, 0);
    during_failovers(&mut nodes, &|queue, is_done| {
        ok(&base, &format!("PUT /v1/queues/{queue}"), json!({"lock": "1h", "jobs": queue == "a"}));
        ok(
            &base,
            &format!("PATCH /v1/groups/{queue}/settings"),
            json!({"share.partition.max.record.locks": 9000}),
        );
        let records = Value::from_iter((0..9000).map(|it| json!({"key": it.to_string(), "value": "x"})));
        ok(&base, &format!("POST /v1/topics/{queue}/records"), records);
        let seen = AtomicUsize::new(0);
        let work = || {
            while !is_done.load(Relaxed) {
                let (_, received) =
                    send_json(&base, &format!("POST /v1/queues/{queue}/receive?wait=1"), Value::Null);
                for record in received["records"].as_array().into_iter().flatten() {
                    assert_eq!(record["delivery_count"], 1);
                    seen.fetch_add(1, Relaxed);
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..6 {
                scope.spawn(work);
            }
        });
        let seen = seen.into_inner();
        eventually("only what was seen is locked", || {
            ok(&base, &format!("GET /v1/groups/{queue}"), Value::Null)["counts"]["in_flight"] == seen
        });
    });
}

#[test]
#[ignore = ".ci/run long"]
fn the_next_single_active_consumer_begins_with_the_first_message() {
    let (mut nodes, urls) = start();
    for (queue, mode) in
        [("crashed", None), ("stopped", Some(StopMode::Stopped)), ("killed", Some(StopMode::Killed))]
    {
        let [mut first, mut second] = [0, 1].map(|at| connect(&urls, at));
        second.queue(queue, [("x-single-active-consumer", alluvium_formats::amqp::table::Value::Bool(true))]);
        first.prefetch(10, false).and_then(|()| first.consume(queue, 0)).unwrap();
        second.consume(queue, 2).unwrap();
        fill(&mut second, queue, 40);
        for _ in 0..10 {
            first.receive();
        }
        match mode {
            Some(mode) => nodes.restart(0, mode, Duration::from_secs(1)),
            None => drop(first),
        }
        for number in 0..40 {
            assert_eq!(second.receive().body, number.to_string(), "{queue}");
        }
        run_ok(&nodes.cluster.brokers(), "cluster health --wait", "");
    }
}

#[test]
#[ignore = ".ci/run long"]
fn with_a_node_down_a_crowd_gets_its_queues_and_a_stranded_consumer_an_error() {
    let (mut nodes, urls) = start();
    run_ok(&nodes.cluster.brokers(), "topic create single -p 1 -r 1", "");
    let dead = leader_of(&http(&nodes, 0), "single");
    let mut stranded = connect(&urls, dead + 1);
    stranded.queue("single", []);
    stranded.consume("single", 0).unwrap();
    nodes.cluster.end(dead, StopMode::Killed);
    let crowd = Vec::from_iter((0..100).map(|at| {
        let mut client = connect(&urls, dead + 1 + at % 2);
        thread::spawn(move || {
            let (queue, ..) = client.declare("", EXCLUSIVE, []).unwrap();
            client.bind(&queue, "amq.fanout", "", []).and_then(|()| client.consume(&queue, 2)).unwrap();
            client
        })
    }));
    let mut crowd = Vec::from_iter(crowd.into_iter().map(|it| it.join().unwrap()));
    crowd[0].publish(["amq.fanout", ""], "hello");
    for client in crowd.iter_mut() {
        assert_eq!(client.receive().body, "hello");
    }
    assert_closed(stranded.next(), 320, "cannot be consumed");
}
