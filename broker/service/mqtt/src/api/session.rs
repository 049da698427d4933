//! Claims, stores and releases a session.
//!
//! A connection owns a session while the session's last `Record` names it. Each write is conditional on that record, so
//! a connection that has lost the session can store nothing. Exchanges are its unfinished QoS 1 and 2 deliveries.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use alluvium_formats::mqtt::Message;
use alluvium_protocol::ErrorCode;
use alluvium_security::log_limit::LineLimit;
use alluvium_service_core::{
    access::{
        author::{Author, Login},
        byte_rate,
    },
    broker::{Broker, BrokerInternals},
    caller::Caller,
    error::ServiceError,
    feature_levels,
    memory::pools::Pool,
    rpc::{
        Call,
        routing::{RetryBackoff, RouteTarget},
    },
};
use bytes::Bytes;
use replication::metadata::{access::Quota, features::MQTT};
use siphasher::sip::SipHasher13;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{Eviction, Exchanges, Feed, Publisher, feed::Subscriber};
use crate::{
    Mqtt,
    calls::TakeOver,
    connections::Registration,
    logs::Log,
    rejection::reject,
    sessions::{Owner, Record, Stored, Will},
    usage::{Growth, min_session_bytes},
};

/// A connection publishes only within this time of finding that it owns its session. One that takes the session from a node
/// that does not respond waits as long.
const LEASE: Duration = Duration::from_secs(2);
/// How long a broker that stops tries to release a session. The coordinator does the rest.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Between two attempts to release a session.
const RELEASE_BACKOFF: Duration = Duration::from_millis(500);
/// The position of an idle session is stored once the log has grown by this many offsets, or after this time.
const MAX_LAG: i64 = 10_000;
const MAX_POSITION_AGE: Duration = Duration::from_secs(600);

/// What a client's CONNECT asks for.
pub struct Connect {
    pub client_id: String,
    pub is_clean: bool,
    /// Seconds for which the session outlasts its connection.
    pub expiry: u32,
    /// With its delay in seconds.
    pub will: Option<(Message, u32)>,
    /// How many unacknowledged messages the client takes.
    pub receive_maximum: usize,
    /// Whether its ordinary subscriptions have No Local and Retain As Published, which 3.1.1 cannot ask for.
    pub is_bridge: bool,
}

/// A connection's ownership of its session.
pub struct Session {
    broker: Arc<Broker>,
    registration: Registration,
    record: Record,
    /// When the last read or write began that showed this connection as the owner.
    confirmed: Instant,
    saved: Instant,
    /// As in `Connect`, but within the broker's limit.
    pub expiry: u32,
}

pub struct Opened<T> {
    pub session: Session,
    pub publisher: Publisher<T>,
    pub feed: Feed,
    /// Set if the session existed.
    pub resumed: Option<Exchanges>,
}

fn fenced() -> ServiceError {
    ServiceError::new(ErrorCode::FencedMemberEpoch, "the connection has lost its session")
}

/// Claims a client's session, and ends its earlier connection on any node. The same client ID of another user is another session.
pub async fn open<T>(caller: &Caller, connect: Connect) -> Result<Opened<T>, ServiceError> {
    static LINES: LineLimit = LineLimit::new(1);
    byte_rate::throttle(caller, Quota::Produce).await;
    claim(caller, connect).await.inspect_err(|ServiceError { error, reason, .. }| {
        // MQTT 3.1.1 has no way to tell the client why.
        if *error != ErrorCode::TopicAuthorizationFailed
            && let Some(suppressed) = LINES.allow(caller.broker.clock.now_ms())
        {
            tracing::warn!(peer = %caller.context.peer, suppressed, "rejected an MQTT connection: {reason}");
        }
    })
}

async fn claim<T>(caller: &Caller, connect: Connect) -> Result<Opened<T>, ServiceError> {
    let broker = &caller.broker;
    let retries = RetryBackoff::new();
    while let Err(error) = feature_levels::raise(broker, (MQTT, 1)).await {
        retries.back_off(error).await?;
    }

    let key = Bytes::from(format!("{}\0{}", caller.context.principal.name(), connect.client_id));
    // The tag marks the session's own messages, for the option No Local. 0 would mean no session.
    let tag = SipHasher13::new().hash(&key) | 1;
    let topic = Log::Messages.open(broker).await?.id();
    let publisher = Publisher::new(caller, topic, tag);
    let registration = Registration::new(broker);

    let mut will =
        connect.will.map(|(message, delay)| Will { message, delay, id: registration.id, is_due: false });
    if let Some(Will { message, .. }) = &mut will {
        message.publisher = tag;
        publisher.check(message.clone()).await?;
    }

    let owner = Some(Owner { node: broker.node_id, connection: registration.id });
    let expiry = connect.expiry.min(broker.config().mqtt.max_session_expiry);
    let min_bytes = min_session_bytes(broker, &key);
    let mut record = Record::read(broker, Log::Sessions.open(broker).await?, key).await?;
    record.payer = Some(caller.clone());

    loop {
        let is_clean = connect.is_clean || record.is_orphaned(broker);
        vacate(broker, &mut record, is_clean).await?;
        // The other sessions end with their connections, which have a pool of their own.
        if expiry > 0 && record.stored.is_none() {
            check_room(caller)?;
        }

        let is_vacant = record.stored.as_ref().is_none_or(|stored| stored.owner.is_none() && !is_clean);
        if is_vacant {
            // A persistent session counts against its user's cap on stored bytes.
            let growth = Growth::default();
            if expiry > 0 {
                growth.admit(caller, added_bytes(min_bytes, record.stored.as_ref(), will.as_ref())).await?;
            }

            record.read_pages(broker).await?;
            let resumed = record.stored.as_ref().map(|stored| resumed_exchanges(stored, topic));
            let subscriber = Subscriber {
                tag,
                window: connect.receive_maximum,
                is_bridge: connect.is_bridge,
                is_persistent: expiry > 0,
            };
            let feed = Feed::open(caller, &registration, subscriber, topic, &record).await?;
            let (position, pages) = feed.to_stored();

            let exchanges = resumed.clone().unwrap_or_default();
            let login = Author::of(broker, &caller.context).map(|author| author.login);
            // Only a will needs the groups, which would otherwise enlarge each write of the session.
            let login = if will.is_some() { login } else { login.map(Login::without_groups) };
            let next =
                Stored { owner, login, expiry, will: will.clone(), position, exchanges, ..Stored::default() };

            let confirmed = Instant::now();
            if record.store(broker, next, pages).await? {
                let _ = registration.connection.claim.set((record.topic.id(), record.offset));
                let broker = Arc::clone(broker);
                let session = Session { broker, registration, record, confirmed, saved: confirmed, expiry };
                return Ok(Opened { session, publisher, feed, resumed });
            }
        }

        let contended =
            ServiceError::new(ErrorCode::RequestTimedOut, "other connections keep claiming the session");
        retries.back_off(contended).await?;
    }
}

/// Fails if the cluster has no room for another persistent session.
fn check_room(Caller { broker, context }: &Caller) -> Result<(), ServiceError> {
    if broker.state::<Mqtt>().connections.is_full.load(Ordering::Relaxed) {
        let reason = "the cluster has its maximum of MQTT sessions, which depends on node.memory.bytes";
        return Err(reject(broker, Pool::MqttSessions, &context.user_or_address(), reason));
    }
    Ok(())
}

/// The exchanges that a new connection continues. The outgoing ones are lost if `topic` has replaced that of their messages.
fn resumed_exchanges(stored: &Stored, topic: Uuid) -> Exchanges {
    if stored.position.topic == topic {
        stored.exchanges.clone()
    } else {
        Exchanges { outgoing: Vec::new(), incoming: stored.exchanges.incoming.clone() }
    }
}

/// The bytes that a claim adds to a persistent session. Each counts as at least `min_bytes`, so resuming one with a
/// small will adds nothing, and succeeds even at the user's cap.
fn added_bytes(min_bytes: usize, before: Option<&Stored>, will: Option<&Will>) -> usize {
    let size = |will: Option<&Will>| min_bytes.max(will.map_or(0, |will| will.message.size()));
    size(will).saturating_sub(before.map_or(0, |stored| size(stored.will.as_ref())))
}

/// Ends the session's connection and publishes a will that is due. With `is_clean`, ends the session too.
async fn vacate(broker: &Arc<Broker>, record: &mut Record, is_clean: bool) -> Result<(), ServiceError> {
    if let Some(owner @ Owner { node, connection }) = record.owner() {
        // If the node does not respond, the coordinator ends the connection when it next compares the node's
        // connections with the sessions.
        let call = TakeOver { connection }.send(broker, RouteTarget::Node(node));
        let has_ended = broker.node().is_alive(node) && call.await.is_ok();
        record.refresh(broker).await?;

        let may_still_publish =
            !has_ended && record.owner() == Some(owner) && broker.node().ended_ago(node).is_none();
        record.disconnect(broker, owner).await?;
        if may_still_publish {
            sleep(LEASE).await;
        }
    }

    if is_clean
        && let Some(stored) = record.stored.clone()
        && stored.owner.is_none()
    {
        record.replace(broker, Stored { expiry: 0, ..stored }.disconnected(broker.clock.now_ms())).await?;
    }
    record.settle(broker).await
}

impl Session {
    pub async fn evicted(&self) -> Eviction {
        *self.registration.connection.eviction.wait().await
    }

    /// The stored session, if this connection owns it.
    fn own(&self) -> Option<&Stored> {
        let stored = self.record.stored.as_ref()?;
        (stored.owner?.connection == self.registration.id).then_some(stored)
    }

    /// Whether the stored position holds back more of the log than a write of the session is worth.
    pub fn is_position_outdated(&self, feed: &Feed) -> bool {
        let lag = self.own().map_or(0, |stored| feed.next - stored.position.next);
        lag > MAX_LAG || (lag > 0 && self.saved.elapsed() >= MAX_POSITION_AGE)
    }

    /// Renews the lease if it has run out. Call this before each publish.
    ///
    /// Fails with FENCED_MEMBER_EPOCH if the connection has lost its session.
    pub async fn confirm(&mut self) -> Result<(), ServiceError> {
        if self.confirmed.elapsed() >= LEASE {
            let begun = Instant::now();
            Box::pin(self.record.refresh(&self.broker)).await?;
            self.own().ok_or_else(fenced)?;
            self.confirmed = begun;
        }
        Ok(())
    }

    /// Waits until the state is durable, and charges it to the produce quota. Fails like `confirm`.
    pub async fn save(&mut self, feed: &Feed, exchanges: Exchanges) -> Result<(), ServiceError> {
        loop {
            let stored = self.own().ok_or_else(fenced)?;
            let begun = Instant::now();
            let (position, pages) = feed.to_stored();
            let has_same_pages = pages.iter().map(Arc::as_ptr).eq(self.record.pages.iter().map(Arc::as_ptr));
            if has_same_pages && stored.position == position && stored.exchanges == exchanges {
                feed.growth.note_stored();
                return Ok(());
            }

            let next = Stored {
                position,
                exchanges: exchanges.clone(),
                will: stored.will.clone(),
                login: stored.login.clone(),
                ..*stored
            };
            if self.record.store(&self.broker, next, pages).await? {
                self.confirmed = begun;
                self.saved = begun;
                feed.growth.note_stored();
                return Ok(());
            }
        }
    }

    /// Stores the session without its connection, and publishes the will if it is due. Tries until the cluster is available.
    pub async fn close(mut self, mut feed: Feed, exchanges: Exchanges, keeps_will: bool) {
        let broker = Arc::clone(&self.broker);
        let (position, pages) = feed.to_stored();
        let _growth = std::mem::take(&mut feed.growth);
        drop(feed);

        let release = async {
            while let Some(stored) = self.own() {
                let will = if keeps_will { stored.will.clone() } else { None };
                let expiry = self.expiry.min(broker.config().mqtt.max_session_expiry);
                let next = Stored {
                    login: stored.login.clone(),
                    position: position.clone(),
                    exchanges: exchanges.clone(),
                    will,
                    expiry,
                    ..*stored
                };

                let written = match next.disconnected(broker.clock.now_ms()) {
                    Some(next) => self.record.store(&broker, next, pages.clone()).await,
                    None => self.record.replace(&broker, None).await,
                };
                match written {
                    Err(error) if error.error.is_retriable() => sleep(RELEASE_BACKOFF).await,
                    Err(_) => return,
                    Ok(_) => {}
                }
            }

            // If this fails, the coordinator does it.
            let _ = self.record.settle(&broker).await;
        };

        let shutdown = async {
            broker.stopping.wait().await;
            // The key index of a single node has stopped already.
            if broker.config().peers.is_some() {
                sleep(SHUTDOWN_TIMEOUT).await;
            }
        };

        tokio::select! {
            () = release => {}
            () = shutdown => {}
        }
    }
}
