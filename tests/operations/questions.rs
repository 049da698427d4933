//! What an operator asks: whether the cluster survives, how full it is, and who uses it.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use serde_json::{Value, json};

use super::{CliOutput, Site, fleet::Fleet, run};
use crate::support::{
    broker::{Broker, http_get},
    cluster::StopMode,
    http::ok,
    peer,
    wait::{eventually, wait_for},
};

fn section(output: &CliOutput, name: &str) -> Vec<Value> {
    let document: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
    document[name].as_array().cloned().unwrap_or_default()
}

/// The kinds and names of what the cluster would not survive.
fn fatal(site: &Site) -> String {
    let rows = section(&site.run("cluster health -O json"), "survival");
    let fatal = rows
        .iter()
        .filter(|row| row["survives"] == false)
        .map(|row| format!("{}{}", row["kind"], row["name"]));
    if rows.is_empty() { "unknown".to_owned() } else { fatal.collect::<Vec<_>>().join(" ").replace('"', "") }
}

/// Runs `work` again and again during `measure`.
fn beside<T>(work: impl Fn() + Sync, measure: impl FnOnce() -> T) -> T {
    struct Ends<'a>(&'a AtomicBool);
    impl Drop for Ends<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let has_ended = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !has_ended.load(Ordering::Relaxed) {
                work();
            }
        });
        let _ends = Ends(&has_ended);
        measure()
    })
}

#[test]
#[ignore = ".ci/run cluster"]
fn health_and_a_decommission_say_which_losses_the_cluster_survives() {
    let mut site = Site { racks: "abca", cuts_power: false, ..Site::new() }.started(4);
    site.run("topic create orders -p 6").succeeds();
    eventually("it survives everything", || fatal(&site).is_empty());

    site.create_on("scratch", &[2]);
    assert_eq!(fatal(&site), "broker2 rackb restart");
    site.run("topic delete scratch --yes").succeeds();

    site.run("cluster maintenance on 3 --wait").succeeds();
    assert!(site.run("cluster health").succeeds().stderr.contains("broker 3 is in maintenance"));
    eventually("the metric shows it", || {
        http_get(&site.nodes[&3].admin, "/metrics").contains("alluvium_maintenance 1")
    });
    eventually("it needs the others", || fatal(&site) == "broker1 broker2 broker4 racka rackb restart");
    site.run("cluster maintenance off 3").succeeds();

    assert!(!site.run("cluster decommission 4 --dry-run").succeeds().stderr.contains("rack"));
    let preview = site.run("cluster decommission 3 --dry-run").succeeds().stderr;
    let loss =
        "the loss of rack a: the metadata quorum would lose its majority; writes would fail for 6 partitions";
    assert!(preview.contains(loss) && !preview.contains("rack b"), "{preview}");

    site.run("cluster decommission 3 --wait --yes").succeeds();
    site.end(&[3], StopMode::Killed);
    eventually("health agrees", || {
        fatal(&site) == "racka" && site.run("cluster health").stderr.contains(loss)
    });
    let metrics: String = site.nodes.values().map(|node| http_get(&node.admin, "/metrics")).collect();
    assert!(metrics.contains("alluvium_cluster_survives{kind=\"rack\",name=\"a\"} 0"));
}

#[test]
#[ignore = ".ci/run cluster"]
fn capacity_projects_a_loss_and_does_not_guess_for_a_silent_broker() {
    let mut site = Site { racks: "aabbc", cuts_power: false, ..Site::new() }.started(5);
    site.run("topic create orders -p 10").succeeds();
    let capacity = site.run("cluster capacity -O json").succeeds();
    assert_eq!(capacity.rows().len(), 5 * 4);
    for row in capacity.rows() {
        let [now, without_broker, without_rack] = ["percent", "percent_broker_lost", "percent_rack_lost"]
            .map(|name| row[name].as_u64().expect(name));
        assert!(now <= without_broker && now <= without_rack && row["days_left"].is_null(), "{row}");
    }
    assert!(json!(section(&capacity, "outlook")).to_string().contains("the first limit is the"));

    site.end(&[5], StopMode::Killed);
    let capacity = site.run("cluster capacity -O json").succeeds();
    assert!(capacity.stderr.contains("the load of broker 5 is unknown"), "{capacity:?}");
    assert!(
        capacity.rows().len() == 4 * 4
            && capacity.rows().iter().all(|row| row["percent_broker_lost"].is_null())
    );
}

#[test]
fn top_names_the_client_the_partition_its_hot_key_and_the_throttling() {
    let broker = Broker::ephemeral_with(&["--set=quota.window.num=2"]);
    let run = |line: &str, input: &str| run(&broker.bootstrap, line, input);
    run("topic create orders clicks -p 1", "").succeeds();
    run("quota set --for-client noisy producer_byte_rate=1000", "").succeeds();
    let records: Vec<Value> = (0..8)
        .map(|at| json!({"key": if at < 6 { "hot".to_owned() } else { at.to_string() }, "value": "x"}))
        .collect();

    let find = |rows: &[Value], name: &str| rows.iter().find(|row| row["name"] == name).cloned();
    let through_http = || drop(ok(&broker.http, "POST /v1/topics/orders/records", json!(records)));
    let through_kafka = || drop(run("produce clicks -X client.id=noisy", &"x".repeat(1200)));
    let rows = beside(through_http, || {
        beside(through_kafka, || {
            wait_for(|| {
                let rows = run("cluster top --seconds 1 -O json", "").succeeds().rows();
                (find(&rows, "noisy@127.0.0.1")?["throttled_percent"].as_u64()? > 0).then_some(rows)
            })
        })
    });

    assert_eq!(find(&rows, "noisy@127.0.0.1").expect("the client")["topics"], json!(["clicks"]));
    let partition = find(&rows, "orders-0").expect("the partition");
    assert_eq!(partition["keys"][0], json!({"key": "hot", "percent": 75}));
    assert_eq!(partition["write_bytes"], find(&rows, "orders").expect("the topic")["write_bytes"]);
    assert!(find(&rows, "ANONYMOUS").expect("the user")["write_bytes"].as_u64() > Some(1200));
    run("cluster top --seconds 60", "").fails(2, "seconds must be from 1 to 5");
}

#[test]
#[ignore = ".ci/run cluster"]
fn traffic_is_counted_by_rack_and_while_a_leader_moves() {
    let site = Site { racks: "aab", cuts_power: false, ..Site::new() }.started(3);
    site.create_on("orders", &[1, 2, 3]);
    eventually("node 1 leads", || site.run("topic describe orders -O json").rows()[0]["leader"] == 1);

    assert_bytes_count_within_and_between_racks(&site);
    assert_top_counts_writes_while_their_leader_moves(&site);
}

fn assert_top_counts_writes_while_their_leader_moves(site: &Site) {
    // The leader moves about three seconds later.
    site.run("cluster maintenance on 1").succeeds();
    let brokers = site.brokers();
    let write = || drop(run(&brokers, "produce orders x", ""));
    let rows = beside(write, || site.run("cluster top --by partition --seconds 5 -O json").rows());

    let row = rows.iter().find(|row| row["name"] == "orders-0");
    assert!(row.is_some_and(|row| row["write_bytes"].as_u64() > Some(0)), "{rows:?}");
}

fn assert_bytes_count_within_and_between_racks(site: &Site) {
    let leader = &site.nodes[&1];
    let mut client = peer::Connection::open(&leader.bootstrap).expect("a connection");
    let batch = peer::batch(&["x".repeat(100_000)]);
    assert_eq!(peer::produce(&mut client, "orders", 0, batch.clone()).expect("a response").0, 0);
    for rack in ["a", "z", "z"] {
        client
            .call(&peer::fetch_request("orders", 0, 0, 0).with_rack_id(rack.into()), 11)
            .expect("a response");
    }

    let batches = |labels: &str| {
        let metrics = http_get(&leader.admin, "/metrics");
        let line =
            metrics.lines().find(|line| line.starts_with(&format!("alluvium_rack_bytes_total{{{labels}")));
        line.and_then(|line| line.rsplit(' ').next()?.parse::<usize>().ok()).expect(labels) / batch.len()
    };
    for (traffic, racks, expected) in [
        ("replication", "within", 1),
        ("replication", "between", 1),
        ("produce", "unknown", 1),
        ("fetch", "within", 1),
        ("fetch", "between", 2),
        ("fetch", "unknown", 0),
    ] {
        let labels = format!("traffic=\"{traffic}\",racks=\"{racks}\"");
        eventually(&labels, || batches(&labels) == expected);
    }

    let write = || drop(run(&leader.bootstrap, "produce orders", &"x".repeat(100_000)));
    beside(write, || {
        eventually("top shows the replication", || {
            let racks = section(&site.run("cluster top --seconds 1 -O json").succeeds(), "racks");
            racks.iter().any(|row| row["traffic"] == "replication" && row["between"].as_u64() > Some(50_000))
        });
    });
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_answers_need_a_permission_and_show_only_what_the_user_may_see() {
    let fleet = Fleet::of(3);
    fleet.run_as("admin", "user create eve", "secret").succeeds();
    fleet.admin("topic create secrets -p 1").succeeds();
    for line in ["cluster top", "cluster capacity", "cluster restart --dry-run"] {
        fleet.run_as("eve", line, "").fails(5, "error");
    }
    assert!(section(&fleet.run_as("eve", "cluster health -O json", "").succeeds(), "survival").is_empty());

    fleet.admin("acl create eve describe cluster").succeeds();
    let write = || drop(fleet.run_as("admin", "produce secrets --key ann", "1\n2\n3\n"));
    let top = || fleet.run_as("eve", "cluster top --seconds 1", "").stdout;
    beside(write, || {
        assert!(!wait_for(|| Some(top()).filter(|top| top.contains("admin"))).contains("secrets"));
        fleet.admin("acl create eve describe topic:secrets").succeeds();
        assert!(!wait_for(|| Some(top()).filter(|top| top.contains("secrets-0"))).contains("ann"));
        fleet.admin("acl create eve read topic:secrets").succeeds();
        eventually("the key is shown", || top().contains("ann (100 %)"));
    });
    assert!((1..=3).any(|id| {
        fleet.metrics(id).contains("alluvium_user_bytes_total{user=\"admin\",direction=\"write\"}")
    }));
}
