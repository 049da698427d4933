//! Deliberate bugs for mutation testing.

/// A deliberate bug that a mutation test can enable. Has no effect in a release build without the `mutants` feature.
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

/// Whether `$mutation` is the planted bug `$bug`. In a release build without the `mutants` feature, the macro yields
/// `false` and does not evaluate its arguments.
#[cfg(any(debug_assertions, feature = "mutants"))]
macro_rules! planted {
    ($mutation:expr, $bug:ident) => {
        $mutation == $crate::mutation::Mutation::$bug
    };
}
#[cfg(not(any(debug_assertions, feature = "mutants")))]
macro_rules! planted {
    ($mutation:expr, $bug:ident) => {{
        // The closure is never called. It only prevents an unused-variable warning for `$mutation`.
        let _ = || $mutation;
        false
    }};
}
pub(crate) use planted;
