//! A connection's deadlines: for idle and slow clients, for produce requests, and for shutdown.

use std::{task::Context, time::Duration};

use tokio::time::Instant;

use super::{Close, Connection, PROGRESS_INTERVAL};

/// Under memory pressure, a client is disconnected if its unread responses hold at least this much memory.
const UNREAD_BYTES: usize = 16 << 10;
/// A timer that fires this late indicates that the process was paused.
const STALL_THRESHOLD: Duration = Duration::from_secs(1);
/// Minimum rate at which a frame must arrive, in bytes per second.
const FRAME_RATE: u64 = 1 << 10;
/// Minimum rate for a large frame, which ties up much of the memory budget until it is complete.
const LARGE_FRAME_RATE: u64 = 64 << 10;
/// `LARGE_FRAME_RATE` applies to frames of at least this size.
const LARGE_FRAME: usize = 1 << 20;
/// How long in-flight requests get to finish after the shutdown signal.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// The baseline for measuring a frame's receive rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// When reading started or last resumed.
    pub(super) since: Instant,
    /// The value of `Connection::received` at `since`.
    pub(super) received: u64,
}

impl Progress {
    /// Whether a frame of `length` bytes is arriving below the minimum rate.
    fn is_slow(self, length: usize, now: Instant, received: u64) -> bool {
        let waited = now - self.since;
        let rate = if length >= LARGE_FRAME { LARGE_FRAME_RATE } else { FRAME_RATE };
        waited >= PROGRESS_INTERVAL && received - self.received < waited.as_secs() * rate
    }
}

impl Connection {
    /// Makes the timer fire no later than `deadline`.
    pub(super) fn wake_by(&mut self, deadline: Instant) {
        if deadline < self.timer.deadline() {
            self.timer.as_mut().reset(deadline);
        }
    }

    /// Once the server is shutting down, gives the requests in flight `STOP_GRACE` to finish, and drops the held one.
    pub(super) fn begin_grace_if_stopping(&mut self) {
        if self.stop_deadline.is_none() && self.broker.stopping.is_set() {
            let deadline = Instant::now() + STOP_GRACE;
            self.stop_deadline = Some(deadline);
            self.held = None;
            self.timer.as_mut().reset(deadline);
        }
    }

    /// The connection uses a single timer for all its deadlines. If the timer has fired, checks every deadline and
    /// resets the timer to the earliest remaining one.
    pub(super) fn poll_timer(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        while self.timer.as_mut().poll(context).is_ready() {
            let now = Instant::now();
            if now - self.timer.deadline() > STALL_THRESHOLD {
                // The process was paused, so do not count that time against the client.
                self.restart_progress();
            }
            if self.stop_deadline.is_some_and(|deadline| now >= deadline) {
                return Err(Close::Stopping);
            }

            self.check_progress(now)?;
            self.check_unread(now)?;
            self.fail_expired_produces(now);

            let active_at = if self.has_requests_in_flight() { now } else { self.last_active };
            let idle_at = active_at + self.broker.config().connections_max_idle;
            if now >= idle_at {
                return Err(Close::Idle);
            }

            let next = self.next_deadline(now, idle_at);
            self.timer.as_mut().reset(next);
        }
        Ok(())
    }

    /// The earliest of `idle_at` and the connection's other deadlines.
    fn next_deadline(&self, now: Instant, idle_at: Instant) -> Instant {
        // Ignore the deadlines of finished produce requests. Those requests are only waiting for earlier responses to
        // be sent.
        let waiting = self.produces.iter().filter(|produce| !produce.is_finished());
        let produce_at = waiting.map(|produce| produce.deadline).min();

        let is_transferring = self.frame.is_some() || !self.output.is_empty();
        let progress_at = is_transferring.then(|| now + PROGRESS_INTERVAL);

        [produce_at, progress_at, self.stop_deadline].into_iter().flatten().fold(idle_at, Instant::min)
    }

    /// Fails if the client has stopped reading responses whose memory other clients need.
    fn check_unread(&self, now: Instant) -> Result<(), Close> {
        let is_unread = !self.output.is_empty() && now - self.last_active >= PROGRESS_INTERVAL;
        if is_unread && self.output.memory() >= UNREAD_BYTES && self.budget.is_under_pressure() {
            return Err(Close::Unread);
        }
        Ok(())
    }

    /// Fails if the current frame is arriving below the minimum rate. Time during which the broker paused reading is
    /// excluded.
    fn check_progress(&self, now: Instant) -> Result<(), Close> {
        if self.reading
            && let Some(frame) = &self.frame
            && frame.progress.is_slow(frame.length, now, self.received)
        {
            return Err(Close::Slow);
        }
        Ok(())
    }

    /// Restarts the receive rate measurement, so that the client is not penalized for time when the broker was not
    /// reading.
    pub(super) fn restart_progress(&mut self) {
        if let Some(frame) = &mut self.frame {
            frame.progress = Progress { since: Instant::now(), received: self.received };
        }
    }

    fn fail_expired_produces(&mut self, now: Instant) {
        for produce in &mut self.produces {
            if !produce.is_finished() && produce.deadline <= now {
                produce.fail_expired(now);
            }
        }
        if let Err(close) = self.respond_to_produces() {
            self.close_after_responses(close);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_rate_excludes_paused_reads() {
        let begun = Instant::now();
        let after = |seconds| begun + Duration::from_secs(seconds);
        let large = 8 << 20;
        let progress = Progress { since: begun, received: 1_000 };
        assert!(!progress.is_slow(large, after(9), 1_000), "it is early");
        assert!(progress.is_slow(large, after(10), 1_000 + 10 * LARGE_FRAME_RATE - 1));
        assert!(!progress.is_slow(large, after(10), 1_000 + 10 * LARGE_FRAME_RATE));
        assert!(progress.is_slow(1_000, after(20), 1_000 + 20 * FRAME_RATE - 1));
        assert!(!progress.is_slow(1_000, after(20), 1_000 + 20 * FRAME_RATE));
        // After a one-minute pause in reading, the measurement starts over.
        let resumed = Progress { since: after(60), received: 5_000 };
        assert!(!resumed.is_slow(large, after(69), 5_000));
        assert!(!resumed.is_slow(large, after(70), 5_000 + 10 * LARGE_FRAME_RATE));
    }
}
