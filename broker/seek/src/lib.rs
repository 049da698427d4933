//! Seeks: moving the offsets of a group or queue.
//!
//! ```text
//! Request ── plan ──> Plan ── shown to the user ──> commit                                      a group without members
//!                                               └─> pause ─> release ─> plan ─> commit ─> resume    a running group
//! ```
//! The command line runs these steps through its Kafka client, and the broker through its own operations. Each
//! implements [`Cluster`] and [`PauseControl`], and neither has a rule of its own.
//!
//! - A seek moves all of its partitions, or is refused with a [`Refusal`] and moves none.
//! - A running group's plan is made again once its members have given up the partitions, so that it is exact.
//! - A skip passes the record that was shown, and an undo goes in the direction that was shown.
//!
//! Reading order: `cluster`, `counting`, `planner`, `plan`, `pauses`, `live`.

mod cluster;
mod counting;
mod live;
mod pauses;
mod plan;
mod planner;
mod refusal;
mod retry;

pub use self::{
    cluster::{Cluster, Offsets, Passed},
    live::{Approach, PausedSeek},
    pauses::{PauseControl, PauseStatus, check_pause_ends, wait_for_release},
    plan::Plan,
    planner::{Request, Target},
    refusal::Refusal,
    retry::retry,
};
