//! Notices nodes that lost what they had promised.
//!
//! A node's vote and its acknowledgements count because its write-ahead log has them. Where a disk forgets the last rounds of that log, or
//! somebody puts back an old copy of the data directory, the node itself cannot see it. The other nodes can:
//!
//! ```text
//!  a replica's response  names the last durable round of its node, and so does each heartbeat request: a node that leads
//!                        everything sends no responses
//!  the others            remember the highest one, also in the file `promises`
//!  a node that starts    says with which round its recovery ended: if somebody heard of a later one, it is refused, and has to
//!                        rejoin (`cluster::registration::rejoin`)
//!  each replica          has its last committed entry in the same file. If the loss went unnoticed while its node was down, it lets
//!                        no leader truncate that entry (`Partition::check_leader`)
//!
//!  <data>/promises       "ALVMPROM" | u16 version | u32 count | { directory id 16 | u64 run | u64 round } | u32 CRC-32C
//!                        | { u64 metadata replica } | u32 CRC-32C
//!                        | u32 count | { u64 replica | u64 term | u64 index } | u32 CRC-32C
//! ```
//! Each checksum covers all bytes before it. Older versions neither read nor write the last one or two parts.
//!
//! The file is written once a second, if there is something new, and never synced. After a power cut of all nodes it may be old or
//! garbled, and then a loss may go unnoticed. A node that lost nothing is never refused. A rejoin gives it a new metadata replica,
//! and the rounds that it had with the old one no longer count.

use std::{collections::BTreeMap, io::IoSlice, path::Path, sync::Mutex};

use bytes::{Buf, BufMut};
use log_store::{
    LogId, ReplicaId,
    batch::crc32c,
    data_directory::PROMISES,
    disk::{Access, Disk},
};
use uuid::Uuid;

use super::frame::Hello;
use crate::lock;

const MAGIC: &[u8] = b"ALVMPROM";
const VERSION: u16 = 1;
/// Bytes of each node in the file.
const ENTRY: usize = 32;
/// Bytes of each replica in the file.
const COMMIT: usize = 24;

/// The time from a node's start to its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Run {
    /// A random number.
    pub(crate) id: u64,
    /// The last round that recovery found.
    pub(crate) after: u64,
}

/// Stands among the directories that are gone for one that rejoined, as it was while it had this replica of the metadata.
pub(crate) fn former_life(directory: Uuid, replica: ReplicaId) -> Uuid {
    Uuid::from_u128(directory.as_u128() ^ u128::from(replica.0))
}

/// What is known of a data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Known {
    /// The last run of its node that was met.
    run: u64,
    /// The last round that it made durable.
    round: u64,
    /// Its metadata replica in that run; 0 if that is unknown.
    replica: u64,
}

impl Known {
    fn is_before_rejoin_of(&self, node: &Hello) -> bool {
        (1..replica_of(node)).contains(&self.replica)
    }
}

/// A node that has not joined yet names a replica that may be another node's.
fn replica_of(node: &Hello) -> u64 {
    if node.cluster.is_empty() { 0 } else { node.replica.0 }
}

type Rounds = BTreeMap<Uuid, Known>;

/// The last committed entry of each replica on this node.
pub(crate) type LastCommits = Vec<(ReplicaId, LogId)>;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Promises {
    rounds: Mutex<Rounds>,
    saved: Mutex<(Rounds, LastCommits)>,
}

impl Promises {
    /// What this node heard of the others before it was started.
    pub(crate) fn read(disk: &dyn Disk, data: &Path) -> Self {
        let file = disk.open(&data.join(PROMISES), Access::Read);
        let saved = file.and_then(|file| file.read_all()).ok().and_then(|bytes| decode(&bytes));
        let saved = saved.unwrap_or_default();
        Self { rounds: Mutex::new(saved.0.clone()), saved: Mutex::new(saved) }
    }

    /// The commits that the file has.
    pub(crate) fn saved_commits(&self) -> LastCommits {
        lock(&self.saved).1.clone()
    }

    /// Writes to the file what is new.
    pub(crate) fn save(&self, disk: &dyn Disk, data: &Path, commits: LastCommits) {
        let now = (lock(&self.rounds).clone(), commits);
        let mut saved = lock(&self.saved);
        if now == *saved {
            return;
        }
        let file = disk.open(&data.join(PROMISES), Access::Write);
        match file.and_then(|file| file.write_all_at(&[IoSlice::new(&encode(&now.0, &now.1))], 0)) {
            Ok(()) => *saved = now,
            Err(error) => tracing::debug!(%error, "what other nodes have written is not noted yet"),
        }
    }

    /// The round that a node had made durable, if its recovery did not find it.
    pub(super) fn lost(&self, node: &Hello) -> Option<u64> {
        let run = node.run?;
        let known = lock(&self.rounds).get(&node.directory).copied()?;
        (known.run != run.id && known.round > run.after && !known.is_before_rejoin_of(node))
            .then_some(known.round)
    }

    /// Whether a node is the process that was last met with its directory.
    pub(super) fn is_last_run(&self, node: &Hello) -> bool {
        lock(&self.rounds).get(&node.directory).map(|known| known.run) == node.run.map(|run| run.id)
    }

    /// Notes that a node was met which lost nothing.
    pub(super) fn met(&self, node: &Hello) {
        let Some(run) = node.run else { return };
        let mut rounds = lock(&self.rounds);
        let known = rounds.entry(node.directory).or_default();
        let round = if known.is_before_rejoin_of(node) { run.after } else { known.round.max(run.after) };
        *known = Known { run: run.id, round, replica: replica_of(node) };
    }

    /// Forgets the rounds of a directory that has rejoined with this metadata replica. A run from before that is forgotten too, because its
    /// last messages may still arrive.
    pub(super) fn forgive(&self, directory: Uuid, replica: ReplicaId) {
        if let Some(known) = lock(&self.rounds).get_mut(&directory) {
            *known = if known.replica < replica.0 { Known::default() } else { Known { round: 0, ..*known } };
        }
    }

    /// Notes that a run made a round durable.
    pub(super) fn heard(&self, run: u64, round: u64) {
        let mut rounds = lock(&self.rounds);
        if let Some(known) = rounds.values_mut().find(|known| known.run == run) {
            known.round = round.max(known.round);
        }
    }
}

fn encode(rounds: &Rounds, commits: &LastCommits) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(30 + (ENTRY + 8) * rounds.len() + COMMIT * commits.len());
    bytes.put_slice(MAGIC);
    bytes.put_u16(VERSION);
    bytes.put_u32(rounds.len() as u32);
    for (directory, Known { run, round, .. }) in rounds {
        bytes.put_slice(directory.as_bytes());
        bytes.put_u64(*run);
        bytes.put_u64(*round);
    }
    let crc = crc32c(&bytes);
    bytes.put_u32(crc);
    rounds.values().for_each(|known| bytes.put_u64(known.replica));
    bytes.put_u32(crc32c(&bytes));
    bytes.put_u32(commits.len() as u32);
    for (replica, LogId { term, index }) in commits {
        [replica.0, *term, *index].into_iter().for_each(|number| bytes.put_u64(number));
    }
    bytes.put_u32(crc32c(&bytes));
    bytes
}

/// Whether the bytes before a position are followed by their checksum.
fn is_intact(bytes: &[u8], end: usize) -> bool {
    bytes.get(end..end + 4).is_some_and(|crc| crc == crc32c(&bytes[..end]).to_be_bytes())
}

/// Reads the file; what stands behind the checksums is left from a time with more nodes.
fn decode(bytes: &[u8]) -> Option<(Rounds, LastCommits)> {
    let mut fields = bytes.strip_prefix(MAGIC)?;
    let (version, count) = (fields.try_get_u16().ok()?, fields.try_get_u32().ok()? as usize);
    if version != VERSION || count > fields.len() / ENTRY {
        return None;
    }
    let (mut entries, mut rest) = fields.split_at(count * ENTRY);
    let summed = bytes.len() - rest.len();
    if rest.try_get_u32().ok()? != crc32c(&bytes[..summed]) {
        return None;
    }
    let summed = summed + 4 + 8 * count;
    let is_whole = is_intact(bytes, summed);
    let entry = |_| {
        let (directory, run, round) = (entries.get_u128(), entries.get_u64(), entries.get_u64());
        (Uuid::from_u128(directory), Known { run, round, replica: if is_whole { rest.get_u64() } else { 0 } })
    };
    let commits = decode_commits(bytes, summed + 4).filter(|_| is_whole);
    Some(((0..count).map(entry).collect(), commits.unwrap_or_default()))
}

fn decode_commits(bytes: &[u8], start: usize) -> Option<LastCommits> {
    let mut fields = bytes.get(start..)?;
    let count = fields.try_get_u32().ok()? as usize;
    let commit = |_| (ReplicaId(fields.get_u64()), LogId { term: fields.get_u64(), index: fields.get_u64() });
    is_intact(bytes, start + 4 + COMMIT * count).then(|| (0..count).map(commit).collect())
}

#[cfg(test)]
mod tests {
    use log_store::disk::RealDisk;
    use proptest::{collection::btree_map, prelude::*};

    use super::*;

    fn node(id: u64, after: u64) -> Hello {
        Hello {
            cluster: "c".to_owned(),
            replica: ReplicaId(2),
            run: Some(Run { id, after }),
            ..Hello::default()
        }
    }

    /// A node is refused once it lacks what it had, also after this one was started again, and not while it runs.
    ///
    /// Proves: fault D13, fault D19.
    #[test]
    fn a_node_that_forgot_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let promises = Promises::read(&RealDisk, dir.path());
        assert_eq!(promises.lost(&node(1, 5)), None, "nothing was heard of it");
        promises.met(&node(1, 5));
        promises.heard(1, 9);
        promises.heard(1, 8);
        promises.heard(2, 100);
        assert_eq!(promises.lost(&node(1, 5)), None, "it still runs");
        promises.save(&RealDisk, dir.path(), Vec::new());
        for promises in [promises, Promises::read(&RealDisk, dir.path())] {
            assert_eq!(promises.lost(&node(3, 8)), Some(9));
            assert_eq!(promises.lost(&node(3, 9)), None);
            assert_eq!(promises.lost(&Hello::default()), None, "an earlier program does not say it");
            promises.met(&node(3, 12));
            assert_eq!(promises.lost(&node(4, 11)), Some(12));
        }
    }

    #[test]
    fn a_rejoined_node_is_judged_by_its_new_run_only() {
        let rejoined = |id, after| Hello { replica: ReplicaId(5), ..node(id, after) };
        for is_met_first in [false, true] {
            let promises = Promises::default();
            promises.met(&node(1, 5));
            promises.heard(1, 96);
            if is_met_first {
                promises.met(&rejoined(2, 65));
            }
            promises.forgive(Uuid::nil(), ReplicaId(5));
            promises.heard(1, 97);
            assert_eq!(promises.lost(&rejoined(2, 65)), None, "a late message of the old run");
            if !is_met_first {
                promises.met(&rejoined(2, 65));
            }
            promises.heard(2, 70);
            assert_eq!(promises.lost(&rejoined(3, 69)), Some(70));
        }
    }

    /// A power cut leaves the file as it was before another node rejoined.
    #[test]
    fn an_old_file_makes_no_node_rejoin_twice() {
        let dir = tempfile::tempdir().unwrap();
        let promises = Promises::default();
        promises.met(&node(1, 96));
        promises.save(&RealDisk, dir.path(), Vec::new());
        let (promises, rejoined) =
            (Promises::read(&RealDisk, dir.path()), Hello { replica: ReplicaId(5), ..node(2, 65) });
        assert_eq!((promises.lost(&node(2, 65)), promises.lost(&rejoined)), (Some(96), None));
        promises.met(&rejoined);
        assert_eq!(promises.lost(&Hello { run: Some(Run { id: 3, after: 65 }), ..rejoined }), None);
    }

    proptest! {
        #[test]
        fn promises_survive_the_file(
            rounds in btree_map(any::<u128>(), any::<(u64, u64, u64)>(), 0..5),
            commits in proptest::collection::vec(any::<(u64, u64, u64)>(), 0..5),
            at in any::<proptest::sample::Index>(),
            noise in proptest::collection::vec(any::<u8>(), 0..80),
        ) {
            let rounds: Rounds = rounds.into_iter().map(|(id, (run, round, replica))| (Uuid::from_u128(id), Known { run, round, replica })).collect();
            let commits: LastCommits = commits.into_iter().map(|(id, term, index)| (ReplicaId(id), LogId { term, index })).collect();
            let mut bytes = encode(&rounds, &commits);
            prop_assert_eq!(decode(&[&bytes[..], &noise].concat()), Some((rounds.clone(), commits.clone())));
            let _ = decode(&[MAGIC, &noise].concat());
            // as older versions write it
            bytes.truncate(bytes.len() - 8 - COMMIT * commits.len());
            prop_assert_eq!(decode(&[&bytes[..], &noise].concat()), Some((rounds.clone(), Vec::new())));
            bytes.truncate(bytes.len() - 4 - 8 * rounds.len());
            let without = rounds.into_iter().map(|(id, known)| (id, Known { replica: 0, ..known })).collect();
            prop_assert_eq!(decode(&[&bytes[..], &noise].concat()), Some((without, Vec::new())));
            let at = at.index(bytes.len());
            bytes[at] ^= 1;
            prop_assert_eq!(decode(&bytes), None);
        }
    }
}
