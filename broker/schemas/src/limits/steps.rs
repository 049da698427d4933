//! Limits the time of an operation by counting its steps. Taking steps also lets a cancelled operation stop.

use super::Mismatch;
use crate::work::checkpoint;

/// Cancelled work stops within this many steps.
const CHECKPOINT_STEPS: usize = 1024;
const SCHEMA_STEPS: usize = 2_000_000;

/// A record's budget is a base plus some steps for each of its bytes, up to a maximum.
const RECORD_BASE_STEPS: usize = 20_000;
const STEPS_PER_BYTE: usize = 50;
const MAX_EXTRA_STEPS_PER_BYTE: usize = 500;
const MAX_RECORD_STEPS: usize = 50_000_000;

/// The number of steps that an operation may still take.
pub(crate) struct Steps {
    left: usize,
    /// The reason that was passed to `give_up`.
    cause: Option<&'static str>,
}

impl Steps {
    /// The budget for comparing two schemas, or for checking all defaults of one.
    pub(crate) fn for_schemas() -> Self {
        Self::new(SCHEMA_STEPS)
    }

    /// The budget for a key or value of this size.
    pub(crate) fn for_record(bytes: usize) -> Self {
        Self::for_record_with(bytes, 0)
    }

    /// Like `for_record`, for a schema that may try this many `alternatives` for every value.
    pub(crate) fn for_record_with(bytes: usize, alternatives: usize) -> Self {
        let steps_per_byte = STEPS_PER_BYTE + alternatives.min(MAX_EXTRA_STEPS_PER_BYTE);
        Self::new((RECORD_BASE_STEPS + steps_per_byte * bytes).min(MAX_RECORD_STEPS))
    }

    /// Charges `steps`, and returns whether any are left.
    ///
    /// A caller may ignore the result, because every later call then fails too.
    pub(crate) fn take(&mut self, steps: usize) -> bool {
        // Check for cancellation whenever the count passes a multiple of `CHECKPOINT_STEPS`.
        if steps > self.left % CHECKPOINT_STEPS {
            checkpoint();
        }

        self.left = self.left.saturating_sub(steps);
        self.left > 0
    }

    /// Uses up all steps. The first `cause` becomes the operation's error.
    pub(crate) fn give_up(&mut self, cause: &'static str) {
        self.left = 0;
        self.cause = self.cause.or(Some(cause));
    }

    pub(crate) fn are_used_up(&self) -> bool {
        self.left == 0
    }

    /// The error of an operation whose steps are used up.
    pub(crate) fn mismatch(&self) -> Mismatch {
        self.cause.map_or_else(Mismatch::too_costly, Mismatch::new)
    }

    fn new(left: usize) -> Self {
        checkpoint();
        Self { left, cause: None }
    }
}
