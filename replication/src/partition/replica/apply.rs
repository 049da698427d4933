//! Applies committed entries: moves the watermarks, updates the producer state, and lets a new leader serve.

use std::sync::MutexGuard;

use log_store::{BatchHeader, LogId, batch::crc32c, coverage};
use openraft::StoredMembership;

use crate::{
    Partition,
    appends::{
        completion::{Appended, Completion},
        producers::{Producers, log_append_time},
    },
    lock,
    partition::sole_voter::is_only_voter,
    partition::{
        aborted::marker_at,
        append::NO_LOG_APPEND_TIME,
        leader_status::Commits,
        marks::{Marks, Role},
    },
    raft::{
        entry::{Applied, Payload, to_raft},
        invariants::{Invariants, Violation},
    },
};

impl Partition {
    /// Applies `entries` in order, and adds one result for each to `results`. Appends are acknowledged only after the
    /// high watermark has moved.
    pub(crate) fn apply(
        &self,
        entries: &mut Vec<(LogId, Payload)>,
        results: &mut Vec<Applied>,
    ) -> Result<(), Violation> {
        let mut applying = Applying::begin(self);
        for (log_id, payload) in entries.drain(..) {
            applying.advance_to(log_id, &payload)?;
            results.push(applying.apply_payload(log_id, payload)?);
        }
        let Outcome { role_change, retries } = applying.finish()?;

        self.set_commits(Commits::Timely);
        match role_change {
            Some(RoleChange::StepDown) => {
                coverage::mark("a leader is removed from its voters");
                // openraft lets a leader keep leading after it is demoted to learner, so stop serving explicitly. The
                // periodic check for leaderless partitions then starts an election. For the metadata group, the
                // progress watchdog triggers the election instead.
                self.leave(Role::Waiting);
            }
            Some(RoleChange::BeginServing) => self.begin_serving(),
            None => {}
        }

        for Retry { completion, original } in retries {
            completion.complete(Ok(original));
        }
        self.readers.wake();
        Ok(())
    }
}

/// The part of [`Partition::apply`] that holds the locks.
struct Applying<'a> {
    partition: &'a Partition,
    /// Locked by the first entry that needs the producer state.
    producers: Option<MutexGuard<'a, Producers>>,
    marks: MutexGuard<'a, Marks>,
    now_ms: i64,
    /// Whether one of the entries is of the term that this replica leads.
    has_own_entry: bool,
    has_new_members: bool,
    retries: Vec<Retry>,
}

/// What is left to do once the locks are released.
struct Outcome {
    role_change: Option<RoleChange>,
    retries: Vec<Retry>,
}

enum RoleChange {
    /// A new leader has applied an entry of its own term.
    BeginServing,
    /// The leader is no longer a voter.
    StepDown,
}

/// A producer's retry that arrived while the original batch was in flight, and gets the same result.
struct Retry {
    completion: Completion,
    original: Appended,
}

impl<'a> Applying<'a> {
    fn begin(partition: &'a Partition) -> Self {
        let now_ms = partition.now_ms();
        Self {
            partition,
            producers: None,
            marks: lock(&partition.marks),
            now_ms,
            has_own_entry: false,
            has_new_members: false,
            retries: Vec::new(),
        }
    }

    fn producers(&mut self) -> &mut Producers {
        self.producers.get_or_insert_with(|| lock(&self.partition.producers))
    }

    /// Checks an entry against the invariants, and makes it the last applied one.
    fn advance_to(&mut self, log_id: LogId, payload: &Payload) -> Result<(), Violation> {
        let marks = &mut *self.marks;
        marks.invariants.apply(log_id)?;
        if let Some(control) = payload.encode_control() {
            marks.invariants.entry(log_id, crc32c(&control))?;
        }

        marks.applied = Some(log_id);
        // Compaction may have merged several entries into one batch.
        if let Payload::Head(header) = payload
            && header.entries() > 1
        {
            let last_entry = header.last_entry(log_id);
            marks.applied = Some(last_entry);
            marks.invariants.skip_to(last_entry);
        }

        self.has_own_entry |= marks.leading == Some(log_id.term);
        Ok(())
    }

    fn apply_payload(&mut self, log_id: LogId, payload: Payload) -> Result<Applied, Violation> {
        let partition = self.partition;
        match payload {
            Payload::Batch { batch, .. } | Payload::Copy { batch, .. } => {
                self.apply_batch(log_id, &batch.header())
            }
            Payload::Head(header) => self.apply_batch(log_id, &header),
            Payload::Skipped | Payload::Mirrored(_) => Ok(Applied::Nothing),
            Payload::ResetProducers => {
                self.producers().committed_mut().reset();
                Ok(Applied::Appended(Appended {
                    base_offset: self.marks.high_watermark,
                    log_start: self.marks.log_start(),
                    log_append_time: NO_LOG_APPEND_TIME,
                }))
            }
            Payload::Blank => {
                let term_start = self.marks.high_watermark;
                self.marks.begin_term(partition.id.topic_id, term_start);
                Ok(Applied::Nothing)
            }
            Payload::Membership(membership) => {
                // Batches may be cached for a follower that this change removes.
                partition.forget_unsent(log_id.index);
                self.has_new_members = true;
                self.marks.sole_voter.apply(log_id.index, is_only_voter(&membership, partition.id.replica));
                self.marks.membership = StoredMembership::new(Some(to_raft(log_id)), membership);
                Ok(Applied::Nothing)
            }
            Payload::Trim { log_start } => {
                self.marks.trim_to(log_start);
                Ok(Applied::Trimmed(self.marks.log_start()))
            }
            Payload::Release { local_start } => {
                self.marks.release_to(local_start);
                Ok(Applied::Trimmed(self.marks.log_start()))
            }
        }
    }

    fn apply_batch(&mut self, log_id: LogId, header: &BatchHeader) -> Result<Applied, Violation> {
        let partition = self.partition;
        let now_ms = self.now_ms;

        let marks = &mut *self.marks;
        marks.invariants.entry(log_id, header.crc)?;
        marks.high_watermark = header.next_offset();
        // An earlier trim may have been waiting for the high watermark.
        marks.release_to(marks.trimmed_to);
        let appended = Appended {
            base_offset: header.base_offset,
            log_start: marks.log_start(),
            log_append_time: log_append_time(header),
        };

        let starts_segment = partition.segment_ends.take_reached(header.base_offset);
        if starts_segment {
            self.close_segment_at(header.base_offset);
        }

        if header.is_control() {
            let marker = marker_at(&partition.log(), log_id)
                .map_err(|error| Violation::Marker { log_id, reason: error.to_string() })?;
            if let Some(marker) = marker {
                self.producers().end_transaction(header, marker, now_ms);
            }
        } else if header.has_producer() {
            for completion in self.producers().apply(header, now_ms) {
                self.retries.push(Retry { completion, original: appended });
            }
        }
        Ok(Applied::Appended(appended))
    }

    /// Saves the producer state and the aborted transactions of the segment that ends at `offset`.
    fn close_segment_at(&mut self, offset: i64) {
        let partition = self.partition;
        let producers = self.producers();
        partition.host.files.write_producer_snapshot(&partition.directory(), offset, producers.to_snapshot());
        partition.segment_ends.close(offset, producers.committed_mut());
    }

    /// Passes the new watermarks on to the log, and releases the locks.
    fn finish(mut self) -> Result<Outcome, Violation> {
        if let Some(producers) = &self.producers {
            self.marks.unstable = producers.first_unstable_offset();
        }

        let log = self.partition.log();
        Invariants::offsets(self.marks.local_start, self.marks.high_watermark, log.next_offset())?;
        log.set_log_start(self.marks.local_start);
        if let Some(applied) = self.marks.applied {
            log.applied(applied);
        }

        Ok(Outcome { role_change: self.role_change(), retries: self.retries })
    }

    fn role_change(&self) -> Option<RoleChange> {
        // Only the membership as of the leader's own term counts. A leader that replays its log can pass through older
        // ones, in which it was not a voter yet.
        if !self.has_own_entry {
            return None;
        }

        let is_waiting = matches!(self.marks.role, Role::Waiting);
        if (self.has_new_members || is_waiting) && self.is_removed_from_voters() {
            return Some(RoleChange::StepDown);
        }
        is_waiting.then_some(RoleChange::BeginServing)
    }

    fn is_removed_from_voters(&self) -> bool {
        let mut voters = self.marks.membership.voter_ids().peekable();
        let has_voters = voters.peek().is_some();
        has_voters && !voters.any(|voter| voter == self.partition.id.replica.0)
    }
}
