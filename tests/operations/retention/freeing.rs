//! Removed files are freed in steps, and only while nothing else can see that. These tests need the build directory on
//! ext4 or XFS; elsewhere, files are freed at once, and they return early.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::{
        fd::AsFd,
        unix::{
            fs::{MetadataExt, OpenOptionsExt},
            net::UnixStream,
        },
    },
    path::{Path, PathBuf},
};

use log_store::{
    disk::{
        Access, Disk, RealDisk,
        held::{HeldFile, Shrink},
    },
    sys,
};
use rustix::fs::OFlags;
use tempfile::TempDir;

use super::{RECORD_BYTES, fill, run};
use crate::support::{
    broker::Broker,
    wait::{eventually, wait_for},
};

const STEP: u64 = 2 << 20;
const FILE_BYTES: u64 = 3 * STEP + 1000;
const RECORDS: u64 = 50;

/// A directory on a file system that allows steps.
fn directory() -> Option<TempDir> {
    const EXT4: i128 = 0xEF53;
    const XFS: i128 = 0x5846_5342;

    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let kind = i128::from(rustix::fs::statfs(dir.path()).expect("statfs").f_type);
    let allows_steps = matches!(kind, EXT4 | XFS) && !sys::IS_PORTABLE && HeldFile::min_step_bytes() == STEP;
    allows_steps.then_some(dir)
}

fn write_file(dir: &TempDir) -> PathBuf {
    let path = dir.path().join("file");
    File::create(&path).and_then(|mut file| file.write_all(&vec![7; FILE_BYTES as usize])).expect("a file");
    path
}

fn remove(path: &Path) -> HeldFile {
    let held = HeldFile::open(path).expect("a large file");
    fs::remove_file(path).expect("a removal");
    held
}

/// Retries, because a child process of another test shares all descriptors until it calls `exec`.
fn step(held: &mut HeldFile, bytes: u64) -> Shrink {
    wait_for(|| Some(held.shrink(bytes).expect("a step")).filter(|result| *result != Shrink::InUse))
}

/// Shows a file's length after its removal, without counting as a reader.
struct Watched(File);

impl Watched {
    fn new(path: &Path) -> Self {
        let flags = OFlags::PATH.bits().cast_signed();
        Self(File::options().read(true).custom_flags(flags).open(path).expect("a file"))
    }

    fn bytes(&self) -> u64 {
        self.0.metadata().expect("a status").len()
    }

    fn is_unlinked(&self) -> bool {
        self.0.metadata().expect("a status").nlink() == 0
    }

    fn is_open_in(&self, broker: &Broker) -> bool {
        let own = self.0.metadata().expect("a status");
        let descriptors = fs::read_dir(format!("/proc/{}/fd", broker.pid())).expect("the descriptors");
        descriptors
            .filter_map(|entry| fs::metadata(entry.ok()?.path()).ok())
            .any(|open| open.dev() == own.dev() && open.ino() == own.ino())
    }
}

#[test]
fn a_removed_file_shrinks_by_whole_large_pages() {
    let Some(dir) = directory() else { return };
    let path = write_file(&dir);
    let watched = Watched::new(&path);
    let mut held = remove(&path);

    let mut lengths = Vec::new();
    while step(&mut held, 1) == Shrink::Shortened {
        lengths.push(watched.bytes());
    }

    assert_eq!(lengths, [3 * STEP, 2 * STEP, STEP]);
    assert_eq!(watched.bytes(), 0);
}

#[test]
fn a_file_that_is_open_mapped_or_linked_is_not_truncated() {
    let Some(dir) = directory() else { return };
    let path = write_file(&dir);
    let link = dir.path().join("backup");
    fs::hard_link(&path, &link).expect("a link");
    assert_eq!(remove(&path).shrink(STEP).expect("a step"), Shrink::Finished);

    let reader = RealDisk.open(&link, Access::Read).expect("a file");
    let mut held = remove(&link);
    assert_eq!(held.shrink(STEP).expect("a step"), Shrink::InUse);

    let map = reader.map(0..FILE_BYTES).expect("a map").expect("a real file");
    drop(reader);
    assert_eq!(held.shrink(STEP).expect("a step"), Shrink::InUse);
    assert_eq!(map.last(), Some(&7));

    drop(map);
    assert_eq!(step(&mut held, STEP), Shrink::Shortened);
}

#[test]
fn bytes_that_are_queued_in_a_socket_outlast_the_steps() {
    const PIECE: usize = 4096;

    let Some(dir) = directory() else { return };
    let path = write_file(&dir);
    let (socket, peer) = UnixStream::pair().expect("sockets");
    let reader = File::open(&path).expect("a file");
    let mut sent = 0;
    for mut position in (0..FILE_BYTES).step_by(STEP as usize / 4) {
        sent += sys::send_file(socket.as_fd(), reader.as_fd(), &mut position, PIECE).expect("sendfile");
    }
    drop((reader, socket));

    let mut held = remove(&path);
    while step(&mut held, STEP / 4) == Shrink::Shortened {}

    assert_eq!(held.bytes(), 0);
    assert!(io::read_to_string(peer).expect("the bytes").into_bytes() == vec![7; sent]);
}

/// Creates a topic with one large segment, and returns the path of that.
fn large_segment(broker: &Broker, data: &Path, topic: &str) -> PathBuf {
    run(&broker.bootstrap, &format!("topic create {topic} -p 1"), "").succeeds();
    fill(&broker.bootstrap, topic, RECORDS);

    let path = data.join(format!("{topic}-0/00000000000000000000.log"));
    eventually("the segment is written", || Watched::new(&path).bytes() > RECORDS * RECORD_BYTES);
    path
}

#[test]
fn a_deleted_topic_is_freed_in_steps_once_a_backup_has_read_it() {
    let Some(data) = directory() else { return };
    let broker = Broker::on(data.path(), &["--set=wal.file.bytes=1048576"]);
    let copied_path = large_segment(&broker, data.path(), "copied");
    let copied = Watched::new(&copied_path);
    let backup = File::open(&copied_path).expect("a segment");
    let other = Watched::new(&large_segment(&broker, data.path(), "other"));

    run(&broker.bootstrap, "topic delete copied --yes", "").succeeds();
    eventually("the name is gone", || copied.is_unlinked());
    run(&broker.bootstrap, "topic delete other --yes", "").succeeds();
    eventually("the later file is freed", || other.bytes() == 0 && !other.is_open_in(&broker));
    assert!(copied.bytes() > RECORDS * RECORD_BYTES && copied.is_open_in(&broker));

    drop(backup);
    eventually("the earlier file is freed", || copied.bytes() == 0 && !copied.is_open_in(&broker));
}

#[test]
#[ignore = ".ci/run long"]
fn a_replaced_segment_waits_until_the_disk_is_above_its_target() {
    let Some(data) = directory() else { return };
    let broker = Broker::on(data.path(), &["--set=wal.file.bytes=1048576"]);
    let path = large_segment(&broker, data.path(), "t");
    let replaced = Watched::new(&path);
    let _backup = File::open(&path).expect("a segment");
    let deleted = Watched::new(&large_segment(&broker, data.path(), "deleted"));

    run(&broker.bootstrap, "topic config set t retention.bytes=2000000 --yes", "").succeeds();
    eventually("a sparse copy replaces the segment", || replaced.is_unlinked());
    assert!(replaced.is_open_in(&broker));

    run(&broker.bootstrap, "cluster config set log.disk.target.percent=1", "").succeeds();
    eventually("the waiting file is closed", || !replaced.is_open_in(&broker));

    run(&broker.bootstrap, "topic delete deleted --yes", "").succeeds();
    eventually("the next file is closed", || deleted.is_unlinked() && !deleted.is_open_in(&broker));
    assert!(deleted.bytes() > RECORDS * RECORD_BYTES, "it took no steps");
}
