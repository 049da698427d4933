//! `topic erase` on one node: what it selects, what it refuses, and the state that follows the records.
//! `tiering::erasure` has three nodes and a bucket.

pub(crate) mod traces;

use std::fs;

use serde_json::{Value, json};

use self::traces::{assert_no_trace, marked_files};
use crate::{
    manual,
    mirrors::site::{Node, Site},
    support::{
        cluster::copy,
        home::Home,
        http::{each, ok, send_json},
        peer,
        toolchain::{self, run_checked},
        wait::eventually,
    },
};

/// Writes a record for each `KEY=VALUE`, which are separated by spaces.
#[track_caller]
pub(crate) fn produce(site: &Site, arguments: &str, records: &str) {
    run_checked(
        &mut site.command(&format!("produce {arguments} -f %k=%v\\n")),
        &(records.replace(' ', "\n") + "\n"),
    );
}

fn listing(site: &Site, topic: &str) -> String {
    site.ok(&format!("consume {topic} -o start -e -f %o:%k=%v,"))
}

#[track_caller]
fn assert_fails(site: &Site, line: &str, code: i32, words: &str) {
    let ran = site.run(line);
    assert!(ran.code == Some(code) && ran.stderr.contains(words), "{line}: {:?} {}", ran.code, ran.stderr);
}

#[test]
fn a_key_is_erased_from_every_file_and_the_other_records_keep_their_offsets() {
    let mut node = Node::start(&[]);
    node.ok("topic create orders payments -p 1");
    produce(&node, "orders -z zstd", "a=1 MARKED=2 MARKED-too=3 b=4");
    produce(&node, "payments", "MARKED=1 c=2");
    fs::write(node.folder.path().join("keys.txt"), "\u{feff}MARKED\r\nMARKED-too\r\n").unwrap();
    let erase = format!("topic erase orders pay* --keys {}", node.folder.path().join("keys.txt").display());

    assert_fails(&node, &erase, 2, "--yes");
    assert!(node.ok(&format!("{erase} --dry-run -O csv")).contains("orders,2,would be erased"));
    let before = marked_files(&node.data);
    assert!(
        ["wal", "orders-0"].iter().all(|it| before.iter().any(|path| path.starts_with(node.data.join(it))))
    );

    node.ok(&format!("{erase} --yes --wait"));
    assert_no_trace(&node.data);
    assert!(node.broker.log().contains("records_erased") && !node.broker.log().contains("MARKED"));
    node.restart();
    assert_eq!(listing(&node, "orders"), "0:a=1,3:b=4,");
    assert_eq!(listing(&node, "payments"), "1:c=2,");
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_examples_of_the_guide_work() {
    let node = Node::start(&[]);
    node.ok("topic create orders payments events-1 -p 1");
    produce(&node, "orders", r#"cus-42={} a={"customer":{"id":42}} b={}"#);
    produce(&node, "events-1", "cus-7=kept");

    let home = Home::new();
    home.write("requests.txt", "cus-7\n", 0o600);
    let examples = manual::blocks(&manual::page("guides/erase.md")).remove(0).code;
    let confirming = format!("alluvium() {{ command alluvium \"$@\" --yes -B {}; }}", node.bootstrap());
    home.run(&format!("set -e\n{confirming}\n{examples}")).exits(0).says("would be erased");
    assert_eq!(
        (listing(&node, "orders"), listing(&node, "events-1")),
        ("2:b={},".into(), "0:cus-7=kept,".into())
    );
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_incomplete_search_or_a_protected_topic_erases_nothing() {
    let node = Node::start(&[]);
    node.ok("topic create t -p 1");
    ok(
        &node.urls[0],
        "POST /subjects/t-value/versions",
        json!({"schema": r#"{"type":"record","name":"R","fields":[{"name":"id","type":"int"}]}"#}),
    );
    node.ok(r#"produce t {"id":42} {"id":7} --schema latest"#);
    let unknown_schema = json!([{"value": {"base64": "AAAAAGNU"}}]);
    ok(&node.urls[0], "POST /v1/topics/t/records", unknown_schema);
    let offsets = || node.ok("consume t -o start -e -f %o,");

    assert_fails(&node, "topic erase t --where id=42 --yes", 1, "nothing was erased");
    assert_fails(&node, "topic erase t --where idd=42 --yes", 2, "idd");
    assert_fails(&node, "topic erase _schemas --key k --yes", 5, "the broker's own state");
    node.ok("topic config set t deletion.protection=true");
    assert!(!node.run("topic erase t --where id=42 --keep-undecided --yes").success);
    assert_eq!(offsets(), "0,1,2,");

    node.ok("topic config set t deletion.protection=false --yes");
    node.ok("topic erase t --where id=42 --keep-undecided --yes");
    assert_eq!(offsets(), "1,2,", "hidden at once");
}

#[test]
#[ignore = ".ci/run cluster"]
fn erasing_needs_the_permissions_to_read_and_to_delete() {
    let node =
        Node::start(&["authorizer.class.name=StandardAuthorizer", "allow.everyone.if.no.acl.found=true"]);
    for (topic, operation) in [("readable", "read"), ("deletable", "delete")] {
        node.ok(&format!("topic create {topic} -p 1"));
        node.ok(&format!("acl create ANONYMOUS {operation} topic:{topic}"));
        assert_fails(&node, &format!("topic erase {topic} --key k --yes"), 5, "READ and DELETE");
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn no_earlier_value_returns_in_a_compacted_topic_or_a_key_index() {
    let node = Node::start(&[]);
    node.ok("topic create table -p 1 -c cleanup.policy=compact");
    produce(&node, "table", r#"ann={"owner":"MARKED"} bob={"owner":"b"} ann={"owner":"MARKED","n":2}"#);
    node.ok("topic erase table --where n=2 --yes --wait");
    assert_eq!(listing(&node, "table"), r#"1:bob={"owner":"b"},"#);

    node.ok("topic create owners -p 1 -c cleanup.policy=compact");
    produce(&node, "owners", r#"a={"id":"042"} b={"id":"42"}"#);
    let aborted = "{\"key\":\"a\",\"value\":{\"id\":42,\"name\":\"MARKED\"}}\ninvalid\n";
    assert!(!toolchain::run(&mut node.command("produce owners --jsonl --tx"), aborted).success);
    node.wait_until_stable("owners");
    node.ok("topic erase owners --where id=42 --yes --wait");
    assert_eq!(listing(&node, "owners"), r#"0:a={"id":"042"},"#, "an aborted record has replaced no value");

    node.ok("topic create accounts -p 1 -c key.index.enable=true");
    produce(&node, "accounts", "MARKED=100 bob=5 MARKED=-30");
    let of = |key: &str| {
        each(
            &ok(&node.urls[0], &format!("GET /v1/topics/accounts/records?key={key}"), Value::Null)["records"],
            "value",
        )
    };
    assert_eq!(of("MARKED"), json!(["100", "-30"]));
    node.ok("topic erase accounts --key MARKED --yes --wait");
    assert_eq!((of("MARKED"), of("bob")), (json!([]), json!(["5"])));
    assert_no_trace(&node.data);
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_erased_job_is_unknown_and_is_not_run() {
    let node = Node::start(&[]);
    node.ok("queue create reports --jobs --partitions 1");
    node.ok(r#"job submit reports {"who":"MARKED"} --id done"#);
    node.ok("work reports --exit -- cat");
    node.ok(r#"job submit reports {"who":"MARKED"} --id waiting"#);
    node.ok(r#"job submit reports {"who":"bob"} --id other"#);

    node.ok("topic erase reports --where who=MARKED --yes --wait");
    assert_no_trace(&node.data);
    for id in ["done", "waiting"] {
        assert_eq!(
            send_json(&node.urls[0], &format!("GET /v1/jobs/reports/{id}"), Value::Null).0,
            404,
            "{id}"
        );
    }
    node.ok("work reports --exit -- cat");
    let counts = || ok(&node.urls[0], "GET /v1/jobs/reports", Value::Null)["counts"].take();
    eventually("only the other job counts", || {
        counts() == json!({"pending": 0, "running": 0, "completed": 1, "failed": 0, "cancelled": 0})
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_queue_skips_erased_records_and_its_dead_letters_are_named() {
    let node = Node::start(&[]);
    node.ok("queue create tasks --partitions 1");
    produce(&node, "tasks", "MARKED=rejected MARKED=waiting bob=kept");
    node.ok("consume tasks --share-group tasks -n 1 --reject");
    node.ok("consume tasks.dead -o start -n 1");

    let erased = toolchain::run(&mut node.command("topic erase tasks --key MARKED --yes --wait"), "");
    assert!(erased.success && erased.stderr.contains("tasks.dead"), "{}", erased.stderr);
    assert_eq!(node.ok("consume tasks --share-group tasks -n 1 --ack -f %v"), "kept");
    node.ok("topic erase tasks.dead --key MARKED --yes --wait");
    assert_no_trace(&node.data);
}

#[test]
#[ignore = ".ci/run cluster"]
fn files_that_were_set_aside_are_erased_too() {
    let mut node = Node::start(&[]);
    node.ok("topic create t -p 2");
    produce(&node, "t -z lz4 -p 0", "a=1 MARKED=2");
    node.broker.terminate();
    node.broker.wait();
    let aside = node.data.join("unclaimed/t-0.1");
    fs::create_dir_all(node.data.join("unclaimed")).unwrap();
    copy(&node.data.join("t-0"), &aside);
    node.restart();
    assert!(!marked_files(&aside).is_empty());

    // What a repair has kept cannot be read reliably, so the erasure waits for its deletion.
    // The same holds for records that the log lacks, because no search has seen them.
    let kept = ["damaged/1/t-0.log", "wal/0.wal.damaged", "unclaimed/segments/t-1/00000000000000000099.log"];
    let kept = kept.map(|name| node.data.join(name));
    let mut lost = crate::mirrors::batch("MARKED");
    lost.set_base_offset(99);
    for file in &kept {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, lost.to_bytes()).unwrap();
    }
    node.ok("topic erase t --key MARKED --yes");
    for (file, named) in kept.iter().zip(["damaged/1", "0.wal.damaged", "99.log"]) {
        let status = || ok(&node.urls[0], "GET /v1/topics/t/erasure", Value::Null).to_string();
        eventually("the erasure names the file", || status().contains(named));
        fs::remove_file(file).unwrap();
    }
    node.ok("topic erase t --wait");
    assert_no_trace(&node.data);
}

/// The mirror knows of no erasure, but has the empty batches on which kafka-go panics. It sends Fetch v10.
#[test]
#[ignore = ".ci/run cluster"]
fn a_mirror_of_an_erased_topic_gives_kafka_go_no_empty_batch() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create orders -p 1");
    for records in ["MARKED=1", "MARKED=2", "a=3"] {
        produce(&source, "orders", records);
    }
    source.ok("topic erase orders --key MARKED --yes --wait");
    target.mirror(&source);
    target.wait_for_copy(&source, "orders", 1);
    target.fail_over();

    let mut connection = target.connect("orders", 0).expect("a connection");
    let response = connection.call(&peer::fetch_request("orders", 0, 0, 0), 10).expect("a response");
    let batches = response.responses[0].partitions[0].records.clone().expect("records");
    let first = log_store::BatchHeader::parse(&batches).expect("a batch");
    assert_eq!((first.base_offset, first.record_count), (2, 1));
}
