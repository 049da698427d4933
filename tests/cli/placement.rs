//! `produce` sends a key where the topic's other records with it are.

use std::collections::BTreeSet;

use super::{run_ok, run_with, shared};

fn fill(topic: &str, flags: &str) -> String {
    let lines = String::from_iter((0..40).map(|number| format!("k{number}:v\n")));
    let ran = run_with(shared(), format!("produce {topic} -f %k:%v\\n {flags}").trim_end(), &lines);
    assert_eq!(ran.code, 0, "{ran:?}");
    ran.stderr
}

/// Each key with a partition in which its last record is not a tombstone.
fn live(topic: &str) -> BTreeSet<String> {
    let mut live = BTreeSet::new();
    for line in run_ok(&format!("consume {topic} -o start -e -f %k/%p:%v\\n")).stdout.lines() {
        let (place, value) = line.split_once(':').expect("a value");
        if value.is_empty() {
            live.remove(place)
        } else {
            live.insert(place.to_owned())
        };
    }
    live
}

#[test]
fn keys_follow_the_partitioner_of_the_topics_records() {
    run_ok("topic create by-crc -p 6");
    fill("by-crc", "--partitioner crc32");
    let placed = live("by-crc");

    assert!(fill("by-crc", "").contains("partitioned with crc32"));
    assert_eq!(live("by-crc"), placed);
    fill("by-crc", "--partitioner murmur2");
    assert!(live("by-crc").len() > placed.len());
}

#[test]
#[ignore = ".ci/run cluster"]
fn one_key_from_before_added_partitions_does_not_change_the_partitioner() {
    for key in ["a", "b", "c", "d", "e", "f"] {
        run_ok(&format!("topic create few-{key} -p 2"));
        run_ok(&format!("produce few-{key} -k {key} v"));
        run_ok(&format!("topic add-partitions few-{key} -p 3"));
        assert_eq!(run_ok(&format!("produce few-{key} -k other v")).stderr, "");
    }
}

#[test]
fn a_tombstone_reaches_each_partition_that_has_its_key() {
    run_ok("topic create strays -p 3 -c cleanup.policy=compact");
    fill("strays", "--partitioner crc32");
    run_ok("topic add-partitions strays -p 7");
    fill("strays", "--partitioner murmur2");
    run_ok("produce strays -k k0 -p 6 v");
    run_ok("produce strays -k k0 -p 5 v");

    run_ok("produce strays --key k0 --tombstone");
    assert!(!live("strays").iter().any(|place| place.starts_with("k0/")));
    let tombstones =
        String::from_iter((1..40).map(|number| format!("{{\"key\":\"k{number}\",\"value\":null}}\n")));
    assert_eq!(run_with(shared(), "produce strays --jsonl", &tombstones).code, 0);
    assert_eq!(live("strays"), BTreeSet::new());
}
