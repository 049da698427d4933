//! Where `write.caching` can be set, and where it shows.

use serde_json::{Value, json};

use super::Nodes;
use crate::{
    mqtt,
    operations::run,
    support::{
        broker::Broker,
        http::{ok, send_json},
        wait::eventually,
    },
};

const WARNING: &str = "acknowledges records before they are synced";

#[test]
#[ignore = ".ci/run long"]
fn write_caching_can_be_set_in_each_way_but_not_for_the_cluster() {
    let folder = tempfile::tempdir().expect("a directory");
    let file = folder.path().join("definitions.toml");
    let definitions = "[[topic]]\nname = \"t\"\npartitions = 1\nsettings = { \"write.caching\" = true }\n";
    std::fs::write(&file, definitions).expect("a file");
    let apply = format!("cluster apply {} --yes", file.display());

    let by_cli = |broker: &Broker, line: &str| run(&broker.bootstrap, line, "").code == 0;
    let by_http = |broker: &Broker, line: &str, body: Value| send_json(&broker.http, line, body).0 < 300;
    let ways: [&dyn Fn(&Broker) -> bool; 5] = [
        &|broker| by_cli(broker, "topic create new -c write.caching=true"),
        &|broker| by_cli(broker, "topic config set t write.caching=false"),
        &|broker| by_cli(broker, &apply),
        &|broker| {
            by_http(broker, "POST /v1/topics", json!({"name": "new", "settings": {"write.caching": "true"}}))
        },
        &|broker| by_http(broker, "PATCH /v1/topics/t/settings", json!({"write.caching": "true"})),
    ];
    for (number, set) in ways.into_iter().enumerate() {
        let broker = Broker::ephemeral();
        assert!(by_cli(&broker, "topic create t -p 1 -c flush.ms=5 -c flush.messages=5"));
        assert!(set(&broker), "way {number}");
        assert!(!by_cli(&broker, "cluster config set write.caching=true"));
    }
}

#[test]
#[ignore = ".ci/run long"]
fn topics_that_always_sync_reject_write_caching() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &[]);
    run(&broker.bootstrap, "topic create devices -p 1 -c write.caching=true", "").succeeds();
    broker.kill();

    // MQTT takes over the unused topic, so no session has a position in a cached log.
    let settings =
        ["--set=mqtt.listen=127.0.0.1:0", "--set=mqtt.topic=devices", "--set=http.listen=127.0.0.1:0"];
    let broker = Broker::on(data.path(), &settings);
    let run = |line: &str| run(&broker.bootstrap, line, "");
    mqtt::client::Client::open(&broker.mqtt, "sensor").publish(mqtt::client::QOS_1, "a", "b");
    assert!(!run("topic describe devices").succeeds().stdout.contains("WRITE-CACHING"));

    run("queue create reports --jobs").succeeds();
    for line in [
        "topic create keyed -c key.index.enable=true -c write.caching=true",
        "topic config set reports write.caching=true",
        "topic config set devices write.caching=true",
        "topic config set __consumer_offsets write.caching=true",
        "topic create __transaction_state -c write.caching=true",
    ] {
        let output = run(line);
        assert!(output.code != 0 && output.stderr.contains("always syncs its records"), "{line}: {output:?}");
    }
}

#[test]
#[ignore = ".ci/run long"]
fn write_caching_is_previewed_traced_and_shown() {
    let nodes = Nodes::start(1);
    let http = &nodes.node(1).http;
    nodes.create("t", "");
    nodes.create("plain", "");
    let warning = |line: &str| nodes.ok(line).stderr;
    assert_eq!(warning("topic config set t flush.ms=200"), "");

    let first = warning("topic config set t write.caching=true");
    assert!(first.contains(WARNING) && first.contains("the last 200 ms"), "{first}");
    assert!(warning("topic config set t flush.ms=5000 --dry-run").contains("the last 5,000 ms"));
    assert_eq!(warning("topic config unset t flush.ms"), "");
    let inherited = warning("cluster config set log.flush.interval.ms=900 --dry-run");
    assert!(inherited.contains("topic 't'") && !inherited.contains("topic 'plain'"), "{inherited}");
    eventually("the change has a trace", || {
        ok(http, "GET /v1/events?kind=change", Value::Null).to_string().contains("write.caching")
    });

    let rows = nodes.ok("topic describe plain t -O json").rows();
    assert_eq!([rows[0].get("write_caching"), rows[1].get("write_caching")], [None, Some(&json!(true))]);
    assert!(nodes.ok("topic describe t").stdout.contains("WRITE-CACHING"));
    assert_eq!(ok(http, "GET /v1/stats/topics/t", Value::Null)["topic"]["write_caching"], true);
    assert_eq!(warning("topic config set t write.caching=false"), "");
}

#[test]
fn a_caching_topic_shows_the_flush_interval_in_effect() {
    let broker = Broker::ephemeral();
    let run = |line: &str| run(&broker.bootstrap, line, "").succeeds();
    let flush_ms =
        |topic: &str| run(&format!("topic config get {topic} flush.ms -O json")).rows()[0]["value"].clone();
    run("topic create cached -p 1 -c write.caching=true");
    run("topic create plain -p 1 -c write.caching=false");

    assert_eq!([flush_ms("cached"), flush_ms("plain")], ["100", "9223372036854775807"]);
    assert_eq!(run("topic config set cached flush.ms=50 --dry-run -O json").rows()[0]["now"], "100");

    run("cluster config set log.flush.interval.ms=70");
    eventually("the default is inherited", || flush_ms("cached") == "70");
}

#[test]
fn creating_a_caching_topic_says_what_a_power_cut_can_take() {
    let broker = Broker::ephemeral();
    let stderr = |line: &str| run(&broker.bootstrap, line, "").succeeds().stderr;
    assert_eq!(stderr("topic create t -p 1"), "");

    let note = stderr("topic config set t write.caching=true");
    assert!(note.contains(WARNING), "{note}");
    assert_eq!(stderr("topic create new -p 1 -c write.caching=true"), note.replace("'t'", "'new'"));
    assert!(
        stderr("topic create slow -c write.caching=true -c flush.ms=5s --dry-run").contains("last 5,000 ms")
    );
    assert_eq!(stderr("topic create synced -p 1 -c write.caching=true -c flush.messages=1"), "");
}
