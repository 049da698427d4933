//! Detects nodes whose disks lost acknowledged writes.
//!
//! Raft requires a node's votes and acknowledged entries to be durable in its WAL. The WAL is written in numbered group
//! commits, called *rounds* below. The last rounds can vanish if the disk loses them, or if an old copy of the data
//! directory is restored. The node cannot detect this loss itself, but its peers can:
//!
//! ```text
//!  each Raft response    carries the node's last durable WAL round; so does each heartbeat request, because a node that
//!                        leads every partition sends no Raft responses
//!  peers                 keep the highest round seen, and save it in the file `promises`
//!  a starting node       reports the last round that it recovered; if a peer has seen a later one, the node is rejected and
//!                        must rejoin (`Bootstrap::rejoin`)
//!  each replica          saves its last committed entry in the same file, and lets no leader truncate that entry, in case a
//!                        loss went undetected while its node was down (`Partition::check_leader`)
//!
//!  <data>/promises       "ALVMPROM" | u16 version | u32 count | { directory id 16 | u64 run | u64 round } | u32 CRC-32C
//!                        | { u64 metadata replica } | u32 CRC-32C
//!                        | u32 count | { u64 replica | u64 term | u64 index } | u32 CRC-32C
//! ```
//! Each checksum covers all bytes before it. Older versions neither read nor write the last one or two parts.
//!
//! The `promises` file is written once a second if it has changed, and is never fsynced. After a cluster-wide power
//! failure, the file may be stale or corrupt, so lost writes may go undetected. However, a node that lost nothing is
//! never rejected. A node that rejoins gets a new metadata replica ID, which invalidates the group commit numbers
//! recorded under its old ID.

use std::{collections::BTreeMap, io::IoSlice, path::Path, sync::Mutex};

use bytes::{Buf, BufMut};
use log_store::{
    LogId, ReplicaId,
    batch::crc32c,
    data_directory::PEER_PROGRESS_FILE,
    disk::{Access, Disk},
};
use uuid::Uuid;

use super::frame::Hello;
use crate::{lock, replicas::LastCommits};

const MAGIC: &[u8] = b"ALVMPROM";
const VERSION: u16 = 1;
/// Size in bytes of a peer's entry in the `promises` file.
const ENTRY_BYTES: usize = 32;
/// Size in bytes of a replica's last-committed record in the `promises` file.
const COMMIT_BYTES: usize = 24;
const REPLICA_ID_BYTES: usize = 8;
const COUNT_BYTES: usize = 4;
const CRC_BYTES: usize = 4;
/// Size of a file without entries: the magic, the version, two counts and three checksums.
const EMPTY_FILE_BYTES: usize = MAGIC.len() + size_of::<u16>() + 2 * COUNT_BYTES + 3 * CRC_BYTES;

/// One incarnation of a node's process, from start to exit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Run {
    /// Chosen randomly at startup.
    pub(crate) id: u64,
    /// The number of the last group commit recovered from the WAL at startup.
    pub(crate) after: u64,
}

/// Derives a synthetic directory ID for a node's identity before it rejoined the cluster. `replica` is the metadata
/// replica ID that the node had then. The result is used as a key in `MetadataImage::gone`.
pub(crate) fn former_incarnation(directory: Uuid, replica: ReplicaId) -> Uuid {
    Uuid::from_u128(directory.as_u128() ^ u128::from(replica.0))
}

/// The last observed state of a peer's data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Known {
    /// The ID of the peer's process at the last handshake. The ID changes when the peer restarts.
    run: u64,
    /// The number of the latest group commit that the peer reported as durable.
    round: u64,
    /// The peer's metadata replica ID at the last handshake; 0 if unknown.
    replica: u64,
}

impl Known {
    /// Whether the peer has rejoined since this state was recorded, which gave it a higher metadata replica ID.
    fn is_before_rejoin_of(&self, node: &Hello) -> bool {
        (1..replica_of(node)).contains(&self.replica)
    }
}

/// The ID of a peer's replica of the metadata log. Returns 0 if the peer has not joined the cluster yet, because the ID
/// that it claims may then belong to another node.
fn replica_of(node: &Hello) -> u64 {
    if node.cluster.is_empty() { 0 } else { node.replica.0 }
}

/// The peers' states, by data directory ID.
type Rounds = BTreeMap<Uuid, Known>;

/// The contents of the `promises` file.
#[derive(Debug, Default, PartialEq, Eq)]
struct Promises {
    rounds: Rounds,
    commits: LastCommits,
}

/// Detects peers that have lost writes, by tracking the number (`round`) of each peer's last durable WAL group commit.
#[derive(Debug, Default)]
pub(crate) struct LostWriteDetector {
    rounds: Mutex<Rounds>,
    /// What was last written to the file.
    saved: Mutex<Promises>,
}

impl LostWriteDetector {
    /// Loads the state saved before the last restart. A missing or corrupt file counts as empty.
    pub(crate) fn read(disk: &dyn Disk, data: &Path) -> Self {
        let file = disk.open(&data.join(PEER_PROGRESS_FILE), Access::Read);
        let saved = match file.and_then(|file| file.read_all()) {
            Ok(bytes) => decode(&bytes).unwrap_or_default(),
            Err(_) => Promises::default(),
        };
        Self { rounds: Mutex::new(saved.rounds.clone()), saved: Mutex::new(saved) }
    }

    /// Each local replica's last committed entry, as saved in the `promises` file.
    pub(crate) fn saved_commits(&self) -> LastCommits {
        lock(&self.saved).commits.clone()
    }

    /// Rewrites the `promises` file if anything has changed. `commits` is `None` if they are as in the last call.
    pub(crate) fn save(&self, disk: &dyn Disk, data: &Path, commits: Option<LastCommits>) {
        let rounds = lock(&self.rounds).clone();
        let mut saved = lock(&self.saved);
        if rounds == saved.rounds && commits.as_ref().is_none_or(|commits| *commits == saved.commits) {
            return;
        }

        let commits = commits.unwrap_or_else(|| saved.commits.clone());
        let written = disk.open(&data.join(PEER_PROGRESS_FILE), Access::Write).and_then(|file| {
            let bytes = encode(&rounds, &commits);
            file.write_all_at(&[IoSlice::new(&bytes)], 0)
        });

        match written {
            Ok(()) => *saved = Promises { rounds, commits },
            Err(error) => {
                tracing::debug!(%error, "failed to save the peers' durable WAL positions; will retry");
                // Forget the rounds, so that the next call sees a change. Keep the commits, which it may not be given.
                *saved = Promises { rounds: Rounds::default(), commits };
            }
        }
    }

    /// Checks whether a peer has lost writes: it reported a group commit as durable, but no longer had that group
    /// commit after restarting. If so, returns the number of the group commit.
    pub(super) fn lost_round(&self, node: &Hello) -> Option<u64> {
        let run = node.run;
        let known = lock(&self.rounds).get(&node.directory).copied()?;

        let has_restarted = known.run != run.id;
        let has_lost_rounds = has_restarted && known.round > run.after && !known.is_before_rejoin_of(node);
        has_lost_rounds.then_some(known.round)
    }

    /// Whether the peer has not restarted since the last handshake recorded for its data directory. Compares the `run`
    /// IDs, which identify a process incarnation.
    ///
    /// A rejoin makes this node forget the ID, though its connection to the peer may stay open and so never tell it again.
    /// The next process to connect then counts as the last one: the controller has just found that there is no other.
    pub(super) fn is_last_run(&self, node: &Hello) -> bool {
        let known = lock(&self.rounds).get(&node.directory).copied();
        known == Some(Known::default()) || known.map(|known| known.run) == Some(node.run.id)
    }

    /// Records a handshake with a peer that has lost no writes.
    pub(super) fn record_handshake(&self, node: &Hello) {
        let run = node.run;
        let mut rounds = lock(&self.rounds);
        let known = rounds.entry(node.directory).or_default();

        let round = if known.is_before_rejoin_of(node) { run.after } else { known.round.max(run.after) };
        *known = Known { run: run.id, round, replica: replica_of(node) };
    }

    /// Called when a peer has rejoined with the metadata replica `replica`. Forgets the peer's last durable group
    /// commit. If the stored ID of the peer's process (`run`) dates from before the rejoin, that ID is forgotten too.
    /// Late messages from the old process are then ignored.
    pub(super) fn reset_after_rejoin(&self, directory: Uuid, replica: ReplicaId) {
        if let Some(known) = lock(&self.rounds).get_mut(&directory) {
            *known = if known.replica < replica.0 { Known::default() } else { Known { round: 0, ..*known } };
        }
    }

    /// Records a peer's report that its group commit number `round` is durable.
    pub(super) fn record_durable_round(&self, run: u64, round: u64) {
        let mut rounds = lock(&self.rounds);
        if let Some(known) = rounds.values_mut().find(|known| known.run == run) {
            known.round = round.max(known.round);
        }
    }
}

/// Encodes the three parts of the `promises` file: the peers' rounds, their metadata replica IDs, and the commits.
fn encode(rounds: &Rounds, commits: &LastCommits) -> Vec<u8> {
    let len =
        EMPTY_FILE_BYTES + (ENTRY_BYTES + REPLICA_ID_BYTES) * rounds.len() + COMMIT_BYTES * commits.len();
    let mut bytes = Vec::with_capacity(len);
    bytes.put_slice(MAGIC);
    bytes.put_u16(VERSION);

    bytes.put_u32(rounds.len() as u32);
    for (directory, known) in rounds {
        bytes.put_slice(directory.as_bytes());
        bytes.put_u64(known.run);
        bytes.put_u64(known.round);
    }
    bytes.put_u32(crc32c(&bytes));

    for known in rounds.values() {
        bytes.put_u64(known.replica);
    }
    bytes.put_u32(crc32c(&bytes));

    bytes.put_u32(commits.len() as u32);
    for (replica, log_id) in commits {
        bytes.put_u64(replica.0);
        bytes.put_u64(log_id.term);
        bytes.put_u64(log_id.index);
    }
    bytes.put_u32(crc32c(&bytes));

    bytes
}

/// Whether the four bytes at `end` are the checksum of all bytes before `end`.
fn is_intact(bytes: &[u8], end: usize) -> bool {
    bytes.get(end..end + CRC_BYTES).is_some_and(|crc| crc == crc32c(&bytes[..end]).to_be_bytes())
}

/// Decodes the `promises` file. Ignores trailing bytes, which remain when the file is overwritten with shorter
/// contents.
fn decode(bytes: &[u8]) -> Option<Promises> {
    let mut fields = bytes.strip_prefix(MAGIC)?;
    let version = fields.try_get_u16().ok()?;
    let count = fields.try_get_u32().ok()? as usize;
    if version != VERSION || count > fields.len() / ENTRY_BYTES {
        return None;
    }

    let header_len = bytes.len() - fields.len();
    let entries_end = header_len + ENTRY_BYTES * count;
    if !is_intact(bytes, entries_end) {
        return None;
    }

    // A file of an older version may end after the first or the second part.
    let replicas_start = entries_end + CRC_BYTES;
    let replicas_end = replicas_start + REPLICA_ID_BYTES * count;
    let has_replicas = is_intact(bytes, replicas_end);
    let mut replicas = &bytes[replicas_start..];

    let mut promises = Promises::default();
    for _ in 0..count {
        let directory = Uuid::from_u128(fields.get_u128());
        let run = fields.get_u64();
        let round = fields.get_u64();
        let replica = if has_replicas { replicas.get_u64() } else { 0 };
        promises.rounds.insert(directory, Known { run, round, replica });
    }

    if has_replicas {
        promises.commits = decode_commits(bytes, replicas_end + CRC_BYTES).unwrap_or_default();
    }
    Some(promises)
}

/// Decodes the third part of the file, which begins at `start`. `None` if it is missing or corrupt.
fn decode_commits(bytes: &[u8], start: usize) -> Option<LastCommits> {
    let mut fields = bytes.get(start..)?;
    let count = fields.try_get_u32().ok()? as usize;
    if !is_intact(bytes, start + COUNT_BYTES + COMMIT_BYTES * count) {
        return None;
    }

    let mut commits = Vec::with_capacity(count);
    for _ in 0..count {
        let replica = ReplicaId(fields.get_u64());
        let log_id = LogId { term: fields.get_u64(), index: fields.get_u64() };
        commits.push((replica, log_id));
    }
    Some(commits)
}

#[cfg(test)]
mod tests {
    use log_store::disk::RealDisk;
    use proptest::{collection::btree_map, prelude::*};

    use super::*;

    fn node(id: u64, after: u64) -> Hello {
        Hello { cluster: "c".to_owned(), replica: ReplicaId(2), run: Run { id, after }, ..Hello::default() }
    }

    /// A peer that restarts with lost writes is rejected, even if the detecting node has restarted too. A peer that
    /// keeps running is not rejected.
    #[test]
    fn lost_writes_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let lost_writes = LostWriteDetector::read(&RealDisk, dir.path());
        assert_eq!(lost_writes.lost_round(&node(1, 5)), None, "the peer has reported nothing");
        lost_writes.record_handshake(&node(1, 5));
        lost_writes.record_durable_round(1, 9);
        lost_writes.record_durable_round(1, 8);
        lost_writes.record_durable_round(2, 100);
        assert_eq!(lost_writes.lost_round(&node(1, 5)), None, "it still runs");
        lost_writes.save(&RealDisk, dir.path(), Some(Vec::new()));
        for lost_writes in [lost_writes, LostWriteDetector::read(&RealDisk, dir.path())] {
            assert_eq!(lost_writes.lost_round(&node(3, 8)), Some(9));
            assert_eq!(lost_writes.lost_round(&node(3, 9)), None);
            lost_writes.record_handshake(&node(3, 12));
            assert_eq!(lost_writes.lost_round(&node(4, 11)), Some(12));
        }
    }

    #[test]
    fn a_rejoined_node_is_judged_by_its_new_run_only() {
        let rejoined = |id, after| Hello { replica: ReplicaId(5), ..node(id, after) };
        for is_met_first in [false, true] {
            let lost_writes = LostWriteDetector::default();
            lost_writes.record_handshake(&node(1, 5));
            lost_writes.record_durable_round(1, 96);
            if is_met_first {
                lost_writes.record_handshake(&rejoined(2, 65));
            }
            lost_writes.reset_after_rejoin(Uuid::nil(), ReplicaId(5));
            lost_writes.record_durable_round(1, 97);
            assert_eq!(lost_writes.lost_round(&rejoined(2, 65)), None, "a late message of the old run");
            assert!(lost_writes.is_last_run(&rejoined(2, 65)), "it is no duplicate of itself");
            if !is_met_first {
                lost_writes.record_handshake(&rejoined(2, 65));
            }
            assert!(!lost_writes.is_last_run(&rejoined(3, 65)));
            lost_writes.record_durable_round(2, 70);
            assert_eq!(lost_writes.lost_round(&rejoined(3, 69)), Some(70));
        }
    }

    /// A peer rejoins. A power cut then reverts the `promises` file, which records what peers have acknowledged, to its
    /// state before the rejoin. The peer must not have to rejoin again.
    #[test]
    fn an_old_file_makes_no_node_rejoin_twice() {
        let dir = tempfile::tempdir().unwrap();
        let lost_writes = LostWriteDetector::default();
        lost_writes.record_handshake(&node(1, 96));
        lost_writes.save(&RealDisk, dir.path(), Some(Vec::new()));
        let (lost_writes, rejoined) =
            (LostWriteDetector::read(&RealDisk, dir.path()), Hello { replica: ReplicaId(5), ..node(2, 65) });
        assert_eq!(
            (lost_writes.lost_round(&node(2, 65)), lost_writes.lost_round(&rejoined)),
            (Some(96), None)
        );
        lost_writes.record_handshake(&rejoined);
        assert_eq!(lost_writes.lost_round(&Hello { run: Run { id: 3, after: 65 }, ..rejoined }), None);
    }

    proptest! {
        #[test]
        fn file_format_round_trips(
            rounds in btree_map(any::<u128>(), any::<(u64, u64, u64)>(), 0..5),
            commits in proptest::collection::vec(any::<(u64, u64, u64)>(), 0..5),
            at in any::<proptest::sample::Index>(),
            noise in proptest::collection::vec(any::<u8>(), 0..80),
        ) {
            let rounds: Rounds = rounds.into_iter().map(|(id, (run, round, replica))| (Uuid::from_u128(id), Known { run, round, replica })).collect();
            let commits: LastCommits = commits.into_iter().map(|(id, term, index)| (ReplicaId(id), LogId { term, index })).collect();
            let mut bytes = encode(&rounds, &commits);
            prop_assert_eq!(decode(&[&bytes[..], &noise].concat()), Some(Promises { rounds: rounds.clone(), commits: commits.clone() }));
            let _ = decode(&[MAGIC, &noise].concat());
            // The shorter formats that older versions write.
            bytes.truncate(bytes.len() - 8 - COMMIT_BYTES * commits.len());
            prop_assert_eq!(decode(&[&bytes[..], &noise].concat()), Some(Promises { rounds: rounds.clone(), commits: Vec::new() }));
            bytes.truncate(bytes.len() - 4 - 8 * rounds.len());
            let without = rounds.into_iter().map(|(id, known)| (id, Known { replica: 0, ..known })).collect();
            prop_assert_eq!(decode(&[&bytes[..], &noise].concat()), Some(Promises { rounds: without, commits: Vec::new() }));
            let at = at.index(bytes.len());
            bytes[at] ^= 1;
            prop_assert_eq!(decode(&bytes), None);
        }
    }
}
