//! Enumerates crash states. The real write-ahead log, checkpoint, recovery and log code runs on a disk that records all
//! operations. A crash is simulated before each operation, with different subsets of the unsynced changes lost. The
//! real recovery code then runs on each resulting state.
//!
//! ```text
//!   script -> Node over RecordingDisk -> points (before each operation)
//!                                          |  kill -9: all written bytes survive } each is recovered, compared with the
//!                                          |  power cut: choices of pages,       } model, and stopped again inside recovery,
//!                                          '  lengths and names                  } two levels deep
//! ```
//! A recovered node must hold exactly the acknowledged state, possibly plus the whole in-flight WAL round.
//! `ALLUVIUM_CRASH_STATES` sets the number of distinct states (default 4,000; the full run is 100,000),
//! `ALLUVIUM_CRASH_SEED` the first seed:
//! ```text
//! ALLUVIUM_CRASH_STATES=100000 cargo test -p alluvium-log-store --release --features mutants --test crash_states
//! ```
//! To show that the suite finds bugs, tests break every rule of durability, checkpoint and recovery once, and check that
//! this is found.

mod faults;
mod model;
mod node;
mod planted;
mod recording;

use std::{collections::HashSet, hash::Hash, path::Path, sync::Arc};

use log_store::{
    Entry, LogSlice, LogStoreError,
    disk::Disk,
    log::Waiting,
    recovery::Mutation,
    unclaimed::{UNCLAIMED, unclaimed},
};

use crate::{
    model::{Allowed, ModelGroup, ModelState},
    node::{Bug, DATA, INDEXED, Node, OTHER_WAL_FILE_BYTES, Started, WAL_FILE_BYTES, start_with},
    recording::{Files, Point, RecordingDisk},
};

/// A small random generator; the same seed repeats a run.
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        ((self.0 >> 11) as usize) % bound.max(1)
    }

    fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
}

/// A step of a test script. Raft groups are referred to by their index among the existing groups.
#[derive(Clone, Debug)]
enum Step {
    Create(&'static str),
    Delete(usize),
    /// Appends entries. Each tuple is (Raft group, batch sizes, whether to start a new term). A batch size of 0 stands
    /// for a control entry.
    Append(Vec<(usize, Vec<usize>, bool)>),
    Vote(usize),
    Commit(usize),
    Cut(usize, usize),
    Purge(usize, usize),
    /// Like `Purge`, while a checkpoint is completing.
    PurgeAmidCheckpoint(usize, usize),
    /// Advances the log start offset to the given entry, and removes whole segments below it.
    Trim(usize, usize),
    /// Like `Trim`, and also frees the space within the first segment.
    Hollow(usize, usize),
    Install(usize, u64),
    Worker,
    BeginCheckpoint,
    Proceed,
    Checkpoint,
    /// Appends a batch whose payload imitates the header of a later group commit, aligned to a WAL block boundary.
    Forged(usize),
    /// A sync fails during a checkpoint, and the process aborts and restarts. The page cache then holds pages that are
    /// marked clean but are not on disk.
    FailedSync(usize),
    /// Appends a batch and makes the WAL sync of its group commit fail. The process then aborts and restarts. The
    /// fields are (Raft group, batch size).
    FailedRound(usize, usize),
    /// A batch becomes durable in its segment, but the process is killed before the batch is recorded in the WAL. The
    /// fields are (Raft group, batch size).
    NoRound(usize, usize),
    Kill,
    PowerCut,
}

use Step::*;

/// Regression scripts, which together use every operation.
fn focused() -> Vec<Vec<Step>> {
    let a = |sizes: &[usize]| Append(vec![(0, sizes.to_vec(), false)]);
    let term = |sizes: &[usize]| Append(vec![(0, sizes.to_vec(), true)]);
    vec![
        // An entry is acknowledged and checkpointed, then truncated.
        vec![Create("a"), a(&[0, 500, 700]), a(&[900]), Checkpoint, Cut(0, 2), a(&[300]), Vote(0)],
        // After a kill -9, a truncation exists only in the page cache, and recovery applies it.
        vec![Create("a"), a(&[1200, 1300]), a(&[2500, 600]), Checkpoint, Cut(0, 1)],
        // Batch 1 in one segment, batches 2 and 3 in the next, then truncate after batch 2.
        vec![Create("a"), a(&[2500]), a(&[900, 800]), Cut(0, 2), term(&[700]), Kill, a(&[400])],
        // Truncate into an earlier segment, then append at that position.
        vec![
            Create("a"),
            a(&[1500]),
            a(&[1600]),
            a(&[1700]),
            Cut(0, 1),
            term(&[1400]),
            Checkpoint,
            a(&[1300]),
        ],
        // Install a snapshot whose next offset equals the base offset of an existing segment. The background worker
        // runs only later, so file deletions are delayed.
        vec![
            Create("a"),
            a(&[2000]),
            Checkpoint,
            a(&[2100]),
            Install(0, 0),
            a(&[600]),
            Checkpoint,
            Worker,
            a(&[50]),
        ],
        vec![
            Create("a"),
            a(&[0, 2000, 2100]),
            Commit(0),
            Install(0, 7),
            a(&[0, 600]),
            Kill,
            Worker,
            a(&[50]),
        ],
        // Purge entries while a checkpoint is in progress. That checkpoint still lists the entries as durable.
        vec![
            Create("a"),
            a(&[2500]),
            a(&[2600]),
            a(&[2700]),
            Commit(0),
            BeginCheckpoint,
            PurgeAmidCheckpoint(0, 1),
            a(&[40]),
            Checkpoint,
        ],
        // purge: whole segments are removed
        vec![
            Create("a"),
            a(&[2500]),
            a(&[2500]),
            a(&[0, 400]),
            Commit(0),
            Checkpoint,
            Purge(0, 1),
            a(&[90]),
            Worker,
            Checkpoint,
            Purge(0, 0),
            Kill,
            Worker,
        ],
        // The log start offset advances into a segment, past two segments, and to the log end. The background worker
        // deletes the old segments later.
        vec![
            Create("a"),
            a(&[1200, 1300]),
            a(&[1400, 0, 1500]),
            a(&[1600]),
            Trim(0, 1),
            a(&[1700]),
            Trim(0, 4),
            a(&[60]),
            Worker,
            Checkpoint,
            Trim(0, 99),
            Kill,
            Commit(0),
            a(&[70]),
            Worker,
        ],
        // A trim entry advances the log start offset. In this script, one trim entry is itself purged. Another trim
        // entry is checkpointed before the trimmed segments are deleted.
        vec![
            Create("a"),
            a(&[2500]),
            a(&[2600]),
            BeginCheckpoint,
            Trim(0, 1),
            Proceed,
            a(&[2700]),
            Proceed,
            Commit(0),
            Trim(0, 3),
            PowerCut,
            Commit(0),
            Purge(0, 0),
            a(&[2800]),
            Worker,
            Checkpoint,
            Worker,
        ],
        // The last segment is hollowed, becomes the active one again, and is truncated and hollowed once more.
        vec![
            Create("a"),
            a(&[700, 0, 500, 301]),
            Hollow(0, 3),
            Kill,
            a(&[400, 200]),
            Cut(0, 3),
            Hollow(0, 2),
            a(&[100]),
        ],
        // A topic is deleted and recreated with the same name.
        vec![
            Create("a"),
            a(&[500, 600]),
            Checkpoint,
            Delete(0),
            Create("a"),
            a(&[300]),
            Worker,
            Kill,
            a(&[200]),
            Delete(0),
            Create("b"),
            Worker,
            Create("a"),
            Append(vec![(0, vec![100], false), (1, vec![0, 300], false)]),
        ],
        // The first script below cuts the power after recovering from a kill -9. The second writes enough that the WAL
        // reuses its files, which leaves stale group commits past the write position.
        vec![Create("a"), a(&[800]), Kill, a(&[900]), PowerCut, a(&[700]), Vote(0), Kill, PowerCut, a(&[10])],
        vec![
            Create("a"),
            a(&[2900]),
            a(&[2800]),
            a(&[2700]),
            a(&[2600]),
            a(&[2500]),
            a(&[2400]),
            a(&[2300]),
            Checkpoint,
            a(&[2200]),
            a(&[2100]),
            a(&[2000]),
            a(&[1900]),
            PowerCut,
            a(&[1800]),
            a(&[1700]),
            Kill,
            a(&[5]),
        ],
        // WAL writes interleaved with the steps of a checkpoint.
        vec![
            Create("a"),
            Create("b"),
            a(&[700]),
            BeginCheckpoint,
            a(&[600]),
            Proceed,
            Vote(1),
            Proceed,
            a(&[1500]),
            Proceed,
            a(&[1600]),
            Proceed,
            a(&[40]),
            Commit(0),
            Checkpoint,
        ],
        // The truncation of a segment file is lost in a restart. The log then rolls to the next segment.
        vec![
            Create("a"),
            a(&[2000, 700]),
            Checkpoint,
            Cut(0, 1),
            Kill,
            a(&[1500]),
            a(&[1600]),
            Checkpoint,
            a(&[50]),
        ],
        vec![
            Create("a"),
            a(&[1200, 1300, 1400]),
            a(&[2500, 2600]),
            Checkpoint,
            Cut(0, 1),
            a(&[2700]),
            Kill,
            a(&[2800]),
            Checkpoint,
            a(&[0]),
        ],
        // A truncation deletes a segment. If a crash undoes that deletion, the segment reappears between two segments
        // that hold acknowledged batches.
        vec![
            Create("a"),
            a(&[2000]),
            a(&[2100]),
            a(&[2200]),
            Checkpoint,
            Cut(0, 1),
            term(&[300, 400]),
            a(&[2600]),
            Kill,
            a(&[0]),
        ],
        // WAL files are reused while a checkpoint is in progress.
        vec![
            Create("a"),
            a(&[2900, 2900, 2900]),
            a(&[2800, 2800, 2800]),
            a(&[2700, 2700, 2700]),
            a(&[2600, 2600, 2600]),
            a(&[2500, 2500, 2500]),
            BeginCheckpoint,
            Proceed,
            Proceed,
            Proceed,
            a(&[2400, 2400, 2400]),
            a(&[2300, 2300, 2300]),
            a(&[2200, 2200, 2200]),
            a(&[2100, 2100, 2100]),
            Proceed,
            a(&[2000, 2000, 2000]),
        ],
        // Page write-back fails, and the restarted process sees no error.
        vec![Create("a"), a(&[800, 900]), FailedSync(0), a(&[900]), FailedSync(1), a(&[70]), Kill, a(&[60])],
        vec![
            Create("a"),
            a(&[800]),
            FailedRound(0, 900),
            a(&[700]),
            FailedRound(0, 60),
            Kill,
            Vote(0),
            PowerCut,
        ],
        // A batch is written but never acknowledged. Another batch with the same log ID is then written at the same
        // position and acknowledged. Only a few of the many crash states expose a bug here, so these scripts are kept
        // short.
        vec![Create("a"), NoRound(0, 600), a(&[600])],
        vec![Create("a"), a(&[500]), NoRound(0, 900), a(&[900])],
        // Non-empty indexes are truncated and rewritten.
        vec![
            Create(INDEXED),
            a(&[9000]),
            a(&[9100]),
            a(&[9200]),
            a(&[9300]),
            a(&[9400]),
            Checkpoint,
            a(&[9500]),
            Cut(0, 3),
            term(&[8000]),
            a(&[7000]),
            a(&[6000]),
            Checkpoint,
            Kill,
            a(&[90]),
        ],
        // Client records that look like the WAL's group commit headers.
        vec![Create("a"), Forged(0), a(&[900]), Forged(0), Kill, Forged(0)],
        // Votes and appends of two Raft groups in one group commit.
        vec![
            Create("a"),
            Create("b"),
            Vote(0),
            Vote(0),
            Vote(1),
            Append(vec![(0, vec![0, 100], true), (1, vec![0], true)]),
            Vote(0),
            Append(vec![(0, vec![10, 20], false), (1, vec![30, 0, 40], false)]),
            Kill,
            Vote(0),
            Commit(1),
            Checkpoint,
        ],
        // Recovery finds batches that exist only in the page cache. A checkpoint follows before anything else is
        // appended, and declares those batches durable.
        vec![Create("a"), a(&[800, 900]), Kill, Checkpoint, Vote(0)],
    ]
}

fn random_script(random: &mut Random) -> Vec<Step> {
    let mut script = vec![Create("a"), Create("b")];
    for _ in 0..12 + random.below(20) {
        let group = random.below(3);
        script.push(match random.below(26) {
            0 => Create(["a", "b", "c"][random.below(3)]),
            1 => Delete(group),
            2..=8 => {
                let mut appends = Vec::new();
                for group in group..=group + random.below(2) {
                    let sizes = (0..1 + random.below(3))
                        .map(|_| if random.one_in(4) { 0 } else { 1 + random.below(1600) })
                        .collect();
                    appends.push((group, sizes, random.one_in(4)));
                }
                Append(appends)
            }
            9 => Vote(group),
            10 | 11 => Commit(group),
            12 | 13 => Cut(group, random.below(8)),
            14 if random.below(2) == 0 => Purge(group, random.below(4)),
            14 => PurgeAmidCheckpoint(group, random.below(4)),
            15 => Install(group, random.below(3) as u64),
            16 => Worker,
            17 => BeginCheckpoint,
            18 => Proceed,
            19 => Checkpoint,
            20 => Kill,
            21 => Forged(group),
            22 if random.below(2) == 0 => FailedSync(random.below(3)),
            22 if random.below(2) == 0 => FailedRound(group, 1 + random.below(1600)),
            22 => NoRound(group, 1 + random.below(1600)),
            23 => Trim(group, random.below(6)),
            24 => Hollow(group, random.below(6)),
            _ => PowerCut,
        });
    }
    script
}

/// The settings of one search through crash states, and the states it has seen.
struct Enumeration {
    bug: Bug,
    mutation: Mutation,
    /// Number of distinct crash states to test.
    wanted: usize,
    distinct: HashSet<u64>,
    checked_states: HashSet<u64>,
    random: Random,
    /// Whether some batches are written only to their segment, while the WAL holds just a pointer to them. This needs
    /// extra segment syncs, which can hide other bugs, so some scripts turn it off.
    references_batches: bool,
    salt: u64,
    /// The first recovery result that the model does not allow.
    failure: Option<String>,
}

/// Maximum nesting depth of crashes during recovery.
const DEPTH: usize = 2;

impl Enumeration {
    fn new(seed: u64, wanted: usize, bug: Bug, mutation: Mutation) -> Self {
        Self {
            bug,
            mutation,
            wanted,
            distinct: HashSet::new(),
            checked_states: HashSet::new(),
            random: Random::new(seed),
            references_batches: false,
            salt: seed << 20,
            failure: None,
        }
    }

    fn done(&self) -> bool {
        self.failure.is_some() || self.distinct.len() >= self.wanted
    }

    /// Runs recovery and compares the result with the allowed model states. Returns the one that matches.
    fn recover(
        &mut self,
        disk: &RecordingDisk,
        allowed: &Allowed,
    ) -> Result<(Started, Arc<ModelState>), String> {
        // Give each recovery a new salt (WAL identifier). The salts are sequential, to expose bugs that confuse them.
        self.salt += 1;
        // Changing the WAL file size makes recovery start a new WAL instead of continuing the old one.
        let wal_file_bytes = if self.random.one_in(4) { OTHER_WAL_FILE_BYTES } else { WAL_FILE_BYTES };
        let mut started = start_with(disk, wal_file_bytes, self.salt, self.mutation)
            .map_err(|error| format!("recovery: {error}"))?;
        let mut differences = Vec::new();
        for model_state in &allowed.0 {
            match compare(disk, &mut started, model_state) {
                Ok(()) => return Ok((started, Arc::clone(model_state))),
                Err(difference) => differences.push(difference),
            }
        }
        Err(format!("matches no allowed state: {}", differences.join("; or ")))
    }

    /// Runs a script, and then explores all of its crash states.
    fn run(&mut self, script: &[Step]) -> Result<(), LogStoreError> {
        let allowed = Allowed(vec![Arc::default()]);
        let mut disk = RecordingDisk::new(None, allowed.clone());
        disk.record();
        let (started, _) = match self.recover(&disk, &allowed) {
            Ok(started) => started,
            Err(failure) => {
                self.failure = Some(format!("the first start: {failure}"));
                return Ok(());
            }
        };
        let mut node = Node::new(&disk, started, ModelState::default(), self.bug);
        let mut points = Vec::new();
        for (at, step) in script.iter().enumerate() {
            match step {
                Kill | PowerCut | FailedSync(_) | FailedRound(..) | NoRound(..) => {
                    let fill = self.random.below(0x80) as u8;
                    let replicas = node.replicas();
                    let group = |number: &usize| replicas.get(number % replicas.len().max(1));
                    match step {
                        FailedSync(syncs) => {
                            disk.fail_syncs_after(Some(*syncs));
                            _ = node.checkpoint();
                        }
                        FailedRound(number, size) if let Some(replica) = group(number) => {
                            disk.fail_syncs_after(Some(0));
                            _ = node.append(&[(*replica, vec![*size], false)], fill);
                        }
                        NoRound(number, size) if let Some(replica) = group(number) => {
                            node.append_without_round(*replica, *size, fill)?;
                        }
                        _ => {}
                    }
                    points.extend(disk.take_points());
                    let files = match step {
                        Kill | FailedSync(_) | FailedRound(..) | NoRound(..) => disk.files(),
                        _ => {
                            let files = disk.files();
                            let choices = files.choices(4096);
                            let arities = choices.arities();
                            let chosen: Vec<_> =
                                arities.iter().map(|arity| self.random.below(*arity)).collect();
                            files.image(&choices, &chosen)
                        }
                    };
                    let worlds = std::iter::once(&node.model_state).chain(&node.in_flight);
                    let allowed = Allowed(worlds.map(|model_state| Arc::new(model_state.clone())).collect());
                    let next_replica = node.next_replica();
                    disk = RecordingDisk::new(Some(files), allowed.clone());
                    disk.record();
                    match self.recover(&disk, &allowed) {
                        Ok((started, model_state)) => {
                            node = Node::new(&disk, started, (*model_state).clone(), self.bug);
                            node.skip_replicas(next_replica);
                        }
                        Err(failure) => {
                            self.failure = Some(format!("step {at}, {step:?}: {failure}"));
                            return Ok(());
                        }
                    }
                }
                _ => {
                    let fill = self.random.below(256) as u8;
                    apply(&mut node, step, if self.references_batches { fill } else { fill & 0x7f })?;
                }
            }
        }
        points.extend(disk.take_points());
        // Shuffle the crash points, so that the state budget is spread over the whole script.
        for at in (1..points.len()).rev() {
            points.swap(at, self.random.below(at + 1));
        }
        // Test a kill -9 at every crash point first, then sample points for deeper exploration.
        for point in &points {
            self.check_recovery(point.files.clone(), point, DEPTH, "kill -9");
        }
        self.checked_states.clear();
        self.explore(points, 0);
        Ok(())
    }

    /// Simulates a crash at each point.
    fn explore(&mut self, points: Vec<Point>, depth: usize) {
        let images = [16, 6, 3][depth];
        for point in points {
            if self.done() {
                return;
            }
            // There are too many nested crash points, so test only a sample.
            if depth > 0 && !self.random.one_in(if depth == 1 { 3 } else { 6 }) {
                continue;
            }
            self.check_recovery(point.files.clone(), &point, depth, "kill -9");
            for page_bytes in [4096, 512] {
                let choices = point.files.choices(page_bytes);
                for chosen in self.choose(&choices.arities(), images) {
                    self.check_recovery(point.files.image(&choices, &chosen), &point, depth, "power cut");
                }
            }
        }
    }

    /// Chooses the sets of unsynced changes that survive a simulated crash. Returns every combination if there are at
    /// most `max`. Otherwise returns a sample of sets: the empty set, the full set, single changes, all changes but
    /// one, and random subsets.
    fn choose(&mut self, arities: &[usize], max: usize) -> Vec<Vec<usize>> {
        let product = arities
            .iter()
            .try_fold(1usize, |product, arity| product.checked_mul(*arity).filter(|product| *product <= max));
        let mut chosen = Vec::new();
        if let Some(product) = product {
            for number in 0..product {
                let mut rest = number;
                chosen.push(arities.iter().map(|arity| (rest % arity, rest /= arity).0).collect());
            }
            return chosen;
        }
        let none = vec![0; arities.len()];
        let all: Vec<_> = arities.iter().map(|arity| arity - 1).collect();
        let mut singles: Vec<usize> = (0..arities.len()).collect();
        if singles.len() > max / 4 {
            singles = (0..max / 4).map(|_| self.random.below(arities.len())).collect();
        }
        for single in singles {
            let mut alone = none.clone();
            alone[single] = all[single];
            let mut without = all.clone();
            without[single] = 0;
            chosen.extend([alone, without]);
        }
        chosen.extend([none, all]);
        while chosen.len() < max {
            chosen.push(arities.iter().map(|arity| self.random.below(*arity)).collect());
        }
        chosen
    }

    fn check_recovery(&mut self, files: Files, point: &Point, depth: usize, how: &str) {
        if self.done() {
            return;
        }
        let fingerprint = files.fingerprint();
        let mut hasher = std::hash::DefaultHasher::new();
        (fingerprint, &point.allowed.0, how).hash(&mut hasher);
        if !self.checked_states.insert(std::hash::Hasher::finish(&hasher)) {
            return;
        }
        self.distinct.insert(fingerprint);
        let disk = RecordingDisk::new(Some(files), point.allowed.clone());
        let chance = if how == "kill -9" { [2, 3] } else { [8, 6] };
        let deeper = depth < DEPTH && self.random.one_in(chance[depth]);
        if deeper {
            disk.record();
        }
        match self.recover(&disk, &point.allowed) {
            Err(failure) => {
                self.failure = Some(format!(
                    "{how} before \"{}\", {depth} crashes inside recovery: {failure}",
                    point.before
                ));
            }
            Ok((started, model_state)) if deeper => {
                drop(started);
                // Treat the recovered state as acknowledged: recovery from any further crash must produce the same
                // state.
                disk.allow(Allowed(vec![model_state]));
                self.explore(disk.take_points(), depth + 1);
            }
            Ok(_) => {}
        }
    }
}

fn apply(node: &mut Node, step: &Step, fill: u8) -> Result<(), LogStoreError> {
    let replicas = node.replicas();
    let group = |number: &usize| replicas.get(number % replicas.len().max(1)).copied();
    match step {
        Create(topic) => node.create(topic),
        Append(appends) => {
            let mut mapped: Vec<(_, Vec<usize>, bool)> = Vec::new();
            for (number, sizes, term) in appends {
                if let Some(replica) = group(number)
                    && mapped.iter().all(|(other, ..)| *other != replica)
                {
                    mapped.push((replica, sizes.clone(), *term));
                }
            }
            if mapped.is_empty() { Ok(()) } else { node.append(&mapped, fill) }
        }
        Delete(number) => group(number).map_or(Ok(()), |replica| node.delete(replica)),
        Vote(number) => group(number).map_or(Ok(()), |replica| node.vote(replica)),
        Commit(number) => {
            if let Some(replica) = group(number) {
                node.commit(replica);
            }
            Ok(())
        }
        Cut(number, keep) => group(number).map_or(Ok(()), |replica| node.cut(replica, *keep)),
        Purge(number, keep) => group(number).map_or(Ok(()), |replica| node.purge(replica, *keep, false)),
        Hollow(number, keep) => group(number).map_or(Ok(()), |replica| node.hollow(replica, *keep)),
        PurgeAmidCheckpoint(number, keep) => {
            group(number).map_or(Ok(()), |replica| node.purge(replica, *keep, true))
        }
        Trim(number, keep) => group(number).map_or(Ok(()), |replica| node.trim(replica, *keep)),
        Install(number, gap) => group(number).map_or(Ok(()), |replica| node.install(replica, *gap)),
        Worker => node.worker_step(),
        BeginCheckpoint => {
            node.begin_checkpoint();
            Ok(())
        }
        Proceed => node.checkpoint_step().map(|_| ()),
        Checkpoint => node.checkpoint(),
        Forged(number) => group(number).map_or(Ok(()), |replica| node.append_forged(replica)),
        Kill | PowerCut | FailedSync(_) | FailedRound(..) | NoRound(..) => unreachable!("handled by the run"),
    }
}

/// Compares the recovered node with the model, in memory and on disk.
fn compare(disk: &RecordingDisk, started: &mut Started, model_state: &ModelState) -> Result<(), String> {
    let groups = &started.recovered.groups;
    let found: Vec<_> = groups.iter().map(|group| group.state.replica).collect();
    let expected: Vec<_> = model_state.groups.keys().copied().collect();
    if found != expected {
        return Err(format!("replicas {found:?} instead of {expected:?}"));
    }
    for group in groups {
        let state = &group.state;
        let model = &model_state.groups[&state.replica];
        let name = state.directory();
        let log = group.log.as_ref().map_err(|error| format!("{name} is offline: {error}"))?;
        if state.vote != model.vote {
            return Err(format!("{name}: vote {:?} instead of {:?}", state.vote, model.vote));
        }
        if state.snapshot != model.snapshot {
            return Err(format!("{name}: snapshot {:?} instead of {:?}", state.snapshot, model.snapshot));
        }
        let ends = (log.floor(), log.last_log_id(), log.next_offset());
        let acked = (model.floor, model.last(), model.next_offset());
        if ends != acked {
            return Err(format!("{name}: floor, last, next {ends:?} instead of {acked:?}"));
        }
        if log.end() != state.end {
            return Err(format!("{name}: the log ends at {:?}, its state at {:?}", log.end(), state.end));
        }
        if state.committed > state.end.last {
            return Err(format!(
                "{name}: committed {:?} above the end {:?}",
                state.committed, state.end.last
            ));
        }
        compare_entries(log, model).map_err(|difference| format!("{name}: {difference}"))?;
        compare_start(log, state, model).map_err(|difference| format!("{name}: {difference}"))?;
        compare_files(disk, &name, state)?;
    }
    for entry in disk.list(Path::new(DATA)).map_err(|error| error.to_string())? {
        let name = entry.name.to_string_lossy().into_owned();
        // If an unacknowledged segment has lost its `.raft` file, recovery may move the segment to `unclaimed/`.
        // Recovery must never move a whole partition there.
        let has_only_segments = name == UNCLAIMED && unclaimed(disk, Path::new(DATA)).is_empty();
        let known =
            groups.iter().any(|group| group.state.directory() == name) || name == "wal" || has_only_segments;
        if entry.is_dir != known && (entry.is_dir || name.ends_with(".tmp")) {
            return Err(format!("{name} is left over"));
        }
    }
    Ok(())
}

fn compare_entries(log: &log_store::Log, model: &ModelGroup) -> Result<(), String> {
    let Some(last) = log.last_log_id() else { return Ok(()) };
    let first = log.floor().map_or(0, |floor| floor.index + 1);
    let mut entries = Vec::new();
    while first + (entries.len() as u64) <= last.index {
        let range = first + entries.len() as u64..last.index + 1;
        let more = log.entries(range, u64::MAX).map_err(|error| error.to_string())?;
        if more.is_empty() {
            break;
        }
        entries.extend(more);
    }
    let found: Vec<_> = entries
        .into_iter()
        .map(|entry| match entry {
            Entry::Control { log_id, payload } => (log_id, None, payload),
            Entry::Batch { log_id, batch } | Entry::Copy { log_id, batch, .. } => (
                log_id,
                Some((batch.base_offset(), batch.next_offset(), batch.is_crc_valid())),
                batch.records,
            ),
        })
        .collect();
    let acked: Vec<_> = model
        .entries
        .iter()
        .map(|entry| {
            let offsets = (entry.offset, entry.offset + entry.records, true);
            (entry.log_id, (entry.records > 0).then_some(offsets), entry.bytes.clone())
        })
        .collect();
    if found == acked {
        return compare_lookups(log, model);
    }
    let at = found.iter().zip(&acked).position(|(found, acked)| found != acked);
    let brief = |entries: &[(log_store::LogId, _, bytes::Bytes)]| -> Vec<_> {
        entries
            .iter()
            .map(|(log_id, offsets, bytes): &(_, Option<(i64, i64, bool)>, _)| {
                (*log_id, *offsets, bytes.len())
            })
            .collect()
    };
    Err(format!("entries differ from number {at:?} on: {:?} instead of {:?}", brief(&found), brief(&acked)))
}

/// Checks that each entry is found by its index, and each batch by its offset, even if the index files are wrong.
fn compare_lookups(log: &log_store::Log, model: &ModelGroup) -> Result<(), String> {
    let failed = |error: LogStoreError| error.to_string();
    for entry in &model.entries {
        let index = entry.log_id.index;
        let found = match log.entries(index..index + 1, 0).map_err(failed)?.pop() {
            Some(Entry::Control { log_id, payload }) => Some((log_id, payload)),
            Some(Entry::Batch { log_id, batch } | Entry::Copy { log_id, batch, .. }) => {
                Some((log_id, batch.records))
            }
            None => None,
        };
        if found != Some((entry.log_id, entry.bytes.clone())) {
            return Err(format!(
                "entry {index} alone is {:?}",
                found.map(|(log_id, bytes)| (log_id, bytes.len()))
            ));
        }
        if entry.records > 0 && entry.offset >= log.log_start() {
            let last = entry.offset + entry.records - 1;
            let read = log.read(last, 1, true, log.next_offset(), Waiting::ForDisk).map_err(failed)?;
            let mut head = [0; 61];
            match read.slices.first() {
                Some(LogSlice::Bytes(bytes) | LogSlice::Mapped(bytes)) => head.copy_from_slice(&bytes[..61]),
                Some(LogSlice::File { file, position, .. }) => {
                    file.read_exact_at(&mut head, *position).map_err(|error| error.to_string())?;
                }
                None => {}
            }
            let found = i64::from_be_bytes(head[..8].try_into().expect("8 bytes"));
            if found != entry.offset {
                return Err(format!("a read of offset {last} begins at {found} instead of {}", entry.offset));
            }
        }
    }
    Ok(())
}

/// Checks the log start offset against the last trim entry, which is a Raft entry that advances the log start offset.
/// The checkpoint may record a lower offset while that entry or a snapshot exists, but never a higher offset. If the
/// Raft log was purged without a trim entry, any number of the purged records may stay readable.
fn compare_start(
    log: &log_store::Log,
    state: &log_store::GroupState,
    model: &ModelGroup,
) -> Result<(), String> {
    let trims = state.controls.iter().filter_map(|control| model::trim_of(&control.payload));
    let known = trims.chain(model::trim_of(&state.snapshot)).max().unwrap_or(0);
    let start = log.log_start();
    let acked = model.log_start();
    if known != acked || start > acked.max(model.floor_offset) || state.log_start > start {
        return Err(format!(
            "the log starts at {start} ({} in its state, {known} by its entries) instead of {acked}, floor {}",
            state.log_start, model.floor_offset
        ));
    }
    Ok(())
}

/// Checks that no segment is empty, and that no segment or byte lies beyond the log end.
fn compare_files(disk: &RecordingDisk, name: &str, state: &log_store::GroupState) -> Result<(), String> {
    let dir = Path::new(DATA).join(name);
    let mut bases: Vec<i64> = disk
        .list(&dir)
        .map_err(|error| format!("{name}: {error}"))?
        .iter()
        .filter_map(|entry| entry.name.to_str()?.strip_suffix(".log")?.parse().ok())
        .collect();
    bases.sort_unstable();
    let floor = state.floor.map_or(0, |(_, offset)| offset);
    for (at, base) in bases.iter().enumerate() {
        let obsolete = bases.get(at + 1).is_some_and(|next| *next <= floor);
        if *base > state.end.segment || obsolete {
            return Err(format!(
                "{name}: segment {base} of {bases:?} is left over (floor {floor}, end {:?})",
                state.end
            ));
        }
        if *base == state.end.segment {
            let path = dir.join(format!("{base:020}.log"));
            let file = disk.open(&path, log_store::disk::Access::Read).map_err(|error| error.to_string())?;
            let len = file.len().map_err(|error| error.to_string())?;
            if len != state.end.position {
                return Err(format!(
                    "{name}: segment {base} has {len} bytes instead of {}",
                    state.end.position
                ));
            }
        }
    }
    Ok(())
}

fn setting(name: &str, default: usize) -> usize {
    match std::env::var(name) {
        Ok(value) => value.parse().unwrap_or_else(|_| panic!("{name}={value} is no number")),
        Err(_) => default,
    }
}

/// Runs scripts until recovery has been checked on `wanted` distinct crash states. Stops early if it finds an illegal
/// state.
fn enumerate(seed: u64, wanted: usize, bug: Bug, mutation: Mutation) -> Result<usize, String> {
    let mut scripts = focused();
    // Divide the `wanted` number of crash states among the scripts from `focused` and a few random scripts.
    let turn = wanted / (scripts.len() + 4) + 50;
    let mut total = Enumeration::new(seed, 0, bug, mutation);
    let mut number = 0;
    while total.distinct.len() < wanted {
        let script = if number < scripts.len() {
            std::mem::take(&mut scripts[number])
        } else {
            random_script(&mut Random::new(seed * 1_000_003 + number as u64))
        };
        total.wanted = wanted.min(total.distinct.len() + turn);
        total.checked_states.clear();
        // In half of the scripts, the WAL stores pointers to some batches instead of their data. The next seed covers
        // the other half.
        total.references_batches = (seed as usize + number).is_multiple_of(2);
        let run = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| total.run(&script)));
        let failure = match run {
            Ok(Ok(())) => total.failure.take(),
            Ok(Err(error)) => Some(format!("the node itself failed: {error}")),
            Err(panic) => Some(format!("a panic: {:?}", panic.downcast_ref::<String>())),
        };
        if let Some(failure) = failure {
            return Err(format!(
                "seed {seed}, script {number} after {} states: {failure}\nscript: {script:?}",
                total.distinct.len()
            ));
        }
        number += 1;
    }
    Ok(total.distinct.len())
}

/// Crashes at every point of append, segment roll, truncation, purge, snapshot, vote, checkpoint, WAL file reuse, topic
/// creation and deletion, and recovery itself. Covers kill -9 followed by a power cut, writes torn at 512 bytes and 4
/// KiB, and lost or reordered directory updates.
#[test]
fn every_crash_state_recovers_legally() {
    let wanted = setting("ALLUVIUM_CRASH_STATES", 4000);
    let seed = setting("ALLUVIUM_CRASH_SEED", 1) as u64;
    match enumerate(seed, wanted, Bug::None, Mutation::None) {
        Ok(states) => println!("{states} distinct crash states recovered legally (seed {seed})"),
        Err(failure) => {
            panic!("{failure}\nrepeat with ALLUVIUM_CRASH_SEED={seed} ALLUVIUM_CRASH_STATES={wanted}")
        }
    }
}
