//! Share sessions: which partitions a member reads from this node, and the number of its next request.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::Mutex,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use consumer_groups::assigned::PartitionId;

use super::{Reader, lock};
use crate::{
    access::connections::part_of_one_user,
    broker::{Broker, Context},
    groups::settings::GroupSettings,
};

/// The epochs of a session's first and last request.
pub const OPENS: i32 = 0;
pub const CLOSES: i32 = -1;
/// Most partitions of a session.
const MOST_PARTITIONS: usize = 20_000;
/// A session grows beyond the first number of partitions only while all sessions together have at most the second.
const LARGE_SESSIONS: (usize, usize) = (250, 500_000);

struct Session {
    epoch: i32,
    partitions: BTreeSet<PartitionId>,
    /// The client's address and the listener, as of its last request.
    connection: (SocketAddr, usize),
    user: Principal,
}

#[derive(Default)]
pub struct Sessions(Mutex<HashMap<Reader, Session>>);

impl Sessions {
    /// Counts a request, which may change the session's partitions. Returns them.
    pub fn advance(
        &self,
        broker: &Broker,
        context: &Context,
        reader: &Reader,
        epoch: i32,
        change: impl FnOnce(&mut BTreeSet<PartitionId>),
    ) -> Result<Vec<PartitionId>, ErrorCode> {
        let (mut sessions, connection) = (lock(&self.0), (context.peer, context.listener));
        if epoch == CLOSES {
            return sessions.remove(reader).map(|_| Vec::new()).ok_or(ErrorCode::ShareSessionNotFound);
        }
        if epoch == OPENS {
            let most = GroupSettings::of(&broker.config, &broker.node.metadata(), "")
                .number("share.max.share.sessions");
            let user = context.principal.clone();
            let has_its_part =
                || sessions.values().filter(|it| it.user == user).count() >= part_of_one_user(most);
            if !sessions.contains_key(reader)
                && (sessions.len() >= most || !user.is_anonymous() && has_its_part())
            {
                return Err(ErrorCode::ShareSessionLimitReached);
            }
            let before = sessions
                .insert(reader.clone(), Session { epoch, partitions: BTreeSet::new(), connection, user });
            // The client has given up its last connection, and what was on its way there.
            if before.is_some_and(|it| it.connection != connection) {
                broker.queues.abandon(broker, reader);
            }
        }
        let session = sessions.get_mut(reader).ok_or(ErrorCode::ShareSessionNotFound)?;
        if session.epoch != epoch {
            return Err(ErrorCode::InvalidShareSessionEpoch);
        }
        (session.epoch, session.connection) = (epoch.checked_add(1).unwrap_or(1), connection);
        let before = session.partitions.len();
        change(&mut session.partitions);
        let partitions: Vec<_> = session.partitions.iter().copied().collect();
        let of_all = || sessions.values().map(|it| it.partitions.len()).sum::<usize>();
        let error = match partitions.len() {
            count if count > MOST_PARTITIONS => ErrorCode::InvalidRequest,
            count if count > before.max(LARGE_SESSIONS.0) && of_all() > LARGE_SESSIONS.1 => {
                ErrorCode::ShareSessionLimitReached
            }
            _ => return Ok(partitions),
        };
        sessions.remove(reader);
        broker.queues.abandon(broker, reader);
        Err(error)
    }

    /// Whether a reader's session has gone on at another connection.
    pub fn has_moved(&self, context: &Context, reader: &Reader) -> bool {
        lock(&self.0).get(reader).is_some_and(|it| it.connection != (context.peer, context.listener))
    }

    /// Ends the sessions of a connection. Returns their readers.
    pub(super) fn end_of(&self, context: &Context) -> Vec<Reader> {
        let mut sessions = lock(&self.0);
        sessions
            .extract_if(|_, it| it.connection == (context.peer, context.listener))
            .map(|(reader, _)| reader)
            .collect()
    }
}
