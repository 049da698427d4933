//! Jobs and key indexes stay within their memory limits.

use std::{
    io::Read,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::{open, run_ok, status};
use crate::support::{
    broker::Broker,
    http::{each, ok, send},
    machine::heavy_test,
    wait::eventually,
};

const BUDGET: u64 = 16 << 20;

fn start() -> Broker {
    Broker::ephemeral_with(&[
        &format!("--set=queued.max.request.bytes={BUDGET}"),
        "--set=socket.request.max.bytes=8388608",
        "--set=offsets.topic.num.partitions=1",
    ])
}

#[test]
#[ignore = ".ci/run long"]
fn requests_that_wait_for_one_large_job_stay_within_the_budget() {
    let broker = start();
    let base = &broker.http;
    assert_eq!(send(base, "POST /v1/jobs/q?id=a", &[], &[b'x'; 900_000]).0, 201);
    let job = ok(base, "POST /v1/queues/q/receive?wait=60&lock=600", Value::Null)["records"][0].take();
    let request = b"GET /v1/jobs/q/a?wait=60 HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let (before, mut waiting) = (broker.anonymous_bytes(), [(); 300].map(|()| open(base, request)));
    // It gets 503 while the others are still reading the job.
    eventually("a further request is served", || {
        send(base, "GET /v1/jobs/q/a?wait=1", &[], b"").1["state"] == "running"
    });
    ok(base, "POST /v1/queues/q/ack", json!({"receipts": [job["receipt"]], "result": "y".repeat(200_000)}));
    let (statuses, peak) = thread::scope(|scope| {
        let reading = scope.spawn(|| waiting.each_mut().map(status));
        let mut peak = 0;
        while !reading.is_finished() {
            peak = peak.max(broker.anonymous_bytes());
            thread::sleep(Duration::from_millis(5));
        }
        (reading.join().expect("statuses"), peak)
    });
    // Without the budget, the responses alone take 330 MB.
    assert!(peak < before + 6 * BUDGET, "{peak} after {before}");
    assert!(statuses.iter().all(|it| it == "200" || it == "503"), "{statuses:?}");
    let served = statuses.iter().position(|it| it == "200").expect("a response with the job");
    assert!(waiting[served].read_to_end(&mut Vec::new()).expect("the response") > 1_100_000);
    drop(waiting);
    eventually("the memory is released", || broker.budgeted_bytes() < 100_000);
    assert_eq!(ok(base, "GET /v1/jobs/q/a", Value::Null)["state"], "completed");
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_flood_of_large_jobs_is_slowed_down_and_none_is_lost() {
    let _turn = heavy_test();
    let broker = start();
    let (base, payload) = (&broker.http, vec![b'x'; 400_000]);
    ok(base, "PUT /v1/queues/q", json!({"jobs": true, "lock": "10m"}));
    let deadline = Instant::now() + Duration::from_secs(120);
    let insist = |line: &str, body: &[u8]| loop {
        assert!(Instant::now() < deadline, "{line} in time");
        assert!(broker.budgeted_bytes() <= 2 * BUDGET);
        match send(base, line, &[], body) {
            (200 | 201, response) => break response,
            // The broker may close the connection before it has read the body.
            (status, response) => assert!(status == 503 || status == 0, "{line}: {status} {response}"),
        }
        // A hundred clients that retry at once would take the CPU from the broker.
        thread::sleep(Duration::from_millis(100));
    };
    let count = || insist("GET /v1/jobs/q?limit=1", b"")["counts"]["completed"].clone();
    thread::scope(|scope| {
        for id in 0..100 {
            let (insist, payload) = (&insist, &payload);
            scope.spawn(move || insist(&format!("POST /v1/jobs/q?id={id}"), payload));
        }
        for _ in 0..8 {
            scope.spawn(|| {
                while count() != 100 {
                    let receipts =
                        each(&insist("POST /v1/queues/q/receive?limit=4&wait=1", b"")["records"], "receipt");
                    let results = vec!["y".repeat(100_000); receipts.as_array().map_or(0, Vec::len)];
                    let ack = json!({"receipts": receipts, "results": results});
                    insist("POST /v1/queues/q/ack", ack.to_string().as_bytes());
                }
            });
        }
    });
    eventually("the memory is released", || broker.budgeted_bytes() < 100_000);
}

#[test]
#[ignore = ".ci/run long"]
fn key_indexes_above_their_limit_move_into_files() {
    let broker = start();
    run_ok(&broker, "topic create t -p 4 -c key.index.enable=true", "");
    let keys = 200_000;
    run_ok(
        &broker,
        "produce t --jsonl",
        &String::from_iter((0..keys).map(|key| format!("{{\"key\":\"k{key}\",\"value\":\"\"}}\n"))),
    );
    // In memory, these keys take 12 MB. In files, their filters take 0.5 MB.
    let bytes = || broker.metric("alluvium_key_index_bytes");
    eventually("the indexes shrink", || (400_000..BUDGET / 2).contains(&bytes()));
    for key in (0..keys).step_by(9973).chain([keys - 1]) {
        let line = format!("POST /v1/topics/t/records?key=k{key}");
        let headers = [("If-None-Match", "*"), ("Content-Type", "text/plain")];
        assert_eq!(send(&broker.http, &line, &headers, b"").0, 412, "k{key}");
    }
    assert!(bytes() < BUDGET / 2);
}
