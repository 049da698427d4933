//! Deliberate bugs for mutation testing.

/// A bug that a test plants. Without the feature `mutants` it has no effect.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Mutation {
    #[default]
    None,
    EqualBytesSkipped,
    OldSaltTrusted,
    UnsyncedLogTrusted,
    LastRoundNotRewritten,
    HeadsNotCompared,
    MarkedSynced,
    LaterRoundIgnored,
    CheckpointBeforeSegments,
    OnlyAfterTheLastCut,
    CutTailsKept,
    ForeignDirectoriesKept,
    NewDirectoriesKept,
    DirectoriesNotSynced,
    ClampForgotten,
    WalkSkipped,
    SummaryTrusted,
    IndexTrusted,
    PlacedDirectoriesEmptied,
    PlacedNamesNotSynced,
    RingNotMadeFirst,
    MetaFirst,
    NothingRescued,
}

/// Whether `$mutation` is the bug `$bug`. Without the feature `mutants` this is `false`, and evaluates nothing.
#[cfg(feature = "mutants")]
macro_rules! planted {
    ($mutation:expr, $bug:ident) => {
        $mutation == $crate::mutation::Mutation::$bug
    };
}
#[cfg(not(feature = "mutants"))]
macro_rules! planted {
    ($mutation:expr, $bug:ident) => {{
        // Never called: it only keeps the operand from being reported as unused.
        let _ = || $mutation;
        false
    }};
}
pub(crate) use planted;
