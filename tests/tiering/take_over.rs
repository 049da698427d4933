//! Only one cluster with an ID accepts writes, however often its archive is taken over.

use std::{fs, path::PathBuf, thread};

use alluvium_formats::amqp::properties::Properties;
use log_store::batch::Crc32c;
use serde_json::json;

use super::{
    harness::{Tiered, entries, numbered},
    operator::{fails, files, offline, restore_command, start_restored},
    restore::{TAKE_OVER, cluster_id},
};
use crate::{
    amqp, grpc,
    mirrors::site::Site,
    mqtt::client::{self as mqtt, QOS_1},
    sqs,
    support::{
        broker::{Broker, http_get},
        cluster::StopMode,
        http::send_json,
        wait::eventually,
    },
};

const KAFKA_STORAGE_ERROR: i16 = 56;
const REASON: &str = "taken the archive over";

/// Makes the metadata in the bucket as old as that of a cluster that has long been gone.
fn age_metadata(tiered: &Tiered) {
    const TIME: std::ops::Range<usize> = 18..26;
    let archive = entries(&tiered.bucket).into_iter().find(|path| path.join("cluster").exists());
    let path = archive.expect("an archive").join("cluster");
    let mut bytes = fs::read(&path).expect("the metadata");
    bytes.truncate(bytes.len() - size_of::<u32>());
    bytes[TIME].fill(0);

    let mut crc = Crc32c::default();
    crc.update(b"cluster");
    crc.update(&bytes);
    bytes.extend(crc.finish().to_be_bytes());
    fs::write(path, bytes).expect("the metadata");
}

fn directory(tiered: &Tiered, name: &str) -> PathBuf {
    tiered.folder.path().join(name)
}

fn unforced(tiered: &Tiered, name: &str) -> String {
    format!("{} --take-over --yes", restore_command(tiered, &directory(tiered, name)))
}

fn force_take_over(tiered: &Tiered, name: &str) {
    offline(tiered).ok(&format!("{} {TAKE_OVER}", restore_command(tiered, &directory(tiered, name))));
}

fn is_superseded(broker: &Broker) -> bool {
    let response = http_get(&broker.admin, "/readyz");
    response.contains(" 503 ") && response.contains(REASON)
}

#[track_caller]
fn assert_rejects_writes(site: &Site, topic: &str) {
    assert_eq!(site.produce(topic, 0, &numbered(0..1, 1)).0, KAFKA_STORAGE_ERROR);
}

/// A cluster with a compacted topic `table`, which a restore downloads. It has been gone for long.
fn lost_cluster() -> Tiered {
    let mut tiered = Tiered::one_node(&[]);
    tiered.ok("topic create table -p 1 -c cleanup.policy=compact");
    tiered.write("table", "a=1");
    tiered.ok("tier flush");
    tiered.stop(0, StopMode::Killed);
    age_metadata(&tiered);
    tiered
}

#[test]
fn a_second_take_over_needs_force_and_supersedes_the_first() {
    let tiered = lost_cluster();
    let site = offline(&tiered);
    site.ok(&unforced(&tiered, "first"));

    let before = files(&tiered.bucket);
    fails(&site, &unforced(&tiered, "second"), 1, "already taken the archive over");
    assert!(files(&tiered.bucket) == before && !directory(&tiered, "second").exists());

    force_take_over(&tiered, "second");
    let first = start_restored(&tiered, directory(&tiered, "first"));
    assert_rejects_writes(&first, "table");
    assert!(is_superseded(&first.broker));
    assert_eq!(first.read("table").listing(), "0:1");
}

#[test]
#[ignore = ".ci/run long"]
fn of_simultaneous_take_overs_one_succeeds() {
    let tiered = lost_cluster();
    let site = offline(&tiered);
    let lines = ["a", "b", "c"].map(|name| unforced(&tiered, name));
    let succeeded = thread::scope(|scope| {
        let restores = lines.each_ref().map(|line| scope.spawn(|| site.run(line).success));
        restores.map(|restore| restore.join().expect("a restore"))
    });
    assert_eq!(succeeded.iter().filter(|has_succeeded| **has_succeeded).count(), 1);
}

#[test]
#[ignore = ".ci/run long"]
fn a_repeated_take_over_and_a_later_disaster_need_no_force() {
    let tiered = lost_cluster();
    let site = offline(&tiered);
    let is_object = |path: &PathBuf| {
        let name = path.file_name().expect("a name").as_encoded_bytes();
        name[0].is_ascii_digit()
    };
    let objects: Vec<_> = files(&tiered.bucket).into_iter().filter(|(path, _)| is_object(path)).collect();

    // The download fails after the archive has been taken over.
    for (path, _) in &objects {
        fs::write(path, "corrupt").expect("an object");
    }
    fails(&site, &unforced(&tiered, "first"), 1, "--accept-loss");
    for (path, bytes) in &objects {
        fs::write(path, bytes).expect("an object");
    }
    fails(&site, &unforced(&tiered, "other"), 1, "already taken the archive over");
    site.ok(&unforced(&tiered, "first"));

    let mut first = start_restored(&tiered, directory(&tiered, "first"));
    first.write("table", "b=2");
    first.ok("tier flush");
    first.broker.kill();
    age_metadata(&tiered);

    site.ok(&unforced(&tiered, "later"));
    let later = start_restored(&tiered, directory(&tiered, "later"));
    assert_eq!(later.write("table", "c=3"), 2);
}

/// The restored metadata log has no history, so it is shorter than the lost one.
#[test]
fn a_restored_cluster_uploads_its_shorter_metadata() {
    let mut tiered = Tiered::one_node(&[]);
    tiered.ok("topic create t -p 1");
    for days in 10..40 {
        let settings = json!({"retention.ms": days * 86_400_000_i64});
        assert_eq!(send_json(&tiered.urls[0], "PATCH /v1/topics/t/settings", settings).0, 200);
    }
    tiered.ok("tier flush");
    tiered.stop(0, StopMode::Killed);

    force_take_over(&tiered, "restored");
    start_restored(&tiered, directory(&tiered, "restored")).ok("tier flush");
}

#[test]
#[ignore = ".ci/run long"]
fn a_superseded_node_rejects_every_protocol_until_it_is_detached() {
    let mut tiered =
        Tiered::one_node(&["amqp.listen=127.0.0.1:0", "mqtt.listen=127.0.0.1:0", "cluster.id=original"]);
    tiered.create_released("t", 20, 100);
    tiered.ok("topic create keyed -p 1 -c key.index.enable=true");
    tiered.ok("tier flush");
    fails(&tiered, "tier detach --yes", 2, "no restored cluster");

    // An unreachable bucket stops nothing.
    tiered.begin_outage();
    tiered.restart();
    tiered.write("keyed", "k=1");
    assert!(http_get(&tiered.node(0).admin, "/readyz").contains(" 200 "));
    tiered.end_outage();

    // A later client could not connect, because its session is a record too.
    let mut device = mqtt::Client::open(&tiered.node(0).mqtt, "");
    force_take_over(&tiered, "successor");
    eventually("the node knows", || is_superseded(tiered.node(0)));
    assert!(!device.publish_with(QOS_1, "q", &[], "mqtt").is_ok_and(|code| code < 0x80));
    tiered.assert_log("t", 0..20);
    tiered.begin_outage();
    tiered.restart();
    assert!(is_superseded(tiered.node(0)));
    assert_rejects_writes(&tiered, "t");
    assert_rejects_other_protocols(&tiered);
    fails(&tiered, "tier status", 6, REASON);
    let health = tiered.run("cluster health");
    assert!(
        !health.success && health.stderr.contains("writes fail: a restored cluster"),
        "{}",
        health.stderr
    );
    let produced = tiered.run("produce t late --delivery-timeout 1s").stderr;
    assert!(produced.contains("a restored cluster has taken the archive over"), "{produced}");
    tiered.end_outage();

    tiered.assert_log("t", 0..20);
    tiered.commit("g", "t", 5);
    tiered.ok("topic create new -p 1");

    let preview = tiered.run("tier detach --dry-run");
    assert!(preview.success && preview.stderr.contains("'t' has 20 released offsets"), "{}", preview.stderr);
    fails(&tiered, "tier detach", 2, "--yes");
    assert_rejects_writes(&tiered, "t");

    let before = files(&tiered.bucket);
    let detached = tiered.json("tier detach --yes")["data"][0].take();
    assert_eq!(detached["former_cluster_id"], "original");
    assert_eq!(detached["cluster_id"], cluster_id(&tiered));
    assert_ne!(detached["cluster_id"], "original");
    tiered.append("t", 20..30, 100);
    tiered.ok("cluster health --wait");

    tiered.restart();
    assert_eq!(tiered.json("tier detach --yes")["data"][0]["cluster_id"], detached["cluster_id"]);
    tiered.append("t", 30..40, 100);
    tiered.assert_log("t", 0..40);
    assert!(files(&tiered.bucket) == before);
}

fn assert_rejects_other_protocols(tiered: &Tiered) {
    let url = &tiered.urls[0];
    for topic in ["t", "keyed"] {
        let record = json!([{"key": "k", "value": "http"}]);
        let (code, response) = send_json(url, &format!("POST /v1/topics/{topic}/records"), record);
        assert!(code >= 500 && response.to_string().contains(REASON), "{code} {response}");
    }

    let request = json!({"topic": "t", "records": [{"value": grpc::bytes("grpc")}]});
    assert!(grpc::client::Client::open(url).call("Topics/Produce", request).is_err());

    let mut publisher = amqp::client::Client::open(&tiered.node(0).amqp);
    publisher.queue("amqp", []);
    publisher.select_confirms().expect("confirms");
    publisher.try_publish(["", "amqp"], &Properties::default(), "amqp").expect("a connection");
    assert!(!publisher.next().is_ok_and(|confirm| confirm.id == (60, 80)), "basic.ack");

    let queue = sqs::Queue::at(url, "sqs");
    queue.call("CreateQueue", json!({"QueueName": "sqs"})).expect("a queue");
    assert!(queue.call("SendMessage", json!({"MessageBody": "sqs"})).is_err());
}

#[test]
#[ignore = ".ci/run long"]
fn nodes_learn_of_a_take_over_and_of_the_new_id_from_each_other() {
    let mut tiered = Tiered::three_nodes(&[]);
    tiered.create_released("t", 20, 100);
    tiered.ok("tier flush");
    let former_id = cluster_id(&tiered);

    tiered.stop(2, StopMode::Stopped);
    force_take_over(&tiered, "successor");
    eventually("the running nodes know", || (0..2).all(|at| is_superseded(tiered.node(at))));
    tiered.begin_outage();
    tiered.start_all();
    eventually("the third node knows", || is_superseded(tiered.node(2)));
    assert_rejects_writes(&tiered, "t");
    tiered.end_outage();

    tiered.stop(2, StopMode::Stopped);
    tiered.ok("tier detach --yes");
    let id = cluster_id(&tiered);
    assert_ne!(id, former_id);
    tiered.start_all();
    tiered.ok("cluster health --wait");
    tiered.append("t", 20..30, 100);

    tiered.restart();
    tiered.ok("cluster health --wait");
    tiered.assert_log("t", 0..30);
    for at in 0..3 {
        assert!(fs::read_to_string(tiered.data(at).join("meta.toml")).expect("an identity").contains(&id));
    }
}
