//! Seeks in some of a topic's partitions, and skips.

use serde_json::json;

use crate::{
    mirrors::site::Site,
    support::{
        broker::Broker,
        http::{ok, send_json},
        toolchain,
        wait::eventually,
    },
};

#[test]
fn a_seek_moves_only_the_partitions_that_it_names() {
    let broker = Broker::ephemeral_with(&["--set=offsets.topic.num.partitions=1"]);
    let site = Site::at(&broker.bootstrap);
    site.ok("topic create t -p 3");
    for partition in 0..3 {
        site.ok(&format!("produce t -p {partition} a b c d"));
    }
    site.ok("group seek g --topics t --to start --create");
    let offsets = || site.ok("group export g");

    site.ok("group seek g --to +1 --partitions 1");
    assert_eq!(offsets(), "t 0 0\nt 1 1\nt 2 0\n");
    site.ok("group seek g --to +1 --topics t:0,1");
    assert_eq!(offsets(), "t 0 1\nt 1 2\nt 2 0\n");
    assert!(toolchain::run(&mut site.command("group seek g --to-file -"), "t 2 3\n").success);
    assert_eq!(offsets(), "t 0 1\nt 1 2\nt 2 3\n");

    for (wrong, code) in [("--partitions 1,7", 3), ("--topics t:7", 3), ("--topics t:x", 2)] {
        assert_eq!(site.run(&format!("group seek g --to +1 {wrong}")).code, Some(code), "{wrong}");
    }
    assert_eq!(offsets(), "t 0 1\nt 1 2\nt 2 3\n");

    site.ok("group seek partly --topics t:0 --to end --create");
    let preview = site.run("group seek partly --topics t --to end --dry-run").stderr;
    assert!(
        preview.contains("no committed offset in t-1, t-2: it may not have read the 8 records"),
        "{preview}"
    );
    assert!(!preview.contains("skips"), "{preview}");

    site.ok("queue seek q t --to start --create");
    site.ok("queue seek q t --to end --partitions 2");
    let described = site.ok("queue describe q -O csv");
    assert_eq!(described.lines().skip(1).collect::<Vec<_>>(), ["t,0,0,4", "t,1,0,4", "t,2,4,0"]);
}

#[test]
fn a_seek_counts_the_records_that_the_group_would_get() {
    let broker = Broker::ephemeral_with(&[
        "--set=offsets.topic.num.partitions=1",
        "--set=transaction.state.log.num.partitions=1",
    ]);
    let site = Site::at(&broker.bootstrap);
    site.ok("topic create t -p 1");

    // The records are at offsets 0, 2, 4 and 6, and a marker follows each.
    let mut producer = site.producer("till");
    for (value, commits) in [("one", true), ("aborted", false), ("poison", true), ("two", true)] {
        eventually("the previous transaction has ended", || site.write_in(&mut producer, "t", value) == 0);
        site.end(&producer, commits);
        site.wait_until_stable("t");
    }
    site.ok("group seek g --topics t --to 1 --create");

    let preview = ok(&broker.http, "POST /v1/groups/g/seek/preview", json!({"topic": "t", "by": 1}));
    let jump = &preview["partitions"][0];
    assert_eq!(json!([jump["next"]["value"], jump["to"], jump["skipped"]]), json!(["poison", 5, 1]));

    let shown = site.run("group seek g --to +1").stderr;
    for part in ["t-0 has offset 4", "value poison", "skips 1 record."] {
        assert!(shown.contains(part), "{shown}");
    }
    assert_eq!(site.ok("group export g"), "t 0 5\n");

    assert!(site.run("group seek g --to +5").stderr.contains("skips 1 record."));
    assert!(site.run("group seek g --to +1").stderr.contains("t-0 has no record to skip"));
    assert_eq!(site.ok("group export g"), "t 0 7\n");

    let figures = |flags: &str| {
        let table = site.ok(&format!("group seek g {flags} --dry-run -O csv"));
        table.lines().nth(1).expect("a row").to_owned()
    };
    assert_eq!(figures("--to -1"), "t,0,7,6,1,0");
    assert_eq!(figures("--to -2"), "t,0,7,4,2,0");
    assert_eq!(figures("--to start"), "t,0,7,0,3,0");
    assert_eq!(figures("--to end"), "t,0,7,8,0,0");

    let outcome =
        |to: &str| ok(&broker.http, "POST /v1/groups/g/seek/preview", json!({"to": to}))["outcome"].clone();
    assert_eq!(outcome("start"), "replays 3 records");
    for (request, body, reason) in [
        ("POST /v1/groups/g/seek", json!({"to": "+1"}), "use 'by'"),
        ("POST /v1/groups/g/seek", json!({"to": "-1"}), "use 'by'"),
        ("POST /v1/topics/t/trim", json!({"before": "@2200-01-01"}), "is in the future"),
    ] {
        let (status, refusal) = send_json(&broker.http, request, body);
        assert!(status == 400 && refusal.to_string().contains(reason), "{request}: {refusal}");
    }

    eventually("the previous transaction has ended", || site.write_in(&mut producer, "t", "open") == 0);
    assert_eq!(outcome("end"), "skips up to 1 record");
    assert!(site.ok("group seek g --to end --dry-run").contains("up to 1"));

    let held = site.run("group seek g --to +1");
    assert!(held.code == Some(1) && held.stderr.contains("an open transaction"), "{}", held.stderr);
    assert_eq!(site.ok("group export g"), "t 0 7\n");
}
