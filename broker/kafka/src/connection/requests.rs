//! Starts the requests of a connection in order, and collects their responses.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use alluvium_service::{memory::Share, operations::append::TokenParts, operations::cluster::status};
use tokio::time::Instant;

use super::{Close, Connection, EXEMPT_CLIENT_ID_BYTES, Frame, Running};
use crate::{
    api,
    api::{Started, StartedRequest, produce::PendingProduce},
};

/// A request that decoding enlarges by at most this much is served even if the memory budget is overdrawn.
const SMALL_GROWTH: usize = 16 << 10;
/// How often a request that was postponed because the memory budget is overdrawn checks whether it may start.
const OVERDRAFT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A broker that is cut off from its cluster keeps answering a connection's Metadata and FindCoordinator requests for
/// this long. Then it closes the connection.
const STALE_LOOKUPS: Duration = Duration::from_millis(500);

impl Connection {
    /// Dispatches buffered requests in arrival order, until one has to wait.
    pub(super) fn start_requests(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        if self.closing.is_some() {
            return Ok(());
        }

        while self.may_take_more() && self.running.is_none() {
            let frame = match self.held.take() {
                Some(frame) => frame,
                None if self.stop_deadline.is_some() => return Ok(()),
                None => match self.next_frame(context)? {
                    Some(frame) => frame,
                    None => return Ok(()),
                },
            };
            if !api::is_produce(&frame.body) && !self.produces.is_empty() {
                self.held = Some(frame);
                return Ok(());
            }
            self.start_or_defer(frame, context)?;
        }

        if self.held.is_none() && self.may_take_more() && self.stop_deadline.is_none() {
            // While a request is being handled, keep reading the socket until one more frame is complete. This lets the
            // broker notice if the client disconnects.
            self.held = self.next_frame(context)?;
        }
        Ok(())
    }

    /// Whether the request in `held` can start now.
    pub(super) fn may_start_held(&self) -> bool {
        self.held.is_some() && !self.has_requests_in_flight() && self.may_take_more()
    }

    /// Starts the request in `frame`, unless it begins a re-authentication or has to wait for memory.
    fn start_or_defer(&mut self, mut frame: Frame, context: &mut Context<'_>) -> Result<(), Close> {
        if let Some(session) = &self.session {
            if session.is_renewed_by(&frame.body) {
                self.renewal = Some(frame.body);
                return Ok(());
            }
            session.check_expiry()?;
            self.check_user()?;
        }
        if api::is_lookup(&frame.body) {
            self.check_stale_lookups()?;
        }
        // A frame that was postponed before is not decoded again until there is memory for it.
        if frame.was_postponed && self.budget.is_overdrawn() {
            self.postpone(frame, context);
            return Ok(());
        }

        let number = self.first_produce + self.produces.len() as u64;
        let StartedRequest { started, decoded_bytes } =
            api::start(&self.broker, &mut self.context, frame.body.clone(), number, &self.completions)?;
        self.charge_client_id();

        // Frames are admitted by their length, so many could grow at once. A task has no effect until it is polled.
        let may_postpone = decoded_bytes > SMALL_GROWTH && matches!(started, Started::Task { .. });
        if may_postpone && self.budget.is_overdrawn() {
            self.postpone(frame, context);
            return Ok(());
        }

        drop(frame.body);
        frame.share.charge(decoded_bytes);
        match started {
            Started::Produce(produce) => self.queue_produce(produce, frame.share, frame.arrived, context),
            Started::Task { api, future } => {
                let started = Instant::now();
                self.broker.metrics.phases(api).queue.observe((started - frame.arrived).as_secs_f64());
                self.running = Some(Running { future, api, started, waits_since: None, share: frame.share });
                self.poll_running(context)
            }
        }
    }

    /// Charges the memory of a client ID that is longer than any before it.
    fn charge_client_id(&mut self) {
        // This needs no check, because it is less than the frame was granted.
        let charged = EXEMPT_CLIENT_ID_BYTES + self.client_id_memory.bytes();
        if self.context.client_id.len() > charged {
            self.client_id_memory.charge(self.context.client_id.len() - charged);
        }
    }

    /// Adds a submitted produce request to the pipeline.
    fn queue_produce(
        &mut self,
        mut produce: PendingProduce,
        share: Share,
        arrived: Instant,
        context: &mut Context<'_>,
    ) -> Result<(), Close> {
        let now = Instant::now();
        self.produce_bytes += share.bytes();
        self.broker.metrics.phases(produce.api).queue.observe((now - arrived).as_secs_f64());

        produce.started = now;
        produce.schedule_next_check(now);
        produce.share = Some(share);
        self.wake_by(produce.deadline);
        // Register to be woken when batch validation finishes.
        produce.poll_checks(context);

        let throttle_time = Duration::from_millis(produce.response.throttle_time_ms.unsigned_abs().into());
        self.throttle(throttle_time, context);

        self.produces.push_back(produce);
        self.respond_to_produces()
    }

    /// Keeps a request encoded until there may be memory for it.
    fn postpone(&mut self, mut frame: Frame, context: &Context<'_>) {
        frame.was_postponed = true;
        self.held = Some(frame);
        self.pause(OVERDRAFT_POLL_INTERVAL, context);
    }

    /// librdkafka tries no other broker while it is connected to this one. So if this broker's metadata may be stale
    /// and the client keeps sending Metadata or FindCoordinator requests, this closes the connection. The first such
    /// requests are still served, because this may be the only broker left.
    ///
    /// If the other nodes have exited, the connection stays open. librdkafka would otherwise bootstrap again, and a
    /// transaction would wait forever for its discarded connection to the group coordinator.
    fn check_stale_lookups(&mut self) -> Result<(), Close> {
        if !status::has_stale_view(&self.broker) || status::has_majority_exited(&self.broker) {
            self.stale_lookups_since = None;
            return Ok(());
        }

        let since = self.stale_lookups_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= STALE_LOOKUPS {
            return Err(Close::Isolated);
        }
        Ok(())
    }

    /// Fails if the client's user was deleted.
    fn check_user(&self) -> Result<(), Close> {
        if self.broker.has_deleted(&self.context) {
            let user = self.context.principal.name();
            return Err(Close::Authentication(format!("the user {user:?} was deleted")));
        }
        Ok(())
    }

    /// Polls the handler of the running request, and queues its response once it completes.
    pub(super) fn poll_running(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        let Some(running) = &mut self.running else { return Ok(()) };
        let Poll::Ready(handled) = running.future.as_mut().poll(context) else {
            running.waits_since.get_or_insert_with(Instant::now);
            if self.ended && api::may_wait(running.api) {
                // The client disconnected, so there is no point in waiting to respond.
                self.running = None;
            } else if api::releases_frame_early(running.api) {
                running.share.release();
            }
            return Ok(());
        };

        if let Some(Running { api, started, waits_since, mut share, .. }) = self.running.take() {
            let response = handled?;
            let now = Instant::now();
            if api::rechecks_user(api) {
                self.check_user()?;
            }
            self.throttle(response.delay, context);

            let phases = self.broker.metrics.phases(api);
            phases.local.observe((now - started).as_secs_f64());
            if let Some(remote) = &phases.remote {
                remote.observe((now - waits_since.unwrap_or(now)).as_secs_f64());
            }

            share.charge(response.memory());
            self.output.push(response, share, now, &phases.send);
            self.last_active = now;
        }
        Ok(())
    }

    /// Collects the results of finished appends and queues the completed responses in request order.
    pub(super) fn finish_produces(&mut self, context: &mut Context<'_>) -> Result<(), Close> {
        // No request starts while another is being validated, so only the newest can have validations pending.
        let rejected = match self.produces.back_mut() {
            Some(newest) => newest.poll_checks(context),
            None => false,
        };
        if self.completions.poll_finished(context).is_pending() {
            return if rejected { self.respond_to_produces() } else { Ok(()) };
        }

        let mut finished = std::mem::take(&mut self.finished);
        self.completions.drain(&mut finished);
        for (token, result) in finished.drain(..) {
            let TokenParts { request_number, slot } = TokenParts::of(token);
            // A request that timed out is no longer queued: its sequence number is below `first_produce`.
            let index =
                request_number.checked_sub(self.first_produce).and_then(|index| usize::try_from(index).ok());
            if let Some(produce) = index.and_then(|index| self.produces.get_mut(index)) {
                produce.finish(slot, result);
            }
        }
        self.finished = finished;

        self.respond_to_produces()
    }

    /// Queues the responses of the finished requests at the front of the pipeline.
    pub(super) fn respond_to_produces(&mut self) -> Result<(), Close> {
        let mut now = None;
        while self.produces.front().is_some_and(PendingProduce::is_finished) {
            let Some(mut produce) = self.produces.pop_front() else { break };
            self.first_produce += 1;
            let now = *now.get_or_insert_with(Instant::now);
            self.last_active = now;

            let phases = self.broker.metrics.phases(produce.api);
            // `produce.started` was recorded after the batches were submitted, so all time since then was spent waiting
            // for the appends.
            let waited = (now - produce.started).as_secs_f64();
            phases.local.observe(waited);
            if let Some(remote) = &phases.remote {
                remote.observe(waited);
            }

            let Some(share) = produce.share.take() else { continue };
            self.produce_bytes -= share.bytes();
            if let Some(response) = produce.into_response(&self.broker)? {
                self.output.push(response, share, now, &phases.send);
            }
        }
        Ok(())
    }
}
