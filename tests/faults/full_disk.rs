//! A disk that fills up and is freed again. Needs root, to mount a small ext4 of its own.

use std::{io::Write, path::PathBuf, process::Command};

use kafka_protocol::{
    messages::{DeleteTopicsRequest, FindCoordinatorRequest, InitProducerIdRequest, TopicName},
    protocol::StrBytes,
};

use super::{connect, read, values};
use crate::support::{
    broker::{Broker, http_get},
    peer::{self, Connection},
    wait::eventually,
};

/// An ext4 in a file, mounted for the time of a test.
struct SmallDisk {
    folder: tempfile::TempDir,
}

impl SmallDisk {
    fn mount(mebibytes: u64) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let image = folder.path().join("image");
        std::fs::File::create(&image).and_then(|file| file.set_len(mebibytes << 20)).expect("an image");
        std::fs::create_dir(folder.path().join("mounted")).expect("a mount point");
        let disk = Self { folder };
        let made = Command::new("mkfs.ext4").arg("-q").arg(&image).output();
        let mounted = made.is_ok_and(|output| output.status.success()) && disk.mount_again();
        assert!(mounted, "mounting a file system needs root, mkfs.ext4 and loop devices");
        disk
    }

    /// Mounts the image; whether that worked. An error of the file system makes it read-only.
    fn mount_again(&self) -> bool {
        let mut mount = Command::new("mount");
        mount.args(["-o", "loop,errors=remount-ro"]).arg(self.folder.path().join("image")).arg(self.path());
        mount.output().is_ok_and(|output| output.status.success())
    }

    /// Makes the file system meet an error, as a failing disk does: it is read-only from then on. `false` if the kernel has no such
    /// switch.
    fn turn_read_only(&self) -> bool {
        let found =
            Command::new("findmnt").args(["-no", "SOURCE"]).arg(self.path()).output().expect("findmnt");
        let device = String::from_utf8_lossy(&found.stdout).trim().to_owned();
        let name = device.strip_prefix("/dev/").expect("a device");
        assert!(name.starts_with("loop"), "{device} is not the test's own");
        std::fs::write(format!("/sys/fs/ext4/{name}/trigger_fs_error"), "1").is_ok()
    }

    fn unmount(&self) {
        drop(Command::new("umount").arg(self.path()).output());
    }

    fn path(&self) -> PathBuf {
        self.folder.path().join("mounted")
    }

    /// Fills it to the last byte with a file of this name.
    fn fill(&self, name: &str) {
        if let Ok(mut file) = std::fs::File::create(self.path().join(name)) {
            while file.write_all(&[0; 1 << 16]).and_then(|()| file.sync_data()).is_ok() {}
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(self.path()).output());
    }
}

const TOPIC: &str = "filling";

/// Produces batches until one is refused; returns how many values were acknowledged and the refusal's code.
fn produce_until_refused(connection: &mut Connection, mut next: usize) -> (usize, i16) {
    loop {
        let batch = peer::batch(&values(TOPIC, next..next + 1000));
        match peer::produce(connection, TOPIC, 0, batch).expect("an answer") {
            (0, base) => {
                assert_eq!(base, next as i64);
                next += 1000;
            }
            (code, _) => return (next, code),
        }
    }
}

/// The disk is filled, by the broker's own log and by another program: produce answers 56, the log says what to do, fetches and committed
/// offsets go on. Space is freed: produce works again without a restart. What was acknowledged is all there, also after kill -9.
///
/// Proves: R8, fault D04, fault D05, fault O04.
#[test]
#[ignore = ".ci/run system"]
fn a_full_disk_refuses_produce_and_recovers_by_itself() {
    let disk = SmallDisk::mount(160);
    let arguments = ["--set", "wal.file.bytes=4194304", "--set", "offsets.topic.num.partitions=1"];
    let data = disk.path().join("data");
    let mut broker = Broker::on(&data, &arguments);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("an answer"), 0);
    eventually("there is a coordinator", || {
        peer::find_coordinator(&mut connection, "group").expect("an answer") == 0
            && peer::commit(&mut connection, "group", TOPIC, 1).expect("an answer") == 0
    });

    // Another program takes most of the disk, so that the broker's own writes reach the reserve.
    let ballast = disk.path().join("ballast");
    std::fs::write(&ballast, vec![7; 60 << 20]).expect("the ballast fits");
    let (acknowledged, code) = produce_until_refused(&mut connection, 0);
    assert_eq!(code, 56, "a full disk is KAFKA_STORAGE_ERROR");
    assert!(acknowledged > 0);
    broker.wait_for_log("bytes more on this disk (lower retention, delete topics)");
    let health = http_get(&broker.admin, "/healthz");
    assert!(health.starts_with("HTTP/1.1 503") && health.contains("produce is refused"), "{health}");
    assert!(http_get(&broker.admin, "/livez").starts_with("HTTP/1.1 200"), "full is no reason to restart it");
    assert_eq!(read(&broker, TOPIC), values(TOPIC, 0..acknowledged), "fetch goes on");
    for offset in 2..100 {
        assert_eq!(
            peer::commit(&mut connection, "group", TOPIC, offset).expect("an answer"),
            0,
            "commits go on"
        );
        assert_eq!(peer::committed(&mut connection, "group", TOPIC).expect("an answer"), (0, offset));
    }

    // Down to the last byte: nothing of ours may break.
    let more = disk.path().join("more");
    disk.fill("more");
    assert_eq!(produce_until_refused(&mut connection, acknowledged), (acknowledged, 56));
    assert_eq!(read(&broker, TOPIC).len(), acknowledged);
    assert_eq!(peer::leader(&broker.bootstrap, TOPIC, 0).expect("Metadata goes on"), broker.bootstrap);
    assert_eq!(peer::committed(&mut connection, "group", TOPIC).expect("an answer"), (0, 99));

    for file in [more, ballast] {
        std::fs::remove_file(file).expect("freeing");
    }
    eventually("produce works again once there is room", || {
        let batch = peer::batch(&values(TOPIC, acknowledged..acknowledged + 1000));
        peer::produce(&mut connection, TOPIC, 0, batch).expect("an answer").0 == 0
    });
    broker.kill();
    let broker = Broker::on(&data, &arguments);
    assert_eq!(read(&broker, TOPIC), values(TOPIC, 0..acknowledged + 1000));
    let mut connection = connect(&broker);
    eventually("the coordinator has loaded", || {
        peer::committed(&mut connection, "group", TOPIC).expect("an answer").0 == 0
    });
    assert_eq!(peer::committed(&mut connection, "group", TOPIC).expect("an answer"), (0, 99));
}

/// The file system becomes read-only under the broker: nothing is acknowledged any more. Once it can be written again, a start has all that
/// was acknowledged before.
///
/// Proves: fault D21 (no acknowledgement, and the recovery).
#[test]
#[ignore = ".ci/run system"]
fn nothing_is_acknowledged_on_a_disk_that_became_read_only() {
    let disk = SmallDisk::mount(160);
    let arguments = ["--set", "wal.file.bytes=4194304"];
    let data = disk.path().join("data");
    let mut broker = Broker::on(&data, &arguments);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("an answer"), 0);
    let produce = |connection: &mut Connection| {
        peer::produce(connection, TOPIC, 0, peer::batch(&values(TOPIC, 0..1000)))
    };
    assert_eq!(produce(&mut connection).expect("an answer"), (0, 0));
    assert!(disk.turn_read_only(), "this kernel cannot inject an error into ext4");
    for _ in 0..3 {
        // a broker that can make nothing durable may end
        let Ok(mut connection) = Connection::open(&broker.bootstrap) else { break };
        let answer = produce(&mut connection);
        assert!(!matches!(answer, Ok((0, _))), "{answer:?}");
    }
    assert!(broker.log().contains("Read-only file system"), "{}", broker.log());
    broker.kill();
    disk.unmount();
    assert!(disk.mount_again(), "mounting it anew");
    let broker = Broker::on(&data, &arguments);
    assert_eq!(read(&broker, TOPIC), values(TOPIC, 0..1000));
}

/// On a disk that another program has filled to the last byte topics can be deleted and old records expire, which makes room: records are
/// accepted again without a restart.
#[test]
#[ignore = ".ci/run system"]
fn topics_can_be_deleted_and_records_expire_on_a_full_disk() {
    let disk = SmallDisk::mount(256);
    let settings = [
        "wal.file.bytes=2097152",
        "offsets.topic.num.partitions=1",
        "log.segment.bytes=1048576",
        "log.retention.check.interval.ms=200",
    ];
    let mut arguments: Vec<&str> = settings.iter().flat_map(|setting| ["--set", setting]).collect();
    let data = disk.path().join("data");
    let mut broker = Broker::on(&data, &arguments);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, "needless", 1).expect("an answer"), 0);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("an answer"), 0);
    for start in (0..400_000).step_by(4000) {
        let batch = peer::batch(&values(TOPIC, start..start + 4000));
        assert_eq!(
            peer::produce(&mut connection, "needless", 0, batch).expect("an answer"),
            (0, start as i64)
        );
    }
    disk.fill("ballast");
    // 6 if a write met the end of the disk before the broker checked it
    assert!(matches!(produce_until_refused(&mut connection, 0).1, 6 | 56));
    let names = vec![TopicName(StrBytes::from_static_str("needless"))];
    let request = DeleteTopicsRequest::default().with_topic_names(names).with_timeout_ms(30_000);
    let answer = connection.call(&request, 3).expect("an answer");
    assert_eq!(answer.responses[0].error_code, 0, "{}", broker.log());
    eventually("there is room again", || {
        // -1 while the partition that met the end of the disk starts again
        let next = peer::fetch(&mut connection, TOPIC, 0, 0, 0).expect("an answer").high_watermark;
        let Ok(next) = usize::try_from(next) else { return false };
        let batch = peer::batch(&values(TOPIC, next..next + 1000));
        peer::produce(&mut connection, TOPIC, 0, batch).expect("an answer").0 == 0
    });
    for _ in 0..20 {
        let next = peer::fetch(&mut connection, TOPIC, 0, 0, 0).expect("an answer").high_watermark as usize;
        let batch = peer::batch(&values(TOPIC, next..next + 4000));
        assert_eq!(peer::produce(&mut connection, TOPIC, 0, batch).expect("an answer").0, 0);
    }

    // What is there is old for a broker that keeps records for two seconds.
    disk.fill("more");
    broker.kill();
    arguments.extend(["--set", "log.retention.ms=2000"]);
    let broker = Broker::on(&data, &arguments);
    let mut connection = connect(&broker);
    eventually("records expire", || {
        // 1: the offset is out of range
        peer::fetch(&mut connection, TOPIC, 0, 0, 0).expect("an answer").error_code == 1
    });
}

/// A broker that was killed on a disk that is full to the last byte starts all the same, votes in each group, and serves what it has.
///
/// Proves: fault D05, fault D06.
#[test]
#[ignore = ".ci/run system"]
fn recovery_works_on_a_full_disk() {
    let disk = SmallDisk::mount(160);
    let arguments = ["--set", "wal.file.bytes=4194304"];
    let data = disk.path().join("data");
    let mut broker = Broker::on(&data, &arguments);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("an answer"), 0);
    for start in (0..20_000).step_by(1000) {
        let batch = peer::batch(&values(TOPIC, start..start + 1000));
        assert_eq!(peer::produce(&mut connection, TOPIC, 0, batch).expect("an answer"), (0, start as i64));
    }
    broker.kill();
    disk.fill("ballast");
    let broker = Broker::on(&data, &arguments);
    assert_eq!(read(&broker, TOPIC), values(TOPIC, 0..20_000));
    assert_eq!(produce_until_refused(&mut connect(&broker), 20_000), (20_000, 56));
}

/// Coordinators whose partitions meet the end of the disk answer with the codes of coordinators, and serve again once there is room.
///
/// Proves: T20.
#[test]
#[ignore = ".ci/run system"]
fn coordinators_on_a_full_disk_answer_as_coordinators() {
    let disk = SmallDisk::mount(160);
    let arguments = [
        "--set=wal.file.bytes=4194304",
        "--set=offsets.topic.num.partitions=1",
        "--set=transaction.state.log.num.partitions=1",
    ];
    let broker = Broker::on(&disk.path().join("data"), &arguments);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("an answer"), 0);
    // A long name makes large records.
    let name = StrBytes::from_string("n".repeat(30_000));
    let init = InitProducerIdRequest::default()
        .with_transactional_id(Some(name.clone().into()))
        .with_transaction_timeout_ms(60_000);
    let mut write = |key_type: i8| {
        let find = FindCoordinatorRequest::default().with_key(name.clone()).with_key_type(key_type);
        connection.call(&find, 2).expect("an answer");
        let code = match key_type {
            0 => peer::commit(&mut connection, &name, TOPIC, 1).expect("an answer"),
            _ => connection.call(&init, 4).expect("an answer").error_code,
        };
        assert!([0, 14, 15, 16].contains(&code), "error {code} of coordinator {key_type}");
        code == 0
    };
    eventually("both serve", || write(0) && write(1));
    disk.fill("ballast");
    for key_type in [0, 1] {
        assert!((0..5000).any(|_| !write(key_type)), "the disk is never full");
    }
    std::fs::remove_file(disk.path().join("ballast")).expect("freeing");
    eventually("both serve again", || write(0) && write(1));
}
