//! Disk-full tests. They need root to mount a small ext4 file system.

use std::{io::Write, path::PathBuf, process::Command, time::Duration};

use kafka_protocol::{
    messages::{DeleteTopicsRequest, FindCoordinatorRequest, InitProducerIdRequest, TopicName},
    protocol::StrBytes,
};

use super::{connect, read, values};
use crate::amqp::{
    self,
    client::{Client, Field, method},
};
use crate::mqtt::client::{self as mqtt, PUBACK, QOS_1};
use crate::support::{
    broker::{Broker, http_get, program},
    peer::{self, Connection},
    wait::eventually,
};

/// A loop-mounted ext4 image, unmounted on drop.
pub(crate) struct SmallDisk {
    folder: tempfile::TempDir,
}

impl SmallDisk {
    pub(crate) fn mount(mebibytes: u64) -> Self {
        let folder = tempfile::tempdir().expect("a directory");
        let image = folder.path().join("image");
        std::fs::File::create(&image).and_then(|file| file.set_len(mebibytes << 20)).expect("an image");
        std::fs::create_dir(folder.path().join("mounted")).expect("a mount point");
        let disk = Self { folder };
        let made = Command::new("mkfs.ext4").arg("-q").arg(&image).output();
        let mounted = made.is_ok_and(|output| output.status.success()) && disk.mount_again();
        assert!(mounted, "mounting a file system needs root, mkfs.ext4 and loop devices");
        disk
    }

    /// Mounts the image with `errors=remount-ro`. Returns whether it succeeded.
    fn mount_again(&self) -> bool {
        let mut mount = Command::new("mount");
        mount.args(["-o", "loop,errors=remount-ro"]).arg(self.folder.path().join("image")).arg(self.path());
        mount.output().is_ok_and(|output| output.status.success())
    }

    /// Injects a file system error, which makes ext4 read-only as a failing disk would. Returns `false` if the kernel
    /// does not support this.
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

    pub(crate) fn path(&self) -> PathBuf {
        self.folder.path().join("mounted")
    }

    /// Fills all free space with a file called `name`.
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

/// Produces until a batch is rejected. Returns the number of acknowledged values and the error code.
fn produce_until_rejected(connection: &mut Connection, mut next: usize) -> (usize, i16) {
    loop {
        let batch = peer::batch(&values(TOPIC, next..next + 1000));
        match peer::produce(connection, TOPIC, 0, batch).expect("a response") {
            (0, base) => {
                assert_eq!(base, next as i64);
                next += 1000;
            }
            (code, _) => return (next, code),
        }
    }
}

/// When the broker or another program fills the disk, Produce fails with KAFKA_STORAGE_ERROR and the log explains the
/// remedy. Fetches and offset commits keep working. Writes resume without a restart once space is freed, and no
/// acknowledged record is lost, even after kill -9.
#[test]
#[ignore = ".ci/run system"]
fn a_full_disk_rejects_produce_and_recovers_by_itself() {
    let disk = SmallDisk::mount(160);
    let arguments = ["--set", "wal.file.bytes=4194304", "--set", "offsets.topic.num.partitions=1"];
    let data = disk.path().join("data");
    let mut broker = Broker::on(&data, &arguments);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("a response"), 0);
    eventually("there is a coordinator", || {
        peer::find_coordinator(&mut connection, "group").expect("a response") == 0
            && peer::commit(&mut connection, "group", TOPIC, 1).expect("a response") == 0
    });

    // Use up most of the disk, as another program might, so that the broker soon reaches the minimum free space that it
    // keeps in reserve.
    let ballast = disk.path().join("ballast");
    std::fs::write(&ballast, vec![7; 60 << 20]).expect("the ballast fits");
    let (acknowledged, code) = produce_until_rejected(&mut connection, 0);
    assert_eq!(code, 56, "a full disk is KAFKA_STORAGE_ERROR");
    assert!(acknowledged > 0);
    broker.wait_for_log("more bytes are free (lower retention or delete topics)");
    let health = http_get(&broker.admin, "/healthz");
    assert!(
        health.starts_with("HTTP/1.1 503") && health.contains("produce requests are rejected"),
        "{health}"
    );
    assert!(
        http_get(&broker.admin, "/livez").starts_with("HTTP/1.1 200"),
        "a full disk must not fail the liveness check"
    );
    assert_eq!(read(&broker, TOPIC), values(TOPIC, 0..acknowledged), "Fetch still works");
    for offset in 2..100 {
        assert_eq!(
            peer::commit(&mut connection, "group", TOPIC, offset).expect("a response"),
            0,
            "offset commits still work"
        );
        assert_eq!(peer::committed(&mut connection, "group", TOPIC).expect("a response"), (0, offset));
    }

    // Now fill the disk completely. The broker must keep running.
    let more = disk.path().join("more");
    disk.fill("more");
    assert_eq!(produce_until_rejected(&mut connection, acknowledged), (acknowledged, 56));
    assert_eq!(read(&broker, TOPIC).len(), acknowledged);
    assert_eq!(peer::leader(&broker.bootstrap, TOPIC, 0).expect("Metadata still works"), broker.bootstrap);
    assert_eq!(peer::committed(&mut connection, "group", TOPIC).expect("a response"), (0, 99));

    for file in [more, ballast] {
        std::fs::remove_file(file).expect("freeing");
    }
    eventually("produce works again once space is free", || {
        let batch = peer::batch(&values(TOPIC, acknowledged..acknowledged + 1000));
        peer::produce(&mut connection, TOPIC, 0, batch).expect("a response").0 == 0
    });
    broker.kill();
    let broker = Broker::on(&data, &arguments);
    assert_eq!(read(&broker, TOPIC), values(TOPIC, 0..acknowledged + 1000));
    let mut connection = connect(&broker);
    eventually("the coordinator has loaded", || {
        peer::committed(&mut connection, "group", TOPIC).expect("a response").0 == 0
    });
    assert_eq!(peer::committed(&mut connection, "group", TOPIC).expect("a response"), (0, 99));
}

/// Recovery must write the batches that a busy partition had acknowledged, but not yet written to its segment.
#[test]
#[ignore = ".ci/run system"]
fn a_broker_that_was_killed_under_load_starts_on_a_full_disk() {
    let disk = SmallDisk::mount(160);
    let arguments = ["--set", "wal.file.bytes=4194304"];
    let data = disk.path().join("data");
    let mut broker = Broker::on(&data, &arguments);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("a response"), 0);
    for next in (0..10_000).step_by(100) {
        let batch = peer::batch(&values(TOPIC, next..next + 100));
        assert_eq!(peer::produce(&mut connection, TOPIC, 0, batch).expect("a response").0, 0);
    }
    broker.kill();
    disk.fill("more");
    assert_eq!(read(&Broker::on(&data, &arguments), TOPIC), values(TOPIC, 0..10_000));
}

/// Once the file system turns read-only, no write is acknowledged. After a remount and restart, all earlier
/// acknowledged records are present.
#[test]
#[ignore = ".ci/run system"]
fn nothing_is_acknowledged_on_a_disk_that_became_read_only() {
    let disk = SmallDisk::mount(160);
    let arguments = ["--set", "wal.file.bytes=4194304"];
    let data = disk.path().join("data");
    let mut broker = Broker::on(&data, &arguments);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("a response"), 0);
    let produce = |connection: &mut Connection| {
        peer::produce(connection, TOPIC, 0, peer::batch(&values(TOPIC, 0..1000)))
    };
    assert_eq!(produce(&mut connection).expect("a response"), (0, 0));
    assert!(disk.turn_read_only(), "this kernel cannot inject an error into ext4");
    for _ in 0..3 {
        // The broker may exit when it can no longer write.
        let Ok(mut connection) = Connection::open(&broker.bootstrap) else { break };
        let response = produce(&mut connection);
        assert!(!matches!(response, Ok((0, _))), "{response:?}");
    }
    assert!(broker.log().contains("Read-only file system"), "{}", broker.log());
    broker.kill();
    disk.unmount();
    assert!(disk.mount_again(), "remounting");
    let broker = Broker::on(&data, &arguments);
    assert_eq!(read(&broker, TOPIC), values(TOPIC, 0..1000));
}

/// A volume that is detached and mounted again has left its page cache behind, although the machine kept running.
#[test]
#[ignore = ".ci/run system"]
fn a_cached_tail_is_not_trusted_after_a_new_mount() {
    const LOSS_REPORT: &str = "records may be lost";
    let disk = SmallDisk::mount(160);
    let arguments = ["--set", "wal.file.bytes=4194304"];
    let data = disk.path().join("data");
    let write_and_kill = |mut broker: Broker| {
        for _ in 0..3 {
            let batch = peer::batch(&values(TOPIC, 0..10));
            assert_eq!(peer::produce(&mut connect(&broker), TOPIC, 0, batch).expect("a response").0, 0);
        }
        broker.kill();
    };

    let broker = Broker::on(&data, &arguments);
    let mut create = Command::new(program());
    create.args(["topic", "create", TOPIC, "-p", "1", "-c", "write.caching=true", "-c", "flush.ms=3600000"]);
    assert!(
        create.env("ALLUVIUM_BROKERS", &broker.bootstrap).output().expect("the command").status.success()
    );
    write_and_kill(broker);

    let same_mount = Broker::on(&data, &arguments);
    assert_eq!(read(&same_mount, TOPIC).len(), 30);
    assert!(!same_mount.log().contains(LOSS_REPORT), "{}", same_mount.log());
    // For a second after an election, all batches are synced.
    std::thread::sleep(Duration::from_millis(1500));
    write_and_kill(same_mount);

    disk.unmount();
    assert!(disk.mount_again(), "remounting");
    Broker::on(&data, &arguments).wait_for_log(LOSS_REPORT);
}

/// Topic deletion and retention work on a completely full disk. Once they free space, writes resume without a restart.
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
    assert_eq!(peer::create_topic(&mut connection, "needless", 1).expect("a response"), 0);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("a response"), 0);
    for start in (0..400_000).step_by(4000) {
        let batch = peer::batch(&values(TOPIC, start..start + 4000));
        assert_eq!(
            peer::produce(&mut connection, "needless", 0, batch).expect("a response"),
            (0, start as i64)
        );
    }
    disk.fill("ballast");
    // KAFKA_STORAGE_ERROR (56), or NOT_LEADER_OR_FOLLOWER (6) if a write hit ENOSPC before the broker checked the free
    // space.
    assert!(matches!(produce_until_rejected(&mut connection, 0).1, 6 | 56));
    let names = vec![TopicName(StrBytes::from_static_str("needless"))];
    let request = DeleteTopicsRequest::default().with_topic_names(names).with_timeout_ms(30_000);
    let response = connection.call(&request, 3).expect("a response");
    assert_eq!(response.responses[0].error_code, 0, "{}", broker.log());
    eventually("disk space is free again", || {
        // The high watermark is -1 while the partition restarts after ENOSPC.
        let next = peer::fetch(&mut connection, TOPIC, 0, 0, 0).expect("a response").high_watermark;
        let Ok(next) = usize::try_from(next) else { return false };
        let batch = peer::batch(&values(TOPIC, next..next + 1000));
        peer::produce(&mut connection, TOPIC, 0, batch).expect("a response").0 == 0
    });
    for _ in 0..20 {
        let next = peer::fetch(&mut connection, TOPIC, 0, 0, 0).expect("a response").high_watermark as usize;
        let batch = peer::batch(&values(TOPIC, next..next + 4000));
        assert_eq!(peer::produce(&mut connection, TOPIC, 0, batch).expect("a response").0, 0);
    }

    // Restart on a full disk with a 2 s retention, so that the existing records expire.
    disk.fill("more");
    broker.kill();
    arguments.extend(["--set", "log.retention.ms=2000"]);
    let broker = Broker::on(&data, &arguments);
    let mut connection = connect(&broker);
    eventually("records expire", || {
        // 1 is OFFSET_OUT_OF_RANGE.
        peer::fetch(&mut connection, TOPIC, 0, 0, 0).expect("a response").error_code == 1
    });
}

/// A killed broker restarts on a completely full disk, votes in every Raft group, and serves its existing records.
#[test]
#[ignore = ".ci/run system"]
fn recovery_works_on_a_full_disk() {
    let disk = SmallDisk::mount(160);
    let arguments = ["--set", "wal.file.bytes=4194304"];
    let data = disk.path().join("data");
    let mut broker = Broker::on(&data, &arguments);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("a response"), 0);
    for start in (0..20_000).step_by(1000) {
        let batch = peer::batch(&values(TOPIC, start..start + 1000));
        assert_eq!(peer::produce(&mut connection, TOPIC, 0, batch).expect("a response"), (0, start as i64));
    }
    broker.kill();
    disk.fill("ballast");
    let broker = Broker::on(&data, &arguments);
    assert_eq!(read(&broker, TOPIC), values(TOPIC, 0..20_000));
    assert_eq!(produce_until_rejected(&mut connect(&broker), 20_000), (20_000, 56));
}

/// On a full disk, coordinators return coordinator error codes, and recover once space is freed.
#[test]
#[ignore = ".ci/run system"]
fn a_full_disk_causes_coordinator_errors() {
    let disk = SmallDisk::mount(160);
    let arguments = [
        "--set=wal.file.bytes=4194304",
        "--set=offsets.topic.num.partitions=1",
        "--set=transaction.state.log.num.partitions=1",
    ];
    let broker = Broker::on(&disk.path().join("data"), &arguments);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("a response"), 0);
    // Use a long group and transactional ID, so that each record the coordinators write is large.
    let name = StrBytes::from_string("n".repeat(30_000));
    let init = InitProducerIdRequest::default()
        .with_transactional_id(Some(name.clone().into()))
        .with_transaction_timeout_ms(60_000);
    let mut write = |key_type: i8| {
        let find = FindCoordinatorRequest::default().with_key(name.clone()).with_key_type(key_type);
        connection.call(&find, 2).expect("a response");
        let code = match key_type {
            0 => peer::commit(&mut connection, &name, TOPIC, 1).expect("a response"),
            _ => connection.call(&init, 4).expect("a response").error_code,
        };
        assert!([0, 14, 15, 16].contains(&code), "error {code} of coordinator {key_type}");
        code == 0
    };
    eventually("both coordinators are available", || write(0) && write(1));
    disk.fill("ballast");
    for key_type in [0, 1] {
        assert!((0..5000).any(|_| !write(key_type)), "the disk is never full");
    }
    std::fs::remove_file(disk.path().join("ballast")).expect("freeing");
    eventually("both coordinators are available again", || write(0) && write(1));
}

#[test]
#[ignore = ".ci/run system"]
fn a_full_disk_blocks_amqp_publishers_but_not_consumers() {
    let disk = SmallDisk::mount(160);
    let broker = Broker::on(
        &disk.path().join("data"),
        &[&amqp::SETTINGS[..], &["--set=wal.file.bytes=4194304"]].concat(),
    );
    let [mut publisher, mut consumer] = [(); 2].map(|()| Client::open(&broker.amqp));
    publisher.queue("q", []);
    publisher.select_confirms().unwrap();
    let (ballast, padding) = (disk.path().join("ballast"), "x".repeat(500_000));
    std::fs::write(&ballast, vec![7; 60 << 20]).expect("the ballast fits");
    let last = (0..1000).find(|number| {
        publisher.publish(["", "q"], &format!("{number}-{padding}"));
        let answer = publisher.next().unwrap().id;
        assert_ne!(answer, (60, 120), "a nack");
        answer == (10, 60)
    });
    let mut leaving = Client::open(&broker.amqp);
    leaving.get("q");
    leaving.publish(["", "q"], "late");
    assert_eq!(leaving.next().unwrap().id, (10, 60));
    leaving.write(&method((20, 20), &[Field::Bits(1)])).unwrap();
    drop(leaving);
    eventually("a blocked client that has left holds nothing", || Some(consumer.count("q")) == last);
    let mut take =
        || consumer.try_get("q", true).unwrap().and_then(|it| it.body.split('-').next()?.parse().ok());
    assert_eq!(take(), Some(0));
    std::fs::remove_file(ballast).expect("removing the ballast");
    assert_eq!([(); 2].map(|()| publisher.next().unwrap().id), [(10, 61), (60, 80)]);
    assert_eq!(
        Vec::from_iter(std::iter::from_fn(take)),
        Vec::from_iter(1..=last.expect("connection.blocked"))
    );
}

#[test]
#[ignore = ".ci/run system"]
fn a_full_disk_delays_mqtt_acknowledgements_and_ends_a_connection_that_cannot_be_read() {
    let disk = SmallDisk::mount(160);
    let broker = Broker::on(
        &disk.path().join("data"),
        &["--set=mqtt.listen=127.0.0.1:0", "--set=wal.file.bytes=4194304"],
    );
    let [mut patient, mut blocked, mut reader] =
        ["patient", "blocked", "reader"].map(|id| mqtt::Client::open(&broker.mqtt, id));
    reader.subscribe("late", 1);
    let (ballast, padding) = (disk.path().join("ballast"), "x".repeat(500_000));
    std::fs::write(&ballast, vec![7; 60 << 20]).expect("the ballast fits");
    blocked.socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    assert!((0..1000).any(|_| blocked.publish_with(QOS_1, "filling", &[], &padding).is_err()));
    patient.start_publish((QOS_1, 1), "late", &[], "stored").unwrap();
    // SUBSCRIBE waits for the connection's earlier messages.
    blocked.send(0x82, b"\0\x01\0\0\x01t\0").unwrap();
    blocked.socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    assert_eq!(blocked.ending(), 0x89);
    std::fs::remove_file(ballast).expect("removing the ballast");
    assert_eq!(patient.code_of(PUBACK).unwrap(), 0);
    assert_eq!(reader.payloads(1), "stored");
}

#[test]
#[ignore = ".ci/run system"]
fn a_full_disk_of_the_write_ahead_log_is_reported_as_full() {
    let disk = SmallDisk::mount(32);
    let data = tempfile::tempdir().expect("a directory");
    let wal_dir = format!("--set=wal.dir={}", disk.path().join("wal").display());
    let broker = Broker::on(data.path(), &["--set=wal.file.bytes=4194304", &wal_dir]);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, TOPIC, 1).expect("a response"), 0);
    disk.fill("other");
    assert_eq!(broker.metric("alluvium_wal_disk_free_bytes"), 0);
    assert!(broker.metric("alluvium_wal_disk_size_bytes") < broker.metric("alluvium_storage_size_bytes"));
    let batch = peer::batch(&["x".repeat(20_000)]);
    eventually("the health check names the cause", || {
        connection
            .send(&peer::produce_request(TOPIC, 0, batch.clone(), 100).with_acks(0), 9)
            .expect("a request");
        http_get(&broker.admin, "/healthz").contains("No space left on device")
    });
}
