//! `read_committed` across objects and the local start.

use serde_json::{Value, json};

use super::harness::{EARLIEST_LOCAL, LATEST_TIERED, RELEASING, Tiered};
use crate::support::http::{each, ok};

/// Uploads end at the last stable offset. Overlapping transactions therefore put that end inside a transaction.
#[test]
#[ignore = ".ci/run cluster"]
fn aborted_transactions_are_hidden_across_objects_and_the_local_start() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.ok(&format!("topic create t -p 1 {RELEASING} -c segment.ms=1"));
    let [mut first, mut second, mut third] = ["first", "second", "third"].map(|id| tiered.producer(id));
    let write = |producer: &mut _, value| {
        // The next timestamp rolls the segment.
        std::thread::sleep(std::time::Duration::from_millis(3));
        assert_eq!(tiered.write_in(producer, "t", value), 0);
    };
    write(&mut first, "aborted");
    write(&mut second, "aborted");
    write(&mut first, "aborted");
    tiered.end(&first, false);
    tiered.wait_until_released("t", 1);
    write(&mut third, "four");
    write(&mut second, "aborted");
    tiered.end(&second, false);
    tiered.wait_until_released("t", 4);
    assert_eq!(tiered.offset("t", LATEST_TIERED), 3, "an open transaction is not uploaded");
    tiered.ok("topic config unset t local.retention.ms");
    write(&mut third, "seven");
    tiered.end(&third, true);
    assert_eq!(tiered.wait_until_stable("t").end, 9);

    for local_start in [4, 9] {
        tiered.wait_until_released("t", local_start);
        tiered.restart();
        assert_eq!(tiered.offset("t", EARLIEST_LOCAL), local_start);
        assert_eq!(tiered.read("t").records().len(), 6);
        assert_eq!(tiered.ok("consume t -e --isolation read_committed --format %v\n"), "four\nseven\n");
        for from in 0..8 {
            let line = format!("GET /v1/topics/t/records?isolation=read_committed&offset={from}");
            let first = ok(&tiered.urls[0], &format!("{line}&limit=1"), Value::Null);
            assert_eq!(
                each(&first["records"], "offset"),
                json!([if from <= 4 { 4 } else { 7 }]),
                "from {from}"
            );
        }
        tiered.ok("topic config set t local.retention.ms=100");
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_flush_waits_for_a_transaction_that_is_about_to_end() {
    let tiered = Tiered::one_node(&[]);
    tiered.ok("topic create t -p 1");
    tiered.ok("tier flush");
    let mut producer = tiered.producer("job");
    assert_eq!(tiered.write_in(&mut producer, "t", "one"), 0);

    std::thread::scope(|scope| {
        let flush = scope.spawn(|| tiered.ok("tier flush t"));
        std::thread::sleep(std::time::Duration::from_millis(500));
        tiered.end(&producer, true);
        flush.join().expect("the flush succeeds");
    });
}
