//! The operations that reverse a mirror, and what they need from the `mirror` crate.

pub use crate::reverse::{
    logs::ClusterLog,
    origin::ORIGIN_SETTING,
    plan::{
        Action, ForkRequest, FoundFork, Lineage, Reversal, ReversedPartition, ReversedTopic, SourceOffset,
        adopt, reverse,
    },
};
