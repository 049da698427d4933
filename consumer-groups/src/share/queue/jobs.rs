//! A queue of jobs only schedules them. The state of a job is in its last event in the log, so the caller first commits an
//! event, and then tells the queue the outcome. Until then, the record stays locked: these locks do not expire.

use super::{Queue, RecordMeta};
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

impl Queue {
    /// Applies the outcome of the job at `offset`. Only `Finished` affects a record that is not locked. The caller finds
    /// the other outcomes in the log when it next acquires the record.
    pub fn resolve(&mut self, offset: i64, outcome: Outcome, now_ms: i64) {
        match (self.locked.remove(&offset), outcome) {
            (_, Outcome::Finished) if self.pages.is_open(offset) => self.finish(offset),
            (Some(lock), Outcome::Retry { attempts: count, due_ms }) => {
                self.tried.insert(offset, FailedDeliveries { count, due_ms, cause: None });
                self.pages.touch(offset);
                self.offer_again(&lock, now_ms);
            }
            (Some(_), Outcome::Failed { attempts: count, cause, reason }) => {
                let failed = match cause {
                    Cause::TimeToLive => (crate::share::TIME_TO_LIVE, Cause::Expired),
                    cause => (0, cause),
                };
                self.tried
                    .insert(offset, FailedDeliveries { count, due_ms: failed.0, cause: Some(failed.1) });
                self.pages.touch(offset);
                self.give_up(offset);
                self.keep_reason(offset, reason.map(Into::into));
            }
            _ => {}
        }
    }

    /// Returns the jobs whose time to live has ended. They are locked for the consumer with the empty name.
    pub fn take_expired_jobs(&mut self) -> Vec<RecordMeta> {
        std::mem::take(&mut self.expired_jobs)
    }
}
