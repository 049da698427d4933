//! Commands for which operators would otherwise need Kafka's tools: broker settings, replication factors and transactions.

use std::io::Write;

use serde_json::{Value, json};

use super::{Broker, CliOutput, Running, document, rows, run_with, topic_at};
use crate::support::{
    cluster::{Cluster, StopMode},
    wait::eventually,
};

/// Runs a command, asserts that it succeeds, and returns the named fields of each row.
#[track_caller]
fn fields(broker: &str, line: &str, names: &[&str]) -> Value {
    let ran = run_with(broker, &format!("{line} -O json"), "");
    assert_eq!(ran.code, 0, "{line}: {ran:?}");
    rows(&ran).iter().map(|row| names.iter().map(|name| row[name].clone()).collect::<Value>()).collect()
}

#[track_caller]
fn assert_fails(ran: &CliOutput, code: i32, words: &str) {
    assert!(ran.code == code && ran.stderr.contains(words), "{ran:?}");
}

#[test]
fn broker_settings_change_at_run_time() {
    let broker = Broker::ephemeral();
    let (at, key) = (&*broker.bootstrap, "replica.absence.max.ms");
    let get = || fields(at, &format!("cluster config get {key}"), &["value", "source"]);
    let change = |line: &str| fields(at, &format!("cluster config {line}"), &["current", "new"]);
    assert_eq!(change(&format!("set {key}=5000 --dry-run")), json!([["900000", "5000"]]));
    assert_eq!(get(), json!([["900000", "default"]]));
    change(&format!("set {key}=5000"));
    assert_eq!(get(), json!([["5000", "cluster"]]));
    change(&format!("set {key}=6000 --node 1"));
    assert_eq!(change(&format!("set {key}=7000")), json!([["6000", "6000"]]), "its own value wins");
    assert_eq!(get(), json!([["6000", "node"]]));
    assert_eq!(change(&format!("unset {key} --node 1")), json!([["6000", "7000"]]));
    assert_eq!(change(&format!("unset {key}")), json!([["7000", "900000"]]));
    for (line, code, words) in [
        ("set replica.absence.max.mx=1", 2, "did you mean 'replica.absence.max.ms'"),
        ("get nothing", 2, "no setting 'nothing'"),
        ("set replica.absence.max.ms", 2, "KEY=VALUE"),
        ("set replica.absence.max.ms=1000 log.check.interval.ms=soon", 1, "soon"),
        ("set replica.absence.max.ms=1000 node.threads=3", 1, "node.threads"),
        ("set replica.absence.max.ms=1000 --node 7", 1, "7"),
    ] {
        assert_fails(&run_with(at, &format!("cluster config {line}"), ""), code, words);
    }
    assert_eq!(get(), json!([["900000", "default"]]));
    let has_static =
        |line| fields(at, line, &["name"]).as_array().expect("rows").contains(&json!(["node.threads"]));
    assert!(!has_static("cluster config get") && has_static("cluster config get --all"));
}

#[test]
fn an_aborted_transaction_holds_back_no_consumer() {
    let broker = Broker::ephemeral();
    let at = &*broker.bootstrap;
    assert_eq!(fields(at, "transaction list", &["state"]), json!([]));
    assert_fails(&run_with(at, "transaction describe nobody", ""), 3, "nobody");
    assert_eq!(fields(at, "topic list --internal", &["name"]), json!([]), "the query creates nothing");
    fields(at, "topic create ledger -p 1", &[]);
    let mut stuck = Running::start(at, "produce ledger --tx=stuck");
    writeln!(stuck.stdin.as_ref().expect("a pipe"), "lost").expect("a record");
    eventually("the record is written", || fields(at, "topic offsets ledger", &["records"]) == json!([[1]]));
    fields(at, "produce ledger kept --tx=done", &[]);
    let list = |line: &str| fields(at, &format!("transaction list {line}"), &["transactional_id", "state"]);
    eventually("the commit completes", || {
        list("") == json!([["done", "CompleteCommit"], ["stuck", "Ongoing"]])
    });
    assert_eq!(
        (list("--unfinished"), list("st*")),
        (json!([["stuck", "Ongoing"]]), json!([["stuck", "Ongoing"]]))
    );
    let described = fields(at, "transaction describe stuck done", &["partitions", "open_ms"]);
    assert_eq!((&described[0], &described[1][0]), (&json!([[], null]), &json!(["ledger-0"])));
    assert!(described[1][1].is_u64(), "{described}");
    assert_fails(&run_with(at, "transaction describe nobody", ""), 3, "nobody");
    assert_fails(&run_with(at, "transaction abort stuck", ""), 2, "--yes");
    let abort = |flag: &str| fields(at, &format!("transaction abort done stuck {flag}"), &["result"]);
    assert_eq!(abort("--dry-run"), json!([["not ongoing"], ["would be aborted"]]));
    assert_eq!(abort("--yes"), json!([["not ongoing"], ["aborted"]]));
    assert_eq!(abort("--yes"), json!([["not ongoing"], ["not ongoing"]]));
    assert_eq!(
        run_with(at, "consume ledger -o start -e -f%v, --isolation read_committed", "").stdout,
        "kept,"
    );
    stuck.stdin = None;
    assert_eq!(stuck.end().code, 1, "the producer is fenced");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_topic_changes_its_replication_factor() {
    let mut cluster = Cluster::start(&mut Vec::new);
    let at = &*cluster.bootstrap[0].clone();
    topic_at(at, "orders", 100);
    let set = |flags: &str| run_with(at, &format!("topic set-replication orders {flags}"), "");
    let replicas = || fields(at, "topic list orders", &["replicas"])[0][0].clone();
    assert_fails(&set("-r 4"), 1, "fewer than 4 brokers");
    assert_fails(&set("-r 1"), 2, "--yes");
    assert_fails(&set("-r 2 --dry-run"), 0, "two replicas tolerate no failure");
    assert_fails(&run_with(at, "topic create pair -r 2", ""), 0, "two replicas tolerate no failure");
    assert_eq!(replicas(), 3);
    assert_eq!((set("-r 1 --yes --wait").code, replicas()), (0, json!(1)));
    // An interrupted command can be repeated.
    fields(at, "cluster balance pause", &[]);
    for _ in 0..2 {
        assert_eq!(document(&set("-r 3 -O json"))["data"][1]["result"], "reassigning");
    }
    assert_fails(&set("-r 2 --yes"), 1, "is being reassigned");
    fields(at, "cluster balance on", &[]);
    assert_eq!((set("-r 3 --wait").code, replicas()), (0, json!(3)));
    assert_eq!(
        fields(at, "topic set-replication orders -r 3", &["result"]),
        json!([["unchanged"], ["unchanged"]])
    );
    cluster.end(0, StopMode::Killed);
    eventually("the other nodes have all records", || {
        run_with(&cluster.bootstrap[1], "consume orders -o start -e -f%v\\n", "").stdout.lines().count()
            == 100
    });
}
