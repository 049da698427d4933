//! A topic that uses the bucket can become compacted, unless it has released records.

use super::{
    harness::{EARLIEST_LOCAL, Tiered},
    operator::{fails, start_clone, wait_for_state},
};
use crate::support::wait::eventually;

#[test]
fn a_topic_without_released_records_becomes_compacted_and_stays_in_the_bucket() {
    let tiered = Tiered::one_node(&[]);
    tiered.ok("topic create table -p 1");
    tiered.write("table", "a=1 b=2");
    tiered.ok("tier flush");
    tiered.create_released("cold", 10, 10);

    tiered.ok("topic config set table cleanup.policy=compact");
    wait_for_state(&tiered, "table", "backup");
    fails(&tiered, "topic config set cold cleanup.policy=compact", 1, "has released records");
    fails(&tiered, "cluster config set log.cleanup.policy=compact", 1, "topic 'cold' is tiered");

    tiered.write("table", "c=3");
    tiered.ok("tier flush");
    assert_eq!(start_clone(&tiered, "clone").read("table").listing(), "0:1 1:2 2:3");

    tiered.ok("topic trim cold --before 10 --yes");
    tiered.ok("cluster config set log.cleanup.policy=compact");
    wait_for_state(&tiered, "cold", "backup");
}

#[test]
#[ignore = ".ci/run long"]
fn a_change_and_a_release_never_both_take_effect() {
    const TOPICS: usize = 24;
    let tiered = Tiered::three_nodes(&[]);
    let mut compacted = Vec::new();
    for number in 0..TOPICS {
        let topic = format!("t{number}");
        tiered.ok(&format!("topic create {topic} -p 1 -c retention.ms=-1"));
        tiered.append(&topic, 0..10, 10);
        tiered.wait_until_uploaded(&topic, 10);

        // The first topic has no release to race with.
        if number > 0 {
            tiered.ok(&format!("topic config set {topic} local.retention.ms=1"));
        }
        let changed = tiered.run(&format!("topic config set {topic} cleanup.policy=compact"));
        if changed.success {
            compacted.push(topic);
        } else {
            assert!(number > 0 && changed.stderr.contains("has released records"), "{}", changed.stderr);
            eventually("releases continue", || tiered.offset(&topic, EARLIEST_LOCAL) == 10);
        }
    }

    // A flush waits for the work that has begun.
    tiered.ok("tier flush");
    for topic in compacted {
        assert_eq!(tiered.offset(&topic, EARLIEST_LOCAL), 0, "{topic}");
    }
}
