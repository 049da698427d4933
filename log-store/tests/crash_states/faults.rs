//! Storage faults: corruption, failed syncs, a full disk, an unreadable directory.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use log_store::{
    LogStoreError, RecordBatch, ReplicaId,
    disk::{Access, Disk},
    recovery::Mutation,
};

use crate::{
    compare,
    model::{Allowed, ModelState},
    node::{Bug, DATA, INDEXED, Node, Started, start},
    recording::RecordingDisk,
};

const A: ReplicaId = ReplicaId(1);
const B: ReplicaId = ReplicaId(2);

/// Runs a node with two Raft groups for a few group commits. Returns its disk after a power cut, and the acknowledged
/// state.
fn after_power_cut() -> (RecordingDisk, ModelState) {
    let (disk, model_state) = running();
    (powered_off(&disk), model_state)
}

/// Like `after_power_cut`, but returns the disk as a kill -9 leaves it.
#[expect(clippy::unwrap_used, reason = "part of tests: no step of it may fail")]
fn running() -> (RecordingDisk, ModelState) {
    let disk = RecordingDisk::new(None, Allowed::default());
    let started = start(&disk, 1, Mutation::None).unwrap();
    let mut node = Node::new(&disk, started, ModelState::default(), Bug::None);
    node.create("a").unwrap();
    node.create("b").unwrap();
    node.append(&[(A, vec![0, 700, 900], false), (B, vec![600], false)], 1).unwrap();
    node.checkpoint().unwrap();
    node.append(&[(A, vec![800], false), (B, vec![500, 0], false)], 2).unwrap();
    node.vote(A).unwrap();
    node.append(&[(B, vec![40], false)], 3).unwrap();
    (again(&disk), node.model_state.clone())
}

/// The disk after a power cut that lost all unsynced changes.
fn powered_off(disk: &RecordingDisk) -> RecordingDisk {
    let files = disk.files();
    let choices = files.choices(4096);
    let nothing = vec![0; choices.arities().len()];
    RecordingDisk::new(Some(files.image(&choices, &nothing)), Allowed::default())
}

fn again(disk: &RecordingDisk) -> RecordingDisk {
    RecordingDisk::new(Some(disk.files()), Allowed::default())
}

/// Corrupts each sector of the WAL in turn. Only corruption in the last group commit may be treated as a torn write. An
/// earlier corrupt group commit may hold a batch that is missing from its segment. The batch's replica then goes
/// offline and keeps its acknowledged log end.
#[test]
fn wal_corruption_is_a_torn_write_only_in_the_last_round() {
    let (disk, model_state) = after_power_cut();
    let (mut rejected, mut offline, mut ended) = (0, 0, 0);
    // Group commits 1 and 2 created the Raft groups. The checkpoint was taken after group commit 3. Group commits 4 to
    // 6 occupy one 4 KiB block each, and the last two of them are in the second WAL file.
    for sector in (3 * 4096..6 * 4096).step_by(512) {
        let (file, at) = (sector / 16384, sector % 16384);
        let wal = Path::new("/data/wal").join(format!("{file}.wal"));
        let corrupted = again(&disk);
        let mut changed = false;
        corrupted.corrupt_file(&wal, |bytes| {
            for byte in &mut bytes[at..at + 512] {
                changed |= *byte != 0;
                *byte = !*byte;
            }
        });
        match start(&corrupted, 2, Mutation::None) {
            Err(LogStoreError::Rejected(reason)) => {
                assert!(changed && sector < 5 * 4096, "sector {sector}: {reason}");
                assert!(reason.contains("Restore"), "{reason}");
                rejected += 1;
                // Planted bug: corruption is mistaken for the end of the WAL, silently losing acknowledged records.
                let mut started = start(&corrupted, 2, Mutation::LaterRoundIgnored).unwrap();
                assert!(compare(&corrupted, &mut started, &model_state).is_err());
            }
            Err(other) => panic!("sector {sector}: {other}"),
            Ok(mut started) => match compare(&corrupted, &mut started, &model_state) {
                Ok(()) => assert!(!changed, "sector {sector} is not checked"),
                Err(_) if sector >= 5 * 4096 => ended += 1,
                Err(difference) => {
                    let groups = &started.recovered.groups;
                    assert!(groups.iter().any(|group| group.log.is_err()), "sector {sector}: {difference}");
                    for group in groups {
                        let acked = model_state.groups[&group.state.replica].next_offset();
                        assert_eq!(group.state.end.next_offset, acked, "sector {sector}");
                    }
                    offline += 1;
                }
            },
        }
    }
    assert!(rejected > 1 && offline > 0 && ended > 0, "{rejected} refused, {offline} offline, {ended} ended");
}

/// After a kill -9, tests each WAL block in two ways: erases only that block, or erases it and all later blocks. If the
/// block held a group commit, startup must fail without changing anything. This applies even when the remaining WAL
/// shows no sign that its end is missing.
#[test]
fn loss_of_durable_wal_rounds_is_detected() {
    let (disk, model_state) = running();
    let mut rejected = 0;
    for block in 0..8 {
        for rest in [false, true] {
            let lossy = again(&disk);
            let (mut files, mut changed) = (0, false);
            for (file, path) in ["/data/wal/0.wal", "/data/wal/1.wal"].map(Path::new).into_iter().enumerate()
            {
                lossy.corrupt_file(path, |bytes| {
                    files += 1;
                    for (number, bytes) in bytes.chunks_mut(4096).enumerate() {
                        let number = file * 4 + number;
                        if number == block || rest && number > block {
                            changed |= bytes.iter().any(|byte| *byte != 0);
                            bytes.fill(0);
                        }
                    }
                });
            }
            assert_eq!(files, 2);
            let before = lossy.files().fingerprint();
            match start(&lossy, 2, Mutation::None) {
                Err(LogStoreError::Rejected(reason)) => {
                    assert!(changed && reason.contains("round"), "{reason}");
                    assert_eq!(lossy.files().fingerprint(), before, "something was changed");
                    rejected += 1;
                }
                Err(other) => panic!("block {block}: {other}"),
                Ok(mut started) => compare(&lossy, &mut started, &model_state)
                    .unwrap_or_else(|difference| panic!("block {block}, and behind it {rest}: {difference}")),
            }
        }
    }
    assert!(rejected > 5, "{rejected} refused");
}

/// Corrupts every 16th byte of the checkpoint, one at a time. Recovery must then use the backup copy. If the copy is
/// corrupt too, at most one Raft group is lost, and none of that group's files are removed.
#[test]
fn one_corrupt_checkpoint_loses_nothing_and_two_lose_one_group() {
    let (disk, model_state) = after_power_cut();
    let path = Path::new("/data/checkpoint");
    let copy = Path::new("/data/checkpoint.copy");
    let mut len = 0;
    disk.corrupt_file(path, |bytes| len = bytes.len());
    let (mut rejected, mut lost) = (0, 0);
    for at in (0..len).step_by(16) {
        let flip = |bytes: &mut Vec<u8>| bytes[at] ^= 0x55;
        let one = again(&disk);
        one.corrupt_file(path, flip);
        let mut started = start(&one, 2, Mutation::None).unwrap();
        compare(&one, &mut started, &model_state)
            .unwrap_or_else(|difference| panic!("byte {at}: {difference}"));
        let two = again(&disk);
        two.corrupt_file(path, flip);
        two.corrupt_file(copy, flip);
        match start(&two, 2, Mutation::None) {
            Err(LogStoreError::Rejected(reason)) => {
                assert!(reason.contains("checkpoint"), "{reason}");
                rejected += 1;
            }
            Err(other) => panic!("byte {at}: {other}"),
            Ok(started) => {
                lost += 1;
                assert_eq!((started.recovered.lost.len(), started.recovered.groups.len()), (1, 1));
                assert!(started.recovered.groups[0].log.is_ok());
                let before = disk.paths().len();
                assert!(two.paths().len() >= before, "files of the lost group were removed");
                // The group is still reported as lost after another restart.
                drop(started);
                assert_eq!(start(&two, 3, Mutation::None).unwrap().recovered.lost.len(), 1);
            }
        }
    }
    assert!(rejected > 0 && lost > 0, "{rejected} refused, {lost} with a lost group");
}

/// Log truncation removes a batch, and a new batch is written in its place. If that write is lost, the old batch may
/// reappear intact on disk. Recovery overwrites the old batch with the new one from the WAL.
#[test]
fn an_intact_stale_batch_is_overwritten() {
    let disk = RecordingDisk::new(None, Allowed::default());
    let started = start(&disk, 1, Mutation::None).unwrap();
    let mut node = Node::new(&disk, started, ModelState::default(), Bug::None);
    node.create("a").unwrap();
    node.append(&[(A, vec![500], false)], 1).unwrap();
    for (mutation, is_written) in [(Mutation::None, true), (Mutation::HeadsNotCompared, false)] {
        let disk = again(&disk);
        disk.corrupt_file(&Path::new(DATA).join("a-0/00000000000000000000.log"), |bytes| {
            let (head, records) = bytes.split_at_mut(61);
            records[100] ^= 1;
            let batch =
                RecordBatch { head: (&*head).try_into().unwrap(), records: Bytes::copy_from_slice(records) };
            head[17..21].copy_from_slice(&batch.computed_crc().to_be_bytes());
        });
        let mut started = start(&disk, 2, mutation).unwrap();
        assert_eq!(started.recovered.wal.salt(), 1, "it goes on");
        assert_eq!(compare(&disk, &mut started, &node.model_state).is_ok(), is_written, "{mutation:?}");
    }
}

/// Only the first recovery after a checkpoint continues the existing WAL. A second recovery starts a new WAL. Without
/// this rule, crashes in quick succession would fill the WAL, and a full WAL blocks all acknowledgements.
#[test]
fn recovery_resumes_the_wal_ring_once_per_checkpoint() {
    let (disk, model_state) = after_power_cut();
    let mut started = start(&disk, 2, Mutation::None).unwrap();
    assert_eq!(started.recovered.wal.salt(), 1, "it goes on");
    compare(&disk, &mut started, &model_state).unwrap();
    drop(started);

    let disk = again(&disk);
    let mut started = start(&disk, 3, Mutation::None).unwrap();
    assert_eq!(started.recovered.wal.salt(), 3, "it ends for itself");
    compare(&disk, &mut started, &model_state).unwrap();
    let mut node = Node::new(&disk, started, model_state, Bug::None);
    node.append(&[(A, vec![300], false)], 4).unwrap();

    let disk = again(&disk);
    let started = start(&disk, 5, Mutation::None).unwrap();
    assert_eq!(started.recovered.wal.salt(), 3, "it goes on");
    let mut node = Node::new(&disk, started, node.model_state.clone(), Bug::None);
    node.append(&[(A, vec![300], false)], 5).unwrap();
    node.checkpoint().unwrap();
    node.append(&[(A, vec![300], false)], 6).unwrap();

    let disk = again(&disk);
    let mut started = start(&disk, 6, Mutation::None).unwrap();
    assert_eq!(started.recovered.wal.salt(), 3, "there is a checkpoint since");
    compare(&disk, &mut started, &node.model_state).unwrap();
}

/// After a failed WAL sync nothing more is written. A restart recovers the acknowledged state, with or without the
/// failed group commit.
#[test]
fn nothing_follows_a_failed_sync() {
    let (disk, model_state) = after_power_cut();
    let started = start(&disk, 2, Mutation::None).unwrap();
    let mut node = Node::new(&disk, started, model_state.clone(), Bug::None);
    disk.fail_syncs_after(Some(0));
    assert!(matches!(node.append(&[(A, vec![300], false)], 4), Err(LogStoreError::Io { .. })));
    assert_eq!(node.model_state, model_state, "a round was acknowledged although its sync failed");
    disk.fail_syncs_after(None);
    assert!(matches!(node.append(&[(B, vec![300], false)], 5), Err(LogStoreError::Poisoned)));
    assert_eq!(node.model_state, model_state);
    let after = powered_off(&disk);
    let mut started = start(&after, 3, Mutation::None).unwrap();
    compare(&after, &mut started, &model_state).expect("exactly the acknowledged state");
}

/// The disk fills up during segment writes. The write fails with "out of space", and all acknowledged data survives,
/// with or without a power cut.
#[test]
fn a_full_disk_loses_no_acknowledged_data() {
    for space in (0..1500).step_by(37) {
        let (disk, model_state) = after_power_cut();
        let started = start(&disk, 2, Mutation::None).unwrap();
        let mut node = Node::new(&disk, started, model_state.clone(), Bug::None);
        disk.limit_space(Some(space));
        let error = node.append(&[(A, vec![900], false), (B, vec![700], false)], 4).unwrap_err();
        assert!(error.is_out_of_space(), "{error}");
        assert_eq!(node.model_state, model_state);
        disk.limit_space(None);
        for after in [again(&disk), powered_off(&disk)] {
            let mut started = start(&after, 3, Mutation::None).unwrap();
            compare(&after, &mut started, &model_state)
                .unwrap_or_else(|difference| panic!("{space}: {difference}"));
        }
    }
}

/// If one partition's directory is unreadable, only that partition goes offline. Once the directory is readable again,
/// no data is missing, even if there was a power cut in between.
#[test]
fn a_directory_that_may_not_be_read_takes_only_its_partition_offline() {
    let (disk, model_state) = after_power_cut();
    for power_cut in [false, true] {
        let disk = again(&disk);
        disk.deny(Some(&Path::new(DATA).join("a-0")));
        for salt in [2, 3] {
            let started = start(&disk, salt, Mutation::None).unwrap();
            let open: Vec<_> = started
                .recovered
                .groups
                .iter()
                .map(|group| (group.state.replica, group.log.is_ok()))
                .collect();
            assert_eq!(open, [(A, false), (B, true)]);
        }
        disk.deny(None);
        let disk = if power_cut { powered_off(&disk) } else { disk };
        disk.allow(Allowed(vec![Arc::new(model_state.clone())]));
        let mut started = start(&disk, 4, Mutation::None).unwrap();
        compare(&disk, &mut started, &model_state).unwrap_or_else(|difference| panic!("{difference}"));
        assert!(disk.paths().iter().all(|path| path.extension().is_none_or(|it| it != "rescued")));
    }
    // Check that the test detects a planted bug: recovery fails to copy WAL records to their partition, but frees their
    // WAL space anyway.
    let lossy = again(&disk);
    lossy.deny(Some(&Path::new(DATA).join("a-0")));
    drop(start(&lossy, 2, Mutation::NothingRescued).unwrap());
    lossy.deny(None);
    let mut started = start(&lossy, 3, Mutation::None).unwrap();
    assert!(compare(&lossy, &mut started, &model_state).is_err());
}

/// The disk corrupts the data that recovery writes to one partition. The header and CRC checks detect the corruption.
/// Only that partition goes offline, until the data is restored. The partition keeps its acknowledged log end, and
/// nothing is truncated or deleted.
#[test]
fn a_corrupt_acknowledged_batch_takes_only_its_partition_offline() {
    let (disk, model_state) = after_power_cut();
    let segment = Path::new(DATA).join("a-0/00000000000000000000.log");
    let spoiled = |mutation| {
        let disk = again(&disk);
        disk.garble(Some(&segment));
        let started = start(&disk, 2, mutation).unwrap();
        disk.garble(None);
        (disk, started)
    };
    let (bad, started) = spoiled(Mutation::None);
    let end = |started: &Started| started.recovered.groups[0].state.end;
    let acked = end(&started);
    let open =
        |started: &Started| started.recovered.groups.iter().map(|it| it.log.is_ok()).collect::<Vec<_>>();
    assert_eq!(open(&started), [false, true]);
    assert!(matches!(started.recovered.groups[0].log, Err(LogStoreError::Corrupt { .. })));
    drop(started);
    // The new checkpoint has freed the WAL space but keeps the partition's acknowledged log end.
    let len = |disk: &RecordingDisk| disk.open(&segment, Access::Read).unwrap().len().unwrap();
    for salt in [3, 4] {
        let started = start(&bad, salt, Mutation::None).unwrap();
        assert_eq!((end(&started), len(&bad)), (acked, acked.position));
    }
    bad.corrupt_file(&segment, |bytes| *bytes.last_mut().unwrap() = !*bytes.last().unwrap());
    let mut started = start(&bad, 5, Mutation::None).unwrap();
    compare(&bad, &mut started, &model_state).expect("the bytes are back");
    // Planted bug: recovery does not verify batches that it wrote itself.
    let (bad, mut started) = spoiled(Mutation::WalkSkipped);
    assert_eq!(open(&started), [true, true]);
    compare(&bad, &mut started, &model_state).expect_err("a bad batch is served");
}

/// Corrupts every byte of every index file in turn. Reads must still return the same results.
#[test]
fn a_corrupt_index_is_rebuilt() {
    let disk = RecordingDisk::new(None, Allowed::default());
    let started = start(&disk, 1, Mutation::None).unwrap();
    let mut node = Node::new(&disk, started, ModelState::default(), Bug::None);
    node.create(INDEXED).unwrap();
    for fill in 0..14 {
        node.append(&[(A, vec![9000, 0], false)], fill).unwrap();
    }
    // Append after the checkpoint, so that no index file includes these batches.
    node.checkpoint().unwrap();
    node.append(&[(A, vec![350, 360], false)], 9).unwrap();
    let model_state = node.model_state.clone();
    let (mut corrupted, mut misled) = (0, 0);
    let indexes = disk.paths();
    let indexes: Vec<_> = indexes
        .iter()
        .filter(|path| {
            path.extension().is_some_and(|it| ["index", "timeindex", "raft"].iter().any(|name| it == *name))
        })
        .collect();
    assert_eq!(indexes.len(), 6, "{indexes:?}");
    for path in indexes {
        let len = disk.open(path, Access::Read).unwrap().len().unwrap();
        for at in 0..len as usize {
            let bad = again(&disk);
            bad.corrupt_file(path, |bytes| bytes[at] ^= 1 << (at % 8));
            corrupted += 1;
            let repaired = again(&bad);
            let mut started = start(&repaired, 2, Mutation::None).unwrap();
            compare(&repaired, &mut started, &model_state)
                .unwrap_or_else(|difference| panic!("byte {at} of {}: {difference}", path.display()));
            // Planted bug: an index is used without validation.
            let trusting = start(&bad, 2, Mutation::IndexTrusted);
            misled += usize::from(match trusting {
                Ok(mut started) => compare(&bad, &mut started, &model_state).is_err(),
                Err(_) => true,
            });
        }
    }
    assert!(corrupted > 300 && misled > 0, "{corrupted} rotten bytes, {misled} misled");
}
