//! A connected client: handles its packets, and saves its session. It does not touch the socket.
//!
//! `publishing` handles the messages that the client sends, and `delivery` those that it receives.

mod delivery;
mod publishing;

use std::{collections::BTreeMap, time::Duration};

use alluvium_formats::mqtt::SHARED;
use alluvium_service::{
    access::authorization::ConnectionUser,
    caller::Caller,
    memory::Share,
    operations::mqtt::{Exchanges, Feed, Incoming, Opened, Publisher, Session},
};
use tokio::time::Instant;

use self::publishing::{Held, Response};
use crate::{
    packet::{Ack, Packet, Subscription},
    reason::{Code, Reason},
    reply::Replies,
    window::Window,
};

/// The most QoS 2 messages that a client may leave *unreleased*, that is, without their PUBREL. CONNACK announces it as
/// the receive maximum.
pub(crate) const MAX_UNRELEASED: u16 = 1024;
/// How long a change of a persistent session may stay in memory, if no packet promises that it is durable.
const SAVE_DELAY: Duration = Duration::from_secs(1);

/// The result of a client's authentication.
pub(crate) struct Login {
    pub(crate) caller: Caller,
    pub(crate) user: ConnectionUser,
    /// When the client's token expires.
    pub(crate) expires_ms: Option<i64>,
}

pub(crate) struct Client {
    pub(crate) caller: Caller,
    /// Counts the connection against its user's connection limit.
    _user: ConnectionUser,
    login_expires_ms: Option<i64>,
    pub(crate) session: Session,
    /// Stores the client's messages. Each has the response to send once it is committed, unless its QoS is 0.
    pub(crate) publisher: Publisher<Option<Response>>,
    /// Finds the messages for the client's subscriptions.
    pub(crate) feed: Feed,
    /// The encoded packets that wait to be sent.
    pub(crate) replies: Replies,
    /// The deliveries that the client has not acknowledged completely.
    window: Window,
    /// The client's QoS 2 messages that it has not released, by packet ID.
    unreleased: BTreeMap<u16, Incoming>,
    /// The client's QoS 2 messages that are appended only after the next save of the session.
    held: Held,
    /// `None` if the client has no keep alive.
    pub(crate) max_silence: Option<Duration>,
    /// When the session has to be saved. `None` while it has no unsaved change.
    pub(crate) save_at: Option<Instant>,
    /// Whether the session has to be saved before `replies` may be sent.
    pub(crate) must_save: bool,
    /// Whether the will, the message that the client has left in CONNECT, is published when the connection ends.
    keeps_will: bool,
    pub(crate) will_memory: Option<Share>,
    /// Set by DISCONNECT.
    pub(crate) has_left: bool,
}

impl Client {
    pub(crate) fn new(
        login: Login,
        opened: Opened<Option<Response>>,
        replies: Replies,
        receive_maximum: usize,
    ) -> Self {
        let Opened { session, publisher, feed, resumed } = opened;
        let Exchanges { outgoing, incoming } = resumed.unwrap_or_default();

        Self {
            caller: login.caller,
            _user: login.user,
            login_expires_ms: login.expires_ms,
            session,
            publisher,
            feed,
            replies,
            window: Window::new(outgoing, receive_maximum),
            unreleased: incoming,
            held: Held::default(),
            max_silence: None,
            save_at: None,
            must_save: false,
            keeps_will: true,
            will_memory: None,
            has_left: false,
        }
    }

    /// Fails if the client's credentials are not valid any more.
    pub(crate) fn check_user(&self) -> Result<(), Reason> {
        let Caller { broker, context } = &self.caller;
        let has_expired =
            || self.login_expires_ms.is_some_and(|expires_ms| broker.clock.now_ms() >= expires_ms);

        if broker.has_deleted(context) || has_expired() {
            return Err(Code::NotAuthorized.because("the token has expired, or the user was deleted"));
        }
        Ok(())
    }

    pub(crate) async fn handle(&mut self, packet: Packet) -> Result<(), Reason> {
        match packet {
            Packet::Publish { packet_id, message } => self.publish(packet_id, message).await?,
            Packet::Ack { ack, packet_id, is_success } => {
                match ack {
                    Ack::Pubrel => self.handle_pubrel(packet_id).await?,
                    Ack::Puback => self.handle_puback(packet_id),
                    Ack::Pubrec => self.handle_pubrec(packet_id, is_success),
                    Ack::Pubcomp => self.handle_pubcomp(packet_id),
                }
                self.save_soon();
            }
            Packet::Subscribe { packet_id, subscriptions } => {
                self.subscribe(packet_id, subscriptions).await?
            }
            Packet::Unsubscribe { packet_id, filters } => self.unsubscribe(packet_id, &filters),
            Packet::Ping => self.replies.pingresp(),
            Packet::Disconnect { keeps_will, expiry } => self.disconnect(keeps_will, expiry)?,
        }
        Ok(())
    }

    /// Stores the session, and waits until it is durable.
    pub(crate) async fn save(&mut self) -> Result<(), Reason> {
        let exchanges = self.exchanges();
        Box::pin(self.session.save(&self.feed, exchanges)).await?;

        self.must_save = false;
        self.save_at = None;
        Ok(())
    }

    /// Stores the session without its connection, and publishes the will if it is due.
    pub(crate) async fn close(self) {
        let exchanges = self.exchanges();
        // This releases the unacknowledged messages of shared subscriptions.
        drop(self.window);
        self.session.close(self.feed, exchanges, self.keeps_will).await;
    }

    async fn subscribe(&mut self, packet_id: u16, subscriptions: Vec<Subscription>) -> Result<(), Reason> {
        // A subscription does not get what the client has published before it, except as retained messages.
        self.finish_publishes().await?;

        let filters: Vec<String> = subscriptions.iter().map(|(filter, ..)| filter.clone()).collect();
        self.require_save_if_shared(&filters);
        let results = Box::pin(self.feed.subscribe(subscriptions)).await?;

        for (filter, result) in filters.iter().zip(&results) {
            if result.is_ok() {
                self.caller.context.connection.set_filter(filter, true);
            }
        }

        let granted = results.into_iter().map(|result| result.map_err(|error| Reason::from(error).code));
        self.replies.suback(packet_id, granted);
        self.save_before_replies();
        Ok(())
    }

    fn unsubscribe(&mut self, packet_id: u16, filters: &[String]) {
        self.require_save_if_shared(filters);

        let mut existed = Vec::with_capacity(filters.len());
        for filter in filters {
            self.caller.context.connection.set_filter(filter, false);
            existed.push(self.feed.unsubscribe(filter));
        }

        self.replies.unsuback(packet_id, existed);
        self.save_before_replies();
    }

    fn disconnect(&mut self, keeps_will: bool, expiry: Option<u32>) -> Result<(), Reason> {
        if let Some(expiry) = expiry {
            if expiry > 0 && !self.is_persistent() {
                return Err(
                    Code::ProtocolError.because("DISCONNECT cannot extend a session expiry interval of 0")
                );
            }
            self.session.expiry = expiry;
        }

        self.keeps_will = keeps_will;
        self.has_left = true;
        Ok(())
    }

    /// Whether the session outlasts its connection.
    fn is_persistent(&self) -> bool {
        self.session.expiry > 0
    }

    /// Notes a change that a persistent session must store within `SAVE_DELAY`.
    fn save_soon(&mut self) {
        if self.is_persistent() {
            self.save_at.get_or_insert_with(|| Instant::now() + SAVE_DELAY);
        }
    }

    /// Notes a change that a persistent session must store before the replies are sent, because one of them confirms
    /// it.
    fn save_before_replies(&mut self) {
        self.save_soon();
        if self.is_persistent() {
            self.must_save = true;
        }
    }

    /// Requires a save if one of `filters` is a shared subscription, even if the session is not persistent. Such a
    /// subscription is a share group, which the coordinator keeps only while a stored session uses it.
    fn require_save_if_shared(&mut self, filters: &[String]) {
        if filters.iter().any(|filter| filter.starts_with(SHARED)) {
            self.must_save = true;
        }
    }

    /// The unfinished QoS 1 and 2 exchanges in both directions, which the session stores.
    fn exchanges(&self) -> Exchanges {
        Exchanges { outgoing: self.window.to_store(), incoming: self.unreleased.clone() }
    }
}
