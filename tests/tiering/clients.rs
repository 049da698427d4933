//! Reads the topic `t` in the ways that several tests share.

use std::ops::Range;

use serde_json::{Value, json};

use super::harness::Tiered;
use crate::support::{
    http::{each, ok},
    peer::{self, Fetched},
    wait::{eventually, wait_for},
};

pub(super) const OFFSET_OUT_OF_RANGE: i16 = 1;
pub(super) const KAFKA_STORAGE_ERROR: i16 = 56;

/// Fetches from the leader once, with a wait of zero.
pub(super) fn fetch(tiered: &Tiered, offset: i64) -> Fetched {
    wait_for(|| peer::fetch(&mut tiered.connect("t", 0)?, "t", 0, offset, 0).ok())
}

/// Waits for KAFKA_STORAGE_ERROR. Until then, a fetch may only be empty or lack a leader.
#[track_caller]
pub(super) fn assert_unreadable(tiered: &Tiered, offset: i64) {
    eventually("the fetch fails", || {
        let Fetched { error_code, records, .. } = fetch(tiered, offset);
        assert!(
            records.is_empty() && [0, 6, KAFKA_STORAGE_ERROR].contains(&error_code),
            "error {error_code}"
        );
        error_code == KAFKA_STORAGE_ERROR
    });
}

#[track_caller]
pub(super) fn wait_for_health(tiered: &Tiered, is_healthy: bool) {
    eventually("the health changes", || {
        let health = tiered.run("cluster health");
        if is_healthy {
            health.success
        } else {
            !health.success && health.stdout.contains("tiered storage fails")
        }
    });
}

/// The values of records from the HTTP API, as `Tiered::append` has numbered them.
pub(super) fn numbers(records: &Value) -> Vec<i64> {
    let number = |record: &Value| record["value"].as_str()?.trim_end().parse().ok();
    records.as_array().expect("records").iter().map(|it| number(it).expect("a number")).collect()
}

/// Reads pages until one is empty.
pub(super) fn read_over_http(base: &str) -> Vec<i64> {
    let mut all = Vec::new();
    let mut next = "start".to_owned();
    loop {
        let page = ok(base, &format!("GET /v1/topics/t/records?offset={next}"), Value::Null);
        if page["records"] == json!([]) {
            return all;
        }
        all.extend(numbers(&page["records"]));
        next = page["next"].as_str().expect("a cursor").to_owned();
    }
}

pub(super) fn search(base: &str, mut request: Value) -> Vec<i64> {
    let mut all = Vec::new();
    loop {
        let page = ok(base, "POST /v1/topics/t/search", request.clone());
        assert_eq!(page["unavailable"], json!([]));
        all.extend(numbers(&page["records"]));
        if page["remaining"] == 0 {
            return all;
        }
        request["from"] = page["next"].clone();
    }
}

/// Acquires records of the share group `q`, with a wait of zero.
pub(super) fn receive(base: &str, limit: usize) -> Value {
    ok(base, &format!("POST /v1/queues/q/receive?topic=t&limit={limit}&lock=10m"), Value::Null)["records"]
        .take()
}

pub(super) fn settle(base: &str, verb: &str, records: &Value) {
    ok(base, &format!("POST /v1/queues/q/{verb}"), json!({"receipts": each(records, "receipt")}));
}

/// Asserts that `q` delivers these records in order and for the first time, and is empty only after the last.
#[track_caller]
pub(super) fn assert_drains(base: &str, offsets: Range<i64>) {
    let mut all = Vec::new();
    while let Some(records) = Some(receive(base, 100)).filter(|it| *it != json!([])) {
        let numbers = numbers(&records);
        assert_eq!(each(&records, "delivery_count"), json!(vec![1; numbers.len()]), "{numbers:?}");
        all.extend(numbers);
        settle(base, "ack", &records);
    }
    assert_eq!(all, Vec::from_iter(offsets));
}
