//! A loaded state machine, with its uncommitted appends, the requests that wait for them, and the rewrite of its log.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use alluvium_clock::{Clock, ClockReading};
use consumer_groups::{Outcome, Record, Token};
use log_store::{LeaderEpoch, Threshold, coverage};
use replication::VerificationGuard;
use tokio::{sync::oneshot, time::Instant};

use super::{Host, StateMachine, batches};

/// A coordinator log below this size is not replaced by a snapshot of its state. A new coordinator may therefore have
/// to replay this much per partition, even if the state is small.
const REWRITE_ABOVE: Threshold<u64> = Threshold::new("coordinator rewrite", 2048..=256 << 10);
/// A log is rewritten only once it is this many times as large as the live state.
const REWRITE_FACTOR: u64 = 4;
/// How long requests wait for the commit of an append; the default of Kafka's `offsets.commit.timeout.ms`.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check whether another node may have become coordinator, so that waiting requests can fail before
/// `COMMIT_TIMEOUT`.
pub(super) const REPLACEMENT_CHECK: Duration = Duration::from_millis(500);
/// Once corrections to the wall clock add up to this many milliseconds, the state machine's deadlines are shifted to
/// match. Anything less is too small to affect a session timeout.
const CLOCK_STEP_MS: i64 = 100;

/// A loaded state machine.
pub(super) struct Active<M: StateMachine> {
    pub(super) machine: M,
    /// The leader epoch in which the state was loaded.
    pub(super) epoch: LeaderEpoch,
    /// The requests to which the state machine has not responded yet.
    responders: HashMap<Token, oneshot::Sender<M::Response>>,
    next_token: u64,
    /// Appends that are not committed, oldest first.
    appends: VecDeque<Append<M::Response>>,
    /// The size of the partition's log in bytes, which is how much a reload would replay.
    log_bytes: u64,
    rewrite: Option<Rewrite>,
    /// The clock correction that has already been applied to all deadlines.
    correction_ms: i64,
    /// Set while the coordinator's task will wake within `REPLACEMENT_CHECK`: the deadline that it also wakes for.
    pub(super) watched_deadline_ms: Option<i64>,
}

/// An uncommitted append and the responses that are waiting for it.
struct Append<R> {
    token: u64,
    started: Instant,
    responses: Vec<(oneshot::Sender<R>, R)>,
    /// Callers that already have their result and only need to be notified of the commit.
    waiting: Vec<oneshot::Sender<()>>,
}

impl<R> Append<R> {
    fn new(token: u64) -> Self {
        Self { token, started: Instant::now(), responses: Vec::new(), waiting: Vec::new() }
    }

    /// Tells all who wait that the append is committed. Some may have stopped waiting.
    fn acknowledge(self) {
        for waiting in self.waiting {
            let _ = waiting.send(());
        }
        for (responder, response) in self.responses {
            let _ = responder.send(response);
        }
    }

    /// Fails all who wait, by closing their channels.
    fn abandon(&mut self) {
        self.responses = Vec::new();
        self.waiting = Vec::new();
    }
}

/// A log rewrite in progress. A snapshot of the state has been appended, but the records before the snapshot have not
/// been trimmed yet.
struct Rewrite {
    /// A snapshot is written as a series of appends. These are the tokens of the first and the last append.
    first_token: u64,
    last_token: u64,
    /// The offset at which the snapshot starts. `None` until the snapshot's first append is committed.
    offset: Option<i64>,
    /// The size in bytes of the log before the snapshot. These bytes are included in `Active::log_bytes`.
    superseded_bytes: u64,
}

impl<M: StateMachine> Active<M> {
    pub(super) fn new(machine: M, epoch: LeaderEpoch, log_bytes: u64, clock: &Clock) -> Self {
        let correction_ms = clock.read().correction_ms;
        Self {
            machine,
            epoch,
            responders: HashMap::new(),
            next_token: 0,
            appends: VecDeque::new(),
            log_bytes,
            rewrite: None,
            correction_ms,
            watched_deadline_ms: None,
        }
    }

    /// Returns the current time for the state machine. First shifts its deadlines by any new clock correction, so that
    /// clock adjustments do not affect timeouts.
    pub(super) fn now_ms(&mut self, clock: &Clock) -> i64 {
        let ClockReading { now_ms, correction_ms } = clock.read();
        let moved_ms = correction_ms - self.correction_ms;
        if moved_ms.abs() >= CLOCK_STEP_MS {
            self.machine.on_clock_jump(moved_ms);
            self.correction_ms = correction_ms;
        }
        now_ms
    }

    /// Whether the coordinator's task would wake too late for a new append, or for the state machine's next deadline.
    pub(super) fn needs_wakeup(&self) -> bool {
        self.watched_deadline_ms
            .is_none_or(|watched| self.machine.next_deadline().is_some_and(|next| next < watched))
    }

    /// Registers a request. Returns its token for the state machine, and the channel on which the response will arrive.
    pub(super) fn register_request(&mut self) -> (Token, oneshot::Receiver<M::Response>) {
        let token = Token(self.next_token);
        self.next_token += 1;

        let (responder, receiver) = oneshot::channel();
        self.responders.insert(token, responder);
        (token, receiver)
    }

    /// Appends the records of `outcome`. Its responses are sent once all appends so far are committed.
    pub(super) fn apply(
        &mut self,
        host: &Host<M>,
        outcome: Outcome<M::Response>,
        verification: Option<VerificationGuard>,
    ) {
        self.append(host, &outcome.records, verification);

        for (token, response) in outcome.replies {
            let Some(responder) = self.responders.remove(&token) else { continue };
            match self.appends.back_mut() {
                Some(newest) => newest.responses.push((responder, response)),
                // This fails if the client has closed its connection.
                None => drop(responder.send(response)),
            }
        }
    }

    fn append(&mut self, host: &Host<M>, records: &[Record], verification: Option<VerificationGuard>) {
        for batch in batches(records, host.clock.now_ms()) {
            let (token, completion) = host.next_completion();
            self.track_append(token);
            self.log_bytes += batch.size() as u64;
            host.partition.append_in_epoch(self.epoch, batch, completion, verification);
        }
    }

    /// Makes later responses wait for the append with this token.
    pub(super) fn track_append(&mut self, token: u64) {
        self.appends.push_back(Append::new(token));
    }

    /// Notifies `sender` once all appends so far are committed.
    pub(super) fn notify_when_committed(&mut self, sender: oneshot::Sender<()>) {
        match self.appends.back_mut() {
            Some(newest) => newest.waiting.push(sender),
            None => _ = sender.send(()),
        }
    }

    /// How many uncommitted appends precede the one with this token. `None` if the token is unknown.
    pub(super) fn appends_before(&self, token: u64) -> Option<usize> {
        self.appends.iter().position(|append| append.token == token)
    }

    /// Sends the responses of the oldest append, which has committed.
    pub(super) fn acknowledge_oldest(&mut self) {
        if let Some(oldest) = self.appends.pop_front() {
            oldest.acknowledge();
        }
    }

    /// Fails the requests whose append has not committed in time, for example because the leader lost its quorum.
    /// Returns the time until the next check, or `None` if no request is left to wait.
    pub(super) fn fail_overdue(&mut self, may_be_replaced: impl Fn() -> bool) -> Option<Duration> {
        for append in &mut self.appends {
            let waited = append.started.elapsed();
            let is_overdue = waited >= COMMIT_TIMEOUT || (waited >= REPLACEMENT_CHECK && may_be_replaced());
            if !is_overdue {
                // The remaining appends are newer still.
                return Some(REPLACEMENT_CHECK.min(COMMIT_TIMEOUT - waited));
            }
            append.abandon();
        }
        None
    }

    /// Appends a snapshot of the live state if the log has grown much larger than the state.
    pub(super) fn rewrite_if_long(&mut self, host: &Host<M>) {
        if self.rewrite.is_some() || self.log_bytes <= rewrite_above(self.machine.live_bytes()) {
            return;
        }

        // While appends are in flight, the partition may not know yet that a transaction is open. A snapshot that
        // contains transactional offset commits is therefore postponed until no append is in flight.
        let records = self.machine.snapshot_records();
        let has_open_transaction = || records.iter().any(|record| record.transaction.is_some());
        if records.is_empty() || (!self.appends.is_empty() && has_open_transaction()) {
            return;
        }
        coverage::mark_if("a coordinator rewrites its log with an open transaction", has_open_transaction);

        let superseded_bytes = self.log_bytes;
        let earlier_appends = self.appends.len();
        self.append(host, &records, None);
        if let (Some(first), Some(last)) = (self.appends.get(earlier_appends), self.appends.back()) {
            self.rewrite = Some(Rewrite {
                first_token: first.token,
                last_token: last.token,
                offset: None,
                superseded_bytes,
            });
        }
    }

    /// Called when an append has committed. A state snapshot may span several appends. If this append was a snapshot's
    /// last, returns the offset to trim the log to.
    pub(super) fn advance_rewrite(&mut self, token: u64, base_offset: i64) -> Option<i64> {
        let rewrite = self.rewrite.as_mut()?;
        if token == rewrite.first_token {
            rewrite.offset = Some(base_offset);
        }
        if token == rewrite.last_token { rewrite.offset } else { None }
    }

    /// Ends the rewrite whose snapshot starts at `offset`, after the attempt to trim the log. Does nothing if the state
    /// has been reloaded since that rewrite began.
    pub(super) fn end_rewrite(&mut self, host: &Host<M>, offset: i64, is_trimmed: bool) {
        let Some(rewrite) = self.rewrite.take_if(|rewrite| rewrite.offset == Some(offset)) else { return };
        if is_trimmed {
            self.log_bytes = self.log_bytes.saturating_sub(rewrite.superseded_bytes);
            self.rewrite_if_long(host);
        }
    }
}

/// The log size above which the log is replaced by a snapshot of the state.
fn rewrite_above(live_bytes: usize) -> u64 {
    REWRITE_ABOVE.get().max(live_bytes as u64 * REWRITE_FACTOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A state machine whose one deadline is the time of its last tick.
    struct Alarm(i64);

    impl StateMachine for Alarm {
        type Request = ();
        type Response = ();

        fn replay(&mut self, _: &[u8], _: Option<&[u8]>) -> Result<(), String> {
            Ok(())
        }

        fn loaded(&mut self, now_ms: i64) -> Outcome<()> {
            self.tick(now_ms)
        }

        fn handle(&mut self, (): (), token: Token, _: i64) -> Outcome<()> {
            Outcome { replies: vec![(token, ())], ..Outcome::default() }
        }

        fn next_deadline(&self) -> Option<i64> {
            Some(self.0)
        }

        fn tick(&mut self, now_ms: i64) -> Outcome<()> {
            self.0 = now_ms;
            Outcome::default()
        }

        fn on_clock_jump(&mut self, by_ms: i64) {
            self.0 += by_ms;
        }

        fn live_bytes(&self) -> usize {
            0
        }

        fn snapshot_records(&self) -> Vec<Record> {
            Vec::new()
        }
    }

    /// A system clock jump shifts deadlines by the same amount.
    #[tokio::test(start_paused = true)]
    async fn deadlines_follow_the_clock() {
        let clock = Clock::starting_at(0);
        let mut active = Active::new(Alarm(600_000), LeaderEpoch::ZERO, 0, &clock);
        assert_eq!(active.now_ms(&clock), 0);
        clock.correct_to(3_600_000);
        assert_eq!(active.now_ms(&clock), 3_600_000);
        assert_eq!(active.machine.next_deadline(), Some(600_000 + 3_600_000));
    }

    /// A snapshot of the coordinator's state can span several batches. The log must not be trimmed until the last batch
    /// has committed. Otherwise, losing that batch would lose part of the state.
    #[test]
    fn a_log_is_trimmed_only_after_the_whole_rewrite() {
        let mut active = Active::new(Alarm(0), LeaderEpoch::ZERO, 0, &Clock::starting_at(0));
        active.rewrite = Some(Rewrite { first_token: 5, last_token: 7, offset: None, superseded_bytes: 0 });
        let trims = [4, 5, 6, 7, 8].map(|token| active.advance_rewrite(token, token as i64 * 10));
        assert_eq!(trims, [None, None, None, Some(50), None]);
    }

    #[test]
    fn a_log_is_rewritten_when_it_is_long_and_mostly_dead() {
        assert_eq!(rewrite_above(0), 256 << 10);
        assert_eq!(rewrite_above(100 << 20), 400 << 20);
    }
}
