//! The server side of a peer connection: the handshake, and the dispatch of requests.
//!
//! Connections are accepted on the heartbeat thread. After the handshake, a bulk connection moves to a worker. A Raft
//! request runs on its partition's thread, and a request to the node on the control loops' thread. Only heartbeats and
//! forwarded client requests stay on the connection's thread.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use log_store::ReplicaId;
use openraft::{errors::Unreachable, type_config::alias::VoteOf};
use tokio::{
    io::{AsyncWriteExt, ReadHalf, WriteHalf},
    sync::mpsc,
    task::{AbortHandle, JoinSet},
    time::timeout,
};

use super::{
    CANCEL, Failure, HANDSHAKE_TIMEOUT, NodeRequest, PRE_VOTE, PeerTransport, SNAPSHOT, Status,
    TRANSFER_LEADER, VOTE,
    cancellation::{Cancellation, Cancellations},
    codec::{self, Chunks},
    frame::{
        APPEND, Hello, Messages, Outgoing, Request, read_hello, response_head, write_hello, write_rejection,
    },
    id_in_use, probe,
};
use crate::{
    Partition, Worker,
    net::Stream,
    raft::{entry::TypeConfig, transport::Channel},
    tasks,
};

/// The pause after a failed `accept`, which would otherwise fail again at once.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum number of pending handshakes. Beyond it, the oldest connection is closed.
const MAX_PENDING_HANDSHAKES: usize = 64;
/// How long a handshake probes for another process with the same node ID.
const DUPLICATE_PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum number of responses per write.
const MAX_RESPONSES_PER_WRITE: usize = 1024;
/// A smaller client request is copied, so that it does not keep the connection's read buffer alive while it waits.
const COPIED_REQUEST_BYTES: usize = 32 << 10;

/// An accepted connection whose handshake may not have ended yet.
struct PendingHandshake {
    connection: AbortHandle,
    /// The connection's task holds the only strong reference, until its handshake ends.
    guard: Weak<()>,
}

/// What limits the requests of a connected peer. It is determined once per connection.
#[derive(Clone, Copy)]
struct Restrictions {
    /// The peer has lost acknowledged writes, and may only ask to rejoin.
    is_suspect: bool,
    /// The peer needs the controller's approval to use its node ID, see `PeerRegistry::is_claimant`.
    is_claimant: bool,
}

impl Restrictions {
    fn is_admitted(self) -> bool {
        !self.is_suspect && !self.is_claimant
    }

    fn allows(self, kind: u8) -> bool {
        match NodeRequest::from_kind(kind) {
            Some(NodeRequest::Rejoin) => true,
            Some(NodeRequest::NodeHeartbeat | NodeRequest::Register) => !self.is_suspect,
            _ => self.is_admitted(),
        }
    }
}

/// A handler's result that waits to be written to the connection.
struct QueuedResponse {
    correlation_id: u64,
    result: Result<Chunks, Failure>,
}

impl PeerTransport {
    /// Accepts connections and serves each in a task of its own, until this future is dropped.
    pub(super) async fn accept(self: Arc<Self>) {
        // When this task is dropped, the `JoinSet` is dropped too, which closes all connections.
        let mut connections = JoinSet::new();
        // Oldest first.
        let mut handshakes = VecDeque::new();

        loop {
            tokio::select! {
                accepted = self.net.accept() => match accepted {
                    Ok(stream) => {
                        make_room_for_handshake(&mut handshakes).await;

                        let handshake_guard = Arc::new(());
                        let guard = Arc::downgrade(&handshake_guard);
                        let serving = Arc::clone(&self).serve(stream, handshake_guard);
                        let connection = connections.spawn(serving.map(log_closed_connection));
                        handshakes.push_back(PendingHandshake { connection, guard });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept a peer connection");
                        tokio::time::sleep(ACCEPT_BACKOFF).await;
                    }
                },
                // Frees the tasks of closed connections.
                Some(_) = connections.join_next() => {}
            }
        }
    }

    /// Serves one peer connection. Drops `handshake_guard` when the handshake is complete.
    async fn serve(self: Arc<Self>, mut stream: Box<dyn Stream>, handshake_guard: Arc<()>) -> io::Result<()> {
        if let Some(encryption) = self.net.encryption() {
            stream = timeout(HANDSHAKE_TIMEOUT, encryption.respond(stream)).await??;
        }
        let other = timeout(HANDSHAKE_TIMEOUT, self.answer_handshake(&mut stream)).await??;
        drop(handshake_guard);

        let worker = match other.channel {
            Some(Channel::Priority) | None => &self.runtimes.heartbeat,
            Some(Channel::Bulk(index)) => {
                self.runtimes.bulk_worker(index, other.node.0.unsigned_abs() as usize)
            }
        };
        let serving = tasks::boxed(Arc::clone(&self).serve_requests(stream, other));
        let mut task = tasks::AbortOnDrop(worker.spawn(serving));
        (&mut task.0).await.map_err(io::Error::other)?
    }

    /// Reads the peer's `Hello`, and replies with this node's and with the reason for a rejection, if any.
    ///
    /// Returns the `Hello` of an accepted peer. Its `relay_to` is set only if this node has agreed to relay.
    async fn answer_handshake(&self, stream: &mut Box<dyn Stream>) -> io::Result<Hello> {
        let other = read_hello(stream).await?;
        if other.node == probe::PROBE_NODE_ID {
            write_hello(stream, &self.registry.own()).await?;
            return Err(io::Error::other("the connection was only an identity probe"));
        }

        // A suspect already knows of its loss, and must be able to connect in order to rejoin.
        let loss = if other.is_suspect { None } else { self.registry.describe_lost_writes(&other) };
        let is_gone = self.registry.is_gone(&other) && !self.registry.is_foreign(&other);
        let identity_error = match self.registry.check(&other) {
            Ok(()) => self.duplicate_id_rejection(&other).await,
            Err(rejection) => Some(rejection),
        };

        let is_rejected_for_loss = loss.is_some() && identity_error.is_none();
        let relay_to = other.relay_to.clone().filter(|address| self.registry.node_at(address).is_some());
        let reply = Hello {
            lost: u64::from(is_rejected_for_loss),
            is_gone,
            relay_to: relay_to.clone(),
            ..self.registry.own()
        };
        write_hello(stream, &reply).await?;

        let rejection = identity_error.or(loss).unwrap_or_default();
        write_rejection(stream, &rejection).await?;
        if !rejection.is_empty() {
            return Err(io::Error::other(rejection));
        }
        Ok(Hello { relay_to, ..other })
    }

    /// Returns a rejection message if another live process has the connecting node's ID.
    async fn duplicate_id_rejection(&self, other: &Hello) -> Option<String> {
        let is_alive = self.request_handler()?.is_alive(other.node);
        let address = self.registry.address_of_node(other.node)?;
        if !is_alive || self.registry.lost_writes.is_last_run(other) {
            return None;
        }

        let heartbeat = self
            .send_request(&address, NodeRequest::NodeHeartbeat, Bytes::new(), DUPLICATE_PROBE_TIMEOUT)
            .await
            .ok()?;

        // If the peer has simply restarted, the heartbeat above reaches the same process that is now connecting. In
        // that case no second process uses the node ID.
        let is_duplicate = !heartbeat.is_empty() && !self.registry.lost_writes.is_last_run(other);
        is_duplicate.then(|| id_in_use(other.node, &address))
    }

    /// Relays an accepted connection or handles its requests, until it closes.
    async fn serve_requests(self: Arc<Self>, stream: Box<dyn Stream>, other: Hello) -> io::Result<()> {
        if let Some(address) = &other.relay_to {
            return self.relay(stream, address).await;
        }

        let restrictions =
            Restrictions { is_suspect: other.is_suspect, is_claimant: self.registry.is_claimant(&other) };
        if restrictions.is_admitted() {
            self.registry.record_handshake(other.clone()).map_err(io::Error::other)?;
        }

        let (mut reader, mut writer) = tokio::io::split(stream);
        let (response_sender, mut responses) = mpsc::unbounded_channel();
        let cancellations = Cancellations::default();
        let receive =
            self.receive_requests(&mut reader, &other, restrictions, &response_sender, &cancellations);
        let send = send_responses(&mut writer, &mut responses, &cancellations);
        tokio::select! {
            received = receive => received,
            sent = send => sent,
        }
    }

    /// Reads requests until the connection closes. Each is handled in a task of its own, so that it completes even if
    /// the connection closes first.
    async fn receive_requests(
        self: &Arc<Self>,
        reader: &mut ReadHalf<Box<dyn Stream>>,
        other: &Hello,
        restrictions: Restrictions,
        responses: &mpsc::UnboundedSender<QueuedResponse>,
        cancellations: &Cancellations,
    ) -> io::Result<()> {
        let mut messages = Messages::default();
        while let Some(message) = messages.next(reader).await? {
            // Close the connection, so that the peer reconnects and is validated again.
            if self.registry.is_gone(other) || self.registry.is_claimant(other) != restrictions.is_claimant {
                return Err(io::Error::other(format!("the registration of node {} has changed", other.node)));
            }

            let request = Request::decode(message)?;
            let correlation_id = request.correlation_id;
            let transport = Arc::clone(self);
            let responses = responses.clone();
            let reply = move |result| {
                // The connection may have closed.
                let _ = responses.send(QueuedResponse { correlation_id, result });
            };

            if request.kind == CANCEL {
                cancellations.remove(correlation_id);
            } else if !restrictions.allows(request.kind) {
                reply(Err(Failure::Unreachable("the controller has not admitted this node yet".to_owned())));
            } else if request.kind == NodeRequest::Client.kind() {
                let cancellation = cancellations.add(correlation_id);
                tasks::spawn(transport.respond_to_client(request.body, cancellation).map(reply));
            } else {
                let worker = self.worker_for(&request);
                let task = tasks::boxed(async move { reply(transport.respond(request).await) });
                match worker {
                    Some(worker) => worker.spawn(task),
                    None => crate::workers::spawn(task),
                };
            }
        }
        Ok(())
    }

    /// The worker that must handle a request, or `None` for the current one.
    fn worker_for(&self, request: &Request) -> Option<Worker> {
        match NodeRequest::from_kind(request.kind) {
            Some(NodeRequest::NodeHeartbeat | NodeRequest::Leaders) => None,
            Some(_) => Some(self.runtimes.control.clone()),
            None => {
                let replicas = self.replicas.get()?.upgrade()?;
                let partition = replicas.by_replica(request.replica)?;
                Some(partition.lane().runtime().clone())
            }
        }
    }

    /// Handles a forwarded client request.
    async fn respond_to_client(
        self: Arc<Self>,
        mut body: Bytes,
        cancellation: Cancellation,
    ) -> Result<Chunks, Failure> {
        if body.len() < COPIED_REQUEST_BYTES {
            body = Bytes::copy_from_slice(&body);
        }

        let handler = self.request_handler().ok_or_else(node_is_starting)?;
        let response = handler.handle_client(body, cancellation).await?;
        Ok(vec![response])
    }

    /// Handles a request that is addressed to this node rather than to one of its replicas.
    async fn respond_to_node_request(
        &self,
        node_request: NodeRequest,
        body: Bytes,
    ) -> Result<Chunks, Failure> {
        let is_heartbeat = node_request == NodeRequest::NodeHeartbeat;
        if is_heartbeat {
            self.record_durable_position(&mut body.clone());
        }

        match self.request_handler() {
            Some(handler) => handler.handle(node_request, body).await.map(|response| vec![response]),
            // A starting node responds with an empty heartbeat.
            None if is_heartbeat => Ok(Vec::new()),
            None => Err(node_is_starting()),
        }
    }

    /// Handles a peer request. The futures for rare request types are boxed. Otherwise they would enlarge this
    /// function's future, and with it the task for every append.
    async fn respond(&self, request: Request) -> Result<Chunks, Failure> {
        let Request { kind, replica, body, .. } = request;
        if let Some(node_request) = NodeRequest::from_kind(kind) {
            return self.respond_to_node_request(node_request, body).await;
        }

        let Some(replicas) = self.replicas.get().and_then(Weak::upgrade) else {
            return Err(Failure::Unreachable("this node is stopping".to_owned()));
        };
        // Wait before the lookup: `check_sender` would pass any sender for a replica that is still being opened.
        if matches!(kind, APPEND | VOTE | PRE_VOTE) {
            replicas.wait_until_created(replica).await;
        }
        let partition = replicas.by_replica(replica);

        let mut response = match kind {
            APPEND => {
                let request = codec::get_append(body).map_err(malformed_request)?;
                self.check_sender(partition.as_deref(), &request.vote)?;
                test_hook! {
                    if self.rejects_entries_of.load(std::sync::atomic::Ordering::Relaxed) == replica.0 {
                        return Err(Failure::Unreachable("planted".to_owned()));
                    }
                }

                let appended = replicas
                    .append(replica, request, |partition| {
                        self.request_handler().is_some_and(|handler| handler.needs_reserve(partition))
                    })
                    .await;
                codec::put_appended(&appended.map_err(replica_failure)?)
            }
            VOTE | PRE_VOTE => {
                let request = codec::get_vote_request(body).map_err(malformed_request)?;
                // Do not check the sender of a pre-vote. A pre-vote carries the last leader's ID rather than the
                // sender's, and it changes no state.
                let is_pre_vote = kind == PRE_VOTE;
                if !is_pre_vote {
                    self.check_sender(partition.as_deref(), &request.vote)?;
                }

                let voted = Box::pin(replicas.vote(replica, request, is_pre_vote)).await;
                codec::put_voted(&voted.map_err(replica_failure)?)
            }
            TRANSFER_LEADER => {
                let request = codec::get_transfer_leader(body).map_err(malformed_request)?;
                self.check_sender(partition.as_deref(), request.from_leader())?;

                Box::pin(replicas.transfer_leadership(replica, request)).await.map_err(replica_failure)?;
                Vec::new()
            }
            SNAPSHOT => {
                let (vote, snapshot) = codec::get_snapshot(body).map_err(malformed_request)?;
                self.check_sender(partition.as_deref(), &vote)?;

                let installed = Box::pin(replicas.install(replica, vote, snapshot)).await;
                codec::put_installed(&installed.map_err(replica_failure)?)
            }
            kind => return Err(Failure::Unreachable(format!("unsupported request kind {kind}"))),
        };

        // Attach the number of the last durable group commit. Everything that this response acknowledges was written in
        // or before that group commit.
        response.push(self.durable_position(&replicas));
        if kind == APPEND {
            let has_readers = partition.is_some_and(|partition| partition.has_follower_readers());
            response.push(Bytes::from_static(if has_readers { &[1] } else { &[0] }));
        }
        Ok(response)
    }

    /// Rejects a Raft request whose sender, named by its `vote`, was removed from the partition.
    fn check_sender(&self, partition: Option<&Partition>, vote: &VoteOf<TypeConfig>) -> Result<(), Failure> {
        let sender = ReplicaId(vote.leader_id.voted_for);
        if partition.is_some_and(|partition| self.registry.is_former_member(partition, sender)) {
            return Err(Failure::Unreachable(format!("replica {sender} is no longer assigned")));
        }
        Ok(())
    }
}

/// Forgets the handshakes that have ended. If too many are still pending, closes the oldest one's connection.
async fn make_room_for_handshake(handshakes: &mut VecDeque<PendingHandshake>) {
    handshakes.retain(|handshake| handshake.guard.strong_count() > 0);
    if handshakes.len() < MAX_PENDING_HANDSHAKES {
        return;
    }

    if let Some(oldest) = handshakes.pop_front() {
        oldest.connection.abort();
        // The aborted task releases its socket only when it next runs.
        tokio::task::yield_now().await;
    }
}

fn log_closed_connection(result: io::Result<()>) {
    // TLS reports an error if a node closes its connection without a last alert.
    if let Err(error) = result
        && error.kind() != io::ErrorKind::UnexpectedEof
    {
        tracing::info!("peer connection closed: {error}");
    }
}

/// Writes responses in the order in which their handlers finish.
async fn send_responses(
    writer: &mut WriteHalf<Box<dyn Stream>>,
    responses: &mut mpsc::UnboundedReceiver<QueuedResponse>,
    cancellations: &Cancellations,
) -> io::Result<()> {
    let mut batch = Vec::new();
    while responses.recv_many(&mut batch, MAX_RESPONSES_PER_WRITE).await > 0 {
        let mut outgoing = Outgoing::default();
        for QueuedResponse { correlation_id, result } in batch.drain(..) {
            cancellations.remove(correlation_id);

            let (status, body) = match result {
                Ok(body) => (Status::Done, body),
                Err(Failure::Rejected(reason)) => (Status::Rejected, vec![reason.into()]),
                Err(failure) => (Status::Failed, vec![failure.to_string().into()]),
            };
            outgoing.push(response_head(status as u8, correlation_id, &body)?);
            outgoing.extend(body);
        }

        writer.write_all_buf(&mut outgoing).await?;
        writer.flush().await?;
    }
    Ok(())
}

fn node_is_starting() -> Failure {
    Failure::Unreachable("this node is starting".to_owned())
}

fn malformed_request(error: io::Error) -> Failure {
    Failure::Unreachable(format!("a malformed request: {error}"))
}

/// Reports that the local replica could not handle a request.
fn replica_failure(error: Unreachable<TypeConfig>) -> Failure {
    Failure::Unreachable(error.to_string())
}
