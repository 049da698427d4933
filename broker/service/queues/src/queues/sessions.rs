//! Share sessions, which track the partitions that a member fetches from this node and its next session epoch.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::Mutex,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    access::connections::per_user_limit,
    broker::{Broker, BrokerInternals},
    configs::group_settings::GroupSettings,
    context::Context,
};
use consumer_groups::assigned::PartitionId;

use super::{Queues, ShareConsumer, lock};

/// The session epochs that open and close a session.
pub(crate) const INITIAL_EPOCH: i32 = 0;
pub(crate) const FINAL_EPOCH: i32 = -1;
/// Maximum number of partitions in a session.
const MAX_PARTITIONS: usize = 20_000;
/// A session with more partitions than this is large.
const LARGE_SESSION_PARTITIONS: usize = 250;
/// A large session may grow only while all sessions together have at most this many partitions.
const MAX_TOTAL_PARTITIONS: usize = 500_000;

struct Session {
    epoch: i32,
    partitions: BTreeSet<PartitionId>,
    /// The connection of the session's last request.
    connection: Connection,
    user: Principal,
}

#[derive(Clone, Copy, PartialEq)]
struct Connection {
    peer: SocketAddr,
    listener: usize,
}

impl Connection {
    fn of(context: &Context) -> Self {
        Self { peer: context.peer, listener: context.listener }
    }
}

#[derive(Default)]
pub(crate) struct Sessions(Mutex<HashMap<ShareConsumer, Session>>);

impl Sessions {
    /// Validates and advances the session epoch, applies `change` to the session's partitions, and returns them.
    pub(crate) fn advance(
        &self,
        broker: &Broker,
        context: &Context,
        consumer: &ShareConsumer,
        epoch: i32,
        change: impl FnOnce(&mut BTreeSet<PartitionId>),
    ) -> Result<Vec<PartitionId>, ErrorCode> {
        let mut sessions = lock(&self.0);
        let connection = Connection::of(context);

        if epoch == FINAL_EPOCH {
            return sessions.remove(consumer).map(|_| Vec::new()).ok_or(ErrorCode::ShareSessionNotFound);
        }
        if epoch == INITIAL_EPOCH {
            let user = context.principal.clone();
            if !has_room(broker, &sessions, consumer, &user) {
                return Err(ErrorCode::ShareSessionLimitReached);
            }

            let session = Session { epoch, partitions: BTreeSet::new(), connection, user };
            let previous = sessions.insert(consumer.clone(), session);
            // The client has reconnected, so release the records that were acquired over its old connection.
            if previous.is_some_and(|previous| previous.connection != connection) {
                broker.state::<Queues>().abandon(broker, consumer);
            }
        }

        let session = sessions.get_mut(consumer).ok_or(ErrorCode::ShareSessionNotFound)?;
        if session.epoch != epoch {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        session.epoch = epoch.checked_add(1).unwrap_or(1);
        session.connection = connection;

        let previous_count = session.partitions.len();
        change(&mut session.partitions);
        let partitions: Vec<_> = session.partitions.iter().copied().collect();

        let total = || sessions.values().map(|session| session.partitions.len()).sum::<usize>();
        let error = match partitions.len() {
            count if count > MAX_PARTITIONS => ErrorCode::InvalidRequest,
            count
                if count > previous_count.max(LARGE_SESSION_PARTITIONS) && total() > MAX_TOTAL_PARTITIONS =>
            {
                ErrorCode::ShareSessionLimitReached
            }
            _ => return Ok(partitions),
        };
        sessions.remove(consumer);
        broker.state::<Queues>().abandon(broker, consumer);
        Err(error)
    }

    /// Whether the consumer's session has moved to another connection.
    pub(crate) fn has_moved(&self, context: &Context, consumer: &ShareConsumer) -> bool {
        lock(&self.0).get(consumer).is_some_and(|session| session.connection != Connection::of(context))
    }

    /// Releases the records of a member whose session has ended, unless it has opened a new session meanwhile.
    pub(crate) fn release_unless_reopened(&self, broker: &Broker, consumer: &ShareConsumer) {
        let sessions = lock(&self.0);
        if !sessions.contains_key(consumer) {
            broker.state::<Queues>().abandon(broker, consumer);
        }
    }

    /// Closes a connection's sessions and releases their records. The lock keeps the members from reconnecting and
    /// acquiring records in between.
    pub(super) fn end_of(&self, broker: &Broker, context: &Context) {
        let mut sessions = lock(&self.0);
        for (consumer, _) in sessions.extract_if(|_, session| session.connection == Connection::of(context)) {
            broker.state::<Queues>().abandon(broker, &consumer);
        }
    }
}

/// Whether the limits on sessions let `consumer` open one. It may always replace its own.
fn has_room(
    broker: &Broker,
    sessions: &HashMap<ShareConsumer, Session>,
    consumer: &ShareConsumer,
    user: &Principal,
) -> bool {
    // The limit is the same for all groups, so no group is named.
    let limit: usize =
        GroupSettings::of(&broker.config(), &broker.node().metadata(), "").number("share.max.share.sessions");
    if sessions.contains_key(consumer) {
        return true;
    }
    if sessions.len() >= limit {
        return false;
    }

    user.is_anonymous()
        || sessions.values().filter(|session| session.user == *user).count() < per_user_limit(limit)
}
