//! Whether the changes that cause some losses can be undone.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_service_core::{broker::BrokerInternals, caller::Caller};

use super::loss::Loss;
use crate::undelete::prospect::{PlannedRemoval, Prospect, Removal, UndoOutcome, prospect};

/// `losses` must include those that are zero, because even an empty topic can be undeleted.
pub(super) async fn prospect_of(caller: &Caller, losses: &[Loss]) -> Option<Prospect> {
    let planned: Vec<PlannedRemoval> = losses.iter().filter_map(|loss| removal_of(caller, loss)).collect();
    let of_records = prospect(caller, &planned).await;

    let irreversible: BTreeSet<&str> = losses.iter().filter_map(|loss| loss.irreversible).collect();
    if irreversible.is_empty() {
        return of_records;
    }

    let irreversible = irreversible.into_iter().collect::<Vec<_>>().join(" ");
    Some(match of_records {
        Some(Prospect { outcome, text }) => {
            Prospect { outcome: outcome.max(UndoOutcome::Partial), text: format!("{text} {irreversible}") }
        }
        None => Prospect { outcome: UndoOutcome::Final, text: irreversible },
    })
}

fn removal_of(caller: &Caller, loss: &Loss) -> Option<PlannedRemoval> {
    let removal = loss.removal?;
    if removal != Removal::Deletion && loss.is_zero() {
        return None;
    }

    let mut ends = BTreeMap::new();
    for (index, extent) in &loss.partitions {
        if !extent.offsets.is_empty() {
            ends.insert(*index, extent.offsets.end);
        }
    }
    let topic = caller.broker.partitions().topic(loss.topic.as_deref()?)?;
    Some(PlannedRemoval { topic, removal, ends, is_incomplete: loss.unmeasured_partitions > 0 })
}
