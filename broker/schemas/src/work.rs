//! Controls long operations: `cancellation` stops those that nobody waits for, and `turns` keeps large ones from
//! adding up in memory.

mod cancellation;
mod turns;

pub use self::{cancellation::Cancellation, turns::Stopwatch};
pub(crate) use self::{
    cancellation::checkpoint,
    turns::{Turn, ensure_turn, inner_turn, turn},
};
