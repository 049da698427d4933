//! Acknowledgements of consumers that hold a receipt for each record. Unlike Kafka's, each succeeds or fails by itself.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Queue, Verdict};

/// How many accepted receipts a queue remembers, so that repeating their acknowledgement succeeds.
const REMEMBERED: usize = 10_000;
/// Most dead records whose reasons are kept while their letters wait.
const MOST_REASONS: usize = 2_000;

/// What a consumer says of records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settlement {
    /// `None` returns records that the consumer never got, which counts as no delivery.
    pub verdict: Option<Verdict>,
    /// For a release: the pause before the next delivery, in place of the group's backoff.
    pub delay_ms: Option<i64>,
    /// For the dead letter, if there is one.
    pub reason: Option<String>,
}

impl Queue {
    /// Settles records. Returns the offsets whose locks this owner no longer has.
    pub fn settle(&mut self, owner: &str, offsets: &[i64], settlement: &Settlement, now_ms: i64) -> Vec<i64> {
        let reason: Option<Arc<str>> = settlement.reason.as_deref().map(Arc::from);
        let accepts = settlement.verdict == Some(Verdict::Accept);
        let mut ended = Vec::new();
        for &offset in offsets {
            let Some(lock) = self.locked.get(&offset).filter(|lock| *lock.owner == *owner) else {
                let is_repeated = accepts && self.accepted.get(&offset).is_some_and(|it| **it == *owner);
                ended.extend((!is_repeated).then_some(offset));
                continue;
            };
            if accepts && self.accepted.insert(offset, Arc::clone(&lock.owner)).is_none() {
                self.accepted_order.push_back(offset);
            }
            match settlement.verdict {
                Some(verdict) => self.apply(offset, verdict, settlement.delay_ms, now_ms),
                None => self.give_back(owner, [offset].into_iter(), now_ms),
            }
            if self.dead.contains(&offset) && self.reasons.len() < MOST_REASONS {
                self.reasons.extend(reason.clone().map(|reason| (offset, reason)));
            }
        }
        for oldest in self.accepted_order.drain(..self.accepted_order.len().saturating_sub(REMEMBERED)) {
            self.accepted.remove(&oldest);
        }
        ended
    }

    /// What its consumer said of a dead record. It is lost when the partition gets another leader before the letter is written.
    pub fn reason(&self, offset: i64) -> Option<Arc<str>> {
        self.reasons.get(&offset).cloned()
    }
}
