//! Appends that a node forwards to the partition leader.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use crate::support::{
    cluster::StopMode,
    http::ok,
    nodes::{Nodes, leader_of},
};

#[test]
#[ignore = ".ci/run long"]
fn the_retries_of_a_node_store_nothing_twice() {
    let (mut nodes, bases) = Nodes::start("http");
    ok(&bases[0], "POST /v1/topics", json!({"name": "t", "partitions": 1, "replicas": 1}));
    let leader = leader_of(&bases[0], "t");
    let base = &bases[(leader + 1) % 3];
    let produce = |bytes| ok(base, "POST /v1/topics/t/records", json!([{"value": "x".repeat(bytes)}]));
    let is_done = &AtomicBool::new(false);
    let sent: usize = thread::scope(|scope| {
        // The small records share batches.
        let producers = [1, 1, 1, 1, 2000, 2000, 2000, 2000].map(|bytes| {
            scope.spawn(move || {
                (0..).take_while(|_| !is_done.load(Relaxed)).inspect(|_| drop(produce(bytes))).count()
            })
        });
        for _ in 0..4 {
            thread::sleep(Duration::from_secs(2));
            nodes.restart(leader, StopMode::Killed, Duration::ZERO);
        }
        is_done.store(true, Relaxed);
        producers.into_iter().map(|it| it.join().expect("a producer")).sum()
    });
    assert_eq!(ok(base, "GET /v1/topics/t", Value::Null)["partitions"][0]["end"], sent);
}
