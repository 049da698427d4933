//! Finds the unfinished keys by reading the log, for when lost records have made the totals or a queue wrong.
//!
//! A key, such as a job's, is *unfinished* until it reaches a final state. A client's record starts it, and the
//! broker's own records, the *events*, change its state.

use std::{collections::HashMap, ops::Range, sync::Arc};

use replication::Partition;

use super::{
    entry::{Scanned, Term, for_each},
    lifecycle::{KeyState, Lifecycle},
};
use crate::error::ServiceError;

pub struct Unfinished {
    /// The offset of the client's record.
    pub offset: i64,
    pub(crate) state: KeyState,
}

/// Returns the unfinished keys, in no order. Leaves out the keys of which only events are in `range`. Blocks.
pub fn unfinished(
    partition: &Arc<Partition>,
    lifecycle: &dyn Lifecycle,
    range: Range<i64>,
) -> Result<Vec<Unfinished>, ServiceError> {
    let mut found = HashMap::new();
    for_each(partition, range, |scanned| {
        let Scanned::Record(record) = scanned else { return };
        let Some(key) = record.key.map(|key| Term::Key(key).hash(partition.topic_id())) else { return };
        let state = lifecycle.state_of(&record);
        if lifecycle.is_final(state) {
            found.remove(&key);
        } else if !lifecycle.is_event(&record) {
            found.insert(key, Unfinished { offset: record.offset, state });
        } else if let Some(known) = found.get_mut(&key) {
            known.state = state;
        }
    })?;
    Ok(found.into_values().collect())
}
