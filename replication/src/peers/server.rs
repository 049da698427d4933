//! The server side of a peer connection: the handshake, and the dispatch of requests.
//!
//! Connections are accepted on the heartbeat thread. After the handshake, a bulk connection moves to a worker. A Raft
//! request runs on its partition's thread, and a request to the node on the control loops' thread. Only heartbeats and
//! forwarded client requests stay on the connection's thread.

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use log_store::ReplicaId;
use openraft::{errors::Unreachable, type_config::alias::VoteOf};
use tokio::{io::AsyncWriteExt, sync::mpsc, task::JoinSet, time::timeout};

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
    Worker,
    net::Stream,
    raft::{entry::TypeConfig, transport::Channel},
    tasks,
};

/// Maximum number of pending handshakes. Beyond it, the oldest connection is closed.
const MAX_PENDING_HANDSHAKES: usize = 64;
/// How long a handshake probes for another process with the same node ID.
const DUPLICATE_PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum number of responses per write.
const MAX_RESPONSES_PER_WRITE: usize = 1024;
/// A smaller client request is copied, so that it does not keep the connection's read buffer alive while it waits.
const COPIED_REQUEST_BYTES: usize = 32 << 10;

impl PeerTransport {
    pub(super) async fn accept(self: Arc<Self>) {
        // When this task is dropped, the `JoinSet` is dropped too, which closes all connections.
        let mut connections = JoinSet::new();
        // Connections with pending handshakes, oldest first.
        let mut handshake = std::collections::VecDeque::<(tokio::task::AbortHandle, Weak<()>)>::new();
        loop {
            tokio::select! {
                accepted = self.net.accept() => match accepted {
                    Ok(stream) => {
                        handshake.retain(|(_, handshake_guard)| handshake_guard.strong_count() > 0);
                        if handshake.len() >= MAX_PENDING_HANDSHAKES && let Some((oldest, _)) = handshake.pop_front() {
                            oldest.abort();
                            tokio::task::yield_now().await;
                        }
                        let (peer_transport, handshake_guard) = (Arc::clone(&self), Arc::new(()));
                        let watched = Arc::downgrade(&handshake_guard);
                        let connection = connections.spawn(async move {
                            // TLS reports an error if a node closes its connection without a last alert.
                            if let Err(error) = peer_transport.serve(stream, handshake_guard).await
                                && error.kind() != std::io::ErrorKind::UnexpectedEof
                            {
                                tracing::info!("peer connection closed: {error}");
                            }
                        });
                        handshake.push_back((connection, watched));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept a peer connection");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }

    /// Serves one peer connection. Drops `handshake_guard` when the handshake is complete.
    async fn serve(self: Arc<Self>, mut stream: Box<dyn Stream>, handshake_guard: Arc<()>) -> io::Result<()> {
        if let Some(encryption) = self.net.encryption() {
            stream = timeout(HANDSHAKE_TIMEOUT, encryption.respond(stream)).await??;
        }
        let handshake = async {
            let other = read_hello(&mut stream).await?;
            if other.node == probe::PROBE_NODE_ID {
                write_hello(&mut stream, &self.registry.own()).await?;
                return Err(io::Error::other("the connection was only an identity probe"));
            }
            let loss = self.registry.loss(&other).filter(|_| other.is_suspect != Some(true));
            let is_gone = self.registry.is_gone(&other) && !self.registry.is_foreign(&other);
            let identity_error = match self.registry.check(&other) {
                Ok(()) => self.check_duplicate_id(&other).await,
                Err(rejection) => Some(rejection),
            };
            let lost = u64::from(loss.is_some() && identity_error.is_none());
            let relay_to = other.relay_to.clone().filter(|to| self.registry.node_at(to).is_some());
            write_hello(
                &mut stream,
                &Hello { lost, is_gone, relay_to: relay_to.clone(), ..self.registry.own() },
            )
            .await?;
            let rejection = identity_error.or(loss).unwrap_or_default();
            write_rejection(&mut stream, &rejection).await?;
            match rejection.is_empty() {
                true => Ok(Hello { relay_to, ..other }),
                false => Err(io::Error::other(rejection)),
            }
        };
        let other = timeout(HANDSHAKE_TIMEOUT, handshake).await??;
        drop(handshake_guard);
        let runtime = match other.channel {
            Some(Channel::Priority) => &self.runtimes.heartbeat,
            Some(Channel::Bulk(index)) => self.runtimes.of_bulk(index, other.node.unsigned_abs() as usize),
            // Older versions do not say what a connection is for.
            None => self.runtimes.of_bulk(0, 0),
        };
        let mut task =
            tasks::AbortOnDrop(runtime.spawn(tasks::boxed(Arc::clone(&self).serve_requests(stream, other))));
        (&mut task.0).await.map_err(io::Error::other)?
    }

    /// The runtime that must handle a request, or `None` for the current one.
    fn runtime_for(&self, request: &Request) -> Option<Worker> {
        match NodeRequest::of(request.kind) {
            Some(NodeRequest::NodeHeartbeat | NodeRequest::Leaders) => None,
            Some(_) => Some(self.runtimes.control.clone()),
            None => {
                Some(self.replicas.get()?.upgrade()?.by_replica(request.replica)?.lane().runtime().clone())
            }
        }
    }

    async fn serve_requests(self: Arc<Self>, stream: Box<dyn Stream>, other: Hello) -> io::Result<()> {
        if let Some(address) = &other.relay_to {
            return self.relay(stream, address).await;
        }
        let (is_suspect, is_claimant) = (other.is_suspect == Some(true), self.registry.is_claimant(&other));
        if !is_suspect && !is_claimant {
            self.registry.met(other.clone()).map_err(io::Error::other)?;
        }
        let is_allowed = move |kind| match NodeRequest::of(kind) {
            Some(NodeRequest::Rejoin) => true,
            Some(NodeRequest::NodeHeartbeat | NodeRequest::Register) => !is_suspect,
            _ => !is_suspect && !is_claimant,
        };
        let (mut from, mut to) = tokio::io::split(stream);
        let (responded, mut responses) = mpsc::unbounded_channel::<(u64, Result<Chunks, Failure>)>();
        let cancellations = Cancellations::default();
        let receive = async {
            let mut messages = Messages::default();
            while let Some(message) = messages.next(&mut from).await? {
                // Close the connection, so that the peer reconnects and is validated again.
                if self.registry.is_gone(&other) || self.registry.is_claimant(&other) != is_claimant {
                    return Err(io::Error::other(format!(
                        "the registration of node {} has changed",
                        other.node
                    )));
                }
                let request = Request::decode(message)?;
                let (peer_transport, responded, number) =
                    (Arc::clone(&self), responded.clone(), request.number);
                let reply = move |response| _ = responded.send((number, response));
                // Spawn, so that the request completes even if the connection closes.
                match request.kind {
                    CANCEL => cancellations.remove(number),
                    kind if !is_allowed(kind) => reply(Err(Failure::Unreachable(
                        "the controller has not admitted this node yet".to_owned(),
                    ))),
                    kind if kind == NodeRequest::Client.kind() => {
                        tasks::spawn(
                            peer_transport
                                .respond_to_client(request.body, cancellations.add(number))
                                .map(reply),
                        );
                    }
                    _ => {
                        let worker = self.runtime_for(&request);
                        let task = tasks::boxed(async move { reply(peer_transport.respond(request).await) });
                        match worker {
                            Some(worker) => worker.spawn(task),
                            None => crate::workers::spawn(task),
                        };
                    }
                }
            }
            Ok(())
        };
        let send = async {
            let mut batch = Vec::new();
            while responses.recv_many(&mut batch, MAX_RESPONSES_PER_WRITE).await > 0 {
                let mut outgoing = Outgoing::default();
                for (number, response) in batch.drain(..) {
                    cancellations.remove(number);
                    let (status, body) = match response {
                        Ok(body) => (Status::Done, body),
                        Err(Failure::Rejected(reason)) => (Status::Rejected, vec![reason.into()]),
                        Err(failure) => (Status::Failed, vec![failure.to_string().into()]),
                    };
                    outgoing.push(response_head(status as u8, number, &body)?);
                    outgoing.extend(body);
                }
                to.write_all_buf(&mut outgoing).await?;
                to.flush().await?;
            }
            Ok(())
        };
        tokio::select! {
            received = receive => received,
            sent = send => sent,
        }
    }

    /// Returns a rejection message if another live process has the connecting node's ID.
    async fn check_duplicate_id(&self, other: &Hello) -> Option<String> {
        let is_alive = self.node.get()?.upgrade()?.is_alive(other.node);
        let address = self
            .registry
            .address_of_node(other.node)
            .filter(|_| is_alive && !self.registry.lost_writes.is_last_run(other))?;
        let heartbeat = self
            .send_request(&address, NodeRequest::NodeHeartbeat, Bytes::new(), DUPLICATE_PROBE_TIMEOUT)
            .await
            .ok()?;
        // If the peer has simply restarted, the heartbeat above reaches the same process that is now connecting. In
        // that case no second process uses the node ID.
        let is_duplicate =
            other.run.is_some() && !heartbeat.is_empty() && !self.registry.lost_writes.is_last_run(other);
        is_duplicate.then(|| id_in_use(other.node, &address))
    }

    async fn respond_to_client(
        self: Arc<Self>,
        mut body: Bytes,
        cancellation: Cancellation,
    ) -> Result<Chunks, Failure> {
        if body.len() < COPIED_REQUEST_BYTES {
            body = Bytes::copy_from_slice(&body);
        }
        let node = self.node.get().and_then(Weak::upgrade);
        let node = node.ok_or_else(|| Failure::Unreachable("this node is starting".to_owned()))?;
        Ok(vec![node.handle_client(body, cancellation).await?])
    }

    /// Handles a peer request. The futures for rare request types are boxed. Otherwise they would enlarge this
    /// function's future, and with it the task for every append.
    async fn respond(&self, request: Request) -> Result<Chunks, Failure> {
        let Request { kind, replica, body, .. } = request;
        let malformed = |error: io::Error| Failure::Unreachable(format!("a malformed request: {error}"));
        if let Some(node_request) = NodeRequest::of(kind) {
            if node_request == NodeRequest::NodeHeartbeat {
                self.record_durable_position(&mut body.clone());
            }
            return match self.node.get().and_then(Weak::upgrade) {
                Some(node) => node.handle(node_request, body).await.map(|response| vec![response]),
                // A starting node responds with an empty heartbeat.
                None if node_request == NodeRequest::NodeHeartbeat => Ok(Vec::new()),
                None => Err(Failure::Unreachable("this node is starting".to_owned())),
            };
        }
        let replicas = self.replicas.get().and_then(Weak::upgrade);
        let replicas = replicas.ok_or_else(|| Failure::Unreachable("this node is stopping".to_owned()))?;
        let unreachable = |error: Unreachable<TypeConfig>| Failure::Unreachable(error.to_string());
        let own = replicas.by_replica(replica);
        let check_sender = |vote: &VoteOf<TypeConfig>| {
            let sender = ReplicaId(vote.leader_id.voted_for);
            match own.as_ref().is_some_and(|own| self.registry.is_former_member(own, sender)) {
                true => Err(Failure::Unreachable(format!("replica {sender} is no longer assigned"))),
                false => Ok(()),
            }
        };
        let mut response = match kind {
            APPEND => {
                let request = codec::get_append(body).map_err(malformed)?;
                check_sender(&request.vote)?;
                test_hook! {
                    if self.rejects_entries_of.load(std::sync::atomic::Ordering::Relaxed) == replica.0 {
                        return Err(Failure::Unreachable("planted".to_owned()));
                    }
                }
                replicas
                    .append(replica, request, |partition| {
                        self.node
                            .get()
                            .and_then(Weak::upgrade)
                            .is_some_and(|node| node.needs_reserve(partition))
                    })
                    .await
                    .map(|it| codec::put_appended(&it))
                    .map_err(unreachable)
            }
            VOTE | PRE_VOTE => {
                let request = codec::get_vote_request(body).map_err(malformed)?;
                // Do not check the sender of a pre-vote. A pre-vote carries the last leader's ID rather than the
                // sender's, and it changes no state.
                if kind == VOTE {
                    check_sender(&request.vote)?;
                }
                let voted = Box::pin(replicas.vote(replica, request, kind == PRE_VOTE)).await;
                voted.map(|it| codec::put_voted(&it)).map_err(unreachable)
            }
            TRANSFER_LEADER => {
                let request = codec::get_transfer_leader(body).map_err(malformed)?;
                check_sender(request.from_leader())?;
                Box::pin(replicas.transfer_leadership(replica, request))
                    .await
                    .map(|()| Vec::new())
                    .map_err(unreachable)
            }
            SNAPSHOT => {
                let (vote, snapshot) = codec::get_snapshot(body).map_err(malformed)?;
                check_sender(&vote)?;
                let installed = Box::pin(replicas.install(replica, vote, snapshot)).await;
                installed.map(|it| codec::put_installed(&it)).map_err(unreachable)
            }
            kind => Err(Failure::Unreachable(format!("unsupported request kind {kind}"))),
        }?;
        // Attach the number of the last durable group commit. Everything that this response acknowledges was written in
        // or before that group commit.
        response.push(self.durable_position(&replicas));
        if kind == APPEND {
            let has_readers = own.is_some_and(|own| own.has_follower_readers());
            response.push(Bytes::from_static(if has_readers { &[1] } else { &[0] }));
        }
        Ok(response)
    }
}
