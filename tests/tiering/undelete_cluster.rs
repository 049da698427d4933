//! `topic undelete` on three nodes.

use std::{
    collections::BTreeMap,
    fs,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::{
    harness::{Tiered, entries, numbered},
    operator::MANUAL_UPLOADS,
    s3_minio::{in_the_manuals_environment, rows, site_of},
    undelete::wait_for_archive,
};
use crate::{
    mirrors::site::Site,
    support::{
        cluster::{Cluster, StopMode},
        http::ok,
        machine::heavy_test,
        minio::Minio,
        peer,
        wait::{eventually, wait_for},
    },
};

const PARTITIONS: i32 = 3;

fn wait_for_three_replicas(site: &Site, topic: &str) {
    eventually("each partition has three replicas", || {
        let rows = rows(site, &format!("topic describe {topic}"));
        !rows.is_empty()
            && rows.iter().all(|row| row["replicas"].as_array().is_some_and(|all| all.len() == 3))
    });
    site.ok("cluster health --wait");
}

/// Writes until the topic is gone, and notes each acknowledged value under its partition and offset.
fn produce_until_deleted(
    site: &Site,
    partition: i32,
    name: usize,
    acknowledged: &Mutex<BTreeMap<(i32, i64), String>>,
) {
    let mut connection = wait_for(|| site.connect("orders", partition));
    for number in 0.. {
        let value = format!("{name}-{number}");
        let batch = peer::batch_at(std::slice::from_ref(&value), peer::now_ms());
        let response = connection
            .call(&peer::produce_request("orders", partition, batch, 10_000), 9)
            .expect("a response");
        let reply = &response.responses[0].partition_responses[0];
        match reply.error_code {
            0 => drop(acknowledged.lock().expect("a lock").insert((partition, reply.base_offset), value)),
            // UNKNOWN_TOPIC_OR_PARTITION
            3 => return,
            _ => thread::sleep(Duration::from_millis(5)),
        }
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn a_topic_that_is_deleted_under_load_returns_from_minio_and_its_group_resumes() {
    let _turn = heavy_test();
    let minio = Minio::start("http");
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start_as(in_the_manuals_environment(folder.path(), &minio));
    let site = site_of(&cluster);
    cluster.ignore_disk_use();
    eventually("the archive exists", || site.run("tier flush").success);
    site.ok(&format!("topic create orders -p {PARTITIONS} -r 3"));

    let acknowledged = Mutex::new(BTreeMap::new());
    let count = || acknowledged.lock().unwrap().len();
    let consumed = thread::scope(|scope| {
        for (name, partition) in (0..PARTITIONS).cycle().take(9).enumerate() {
            let (site, acknowledged) = (&site, &acknowledged);
            scope.spawn(move || produce_until_deleted(site, partition, name, acknowledged));
        }
        eventually("the producers run", || count() >= 300);
        let consumed = site.run("consume orders -g billing -o start -n 200 --format %v\n");
        site.ok("topic delete orders --yes");
        consumed.stdout
    });

    site.ok("topic undelete orders");
    let mut found = BTreeMap::new();
    for partition in 0..PARTITIONS {
        let log = wait_for(|| site.try_read("orders", partition, 0));
        found.extend(log.records().into_iter().map(|(offset, value)| ((partition, offset), value)));
    }
    for (place, value) in acknowledged.lock().unwrap().iter() {
        assert_eq!(found.get(place), Some(value), "at {place:?}");
    }

    let rest = site.ok(&format!("consume orders -g billing -n {} --format %v\n", found.len() - 200));
    let mut all: Vec<&str> = consumed.lines().chain(rest.lines()).collect();
    let mut expected: Vec<&str> = found.values().map(String::as_str).collect();
    all.sort_unstable();
    expected.sort_unstable();
    assert!(all == expected, "the group has read {} of {} records", all.len(), expected.len());
    println!("{} acknowledged records returned", count());

    wait_for_three_replicas(&site, "orders");
    for command in ["produce orders again", "tier flush", "tier verify --records"] {
        site.ok(command);
    }
}

/// The aim is 10 s. The limit here leaves room for a busy machine.
#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_hundred_partitions_return_in_seconds() {
    let _turn = heavy_test();
    let tiered = Tiered::three_nodes(&[MANUAL_UPLOADS]);
    wait_for_archive(&tiered);
    tiered.ok("topic create t -p 100 -r 3 -c retention.ms=-1");
    for partition in 0..100 {
        assert_eq!(tiered.produce("t", partition, &numbered(0..10, 10_000)), (0, 0));
    }

    let begun = Instant::now();
    tiered.ok("topic delete t --yes");
    let deleted = Instant::now();
    tiered.ok("topic undelete t");
    let undelete_time = deleted.elapsed();
    for partition in 0..100 {
        assert_eq!(wait_for(|| tiered.try_read("t", partition, 0)).records().len(), 10);
    }
    wait_for_three_replicas(&tiered, "t");

    println!(
        "delete {:?}, undelete {undelete_time:?}, read and healthy {:?}",
        deleted - begun,
        deleted.elapsed()
    );
    assert!(undelete_time < Duration::from_secs(30));
}

#[test]
#[ignore = ".ci/run long"]
fn an_undelete_outlasts_the_loss_of_the_controller_and_of_a_filling_node() {
    let mut tiered = Tiered::three_nodes(&[MANUAL_UPLOADS]);
    wait_for_archive(&tiered);
    tiered.ok("topic create t -p 3 -r 3 -c cleanup.policy=compact");
    for partition in 0..PARTITIONS {
        tiered.ok(&format!("produce t value --key a --partition {partition}"));
    }
    tiered.commit("g", "t", 1);
    let directory = tiered.prefix("t").parent().unwrap().to_owned();
    tiered.ok("topic delete t --yes");

    // With empty objects, the downloads fail, and the undelete stays under way.
    let objects: Vec<_> =
        (0..PARTITIONS).flat_map(|partition| entries(&directory.join(partition.to_string()))).collect();
    let objects: Vec<_> = objects.into_iter().filter(|path| !path.ends_with("manifest")).collect();
    for object in &objects {
        fs::rename(object, object.with_extension("away")).unwrap();
        fs::write(object, "").unwrap();
    }
    let id = directory.file_name().unwrap().to_str().unwrap();
    let begun = ok(&tiered.urls[0], &format!("POST /v1/deleted-topics/{id}/undelete"), json!({}));
    assert_eq!(begun["done"], false);

    let nodes = ok(&tiered.urls[0], "GET /v1/cluster", Value::Null)["nodes"].clone();
    let controller = nodes.as_array().unwrap().iter().position(|node| node["controller"] == true).unwrap();
    tiered.stop(controller, StopMode::Killed);
    for object in &objects {
        fs::rename(object.with_extension("away"), object).unwrap();
    }

    for partition in 0..PARTITIONS {
        assert_eq!(wait_for(|| tiered.try_read("t", partition, 0)).listing(), "0:value");
    }
    assert_eq!(tiered.committed("g", "t").0, 1);
    tiered.start_all();
    wait_for_three_replicas(&tiered, "t");
    tiered.ok("produce t later --key b");
    tiered.ok("tier flush");
}

#[test]
#[ignore = ".ci/run long"]
fn a_topic_that_is_undeleted_while_a_node_is_down_survives_the_loss_of_another() {
    let mut tiered = Tiered::three_nodes(&[MANUAL_UPLOADS]);
    wait_for_archive(&tiered);
    tiered.ok("topic create t -p 1 -r 3 -c retention.ms=-1");
    tiered.append("t", 0..10, 1);
    tiered.ok("topic delete t --yes");

    tiered.stop(0, StopMode::Killed);
    eventually("the undelete succeeds", || tiered.run("topic undelete t").success);
    tiered.append("t", 10..20, 1);

    let leader = tiered.leader_at("t");
    tiered.start_all();
    tiered.stop(leader, StopMode::Killed);
    assert_eq!(wait_for(|| tiered.try_read("t", 0, 0)).end, 20);
}
