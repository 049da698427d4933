//! A queue of jobs only schedules them. The state of a job is in its last event in the log, so the caller first commits an
//! event, and then tells the queue the outcome. Until then, the record stays locked: these locks do not expire.

use super::{Lock, NO_OWNER, Queue, RecordMeta, UNKNOWN_NOTES, locks::LockTerms, ready::Key};
use crate::share::{Cause, FailedDeliveries};

/// What a job's last event says about its delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Deliver it again at `due_ms`.
    Retry {
        attempts: i16,
        due_ms: i64,
    },
    /// Dead-letter it.
    Failed {
        attempts: i16,
        cause: Cause,
        reason: Option<String>,
    },
    Finished,
}

/// The jobs that the queue has locked without a consumer, because their state must change or is not known.
#[derive(Debug, Default)]
pub struct HeldJobs {
    /// Their time to live has ended.
    pub expired: Vec<RecordMeta>,
    /// They were running or had failed when the queue read them.
    pub started: Vec<RecordMeta>,
}

impl HeldJobs {
    pub(super) fn len(&self) -> usize {
        self.expired.len() + self.started.len()
    }
}

impl Queue {
    /// Applies the outcome of the job at `offset`. Only `Finished` affects a record that is not locked. The caller finds
    /// the other outcomes in the log when it next acquires the record.
    pub fn resolve(&mut self, offset: i64, outcome: Outcome, now_ms: i64) {
        match (self.locked.remove(&offset), outcome) {
            (lock, Outcome::Finished) if self.pages.is_open(offset) => {
                if lock.is_none() {
                    self.remove_ready(offset);
                }
                self.finish(offset);
            }
            (Some(lock), Outcome::Retry { attempts: count, due_ms }) => {
                self.tried.insert(offset, FailedDeliveries { count, due_ms, cause: None });
                self.pages.mark_changed(offset);
                self.offer_again(&lock, now_ms);
            }
            (Some(_), Outcome::Failed { attempts: count, cause, reason }) => {
                let failed = match cause {
                    Cause::TimeToLive => FailedDeliveries::past_time_to_live(count),
                    cause => FailedDeliveries { count, due_ms: 0, cause: Some(cause) },
                };
                self.fail_permanently(offset, failed);
                self.keep_reason_if_dead(offset, reason.map(Into::into));
            }
            _ => {}
        }
    }

    /// Frees the job's place in the read-ahead window. Its priority is unknown, so this tries each one that is in use.
    fn remove_ready(&mut self, offset: i64) {
        let mut next_priority = self.ready.keys().next().map(Key::priority);
        while let Some(priority) = next_priority {
            if self.ready.remove(&Key::new(priority, offset)).is_some() {
                return;
            }

            let mut lower_priorities = self.ready.range(Key::new(priority, i64::MAX)..);
            next_priority = lower_priorities.next().map(|(_, record)| record.priority);
        }
    }

    /// Locks a job for no consumer, so that it is not delivered until `resolve` is called for it.
    pub(super) fn lock_without_owner(&mut self, record: RecordMeta, now_ms: i64) {
        let lock = Lock { notes: UNKNOWN_NOTES, ..Lock::new(record, NO_OWNER.into(), LockTerms::default()) };
        self.lock(lock, now_ms);
    }

    /// Locks a running job again, if the late outcome of an earlier attempt has unlocked it.
    pub fn keep_locked(&mut self, record: RecordMeta, now_ms: i64) {
        if !self.locked.contains_key(&record.offset) && self.pages.is_open(record.offset) {
            self.remove_ready(record.offset);
            self.lock_without_owner(record, now_ms);
        }
    }

    /// Whether jobs of an earlier leader wait for `take_held_jobs`. The queue may not read on until then.
    pub fn has_started_jobs(&self) -> bool {
        !self.held_jobs.started.is_empty()
    }

    /// The caller must `resolve` each of these jobs.
    pub fn take_held_jobs(&mut self) -> HeldJobs {
        std::mem::take(&mut self.held_jobs)
    }
}
