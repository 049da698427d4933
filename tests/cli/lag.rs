//! Lag counts what a group would receive, and neither a loss nor a missing commit passes for having caught up.

use serde_json::{Value, json};

use super::{Broker, rows, run, run_ok, run_with, shared, topic};
use crate::{
    conformance::{requests::create, transactions::Transactional},
    mirrors::site::Site,
    support::{broker::http_get, http::ok, wait::eventually, wire::Wire},
};

fn column(group: &str, field: &str) -> Value {
    rows(&run_ok(&format!("group lag {group} -O json"))).iter().map(|row| row[field].clone()).collect()
}

fn status(group: &str) -> Value {
    rows(&run_ok(&format!("group describe {group} -O json")))[0]["progress"]["status"].clone()
}

#[test]
fn markers_and_aborted_records_are_not_lag() {
    let mut wire = Wire::open(shared());
    let id = create(&mut wire, "lag-marked", 1, &[]);
    let mut producer = Transactional::begin(&mut wire, "lag-marked");
    for commits in [true, true, false] {
        for value in ["a", "b", "c"] {
            assert_eq!(producer.produce(&mut wire, 12, ("lag-marked", id), value), 0);
        }
        assert_eq!(producer.end(&mut wire, 5, commits), 0);
        producer.ended(&mut wire);
    }

    run_ok("group seek lag-marked --topics lag-marked --to 1 --create");
    eventually("the last transaction has ended", || column("lag-marked", "lag") == json!([5]));
    assert_eq!(column("lag-marked", "log_end"), json!([12]));
    let preview = run_ok("topic trim lag-marked --before end --dry-run").stderr;
    assert!(preview.contains("up to 12 records") && preview.contains("'lag-marked' (5)"), "{preview}");

    // The offset after the last committed record.
    run_ok("group seek lag-marked --topics lag-marked --to 7 --yes");
    run_ok("group lag lag-marked --max 0");
    assert_eq!(status("lag-marked"), "caught_up");

    // An open transaction may yet be aborted.
    assert_eq!(producer.produce(&mut wire, 12, ("lag-marked", id), "d"), 0);
    let table = run_ok("group lag lag-marked").stdout;
    assert!(table.contains("up to 1"), "{table}");
    let preview = run_ok("topic trim lag-marked --before 12 --dry-run").stderr;
    assert!(preview.contains("up to 12 records"), "{preview}");
    assert_eq!(producer.end(&mut wire, 5, false), 0);
}

/// A commit after the deletion leaves the coordinator without an earlier measurement, as a restart does.
#[test]
fn an_unexamined_gap_is_a_loss_only_if_markers_cannot_explain_it() {
    let site = Site::at(shared());
    let mut wire = Wire::open(shared());
    let id = create(&mut wire, "lag-quiet", 1, &[]);
    let mut producer = Transactional::begin(&mut wire, "lag-quiet");
    assert_eq!(producer.produce(&mut wire, 12, ("lag-quiet", id), "a"), 0);
    assert_eq!(producer.end(&mut wire, 5, true), 0);
    producer.ended(&mut wire);
    eventually("the marker is written", || {
        run("topic trim lag-quiet --before 2 --yes").code == 0 && {
            site.commit("lag-quiet", "lag-quiet", 1);
            column("lag-quiet", "possibly_lost") == json!([1])
        }
    });
    assert_eq!(column("lag-quiet", "lost"), json!([0]));
    assert_eq!(status("lag-quiet"), "possibly_lost");
    let checked = run("group lag lag-quiet --max 0");
    assert!(checked.code == 6 && checked.stdout.contains("possibly 1"), "{checked:?}");

    // Other topics have transactions, but this one has never had any.
    create(&mut wire, "lag-single", 1, &[]);
    run_ok("produce lag-single only");
    run_ok("topic trim lag-single --before 1 --yes");
    site.commit("lag-single", "lag-single", 0);
    assert_eq!(column("lag-single", "lost"), json!([1]));
    assert_eq!(status("lag-single"), "lost_records");

    create(&mut wire, "lag-plain", 1, &[]);
    assert_eq!(run_with(shared(), "produce lag-plain", "a\nb\nc\n").code, 0);
    run_ok("topic trim lag-plain --before 3 --yes");
    site.commit("lag-plain", "lag-plain", 1);
    assert_eq!(column("lag-plain", "lost_upper_bound"), json!([true]));
    let checked = run("group lag lag-plain --max 100");
    assert!(checked.code == 6 && checked.stderr.contains("has lost up to 2 records"), "{checked:?}");
}

#[test]
fn offsets_compacted_under_an_earlier_policy_are_not_lag() {
    let broker = Broker::ephemeral_with(&["--set=log.cleaner.backoff.ms=50"]);
    let site = Site::at(&broker.bootstrap);
    let produce =
        |lines: &str| assert_eq!(run_with(&broker.bootstrap, "produce prices --key a", lines).code, 0);
    let stored = || site.ok("consume prices -o start -e -f %o,").matches(',').count();

    site.ok(
        "topic create prices -p 1 -c cleanup.policy=compact -c segment.ms=50 -c min.cleanable.dirty.ratio=0",
    );
    produce(&"x\n".repeat(200));
    eventually("the log is compacted", || {
        // An append rolls the active segment once that is old enough.
        produce("x\n");
        stored() < 200
    });

    site.ok("topic config set prices cleanup.policy=delete --yes");
    site.commit("pricing", "prices", 0);
    eventually("the lag is what a consumer gets", || {
        let mut printed: Value = serde_json::from_str(&site.ok("group lag pricing -O json")).expect("JSON");
        printed["data"][0]["lag"].take() == stored()
    });
}

#[test]
fn the_list_and_the_metrics_count_a_long_backlog_and_mark_a_bound() {
    let broker = Broker::ephemeral();
    let site = Site::at(&broker.bootstrap);
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "orders", 1, &[]);
    let listed = || {
        let list = ok(&broker.http, "GET /v1/stats/groups", Value::Null);
        let groups = list["groups"].as_array().expect("groups");
        groups
            .iter()
            .map(|group| json!([group["name"], group["lag"], group["upper_bound"]]))
            .collect::<Value>()
    };

    assert_eq!(run_with(&broker.bootstrap, "produce orders", &"x\n".repeat(12_000)).code, 0);
    let mut producer = Transactional::begin(&mut wire, "orders");
    assert_eq!(producer.produce(&mut wire, 12, ("orders", id), "a"), 0);
    site.commit("alluvium-copy.orders", "orders", 0);
    site.commit("billing", "orders", 0);
    eventually("the open transaction is a bound", || listed() == json!([["billing", 12_001, true]]));
    let metrics = http_get(&broker.admin, "/metrics");
    assert!(metrics.contains("_upper_bound_partitions{group=\"billing\"} 1"), "{metrics}");

    assert_eq!(producer.end(&mut wire, 5, false), 0);
    eventually("the backlog is counted", || listed() == json!([["billing", 12_000, false]]));
}

#[test]
fn a_partition_without_a_commit_has_an_unknown_lag() {
    topic("lag-halved", 6);
    assert_eq!(run_with(shared(), "group seek lag-halved --to-file - --create", "lag-halved 0 3\n").code, 0);

    assert_eq!(column("lag-halved", "committed"), json!([3, null]));
    assert_eq!(column("lag-halved", "lag"), json!([0, null]));
    assert_eq!(status("lag-halved"), "unknown");

    let checked = run("group lag lag-halved --max 100");
    assert!(checked.code == 6 && checked.stderr.contains("has not committed in 1 partition"), "{checked:?}");
}

#[test]
fn lost_records_are_announced_counted_and_remembered() {
    let broker = Broker::ephemeral();
    let run = |line: &str| run_with(&broker.bootstrap, line, "");
    let run_ok = |line: &str| {
        let ran = run(line);
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran
    };
    let metric = |name: &str| {
        let series = format!("alluvium_consumer_group_{name}{{group=\"billing\"}} ");
        let text = http_get(&broker.admin, "/metrics");
        text.lines().find_map(|line| line.strip_prefix(&series)?.parse::<i64>().ok())
    };
    let total = || ok(&broker.http, "GET /v1/groups/billing/lag", Value::Null)["total"].take();

    run_ok("topic create orders --partitions 1 -c retention.ms=3600000");
    assert_eq!(run_with(&broker.bootstrap, "produce orders", &"x\n".repeat(30)).code, 0);
    run_ok("group seek billing --topics orders --to 3 --create");
    assert!(total()["expires_at_ms"].is_i64(), "{}", total());
    assert!((3000..=3600).contains(&metric("expiry_seconds").expect("an expiry")));
    assert!(run_ok("group describe billing").stderr.contains("its oldest unread record expires in "));

    run_ok("topic trim orders --before 23 --yes");
    let row = rows(&run_ok("group lag billing -O json")).remove(0);
    assert_eq!(json!([row["lag"], row["lost"]]), json!([7, 20]));

    run_ok("consume orders -g billing -e");
    assert_eq!(json!([total()["lag"], total()["lost"], total()["expires_at_ms"]]), json!([0, 20, null]));
    assert_eq!((metric("lost_records"), metric("expiry_seconds")), (Some(20), None));

    let described = run_ok("group describe billing");
    assert!(described.stdout.contains("LOST"), "{described:?}");
    assert!(described.stderr.contains("has lost 20 records") && !described.stderr.contains("caught up"));
    assert_eq!(run("group lag billing --max 100").code, 6);
}
