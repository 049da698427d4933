//! The memory pools follow one total.

mod flood;
mod idle;

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::run_ok;
use crate::{
    mqtt::client::{Client, QOS_1, RETAIN},
    support::{
        broker::{Broker, http_get},
        cluster::{Cluster, StopMode},
        http::{ok, send_json},
        wait::eventually,
    },
};

const PORTS: [&str; 2] = ["--set=http.listen=127.0.0.1:0", "--set=mqtt.listen=127.0.0.1:0"];
const SMALL: &str = "--set=node.memory.bytes=268435456";
const LARGE: &str = "--set=node.memory.bytes=4294967296";
const WARNING: &str = "the memory pools add up to";

/// The bytes of each pool. `kind` is `used` or `limit`.
fn pools(broker: &Broker, kind: &str) -> BTreeMap<String, u64> {
    let separator = format!("\",kind=\"{kind}\"}} ");
    let sample = |line: &str| {
        let (pool, bytes) =
            line.strip_prefix("alluvium_memory_pool_bytes{pool=\"")?.split_once(&separator)?;
        Some((pool.to_owned(), bytes.parse().ok()?))
    };
    http_get(&broker.admin, "/metrics").lines().filter_map(sample).collect()
}

/// Registers a schema of 500 kB. Returns the status.
fn register(broker: &Broker, number: usize) -> u16 {
    let schema =
        json!({"type": "record", "name": format!("r{number}"), "doc": "x".repeat(500_000), "fields": []});
    send_json(
        &broker.http,
        &format!("POST /subjects/s{number}/versions"),
        json!({"schema": schema.to_string()}),
    )
    .0
}

/// Publishes a retained message of 500 kB. Returns the reason code.
fn retain(client: &mut Client, number: usize) -> u8 {
    client
        .publish_with(QOS_1 | RETAIN, &format!("r/{number}"), &[], &"x".repeat(500_000))
        .expect("a response")
}

/// A filter that counts as 32 kB.
fn deep_filter(number: usize) -> String {
    format!("{number}{}", "/a".repeat(120))
}

#[test]
fn the_metric_has_the_pools_of_the_manual() {
    let broker = Broker::ephemeral_with(&["--set=node.memory.bytes=1073741824"]);
    let table = include_str!("../../deploy/manual/reference/limits.md")
        .lines()
        .skip_while(|it| !it.starts_with("| pool |"));
    let rows = table.skip(2).map_while(|row| {
        let (pool, cells) = row.strip_prefix("| `")?.split_once("` | ")?;
        Some((pool.to_owned(), cells.split(" | ").nth(1)?.parse::<u64>().ok()? << 20))
    });
    let documented = BTreeMap::from_iter(rows);
    assert_eq!(pools(&broker, "limit"), documented);
    assert!(pools(&broker, "used").keys().eq(documented.keys()));
    assert!(!broker.log().contains(WARNING));
    run_ok(&broker, "cluster config set log.cleaner.dedupe.buffer.size=2000000", "");
    eventually("the dynamic setting wins", || pools(&broker, "limit")["compaction"] == 2_000_000);
}

#[test]
fn a_setting_above_the_detected_total_wins_with_a_warning() {
    let settings = ["--set=mqtt.max.state.bytes=1073741824", "--set=node.threads=2"];
    let broker = Broker::ephemeral_after_shell("ulimit -d 1048576", &settings);
    let limits = pools(&broker, "limit");
    assert_eq!([limits["requests"], limits["mqtt_retained"]], [144 << 20, 1 << 30]);
    broker.wait_for_log(WARNING);
}

#[test]
#[ignore = ".ci/run long"]
fn subscriptions_borrow_half_of_the_unused_pools() {
    let broker = Broker::ephemeral_with(&[PORTS[1], SMALL]);
    let mut clients = Vec::new();
    let mut is_granted = true;
    while is_granted {
        let mut client = Client::open(&broker.mqtt, "");
        is_granted = (0..60).all(|it| client.subscribe(&deep_filter(it), 0) == 0);
        clients.push(client);
    }

    let limits = pools(&broker, "limit");
    let lenders = limits.values().sum::<u64>() - limits["requests"] - limits["mqtt_subscriptions"];
    let of_user = (limits["mqtt_subscriptions"] + lenders / 2) / 4 * 3;
    let used = pools(&broker, "used")["mqtt_subscriptions"];
    assert!((of_user - (1 << 20)..=of_user).contains(&used), "{used} of {of_user}");
}

#[test]
#[ignore = ".ci/run long"]
fn a_full_registry_counts_and_logs_what_it_rejects() {
    let broker = Broker::ephemeral_with(&[PORTS[0], SMALL]);
    let rejections = || broker.metric(r#"alluvium_memory_rejections_total{pool="schemas"}"#);

    let too_large = json!({"schema": "x".repeat(1_100_000)});
    assert_eq!(send_json(&broker.http, "POST /subjects/large/versions", too_large).1["error_code"], 42209);
    assert_eq!(rejections(), 0, "no pool would hold it");

    assert!((0..40).any(|number| register(&broker, number) == 422));
    assert_eq!(rejections(), 1);
    broker.wait_for_log("rejected for lack of memory: the registry holds 8 MiB");
}

/// Stores more than the pools of a `SMALL` node hold.
fn store(large: &Broker) {
    let mut client = Client::persistent(&large.mqtt, "stored");
    assert!((0..20).all(|it| register(large, it) == 200 && retain(&mut client, it) == 0));
    assert!((0..300).all(|it| client.subscribe(&deep_filter(it), 1) == 1));
    client.disconnect();
}

fn assert_serves_but_stores_no_more(small: &Broker) {
    assert_eq!(ok(&small.http, "GET /subjects", Value::Null).as_array().map(Vec::len), Some(20));
    assert_eq!(register(small, 19), 200, "a known schema");
    assert!((400..500).contains(&register(small, 20)));
    let mut reader = Client::open(&small.mqtt, "reader");
    reader.subscribe("r/#", 1);
    assert!((0..20).all(|_| reader.take().payload.len() == 500_000));
    assert_eq!(retain(&mut reader, 20), 0x97);
    let mut resumed = Client::persistent(&small.mqtt, "stored");
    reader.publish(QOS_1, &deep_filter(299), "delivered");
    assert_eq!(resumed.take().payload, "delivered");
}

#[test]
#[ignore = ".ci/run long"]
fn stored_state_loads_after_a_restart_with_less_memory() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &[PORTS[0], PORTS[1], LARGE]);
    store(&broker);
    broker.kill();
    assert_serves_but_stores_no_more(&Broker::restart(
        data.path(),
        &broker.bootstrap,
        &[PORTS[0], PORTS[1], SMALL],
    ));
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_small_node_serves_what_large_ones_accepted() {
    let settings = |total| Vec::from([PORTS[0], PORTS[1], total].map(str::to_owned));
    let mut cluster = Cluster::start(&mut || settings(LARGE));
    store(cluster.nodes[0].as_ref().expect("a node"));
    cluster.end(2, StopMode::Killed);
    cluster.start_all(&mut || settings(SMALL));
    assert_serves_but_stores_no_more(cluster.nodes[2].as_ref().expect("a node"));
}

#[test]
#[ignore = ".ci/run long"]
fn a_message_for_many_queues_is_not_copied_for_all_at_once() {
    // The peak would otherwise count the freed copies that the allocator has yet to return.
    let broker = Broker::ephemeral_after_shell(
        "export MIMALLOC_PURGE_DELAY=0",
        &["--set=amqp.listen=127.0.0.1:0", "--set=queued.max.request.bytes=134217728"],
    );
    let mut client = crate::amqp::client::Client::open(&broker.amqp);
    for queue in (0..400).map(|it| format!("q{it}")) {
        client.queue(&queue, []);
        client.bind(&queue, "amq.fanout", "", []).expect("a binding");
    }
    client.select_confirms().expect("confirms");
    let before = broker.peak_resident_bytes();
    client.publish(["amq.fanout", ""], &"x".repeat(1_000_000));
    assert_eq!(client.confirms(1), [true]);
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 200 << 20, "{grown}");
}
