//! A connected client: handles its packets, and delivers its messages. It does not touch the socket.
//!
//! A QoS 2 message of a persistent session takes two commits. The first stores an ID for it in the session, and the second appends
//! it with that ID, so that a repetition on any node adds nothing. Messages that arrive together are held, and share both commits.

use std::{collections::BTreeMap, task::Poll, time::Duration};

use alluvium_formats::mqtt::{Message, SHARED};
use alluvium_service::{
    access::authorization::ConnectionUser,
    caller::Caller,
    clock::entropy,
    memory::Share,
    operations::mqtt::{
        Exchanges, Feed, Incoming, Opened, Outgoing, Publication, Publisher, Session, Source,
    },
};
use tokio::time::{Instant, timeout};

use crate::{
    packet::{Ack, Packet, Version},
    reason::{Code, Reason},
    reply::Replies,
    window::Window,
};

/// The most QoS 2 messages that a client may leave unreleased. CONNACK has it as the receive maximum.
pub(crate) const MAX_UNRELEASED: u16 = 1024;
/// How long a change of a persistent session may stay in memory, if no packet promises that it is durable.
const SAVE_DELAY: Duration = Duration::from_secs(1);
/// How long a connection that is not being read waits for its next commit. An append fails sooner, unless the disks are full.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Held messages that take this much memory are stored before more are read. A message is later read with its whole batch.
const MAX_HELD_BYTES: usize = 256 << 10;

/// The response to a PUBLISH, once it is committed.
type Response = Option<(Ack, u16, Code)>;

/// The QoS 2 messages that wait for their IDs to be saved, in order. They follow all that the `Publisher` has.
#[derive(Default)]
struct Held {
    packet_ids: Vec<u16>,
    publications: Vec<Publication>,
    bytes: usize,
}

pub(crate) struct Client {
    pub(crate) caller: Caller,
    _user: ConnectionUser,
    expires_ms: Option<i64>,
    pub(crate) session: Session,
    pub(crate) publisher: Publisher<Response>,
    pub(crate) feed: Feed,
    pub(crate) replies: Replies,
    window: Window,
    incoming: BTreeMap<u16, Incoming>,
    held: Held,
    /// How long the client may be silent.
    pub(crate) keep_alive: Option<Duration>,
    /// When the session has to be stored.
    pub(crate) save_at: Option<Instant>,
    /// Whether `replies` may be sent only after that.
    pub(crate) must_save: bool,
    keeps_will: bool,
    pub(crate) will_memory: Option<Share>,
    /// Set by DISCONNECT.
    pub(crate) has_left: bool,
}

impl Client {
    pub(crate) fn new(
        (caller, user, expires_ms): (Caller, ConnectionUser, Option<i64>),
        Opened { session, publisher, feed, resumed }: Opened<Response>,
        replies: Replies,
        receive_maximum: usize,
    ) -> Self {
        let Exchanges { outgoing, incoming } = resumed.unwrap_or_default();
        Self {
            caller,
            _user: user,
            expires_ms,
            session,
            publisher,
            feed,
            replies,
            window: Window::new(outgoing, receive_maximum),
            incoming,
            held: Held::default(),
            keep_alive: None,
            save_at: None,
            must_save: false,
            keeps_will: true,
            will_memory: None,
            has_left: false,
        }
    }

    pub(crate) fn check_user(&self) -> Result<(), Reason> {
        let Caller { broker, context } = &self.caller;
        if broker.has_deleted(context)
            || self.expires_ms.is_some_and(|expires_ms| broker.clock.now_ms() >= expires_ms)
        {
            return Err(Code::NotAuthorized.because("the token has expired, or the user was deleted"));
        }
        Ok(())
    }

    fn is_persistent(&self) -> bool {
        self.session.expiry > 0
    }

    /// Notes a change of the session. One that `is_promised` to the client is stored before the next packet is sent.
    fn note_change(&mut self, is_promised: bool) {
        if self.is_persistent() {
            self.must_save |= is_promised;
            self.save_at.get_or_insert_with(|| Instant::now() + SAVE_DELAY);
        }
    }

    fn exchanges(&self) -> Exchanges {
        Exchanges { outgoing: self.window.stored(), incoming: self.incoming.clone() }
    }

    pub(crate) async fn save(&mut self) -> Result<(), Reason> {
        let exchanges = self.exchanges();
        Box::pin(self.session.save(&self.feed, exchanges)).await?;
        (self.must_save, self.save_at) = (false, None);
        Ok(())
    }

    /// How long the client has to wait before its next packet is handled. `None` if it has to wait for a commit.
    pub(crate) fn delay(&self) -> Option<Duration> {
        let is_full =
            self.held.bytes >= MAX_HELD_BYTES || self.has_held() && self.caller.budget().is_under_pressure();
        if is_full { None } else { self.publisher.delay() }
    }

    pub(crate) async fn handle(&mut self, packet: Packet) -> Result<(), Reason> {
        match packet {
            Packet::Publish(id, message) => self.publish(id, message).await?,
            Packet::Ack(ack, id, is_success) => {
                if matches!(ack, Ack::Released) && self.is_held(id) {
                    self.store_held().await?;
                }
                self.acknowledge(ack, id, is_success);
            }
            Packet::Subscribe(id, wanted) => {
                // A subscription does not get what the client has published before it, except as retained.
                self.finish_publishes().await?;
                // The coordinator keeps a share group only while a stored session uses it.
                self.must_save |= wanted.iter().any(|it| it.0.starts_with(SHARED));
                let filters: Vec<_> = wanted.iter().map(|(filter, ..)| filter.clone()).collect();
                let results = Box::pin(self.feed.subscribe(wanted)).await?;
                for (filter, _) in filters.iter().zip(&results).filter(|it| it.1.is_ok()) {
                    self.caller.context.connection.set_filter(filter, true);
                }
                self.replies.subscribed(
                    id,
                    results.into_iter().map(|it| it.map_err(|error| Reason::from(error).code)),
                );
                self.note_change(true);
            }
            Packet::Unsubscribe(id, filters) => {
                self.must_save |= filters.iter().any(|it| it.starts_with(SHARED));
                for filter in &filters {
                    self.caller.context.connection.set_filter(filter, false);
                }
                self.replies.unsubscribed(id, filters.iter().map(|it| self.feed.unsubscribe(it)).collect());
                self.note_change(true);
            }
            Packet::Ping => self.replies.pong(),
            Packet::Disconnect { expiry: Some(1..), .. } if !self.is_persistent() => {
                return Err(
                    Code::ProtocolError.because("DISCONNECT cannot extend a session expiry interval of 0")
                );
            }
            Packet::Disconnect { keeps_will, expiry } => {
                (self.keeps_will, self.has_left, self.session.expiry) =
                    (keeps_will, true, expiry.unwrap_or(self.session.expiry));
            }
        }
        Ok(())
    }

    async fn publish(&mut self, id: u16, message: Message) -> Result<(), Reason> {
        let qos = message.qos;
        if qos == 2 && self.is_held(id) {
            self.store_held().await?;
        }

        let known = if qos == 2 { self.incoming.get(&id).copied() } else { None };
        let response =
            |code| (qos > 0).then_some((if qos == 1 { Ack::Acknowledged } else { Ack::Received }, id, code));
        if known.is_some_and(|it| it.is_stored) {
            return self.push(response(Code::Success), None).await;
        }
        self.session.confirm().await?;
        let publication = match self.publisher.check(message).await.map_err(Reason::from) {
            Ok(publication) => publication,
            // An acknowledgement of version 3.1.1 cannot say that the message was not stored.
            Err(reason) if reason.code == Code::Busy || qos > 0 && self.replies.version == Version::V3 => {
                return Err(reason);
            }
            Err(reason) => {
                known.map(|_| self.incoming.remove(&id));
                return self.push(response(reason.code), None).await;
            }
        };
        // Version 3.1.1 has no way to tell a client the limit.
        let limit = if self.replies.version == Version::V5 || self.is_persistent() {
            MAX_UNRELEASED
        } else {
            u16::MAX
        };
        if qos == 2 && known.is_none() && self.incoming.len() >= usize::from(limit) {
            return Err(Code::ReceiveMaximumExceeded
                .because(format!("more than {limit} messages with QoS 2 are not released")));
        }

        if qos == 2 {
            let incoming = known.unwrap_or_else(|| Incoming { id: entropy(), is_stored: false });
            if self.is_persistent() || known.is_some() {
                self.hold(id, incoming, publication);
                return Ok(());
            }
            self.incoming.insert(id, Incoming { is_stored: true, ..incoming });
        }
        self.push(response(Code::Success), Some(publication)).await
    }

    /// Hands a message to the publisher, after the held ones.
    async fn push(&mut self, response: Response, publication: Option<Publication>) -> Result<(), Reason> {
        self.store_held().await?;
        self.publisher.push(response, publication);
        Ok(())
    }

    fn hold(&mut self, packet_id: u16, incoming: Incoming, publication: Publication) {
        self.incoming.insert(packet_id, incoming);
        self.must_save = true;

        self.held.bytes += publication.memory();
        self.held.packet_ids.push(packet_id);
        self.held.publications.push(publication.with_id(incoming.id));
    }

    pub(crate) fn has_held(&self) -> bool {
        !self.held.packet_ids.is_empty()
    }

    fn is_held(&self, packet_id: u16) -> bool {
        let is_unstored = self.incoming.get(&packet_id).is_some_and(|it| !it.is_stored);
        is_unstored && self.held.packet_ids.contains(&packet_id)
    }

    /// Saves the session, appends the held messages, and responds to them. If it fails or is cancelled, the connection must handle
    /// no further packet, which would overtake the client's repetition of these.
    pub(crate) async fn store_held(&mut self) -> Result<(), Reason> {
        // An idle connection's task need not have room for this future.
        if self.has_held() { Box::pin(self.commit_held()).await } else { Ok(()) }
    }

    async fn commit_held(&mut self) -> Result<(), Reason> {
        let Held { packet_ids, publications, .. } = std::mem::take(&mut self.held);

        self.save().await?;
        self.wait_for_publisher().await?;
        Publication::publish_once(&self.caller, publications).await?;

        for packet_id in packet_ids {
            self.incoming.entry(packet_id).and_modify(|it| it.is_stored = true);
            self.replies.ack(Ack::Received, packet_id, Code::Success);
        }
        self.note_change(false);
        Ok(())
    }

    fn acknowledge(&mut self, ack: Ack, id: u16, is_success: bool) {
        let mut is_promised = false;
        match (ack, self.window.find(id)) {
            (Ack::Released, _) => {
                // After PUBCOMP, the packet ID may stand for another message.
                is_promised = self.incoming.remove(&id).is_some();
                self.replies.ack(
                    Ack::Completed,
                    id,
                    if is_promised { Code::Success } else { Code::UnknownPacketId },
                );
            }
            (Ack::Received, Some(outgoing @ Outgoing { qos: 2, .. })) if is_success => {
                // After PUBREL, the client would take the message for a new one.
                (outgoing.is_released, is_promised) = (true, true);
                self.replies.ack(Ack::Released, id, Code::Success);
            }
            (Ack::Received, None) if is_success => self.replies.ack(Ack::Released, id, Code::UnknownPacketId),
            (Ack::Acknowledged, Some(Outgoing { qos: 1, .. }))
            | (Ack::Received, Some(Outgoing { qos: 2, .. }))
            | (Ack::Completed, Some(Outgoing { is_released: true, .. })) => self.window.complete(id),
            _ => {}
        }
        self.note_change(is_promised);
    }

    /// Responds to the messages that have been committed.
    pub(crate) fn confirm_publishes(&mut self) -> Result<(), Reason> {
        while let Some(response) = self.publisher.pop()? {
            if let Some((ack, id, code)) = response {
                self.replies.ack(ack, id, code);
            }
        }
        Ok(())
    }

    /// Waits until all messages that the client has published are committed.
    pub(crate) async fn finish_publishes(&mut self) -> Result<(), Reason> {
        self.store_held().await?;
        self.wait_for_publisher().await
    }

    async fn wait_for_publisher(&mut self) -> Result<(), Reason> {
        loop {
            self.confirm_publishes()?;
            if self.publisher.is_idle() {
                return Ok(());
            }
            let waited = timeout(COMMIT_TIMEOUT, self.publisher.wait()).await;
            waited
                .map_err(|_| Code::Busy.because("timed out waiting for the earlier messages to be stored"))?;
        }
    }

    /// Adds messages until `replies` has `max_bytes`. Returns true if only the feed can give it more.
    pub(crate) async fn deliver(&mut self, max_bytes: usize) -> Result<bool, Reason> {
        while self.window.has_room() && self.replies.bytes.len() < max_bytes {
            if let Some(outgoing) = self.window.first_unsent() {
                if Box::pin(self.send_again(outgoing)).await?.is_pending() {
                    return Ok(true);
                }
                continue;
            }
            let Some(mut delivery) = self.feed.pop()? else {
                if self.session.is_position_outdated(&self.feed) {
                    self.note_change(false);
                }
                return Ok(true);
            };
            let (packet_id, claim) =
                (if delivery.qos > 0 { self.window.next_id() } else { 0 }, delivery.claim.take());
            let is_sent = self.replies.publish(&delivery, packet_id, false);
            if is_sent && delivery.qos > 0 {
                let outgoing =
                    Outgoing { packet_id, source: delivery.source, qos: delivery.qos, is_released: false };
                self.window.add(outgoing, claim);
            } else if let Some(claim) = claim {
                claim.accept();
            }
            if delivery.source != Source::Shared {
                // A later connection must send it with the same packet ID, by which the client knows it.
                self.note_change(delivery.qos == 2);
            }
        }
        Ok(false)
    }

    async fn send_again(&mut self, outgoing: Outgoing) -> Result<Poll<()>, Reason> {
        let Outgoing { packet_id, source, qos, is_released } = outgoing;
        let reloaded = if is_released { Poll::Ready(None) } else { self.feed.reload(source, qos).await? };
        let Poll::Ready(delivery) = reloaded else { return Ok(Poll::Pending) };
        let is_resent = delivery.is_some_and(|delivery| self.replies.publish(&delivery, packet_id, true));
        let sent = if is_resent {
            Some(outgoing)
        } else if qos == 1 {
            None
        } else {
            // The client may hold the packet ID of a message that is gone.
            self.note_change(!is_released);
            self.replies.ack(Ack::Released, packet_id, Code::Success);
            Some(Outgoing { is_released: true, ..outgoing })
        };
        self.window.resent(sent);
        Ok(Poll::Ready(()))
    }

    pub(crate) async fn close(self) {
        let exchanges = self.exchanges();
        drop(self.window);
        self.session.close(self.feed, exchanges, self.keeps_will).await;
    }
}
