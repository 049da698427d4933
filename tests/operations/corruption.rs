//! These tests flip a bit in a running node's active segment. The periodic checksum scan skips the active segment, so
//! every code path that reads the segment must itself cause the corruption to be detected.

use std::{fs, os::unix::fs::FileExt};

use super::Site;
use crate::support::wait::{eventually, wait_for};

impl Site {
    /// Waits until the node's replica of `topic` contains `text`, then flips one bit of that text in the segment file.
    pub(super) fn corrupt(&self, node: usize, topic: &str, text: &str) {
        let find = |partition| {
            let path = self.data(node).join(format!("{topic}-{partition}/00000000000000000000.log"));
            let at = fs::read(&path).ok()?.windows(text.len()).position(|it| it == text.as_bytes())?;
            Some((path, at as u64))
        };
        let (path, at) = wait_for(|| (0..5).find_map(find));
        let file = fs::OpenOptions::new().write(true).open(path).expect("the segment");
        file.write_all_at(&[text.as_bytes()[0] ^ 1], at).expect("writing");
    }

    fn prefer_coordinators(&self, nodes: &str) {
        let moves = [0, 1, 2, 3, 4].map(|partition| format!("{partition}:{nodes}")).join(" ");
        self.run(&format!("cluster reassign __consumer_offsets {moves}")).succeeds();
    }

    pub(super) fn wait_for_leader(&self, topic: &str, partition: i32, node: usize) {
        eventually("the preferred replica leads", || {
            crate::support::peer::leader(&self.brokers(), topic, partition)
                .is_ok_and(|it| it == self.hosts[&node].client)
        });
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn consumers_get_past_a_corrupt_batch_of_a_running_leader() {
    let site = Site { cuts_power: false, ..Site::new() }.started(3);
    for topic in ["orders", "jobs", "intact"] {
        site.create_on(topic, &[1, 2, 3]);
        site.run(&format!("produce {topic} first second")).succeeds();
    }
    site.run("consume intact -g billing -o start -n 1").succeeds();
    site.run("group config workers share.auto.offset.reset=earliest").succeeds();
    site.prefer_coordinators("2,3,1");
    for (topic, line) in
        [("orders", "consume orders -o start"), ("jobs", "consume jobs --share-group=workers")]
    {
        site.wait_for_leader(topic, 0, 1);
        site.corrupt(1, topic, "first");
        eventually(line, || site.run(&format!("{line} -n 1 -f%v")).stdout == "first");
    }

    for partition in 0..5 {
        site.wait_for_leader("__consumer_offsets", partition, 2);
    }
    site.corrupt(1, "__consumer_offsets", "billing");
    site.prefer_coordinators("1,2,3");
    eventually("each corrupt replica is reported", || {
        site.nodes[&1].log().matches("records cannot be read").count() == 3
    });
    assert_eq!(site.run("consume intact -g billing -n 1 -f%v").succeeds().stdout, "second");
    site.wait_until_healthy();
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_new_node_gets_the_metadata_although_the_controllers_is_corrupt() {
    let mut site = Site { cuts_power: false, ..Site::new() }.started(3);
    site.run("topic create orders -p 1 -r 3").succeeds();
    let metadata = kafka_protocol::messages::MetadataRequest::default();
    let mut connection =
        crate::support::peer::Connection::open(&site.hosts[&1].client).expect("a connection");
    let controller = wait_for(|| usize::try_from(connection.call(&metadata, 12).ok()?.controller_id.0).ok());
    site.corrupt(controller, "__cluster_metadata", "orders");
    // Replace another node first, then the one with the corrupt log, as the recovery manual describes.
    for node in [controller % 3 + 1, controller] {
        site.lose(&[node]);
        site.start(&[node]);
        eventually("only broker_faults may fail", || {
            site.run("cluster health -O json")
                .rows()
                .get(..5)
                .is_some_and(|rows| rows.iter().all(|it| it["well"] == true))
        });
        eventually("the quorum has three voters", || {
            site.run("cluster quorum").stdout.matches("voter").count() == 2
        });
    }
    site.wait_until_healthy();
}

#[test]
#[ignore = ".ci/run long"]
fn a_follower_that_cannot_compact_a_corrupt_segment_is_replaced() {
    let site = Site { cuts_power: false, ..Site::new() }.started(3);
    site.create_on("table", &[1, 2, 3]);
    site.run("produce table --key k damaged-value").succeeds();

    site.corrupt(3, "table", "damaged-value");
    let segment = site.data(3).join("table-0/00000000000000000000.log");
    let corrupt_value = b"eamaged-value";

    site.run("cluster config set log.cleaner.backoff.ms=100").succeeds();
    site.run("topic config set table cleanup.policy=compact segment.ms=1 min.cleanable.dirty.ratio=0")
        .succeeds();
    eventually("the replica is replaced", || {
        site.run("produce table --key other value").succeeds();
        let bytes = fs::read(&segment).unwrap_or_default();
        !bytes.windows(corrupt_value.len()).any(|window| window == corrupt_value)
    });
}
