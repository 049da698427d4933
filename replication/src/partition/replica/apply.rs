//! Applies committed entries: moves the watermarks, updates the producer state, and lets a new leader serve.

use log_store::{LogId, batch::crc32c, coverage};
use openraft::StoredMembership;

use crate::{
    Partition,
    appends::{
        completion::{Appended, Completion},
        producers::{Producers, log_append_time},
    },
    lock,
    partition::{
        aborted::marker_at,
        leader_status::Commits,
        marks::{Marks, Role},
    },
    raft::{
        entry::{Applied, Payload, to_raft},
        invariants::{Invariants, Violation},
    },
};

impl Partition {
    /// Applies entries in order, moves the high watermark, and only then acknowledges the appends.
    pub(crate) fn apply(
        &self,
        entries: &mut Vec<(LogId, Payload)>,
        results: &mut Vec<Applied>,
    ) -> Result<(), Violation> {
        let now_ms = self.now_ms();
        let mut joined = Vec::new();
        let mut serves = false;
        let mut has_new_members = false;
        let removed;
        {
            let mut marks = lock(&self.marks);
            let mut producers = None;
            for (log_id, payload) in entries.drain(..) {
                marks.invariants.apply(log_id)?;
                if let Some(control) = payload.encode_control() {
                    marks.invariants.entry(log_id, crc32c(&control))?;
                }
                marks.applied = Some(log_id);
                if let Payload::Head(header) = &payload
                    && header.entries() > 1
                {
                    marks.applied = Some(header.last_entry(log_id));
                    marks.invariants.skip_to(header.last_entry(log_id));
                }
                serves |= marks.leading == Some(log_id.term);
                results.push(match payload {
                    Payload::Skipped | Payload::Mirrored(_) => Applied::Nothing,
                    Payload::ResetProducers => {
                        producers.get_or_insert_with(|| lock(&self.producers)).committed_mut().reset();
                        Applied::Appended(Appended {
                            base_offset: marks.high_watermark,
                            log_start: marks.log_start(),
                            log_append_time: -1,
                        })
                    }
                    Payload::Blank => {
                        let offset = marks.high_watermark;
                        marks.begin_term(self.id.topic_id, offset);
                        Applied::Nothing
                    }
                    Payload::Membership(membership) => {
                        // Unsent batches may be cached for a follower that this membership change removed, so evict
                        // those batches.
                        self.forget_unsent(log_id.index);
                        has_new_members = true;
                        marks.alone = membership.voter_ids().all(|voter| voter == self.id.replica.0);
                        marks.membership = StoredMembership::new(Some(to_raft(log_id)), membership);
                        Applied::Nothing
                    }
                    Payload::Trim { log_start } => {
                        marks.trim_to(log_start);
                        Applied::Trimmed(marks.log_start())
                    }
                    Payload::Release { local_start } => {
                        marks.release_to(local_start);
                        Applied::Trimmed(marks.log_start())
                    }
                    Payload::Batch { batch, .. } | Payload::Copy { batch, .. } => self.apply_batch(
                        &mut marks,
                        log_id,
                        &batch.header(),
                        &mut producers,
                        &mut joined,
                        now_ms,
                    )?,
                    Payload::Head(header) => {
                        self.apply_batch(&mut marks, log_id, &header, &mut producers, &mut joined, now_ms)?
                    }
                });
            }
            if let Some(producers) = &producers {
                marks.unstable = producers.first_unstable_offset();
            }
            Invariants::offsets(marks.local_start, marks.high_watermark, self.log().next_offset())?;
            self.log().set_log_start(marks.local_start);
            if let Some(applied) = marks.applied {
                self.log().applied(applied);
            }
            // Only the membership as of the leader's own term counts. A leader that replays its log can pass through
            // older ones, in which it was not a voter yet.
            let is_waiting = matches!(marks.role, Role::Waiting);
            removed = serves && (has_new_members || is_waiting) && {
                let mut voters = marks.membership.voter_ids().peekable();
                voters.peek().is_some() && !voters.any(|it| it == self.id.replica.0)
            };
            serves &= is_waiting;
        }
        self.set_commits(Commits::Timely);
        if removed {
            coverage::mark("a leader is removed from its voters");
            // openraft lets a leader keep leading after it is demoted to learner, so stop serving explicitly. The
            // periodic check for leaderless partitions then starts an election. For the metadata group, the progress
            // watchdog triggers the election instead.
            self.leave(Role::Waiting);
        } else if serves {
            self.begin_serving();
        }
        for (completion, appended) in joined {
            Completion::complete(completion, Ok(appended));
        }
        self.readers.wake();
        Ok(())
    }

    fn apply_batch<'a>(
        &'a self,
        marks: &mut Marks,
        log_id: LogId,
        header: &log_store::BatchHeader,
        producers: &mut Option<std::sync::MutexGuard<'a, Producers>>,
        joined: &mut Vec<(Completion, Appended)>,
        now_ms: i64,
    ) -> Result<Applied, Violation> {
        marks.invariants.entry(log_id, header.crc)?;
        marks.high_watermark = header.next_offset();
        marks.release_to(marks.trimmed_to);
        let appended = Appended {
            base_offset: header.base_offset,
            log_start: marks.log_start(),
            log_append_time: log_append_time(header),
        };
        if self.segment_ends.reach(header.base_offset) {
            let producers = producers.get_or_insert_with(|| lock(&self.producers));
            self.host.files.write_producer_snapshot(
                &self.directory(),
                header.base_offset,
                producers.to_snapshot(),
            );
            self.segment_ends.close(header.base_offset, producers.committed_mut());
        }
        if header.is_control() {
            let marker = marker_at(&self.log(), log_id);
            let marker = marker.map_err(|error| Violation::Marker { log_id, reason: error.to_string() })?;
            if let Some(marker) = marker {
                let producers = producers.get_or_insert_with(|| lock(&self.producers));
                producers.end_transaction(header, marker, now_ms);
            }
        } else if header.has_producer() {
            let producers = producers.get_or_insert_with(|| lock(&self.producers));
            joined
                .extend(producers.apply(header, now_ms).into_iter().map(|completion| (completion, appended)));
        }
        Ok(Applied::Appended(appended))
    }
}
