//! The operations that reverse a mirror after a failover.

pub use crate::reverse::plan::{Action, Reversal, ReversedPartition, ReversedTopic, adopt, reverse};
