//! `mirror verify` in compacted topics. The scripted source changes its log after the copy was made.

use log_store::{RecordBatch, batch::BatchBuilder};

use super::{scripted::Scripted, site::Node};
use crate::support::{peer::now_ms, wait::eventually};

const COMPACTED: (&str, &str) = ("cleanup.policy", "compact");

fn tombstone(key: &str) -> RecordBatch {
    let mut builder = BatchBuilder::default();
    builder.append(now_ms(), Some(key.as_bytes()), None, &[]);
    builder.build()
}

#[test]
fn only_a_last_value_that_differs_is_a_difference() {
    let source = Scripted::start();
    let mut target = Node::start(&[]);
    let equal = ["superseded", "deleted", "written-later", "uncompacted"];
    let different = ["kept", "missed-tombstone", "missed-value"];
    let mut hidden = Vec::new();
    {
        let mut script = source.script();
        script.topic("superseded").write("a=1").write("a=2");
        script.topic("deleted").write("a=1").append(tombstone("a")).write("b=1");
        script.topic("written-later").write("a=1").write("b=1");
        script.topic("kept").write("a=1").write("b=1");
        script.topic("uncompacted").write("a=1").write("a=2").append(tombstone("c")).write("a=3");
        script.topic("missed-tombstone").write("a=1").append(tombstone("a")).write("b=1");
        script.topic("missed-value").write("a=1").write("a=2").write("b=1");
        for name in equal.into_iter().chain(different) {
            script.topic(name).settings.push(COMPACTED);
        }
        for (name, removed) in [("uncompacted", 0..3), ("missed-tombstone", 1..2), ("missed-value", 1..2)] {
            let batches = &mut script.topic(name).batches;
            hidden.push((name, batches.clone()));
            batches.drain(removed);
        }
    }
    target.mirror(&source);
    for name in equal.into_iter().chain(different) {
        target.wait_for_copy(&source, name, 1);
    }

    target.pause();
    {
        let mut script = source.script();
        for (name, batches) in hidden {
            script.topic(name).batches = batches;
        }
        script.topic("superseded").batches.remove(0);
        script.topic("deleted").batches.drain(..2);
        script.topic("written-later").write("a=2").batches.remove(0);
        script.topic("kept").batches.remove(0);
    }
    target.ok(&format!("mirror verify m {}", equal.join(" ")));
    for name in different {
        let verified = target.run(&format!("mirror verify m {name}"));
        assert_eq!(verified.code, Some(6), "{name}");
        assert!(verified.stderr.contains("is the last value of its key"), "{}", verified.stderr);
    }
}

/// A pass has room for 500,000 keys.
#[test]
#[ignore = ".ci/run long"]
fn more_keys_than_fit_into_memory_are_all_compared() {
    const BATCHES: usize = 52;
    const KEYS_PER_BATCH: usize = 10_000;
    let source = Scripted::start();
    let target = Node::start(&[]);
    source.script().topic("t").settings.push(COMPACTED);
    for first_key in (0..2 * BATCHES).map(|number| number % BATCHES * KEYS_PER_BATCH) {
        let mut builder = BatchBuilder::default();
        for key in first_key..first_key + KEYS_PER_BATCH {
            builder.append(1, Some(&key.to_be_bytes()), Some(b"v"), &[]);
        }
        source.script().topic("t").append(builder.build());
    }
    target.mirror(&source);
    target.wait_for_topic("t", |topic| topic["lag"] == 0);

    source.script().topic("t").batches.drain(..BATCHES);
    let keys = BATCHES * KEYS_PER_BATCH;
    let verified = target.ok("mirror verify m -O json");
    assert!(verified.contains(&format!(r#""equal":{keys}"#)), "{verified}");
    assert!(verified.contains(&format!(r#""compacted":{keys}"#)), "{verified}");

    source.script().topic("t").batches.remove(0);
    assert_eq!(target.run("mirror verify m").code, Some(6));
}

#[test]
#[ignore = ".ci/run long"]
fn compaction_during_writes_is_no_difference() {
    let source = Node::start(&["log.cleaner.backoff.ms=100"]);
    let target = Node::start(&[]);
    source.ok("topic create t -c cleanup.policy=compact -c segment.ms=100 -c min.cleanable.dirty.ratio=0.01");
    source.write("t", "a=0 b=0");
    target.mirror(&source);
    target.wait_for_topic("t", |topic| topic["lag"] == 0);

    std::thread::scope(|scope| {
        let site = (*source).clone();
        let writer = scope.spawn(move || {
            for number in 0..300 {
                site.write("t", &format!("k{}={number}", number % 7));
                site.produce("t", 0, &tombstone(&format!("k{}", number % 11)));
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
        });
        while !writer.is_finished() {
            target.ok("mirror verify m");
        }
    });
    eventually("the source has compacted", || {
        !target.ok("mirror verify m -O json").contains(r#""compacted":0"#)
    });
}
