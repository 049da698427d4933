//! What a clean shutdown uploads.

use super::{
    harness::Tiered,
    operator::{MANUAL_UPLOADS, start_clone},
};
use crate::support::cluster::StopMode;

const TOPICS: [&str; 3] = ["a", "b", "c"];

fn write_without_uploading(tiered: &Tiered) {
    tiered.ok("tier flush");
    for topic in TOPICS {
        tiered.ok(&format!("topic create {topic} -p 1 -c retention.ms=-1"));
        tiered.append(topic, 0..20, 1);
    }
    tiered.ok("consume a -g readers -o start -n 20");
}

fn assert_bucket_has_everything(tiered: &Tiered) {
    let clone = start_clone(tiered, "clone");
    for topic in TOPICS {
        assert_eq!(clone.read(topic).records().len(), 20, "{topic}");
    }
    assert_eq!(clone.ok("consume a -g readers -o start -e --format %v"), "");
}

#[test]
#[ignore = ".ci/run long"]
fn a_single_node_uploads_its_records_offsets_and_metadata() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    write_without_uploading(&tiered);
    tiered.stop(0, StopMode::Stopped);
    assert_bucket_has_everything(&tiered);
}

#[test]
#[ignore = ".ci/run long"]
fn a_cluster_that_stops_at_once_uploads_everything() {
    let mut tiered = Tiered::three_nodes(&[MANUAL_UPLOADS]);
    write_without_uploading(&tiered);
    for at in 0..3 {
        tiered.node(at).terminate();
    }
    for node in tiered.cluster.nodes.iter_mut().flatten() {
        assert!(node.wait().success());
    }
    assert_bucket_has_everything(&tiered);
}

#[test]
#[ignore = ".ci/run long"]
fn a_cluster_that_stops_node_by_node_uploads_everything() {
    let mut tiered = Tiered::three_nodes(&[MANUAL_UPLOADS]);
    write_without_uploading(&tiered);
    for at in 0..3 {
        tiered.stop(at, StopMode::Stopped);
    }
    assert_bucket_has_everything(&tiered);
}

#[test]
#[ignore = ".ci/run long"]
fn a_node_warns_of_the_records_behind_an_open_transaction() {
    let mut tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    write_without_uploading(&tiered);
    let mut producer = tiered.producer("open");
    assert_eq!(tiered.write_in(&mut producer, "a", "pending"), 0);

    tiered.node(0).terminate();
    let node = tiered.cluster.nodes[0].as_mut().expect("a node");
    assert!(node.wait().success());
    node.wait_for_log("an open transaction holds back records of a-0");
}
