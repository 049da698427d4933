//! Breaks each rule of durability and recovery once, and checks that the enumeration finds that.

use log_store::recovery::Mutation;

use crate::{
    Enumeration,
    Step::{self, Delete, Forged},
    enumerate, focused,
    node::Bug,
};

/// Looks for a planted bug with several seeds, because the sampled states depend on chance. Returns whether it was missed.
fn misses(bug: Bug, mutation: Mutation) -> bool {
    // Few states show these two, so they get many seeds on the scripts that can.
    let needed: Option<fn(&Step) -> bool> = match mutation {
        Mutation::NewDirectoriesKept => Some(|it| matches!(it, Delete(_))),
        Mutation::OldSaltTrusted => Some(|it| matches!(it, Forged(_))),
        _ => None,
    };
    let failure = match needed {
        None => (3..7).find_map(|seed| enumerate(seed, 60_000, bug, mutation).err()),
        Some(needed) => (3..60).find_map(|seed| {
            focused().iter().filter(|script| script.iter().any(needed)).find_map(|script| {
                let mut states = Enumeration::new(seed, 2000, bug, mutation);
                states.run(script).expect("the script runs");
                let failure = states.failure?;
                Some(format!("seed {seed}: {failure}\nscript: {script:?}"))
            })
        }),
    };
    failure.inspect(|it| println!("{bug:?} {mutation:?}: {it}")).is_none()
}

/// The suite detects every planted violation of the durability and checkpoint rules.
#[test]
#[ignore = ".ci/run system"]
fn every_planted_bug_of_the_node_is_found() {
    let bugs = [
        Bug::AckBeforeSync,
        Bug::RoundBeforeRound,
        Bug::RoundBeforeItsSegments,
        Bug::VotePastTheQueue,
        Bug::FileCutBeforeCut,
        Bug::CommittedAboveLog,
        Bug::UnlinkBeforePurge,
        Bug::MovedAsideBeforeDropped,
        Bug::InstalledFilesByName,
        Bug::CheckpointBeforeSegments,
        Bug::CheckpointBeforeNames,
        Bug::ReleaseBeforeCheckpoint,
        Bug::TrimBeforeItsEntry,
    ];
    let missed: Vec<_> = bugs
        .into_iter()
        .filter(|bug| {
            // Disable recovery's clamp on the commit index, which would hide this bug. Each safeguard must work on its
            // own.
            let mutation =
                if *bug == Bug::CommittedAboveLog { Mutation::ClampForgotten } else { Mutation::None };
            misses(*bug, mutation)
        })
        .collect();
    assert!(missed.is_empty(), "not found: {missed:?}");
}

/// The suite detects every planted recovery bug. Rules that matter only on a faulty disk are tested in `faults`.
#[test]
#[ignore = ".ci/run system"]
fn every_planted_bug_of_recovery_is_found() {
    let bugs = [
        Mutation::EqualBytesSkipped,
        Mutation::OldSaltTrusted,
        Mutation::UnsyncedLogTrusted,
        Mutation::LastRoundNotRewritten,
        Mutation::MarkedSynced,
        Mutation::CheckpointBeforeSegments,
        Mutation::OnlyAfterTheLastCut,
        Mutation::CutTailsKept,
        // Opening a log truncates its closed and active segments again, so skipping the sync after a truncation would
        // be harmless. That is why this list has no such bug.
        Mutation::ForeignDirectoriesKept,
        Mutation::NewDirectoriesKept,
        Mutation::DirectoriesNotSynced,
        Mutation::PlacedDirectoriesEmptied,
        Mutation::PlacedNamesNotSynced,
        Mutation::RingNotMadeFirst,
        Mutation::MetaFirst,
        Mutation::SummaryTrusted,
    ];
    let missed: Vec<_> = bugs.into_iter().filter(|bug| misses(Bug::None, *bug)).collect();
    assert!(missed.is_empty(), "not found: {missed:?}");
}
