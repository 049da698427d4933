//! Moves count the bytes that are on their way, and the commands say what lacks disk space.

use std::{fs, os::unix::fs::symlink};

use super::{Site, run};
use crate::{
    faults::full_disk::SmallDisk,
    support::{
        broker::{Broker, http_get},
        cluster::StopMode,
        wait::eventually,
    },
};

/// What `Site::fill_past_throttle` writes.
const PARTITION_BYTES: u64 = 14_400_000;
const TOPICS: [&str; 3] = ["a", "b", "c"];

/// The free space below which a node rejects writes.
fn reserve_bytes(node: &Broker) -> u64 {
    let health = http_get(&node.admin, "/healthz");
    let (before, _) = health.split_once(" of them reserved").expect("the disk check");
    before.rsplit(' ').next().and_then(|bytes| bytes.parse().ok()).expect("a number")
}

/// Three nodes that hold `TOPICS`, and a fourth on a small disk.
struct Tight {
    site: Site,
    disk: SmallDisk,
}

impl Tight {
    fn new() -> Self {
        let disk = SmallDisk::mount(200);
        let site = Site { cuts_power: false, ..Site::new() };
        fs::create_dir(disk.path().join("data")).expect("a directory");
        symlink(disk.path().join("data"), site.data(4)).expect("a link");

        let site = site.started(4);
        for topic in TOPICS {
            site.create_on(topic, &[1, 2, 3]);
            site.fill_past_throttle(topic);
        }
        Self { site, disk }
    }

    /// Leaves node 4 room for this many more partitions, and half of another.
    fn leave_room_for(&self, partitions: u64) {
        let ballast = self.disk.path().join("ballast");
        let node = &self.site.nodes[&4];
        let reserve = reserve_bytes(node);
        let wanted = reserve + reserve / 8 + PARTITION_BYTES * partitions + PARTITION_BYTES / 2;

        let file = fs::File::options().create(true).append(true).open(ballast).expect("the ballast");
        let held = file.metadata().expect("its size").len();
        let size = held + node.metric("alluvium_storage_free_bytes") - wanted;
        file.set_len(size).expect("resizing the ballast");
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, size).expect("allocating it");
    }

    /// The reason of each move, or "" if it is running.
    fn moves(&self) -> Vec<String> {
        let rows = self.site.run("cluster moves -O json").succeeds().rows();
        rows.iter().map(|row| row["waiting"].as_str().unwrap_or_default().to_owned()).collect()
    }

    /// Waits until `count` topics wait for `reason`, and node 4 has the others.
    fn wait_until_only_waiting(&self, count: usize, reason: &str) {
        eventually(&format!("{count} moves wait, and the others are complete"), || {
            let assigned = TOPICS.iter().filter(|topic| self.site.assignment(topic)[0].contains(&4)).count();
            let moves = self.moves();
            assigned >= TOPICS.len() - count
                && moves.len() == count
                && moves.iter().all(|waiting| waiting.contains(reason))
        });
        assert!(!self.site.nodes[&4].log().contains("disk nearly full"));
    }
}

#[test]
#[ignore = ".ci/run system"]
fn a_rebuild_copies_only_what_fits_and_a_decommission_must_fit() {
    let mut tight = Tight::new();
    tight.leave_room_for(1);
    tight.site.run("cluster decommission 3 --wait").fails(1, "no room for 2 of the replicas on node 3");

    tight.site.run("cluster config set replica.absence.max.ms=1000").succeeds();
    tight.site.end(&[3], StopMode::Killed);
    tight.wait_until_only_waiting(2, "no broker has room for 14.5 MB");
    tight.site.run("cluster health").fails(6, "new replicas wait for 28.9 MB of disk space");

    // The disk is below this limit now, but would not be with another partition.
    let used = log_store::disk::Disk::used_percent(&log_store::disk::RealDisk, &tight.disk.path());
    let limit = used.expect("statvfs") - 4;
    tight.site.run(&format!("cluster config set replica.moves.disk.max.percent={limit}")).succeeds();
    tight.leave_room_for(1);
    tight.site.run("cluster decommission 3").fails(1, "no room for 2 of the replicas on node 3");

    tight.site.run("cluster config set replica.moves.disk.max.percent=100").succeeds();
    tight.wait_until_only_waiting(1, "no broker has room");
    tight.leave_room_for(1);
    tight.wait_until_only_waiting(0, "");
}

#[test]
#[ignore = ".ci/run system"]
fn requested_moves_and_repairs_wait_for_disk_space() {
    let mut tight = Tight::new();
    tight.leave_room_for(1);

    // The first copy has hardly begun when the others are requested.
    tight.site.run("cluster config set leader.replication.throttled.rate=1000").succeeds();
    tight.site.run("cluster reassign a 0:1,2,4").succeeds();
    for line in ["cluster reassign b 0:2,1,4", "topic set-replication c -r 4"] {
        let requested = tight.site.run(line).succeeds();
        assert!(requested.stderr.contains("waits: broker 4 has no room for 14.5 MB"), "{requested:?}");
    }
    tight.site.run("cluster config unset leader.replication.throttled.rate").succeeds();
    tight.wait_until_only_waiting(2, "broker 4 has no room");

    tight.site.wait_until_healthy();
    assert!(tight.site.run("cluster health").stderr.contains("for 2 partitions: b-0, c-0"));
    let events = http_get(&tight.site.nodes[&4].admin, "/events");
    assert!(
        !events.lines().any(|event| event.contains("leader elections") && event.contains("c-0")),
        "{events}"
    );

    tight.leave_room_for(2);
    tight.wait_until_only_waiting(0, "");

    // The disk is replaced by one with room for two of its three partitions.
    tight.site.end(&[4], StopMode::Killed);
    fs::remove_dir_all(tight.disk.path().join("data")).expect("removing the data");
    fs::create_dir(tight.disk.path().join("data")).expect("a directory");
    fs::write(tight.disk.path().join("more"), vec![7; PARTITION_BYTES as usize]).expect("more ballast");
    tight.site.start(&[4]);
    tight.wait_until_only_waiting(1, "broker 4 has no room");

    fs::remove_file(tight.disk.path().join("more")).expect("removing the ballast");
    tight.site.wait_until_healthy();
}

#[test]
#[ignore = ".ci/run system"]
fn a_corrupt_replica_makes_room_for_its_replacement() {
    let tight = Tight::new();
    let site = &tight.site;
    site.run("cluster reassign a 0:4,1,2").succeeds();
    eventually("the replica has moved", || site.assignment("a") == [[4, 1, 2]]);
    site.wait_for_leader("a", 0, 4);
    tight.leave_room_for(0);

    site.corrupt(4, "a", "xxxxxxxx");
    eventually("the corruption is found", || {
        site.run("consume a -o start -n 1 -f %o");
        site.nodes.values().any(|node| node.log().contains("replacing corrupt replicas"))
    });

    eventually("the repair is complete", || tight.moves().is_empty());
    site.wait_until_healthy();
    assert!(!site.nodes[&4].log().contains("disk nearly full"));
}

#[test]
fn the_commands_show_the_free_space_and_what_a_full_disk_must_free() {
    const FREE_BYTES: u64 = 2 << 20;

    let folder = tempfile::tempdir().expect("a directory");
    let switch = folder.path().join("switch");
    let disk = format!("--simulate-power-cuts=switch={}", switch.display());
    let broker = Broker::on(&folder.path().join("data"), &[&disk]);
    let cli = |line: &str| run(&broker.bootstrap, line, "");
    cli("topic create orders -p 2").succeeds();
    assert_eq!(cli("cluster health").succeeds().stderr, "");

    fs::write(&switch, "full").expect("writing the fault switch file");
    eventually("the disk is full", || http_get(&broker.admin, "/healthz").contains("full disk"));
    assert_eq!(cli("cluster info -O json").rows()[0]["free_bytes"], FREE_BYTES);

    let reserve = reserve_bytes(&broker);
    let tenths = (reserve + reserve / 8 - FREE_BYTES).div_ceil(100_000);
    let missing = format!("broker 1 rejects writes until {}.{} MB", tenths / 10, tenths % 10);
    cli("cluster health").fails(6, &missing);
    cli("cluster health")
        .fails(6, "writes fail because of a full disk, for 2 partitions: orders-0, orders-1");
}
