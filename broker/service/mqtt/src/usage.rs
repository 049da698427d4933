//! Limits the bytes that each user's persistent sessions store to the user's cap.
//!
//! The coordinator, which leads the sessions topic, counts the bytes. The other nodes ask it before a session grows.

use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_formats::mqtt::SHARED;
use alluvium_protocol::ErrorCode;
use alluvium_security::{Principal, log_limit::LineLimit};
use alluvium_service_core::{
    access::{
        caps::{
            self, CachedStanding,
            bytes::{Measurement, Meters, Reservation},
        },
        connections::per_user_limit,
    },
    broker::{Broker, BrokerInternals},
    caller::Caller,
    error::ServiceError,
    lock,
    memory::pools::Pool,
    rpc::{Call, CallId, routing::RouteTarget},
};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{
    Mqtt,
    coordinator::size_of_session,
    logs::Log,
    sessions::{PAGE_MARK, Stored},
};

/// What a session counts as at least. By default, one user can then have 90 % of the most sessions that a cluster can have.
const SESSION_BYTES: usize = 1200;
const DEFAULT_CAP: u64 = 1 << 30;
/// What a stored subscription takes besides its filter.
const SUBSCRIPTION_BYTES: usize = 24;

type Question = (String, oneshot::Sender<u64>);

#[derive(Default)]
pub(super) struct State {
    meters: Meters,
    questions: Mutex<Vec<Question>>,
}

/// What a connection has added to its session since that was last stored.
#[derive(Default)]
pub(super) struct Growth {
    /// Caches what the ACLs say about the user, such as whether it is exempt from the cap.
    standing: CachedStanding,
    reserved: Mutex<Vec<Reservation>>,
}

impl Growth {
    /// Reserves `bytes` for the session. Fails with THROTTLING_QUOTA_EXCEEDED at the user's cap.
    pub(super) async fn admit(&self, caller: &Caller, bytes: usize) -> Result<(), ServiceError> {
        static LINES: LineLimit = LineLimit::new(1);
        if bytes == 0 || !caps::are_enforced(caller) {
            return Ok(());
        }

        let meters = &caller.broker.state::<Mqtt>().usage.meters;
        let user = caller.context.principal.as_str();
        let reserved = meters.reserve(caller, &self.standing, user, bytes, |_| measure(caller)).await;
        let reservation = reserved.inspect_err(|error| {
            if let Some(suppressed) = LINES.allow(caller.broker.clock.now_ms()) {
                tracing::warn!(suppressed, "a user's MQTT sessions are full: {}", error.reason);
            }
        })?;
        lock(&self.reserved).extend(reservation);
        Ok(())
    }

    pub(super) fn note_stored(&self) {
        *lock(&self.reserved) = Vec::new();
    }
}

/// Converts bytes of the coordinator's memory into stored bytes. The rate makes a user reach the cap before it has more
/// than its share of that memory, unless the cap is raised.
fn weigh(broker: &Broker, memory: usize) -> usize {
    let cap = broker.config().security.max_stored_bytes.min(DEFAULT_CAP) as usize;
    memory * cap / per_user_limit(broker.pools.limit(Pool::MqttSessions))
}

pub(super) fn min_session_bytes(broker: &Broker, key: &[u8]) -> usize {
    SESSION_BYTES.max(weigh(broker, size_of_session(key, &[])))
}

pub(super) fn subscription_bytes(broker: &Broker, name: &str) -> usize {
    name.len() + SUBSCRIPTION_BYTES + group_bytes(broker, name)
}

/// The coordinator lists each session's shared subscriptions.
fn group_bytes(broker: &Broker, name: &str) -> usize {
    if !name.starts_with(SHARED) {
        return 0;
    }
    weigh(broker, size_of_session(&[], &[name.to_owned()]) - size_of_session(&[], &[]))
}

fn measure(caller: &Caller) -> Measurement {
    let broker = Arc::clone(&caller.broker);
    let call = MeasureSessions { user: caller.context.principal.name().to_owned() };
    Box::pin(async move {
        let topic = broker.partitions().topic(Log::Sessions.name(&broker))?;
        call.send(&broker, RouteTarget::Leader(&topic.info, 0)).await.ok()
    })
}

/// To the coordinator, which responds once it has read all sessions that were stored before.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct MeasureSessions {
    user: String,
}

impl Call for MeasureSessions {
    type Response = u64;
    const ID: CallId = CallId::Plain(47);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(3));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<u64, ServiceError> {
        let (sender, answer) = oneshot::channel();
        {
            let mut questions = lock(&broker.state::<Mqtt>().usage.questions);
            questions.retain(|(_, sender)| !sender.is_closed());
            questions.push((self.user, sender));
        }
        Ok(answer.await.map_err(|_| ErrorCode::NotLeaderOrFollower)?)
    }
}

pub(super) fn take_questions(broker: &Broker) -> Vec<Question> {
    std::mem::take(&mut *lock(&broker.state::<Mqtt>().usage.questions))
}

/// The coordinator's count. It keeps only hashes of the keys and users.
#[derive(Default)]
pub(super) struct Sizes {
    hasher: RandomState,
    by_key: HashMap<u64, u64>,
    by_user: HashMap<u64, u64>,
}

impl Sizes {
    /// Follows the record of a page, or of a `session`. A tombstone has no bytes.
    pub(super) fn apply(&mut self, broker: &Broker, key: &[u8], bytes: usize, session: Option<&Stored>) {
        let (session_key, size) = match (key, session) {
            // A page holds subscriptions of a large session. Its key is the mark, a two-byte number and the session's
            // key.
            ([PAGE_MARK, _, _, rest @ ..], _) => (rest, if bytes > 0 { key.len() + bytes } else { 0 }),
            (_, Some(session)) if session.expiry > 0 => {
                let names = session.position.subscriptions.keys();
                let groups: usize = names.map(|name| group_bytes(broker, name)).sum();
                (key, min_session_bytes(broker, key).max(key.len() + bytes) + groups)
            }
            _ => (key, 0),
        };

        let user = self.hash_user(session_key);
        let before = replace(&mut self.by_key, self.hasher.hash_one(key), size as u64);
        let total = self.by_user.get(&user).map_or(0, |total| total.saturating_sub(before));
        replace(&mut self.by_user, user, total + size as u64);
    }

    pub(super) fn answer(&self, questions: Vec<Question>) {
        for (user, sender) in questions {
            let bytes = self.by_user.get(&self.hash_user(user.as_bytes())).copied().unwrap_or(0);
            let _ = sender.send(bytes);
        }
    }

    /// A session's key is its user, a NUL and its client ID.
    fn hash_user(&self, session_key: &[u8]) -> u64 {
        self.hasher.hash_one(session_key.split(|byte| *byte == 0).next())
    }
}

/// Returns the previous size. A size of 0 has no entry.
fn replace(sizes: &mut HashMap<u64, u64>, hash: u64, size: u64) -> u64 {
    let before = if size > 0 { sizes.insert(hash, size) } else { sizes.remove(&hash) };
    before.unwrap_or(0)
}
