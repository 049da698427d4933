//! Sizes, rates, lag, history and events: on one broker, under ACLs, and through the failure of a node.

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{PASSWORD, base_of, call_as, get, items, produce, run, start, start_secured, with_http};
use crate::support::{
    cluster::{Cluster, StopMode},
    http::{each, ok, send, send_json},
    wait::eventually,
};

/// The number of records that a series of rates adds up to.
fn total(history: &Value, rates: &Value) -> f64 {
    items(rates).iter().filter_map(Value::as_f64).sum::<f64>() * history["step_ms"].as_f64().expect("a step")
        / 1e3
}

/// A rate is a count divided by the measured interval, which differs from the nominal one on a busy machine, and in a
/// node's first sample.
fn is_near(found: f64, expected: f64) -> bool {
    (expected * 0.6..expected * 1.6).contains(&found)
}

fn wait_for_first_samples(base: &str) {
    eventually("there are samples", || {
        items(&get(base, "history")["total"]["records_in"]).iter().any(Value::is_number)
    });
}

#[test]
fn traffic_sizes_and_lag_are_reported_with_their_history() {
    let broker = start(&[]);
    let base = &broker.http;
    wait_for_first_samples(base);
    run(&broker.bootstrap, "topic create orders -p 2 --config retention.ms=3600000", "");
    run(&broker.bootstrap, "topic create idle", "");
    produce(base, "orders", (0..1000).map(|n| json!({"partition": 0, "value": n})));
    run(&broker.bootstrap, "consume orders -g billing -o start -n 400", "");
    let receipts = each(
        &ok(base, "POST /v1/queues/work/receive?topic=orders&limit=10&wait=20", Value::Null)["records"],
        "receipt",
    );
    ok(base, "POST /v1/queues/work/ack", json!({"receipts": receipts}));

    eventually("the lag is sampled", || {
        each(&get(base, "stats/groups?sort=lag")["groups"], "lag") == json!([600, 990])
    });
    assert_eq!(each(&get(base, "stats/groups?queues=true&topic=orders")["groups"], "name"), json!(["work"]));
    assert_eq!(get(base, "stats/groups?topic=idle")["total"], 0);
    let topics = get(base, "stats/topics?sort=records&descending=true&limit=1");
    let orders = &topics["topics"][0];
    assert_eq!(
        json!([topics["total"], orders["name"], orders["records"], orders["retention_ms"]]),
        json!([3, "orders", 1000, 3_600_000])
    );
    assert_eq!(each(&get(base, "stats/topics/orders")["partitions"], "bytes"), json!([orders["bytes"], 0]));
    assert_eq!(
        each(&get(base, "stats/topics?internal=true&filter=OFFSETS")["topics"], "name"),
        json!(["__consumer_offsets"])
    );

    eventually("the history has the traffic and the lag", || {
        let history = get(base, "history?group=billing");
        is_near(total(&history, &history["total"]["records_in"]), 1000.0)
            && history["topics"][0]["name"] == "orders"
            && total(&history, &history["topics"][0]["records_out"]) >= 300.0
            && items(&history["groups"][0]["lag"]).contains(&json!(600))
    });
    let hour = get(base, "history?window=1h");
    assert_eq!(
        (&hour["step_ms"], &hour["total"]["records_in"][0]),
        (&json!(20_000), &Value::Null),
        "no data is a gap, not zero"
    );
    eventually("the rebalance is listed", || {
        get(base, "events?group=billing")["events"].to_string().contains("joined")
    });
    assert_eq!(send_json(base, "GET /v1/history?window=2h", Value::Null).0, 400);

    let preview = ok(
        base,
        "POST /v1/groups/billing/seek/preview",
        json!({"topic": "orders", "to": "100", "partition": 0}),
    );
    assert!(preview["topic_id"].is_string(), "{preview}");
    let jump = json!({"topic": "orders", "partition": 0, "from": 400, "to": 100, "replayed": 300, "skipped": 0, "next": null});
    assert_eq!(
        json!([preview["to"], preview["members"], preview["partitions"], preview["outcome"]]),
        json!(["0:100", 0, [jump], "replays 300 records"])
    );
    assert_eq!(get(base, "groups/billing")["partitions"][0]["offset"], 400, "a preview changes nothing");
}

#[test]
fn a_user_sees_only_what_its_acls_allow() {
    let broker = start_secured(&[]);
    let at = &broker.bootstrap;
    run(at, "user create ann", PASSWORD);
    run(at, "topic create mine secret", "");
    for (topic, group) in [("mine", "my-group"), ("secret", "secret-group"), ("secret", "my-group")] {
        run(at, &format!("produce {topic}"), &"x\n".repeat(if topic == "mine" { 10 } else { 5000 }));
        run(at, &format!("consume {topic} -g {group} -o start -n 1"), "");
    }
    run(at, "acl create ann describe topic:mine group:my-group", "");
    let read = |user, path: &str| call_as(&broker, user, &format!("GET /v1/{path}"), Value::Null);
    let paths =
        ["stats/topics?internal=true", "stats/groups", "stats/cluster?partitions=100", "history", "events"];
    eventually("the super user sees everything", || {
        paths.iter().all(|path| read("admin", path).1.to_string().contains("secret"))
            && read("admin", "stats/groups?topic=secret").1["total"] == 2
    });
    for path in paths {
        let (status, seen) = read("ann", path);
        assert!(
            status == 200 && !seen.to_string().contains("secret") && !seen.to_string().contains("__consumer"),
            "{path}: {seen}"
        );
    }
    assert_eq!(
        each(&read("ann", "stats/groups").1["groups"], "lag"),
        json!([9]),
        "the lag covers only visible topics"
    );
    let history = read("ann", "history").1;
    assert!(
        total(&history, &history["total"]["records_in"]) < 1000.0 && history["produce_p99_ms"] == json!([]),
        "{history}"
    );
    assert!(
        items(&history["groups"]).iter().flat_map(|it| items(&it["lag"])).all(|it| it.as_i64() < Some(10))
    );
    let own = &read("ann", "stats/cluster").1["brokers"][0];
    assert_eq!(json!([own["replicas"], own["disk_free_bytes"], own["rates"]]), json!([1, null, null]));
    assert_eq!(read("ann", "stats/topics").1["topics"][0]["retention_ms"], Value::Null);
    for (line, body) in [
        ("GET /v1/stats/topics/secret", Value::Null),
        ("GET /v1/history?topic=secret", Value::Null),
        ("GET /v1/history?group=secret-group", Value::Null),
        ("POST /v1/topics/mine/search", json!({})),
        ("POST /v1/topics/mine/trim", json!({"before": "end"})),
        ("POST /v1/topics/mine/trim", json!({"before": "end", "preview": true})),
        ("POST /v1/topics/mine/partitions", json!({"count": 2})),
        ("POST /v1/groups/secret-group/seek/preview", json!({"topic": "mine", "to": "start"})),
        ("PATCH /v1/brokers/1", json!({"state": "maintenance"})),
    ] {
        assert_eq!(call_as(&broker, "ann", line, body).0, 403, "{line}");
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn history_and_events_outlive_the_node_that_measured_them() {
    let mut cluster = Cluster::start(&mut with_http);
    let [first, second] = [0, 1].map(|at| base_of(&cluster, at));
    wait_for_first_samples(&first);
    run(&cluster.brokers(), "topic create t -p 6", "");
    run(&cluster.brokers(), "topic create alone -p 3 -r 1", "");
    produce(&first, "t", (0..6000).map(|n| json!({"partition": n % 6, "value": n})));
    produce(&first, "alone", (0..3).map(|n| json!({"partition": n, "value": n})));
    let produced = |base: &str| {
        let history = get(base, "history?topic=t");
        total(&history, &history["topics"][0]["records_in"])
    };
    eventually("two nodes have all nodes' samples", || {
        // Each node adds the rates in the order in which they arrive, so the sums can be rounded differently.
        is_near(produced(&second), 6000.0) && (produced(&first) - produced(&second)).abs() < 0.5
    });
    let status = get(&second, "stats/cluster");
    assert_eq!([&status["brokers"][0]["url"], &status["healthy"]], [&json!(first), &json!(true)]);
    assert_eq!(each(&status["brokers"], "voter"), json!([true, true, true]));
    let from = |origin: &str| send(&second, "GET /v1/session", &[("Origin", origin)], b"").0;
    assert_eq!(
        [from(&first), from("http://127.0.0.1:1")],
        [200, 403],
        "only the other brokers' pages are admitted"
    );
    assert_eq!(ok(&second, "POST /v1/topics/t/trim", json!({"before": "10"}))["records"], 60);
    ok(&second, "POST /v1/topics/t/partitions", json!({"count": 7}));

    run(&cluster.brokers(), "consume alone -g g -o start -n 1", "");
    ok(&second, "POST /v1/groups/g/seek", json!({"topic": "alone", "to": "start"}));
    let before = produced(&second) - 0.5;
    cluster.end(0, StopMode::Killed);
    eventually("the outage is described", || {
        let it = get(&second, "stats/cluster");
        it["brokers"][0]["down_since"].is_i64()
            && json!([
                it["partitions"]["offline"],
                it["partitions"]["at_min_isr"],
                each(&it["affected"], "name")
            ]) == json!([1, 10, ["alone", "t", "__consumer_offsets"]])
    });
    assert!(produced(&second) >= before);
    assert_eq!(from(&first), 200, "the page of the dead node may still call");
    let page = ok(&second, "POST /v1/topics/alone/search", json!({}));
    assert_eq!((items(&page["records"]).len(), items(&page["unavailable"]).len()), (2, 1), "{page}");
    eventually("the lag is marked as partial", || {
        let group = &get(&second, "stats/groups")["groups"][0];
        json!([group["lag"], group["partial"]]) == json!([2, true])
    });
    let topics = get(&second, "stats/topics");
    assert_eq!(each(&topics["topics"], "records"), json!([null, 5940]), "a partial sum is not reported");

    cluster.start_all(&mut with_http);
    let restarted = base_of(&cluster, 0);
    eventually("the restarted node has the history and the events", || {
        let events = get(&restarted, "events");
        let outages =
            items(&events["events"]).iter().filter(|it| it["message"].to_string().contains("broker 1 "));
        let kinds = Vec::from_iter(
            outages.map(|it| &it["kind"]).filter(|it| **it != "controller" && **it != "broker_started"),
        );
        produced(&restarted) >= before && kinds.starts_with(&[&json!("broker_up"), &json!("broker_down")])
    });
    let later = ok(&second, "POST /v1/topics/alone/search", json!({"from": page["next"]}));
    assert_eq!(later["unavailable"], page["unavailable"], "a later page lacks the same partition");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_paused_broker_does_not_report_the_others_as_down() {
    let cluster = Cluster::start(&mut with_http);
    let bases = [0, 1, 2].map(|at| base_of(&cluster, at));
    for base in bases.iter() {
        wait_for_first_samples(base);
    }
    let reports = |base: &str, kind: &str| {
        let events = get(base, "events");
        Vec::from_iter(items(&events["events"]).iter().filter(|it| it["kind"] == kind).cloned())
    };
    let paused = cluster.nodes[2].as_ref().expect("a node");
    paused.signal(Signal::STOP);
    eventually("the outage is listed", || !reports(&bases[0], "broker_down").is_empty());
    paused.signal(Signal::CONT);
    eventually("the paused broker has the others' samples", || !reports(&bases[2], "broker_up").is_empty());
    for outage in bases.iter().flat_map(|it| reports(it, "broker_down")) {
        assert_ne!(outage["reported_by"], 3, "{outage}");
    }
}

#[test]
fn mqtt_sessions_are_listed_as_an_internal_topic() {
    let broker = start(&[]);
    run(&broker.bootstrap, "topic create __mqtt_sessions", "");
    let listed = |query: &str| {
        each(&get(&broker.http, &format!("stats/topics?filter=mqtt{query}"))["topics"], "internal")
    };
    eventually("the topic is listed", || listed("&internal=true") != json!([]));
    assert_eq!([listed("&internal=true"), listed("")], [json!([true]), json!([])]);
    assert!(!run(&broker.bootstrap, "topic list", "").contains("__mqtt_sessions"));
}

#[test]
#[ignore = ".ci/run long"]
fn the_progress_of_a_redrive_is_not_lag() {
    let broker = start(&[]);
    let base = &broker.http;
    run(&broker.bootstrap, "queue create mail", "");
    run(&broker.bootstrap, "produce mail hello", "");
    for (count, then) in [(1, "queue redrive mail"), (2, "consume mail.dead -g other.redrive -o start -n 1")]
    {
        run(&broker.bootstrap, "consume mail --share-group mail -n 1 --reject", "");
        run(&broker.bootstrap, &format!("consume mail.dead -o start -n {count}"), "");
        run(&broker.bootstrap, then, "");
    }
    let listed = |field| each(&get(base, "stats/groups?topic=mail.dead&filter=redrive")["groups"], field);
    eventually("the lag is sampled", || listed("name") == json!(["mail.redrive", "other.redrive"]));
    assert_eq!(listed("lag"), json!([null, 1]));

    let metrics = crate::support::broker::http_get(&broker.admin, "/metrics");
    for (group, is_redrive) in [("mail.redrive", true), ("other.redrive", false)] {
        let status = get(base, &format!("groups/{group}/lag"))["progress"]["status"].clone();
        let may_alert = metrics.contains(&format!("_lost_records{{group=\"{group}\"}}"));
        assert_eq!((status == "redrive", may_alert), (is_redrive, !is_redrive), "{group}");
    }
}

#[test]
fn a_list_of_groups_has_the_pauses_of_the_chosen_topic() {
    let broker = start(&[]);
    let base = &broker.http;
    for topic in ["orders", "refunds"] {
        produce(base, topic, [json!({"value": "x"})]);
        run(&broker.bootstrap, &format!("consume {topic} -g billing -o start -n 1"), "");
    }
    run(&broker.bootstrap, "consume orders -g audit -o start -n 1", "");
    let listed =
        |query: &str, field: &str| each(&get(base, &format!("stats/groups?{query}"))["groups"], field);
    eventually("the offsets are sampled", || listed("", "lag") == json!([0, 0]));
    eventually("both topics are sampled", || listed("topic=refunds", "name") == json!(["billing"]));

    ok(base, "POST /v1/groups/billing/pause", json!({"partitions": ["orders:0"]}));
    let pause = json!({"topic": "orders", "partition": 0, "until_ms": null});
    assert_eq!(listed("topic=orders", "pauses"), json!([[], [pause]]));
    assert_eq!(listed("topic=refunds", "pauses"), json!([[]]));
    assert_eq!(listed("paused=true", "name"), json!(["billing"]));
    assert_eq!(listed("paused=false", "name"), json!(["audit"]));
}
