//! A leader's stream of AppendEntries requests to one follower. Several requests can be in flight, so that the round
//! trip time does not limit a partition's throughput.
//!
//! A request without entries only updates the commit index. It is delayed, and dropped if entries follow in that time.
//!
//! openraft takes a response as the acknowledgement of all requests that end at or before the follower's log end, and
//! confirms its leadership as of the time when it created the last of them. That is too late for an empty request
//! which was created while the previous one was in flight. With requests in flight, the next one is therefore taken
//! from openraft only if the log has new entries.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{FutureExt, Stream, StreamExt};
use log_store::{LogId, Threshold};
use openraft::{
    AnyError,
    errors::{RPCError, Unreachable},
    raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult},
    type_config::alias::LogIdOf,
};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, Sleep, sleep_until},
};

use super::{
    network::Peer,
    throttle::{CatchUpMeter, MAX_CATCH_UP_IN_FLIGHT},
};
use crate::{
    Partition,
    metadata::METADATA_TOPIC_ID,
    partition::hibernation::StayAwake,
    raft::{
        entry::{TypeConfig, to_raft},
        merged::{has_merged, last_entry, remove_skipped},
        transport::{AppendReply, Channel, RpcFuture},
        window::Pipelined,
    },
};

type Request = AppendEntriesRequest<TypeConfig>;
type Item = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Maximum number of requests in flight to one follower.
const MAX_IN_FLIGHT: Threshold<usize> = Threshold::new("pipeline depth", 1..=8);
/// How long a commit index update is delayed if consumers read from the follower. They see the last records of a burst
/// this much later.
const COMMIT_DELAY_WITH_READERS: Duration = Duration::from_millis(2);
/// How long it is delayed otherwise. With many partitions, prompt updates would double the number of requests.
const COMMIT_DELAY: Duration = Duration::from_millis(250);

/// A request that has been taken from openraft.
struct Next {
    request: Request,
    /// The last entry that openraft expects the request to carry.
    last: Option<LogId>,
    bytes: u64,
    /// If the follower is far behind, the bytes that count against the throttle.
    throttled: Option<u64>,
    /// Set if the throttle has admitted those already.
    slot: Option<OwnedSemaphorePermit>,
    /// Whether no other request may be in flight together with this one.
    is_exclusive: bool,
}

/// A request that has been sent, and whose response has not been reported to openraft yet.
struct InFlight<'a> {
    reply: RpcFuture<'a, AppendReply>,
    /// The output of `reply`. It waits here until all earlier responses have been reported.
    result: Option<Result<AppendReply, Unreachable<TypeConfig>>>,
    prev: Option<LogIdOf<TypeConfig>>,
    /// The last entry that was sent.
    last: Option<LogId>,
    /// Whether fewer entries were sent than openraft expects.
    is_shortened: bool,
    is_exclusive: bool,
    /// Set if the request was sent while others were in flight.
    pipelined: Option<Pipelined>,
}

pub(crate) struct Pipeline<'a, S> {
    peer: &'a Peer,
    /// openraft's requests. `None` once the stream is ending.
    input: Option<S>,
    next: Option<Next>,
    in_flight: VecDeque<InFlight<'a>>,
    /// Whether nothing has been sent yet. openraft starts a new stream for each heartbeat, and for each probe of the
    /// follower's log end.
    is_first: bool,
    /// Whether consumers read from the follower, according to its last response.
    has_readers: bool,
    catch_up: CatchUpMeter,
    /// Fires when `next` must be sent although it has no entries.
    commit_timer: Option<Pin<Box<Sleep>>>,
    /// Held until a delayed commit index update has been delivered.
    awake: Option<StayAwake>,
}

fn unreachable(reason: String) -> Unreachable<TypeConfig> {
    Unreachable::new(&AnyError::error(reason))
}

impl<'a, S: Stream<Item = Request> + Unpin> Pipeline<'a, S> {
    pub(super) fn new(peer: &'a Peer, input: S) -> Self {
        Self {
            peer,
            input: Some(input),
            next: None,
            in_flight: VecDeque::new(),
            is_first: true,
            has_readers: false,
            catch_up: CatchUpMeter::default(),
            commit_timer: None,
            awake: None,
        }
    }

    /// Ends the stream. openraft then starts a new one after the last acknowledged entry.
    fn end(&mut self) {
        self.input = None;
        self.next = None;
        self.in_flight.clear();
    }

    /// Whether another request may be taken from openraft. If only new entries are missing, the next batch wakes the task.
    fn poll_room(&self, own: &Partition, context: &Context<'_>) -> bool {
        let Some(newest) = self.in_flight.back() else { return true };

        self.in_flight.len() < MAX_IN_FLIGHT.get()
            && !newest.is_exclusive
            && (!self.catch_up.is_far_behind() || self.in_flight.len() < MAX_CATCH_UP_IN_FLIGHT)
            && own.has_entries_after(newest.last.map(|last| last.index), context.waker())
            && own.lane().window().has_room()
    }

    /// Takes requests from openraft until one has entries.
    fn poll_input(&mut self, own: &Arc<Partition>, context: &mut Context<'_>) {
        while self.next.as_ref().is_none_or(|next| next.request.entries.is_empty())
            && self.poll_room(own, context)
        {
            let Some(input) = &mut self.input else { return };
            let request = match input.poll_next_unpin(context) {
                Poll::Ready(Some(request)) => request,
                Poll::Ready(None) => {
                    self.input = None;
                    return;
                }
                Poll::Pending => return,
            };

            if request.entries.is_empty() {
                if !self.in_flight.is_empty() {
                    // The new entries could not be read. See the module's comment for why no response may be used now.
                    self.end();
                    return;
                }
                // An update of the commit index that replaces a waiting one keeps its deadline.
                if self.next.is_none() && !self.is_first {
                    self.awake.get_or_insert_with(|| own.stay_awake());
                    self.start_commit_timer();
                }
            }

            self.next = Some(self.prepare(own, request));
            if self.is_first {
                return;
            }
        }
    }

    fn start_commit_timer(&mut self) {
        let delay = if self.has_readers { COMMIT_DELAY_WITH_READERS } else { COMMIT_DELAY };
        let deadline = Instant::now() + delay;
        match &mut self.commit_timer {
            Some(timer) => timer.as_mut().reset(deadline),
            None => self.commit_timer = Some(Box::pin(sleep_until(deadline))),
        }
    }

    /// Removes the placeholders from a request, and decides how it is to be sent.
    fn prepare(&mut self, own: &Partition, mut request: Request) -> Next {
        remove_skipped(&mut request);
        let last = last_entry(&request);
        let is_merged = has_merged(&request);

        let bytes = request.entries.iter().map(|entry| entry.payload.size() as u64).sum();
        // A new leader cannot serve until it has found the follower's log end, so probes bypass the throttle.
        let throttled = if bytes > 0 && !self.is_first {
            let follower_end = request.prev_log_id.map_or(0, |prev| prev.index);
            self.catch_up.charge(own, follower_end, bytes)
        } else {
            None
        };

        let is_at_full_speed = throttled.is_some() && !own.pacer().is_slowing_down();
        let slot = is_at_full_speed.then(|| self.peer.throttle.admit_at_once(self.peer.node())).flatten();
        // A later request would overtake one that waits.
        let may_wait = throttled.is_some() && slot.is_none();
        let is_exclusive = self.is_first || is_merged || may_wait;
        Next { request, last, bytes, throttled, slot, is_exclusive }
    }

    /// Takes the next request, if it should be sent now.
    fn take_due(&mut self, context: &mut Context<'_>) -> Option<Next> {
        let next = self.next.as_ref()?;
        if next.is_exclusive && !self.in_flight.is_empty() {
            return None;
        }

        // Nodes serve clients from their local metadata replica, so metadata commits are sent without delay.
        let may_wait = next.request.entries.is_empty()
            && !self.is_first
            && self.input.is_some()
            && self.peer.target.topic != METADATA_TOPIC_ID;
        if may_wait && let Some(timer) = &mut self.commit_timer {
            let deadline = timer.poll_unpin(context);
            if deadline.is_pending() {
                return None;
            }
        }

        self.next.take()
    }

    fn send(&mut self, own: &Arc<Partition>, next: Next) {
        let Next { request, last: expected_last, bytes, throttled, slot, is_exclusive } = next;
        let prev = request.prev_log_id;
        let last = last_entry(&request);

        let reply = self.start_rpc(own, request, throttled, slot);
        self.is_first = false;

        let pipelined = if self.in_flight.is_empty() { None } else { Some(own.lane().window().take(bytes)) };
        let is_shortened = last != expected_last;
        self.in_flight.push_back(InFlight {
            reply,
            result: None,
            prev,
            last,
            is_shortened,
            is_exclusive,
            pipelined,
        });
    }

    /// Passes a request to the transport, once the throttle admits `throttled` bytes. The reply is an error at once if
    /// the follower must not be sent entries now.
    fn start_rpc(
        &self,
        own: &Partition,
        request: Request,
        throttled: Option<u64>,
        slot: Option<OwnedSemaphorePermit>,
    ) -> RpcFuture<'a, AppendReply> {
        let peer = self.peer;
        let is_heartbeat = self.is_first && request.entries.is_empty();
        let channel = if is_heartbeat { Channel::Priority } else { own.lane().channel() };

        if peer.pause().is_some() {
            return std::future::ready(Err(unreachable("moves are paused".to_owned()))).boxed();
        }

        // Never fail a stream's first request because of the purge. After errors, openraft waits up to a second between
        // attempts, until a request succeeds. Retention may run twice during one wait and leave the follower behind the
        // retained log again. The follower would then get one snapshot after another, and never any entries.
        let follower_end = request.prev_log_id.map_or(0, |prev| prev.index);
        if !self.is_first && own.is_purge_blocked_by(follower_end) {
            let error = unreachable(format!("replica {} is behind the retained log", peer.target.replica));
            return std::future::ready(Err(error)).boxed();
        }

        let Some(throttled) = throttled else { return peer.transport.append(peer.target, request, channel) };
        let pacer = Arc::clone(own.pacer());
        async move {
            let is_urgent = || peer.own.upgrade().is_none_or(|own| own.waits_for(peer.target.replica));
            // While syncs are delayed, one request at a time goes to a node.
            let slots = if pacer.is_slowing_down() { MAX_CATCH_UP_IN_FLIGHT } else { 1 };
            let _slot = match slot {
                Some(slot) => Some(slot),
                None => peer.throttle.admit(peer.node(), slots, throttled, is_urgent).await,
            };

            let _step = pacer.step();
            peer.transport.append(peer.target, request, channel).await
        }
        .boxed()
    }

    /// Polls the requests in flight, except the `skip` oldest, and stores the responses that have arrived.
    fn poll_replies(&mut self, skip: usize, context: &mut Context<'_>) {
        for request in self.in_flight.range_mut(skip..) {
            if request.result.is_none()
                && let Poll::Ready(result) = request.reply.poll_unpin(context)
            {
                request.result = Some(result);
            }
        }
    }

    /// Handles the oldest request's response, if it has arrived. Returns what to report to openraft: nothing before
    /// it arrives, or for a pipelined conflict. Any response but a full success ends the stream.
    fn take_response(&mut self, own: &Partition) -> Option<Item> {
        let result = self.in_flight.front_mut()?.result.take()?;
        let InFlight { prev, last, is_shortened, pipelined, .. } = self.in_flight.pop_front()?;
        if let Ok(reply) = &result {
            self.has_readers = reply.has_readers;
        }

        let response = result.map(|reply| reply.response);
        if is_shortened || !matches!(response, Ok(AppendEntriesResponse::Success)) {
            self.end();
        }
        if matches!(response, Ok(AppendEntriesResponse::Conflict)) {
            // A pipelined request may have overtaken the previous one, so its conflict proves nothing. It is sent again.
            if pipelined.is_some() {
                return None;
            }
            own.hibernation.forget_followers();
        }

        Some(match response {
            Ok(response) => Ok(response.into_stream_result(prev, last.map(to_raft))),
            Err(error) => Err(RPCError::Unreachable(error)),
        })
    }
}

impl<S: Stream<Item = Request> + Unpin> Stream for Pipeline<'_, S> {
    type Item = Item;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Item>> {
        let this = self.get_mut();
        let Some(own) = this.peer.own.upgrade() else { return Poll::Ready(None) };

        // How many of the requests in flight this call has polled. Each later pass polls only the one just sent.
        let mut polled = 0;
        loop {
            this.poll_replies(polled, context);
            if let Some(item) = this.take_response(&own) {
                return Poll::Ready(Some(item));
            }

            this.poll_input(&own, context);
            polled = this.in_flight.len();
            if this.in_flight.is_empty() && this.next.is_none() {
                this.awake = None;
            }

            match this.take_due(context) {
                Some(next) => this.send(&own, next),
                None if this.input.is_none() && this.in_flight.is_empty() => return Poll::Ready(None),
                None => return Poll::Pending,
            }
        }
    }
}
