//! The operations of an AMQP connection. `deploy/manual/reference/amqp.md` lists the permissions that each one requires.

pub(super) mod access;
mod consume;
mod declare;
pub mod declared;
mod listing;
pub mod names;
mod publish;

use std::sync::Arc;

use alluvium_service_core::{broker::BrokerInternals, caller::Caller};
pub use alluvium_service_queues::queues::api::{Disposition, Lock};
use tokio::sync::{SetOnce, watch};

use super::{
    Amqp,
    caps::Holdings,
    changes::{Change, not_found},
    depth::wait_for_dead_letters,
    known_topology,
    sessions::{self, CUT_OFF_TIMEOUT, Token, current_topology},
    topology::{Queue, Topology},
};
pub use crate::{
    error::{AmqpError, ReplyCode},
    policy::has_effect,
    reader::{Delivery, Taken},
    replies::{Mailbox, REPLY_QUEUE},
    topology::{Binding, Destination, Exchange, Name},
};
pub use consume::{Reader, Subscription, SubscriptionState};
pub use declare::{QueueFlags, QueueState};
pub use listing::{ListedBinding, ListedExchange, list_exchanges};
pub use publish::Publication;

/// A connection to a virtual host. Its exclusive queues end with it.
pub struct Session {
    pub caller: Caller,
    vhost: String,
    /// Marks the connection as alive, and identifies it as the owner of its exclusive queues.
    token: Token,
    /// Its consumers and server-named queues, which count against its user's caps.
    holdings: Holdings,
    abandoned: SetOnce<()>,
}

impl Session {
    pub async fn open(caller: Caller, vhost: String) -> Result<Self, AmqpError> {
        let token = Token::new(&caller.broker);
        current_topology(&caller.broker).await?;
        Ok(Self { caller, vhost, token, holdings: Holdings::default(), abandoned: SetOnce::new() })
    }

    /// Fails the declarations that wait for their quota, because the client has gone.
    pub fn abandon(&self) {
        let _ = self.abandoned.set(());
    }

    /// Deletes the connection's exclusive queues. If this is not called or fails, that happens in the background.
    pub async fn close(&self) -> Result<(), AmqpError> {
        let topology = known_topology(&self.caller.broker);
        let names = topology.owned.get(&self.token.owner).into_iter().flatten();
        let waits: Vec<_> = names
            .filter_map(|name| Some(wait_for_dead_letters(&self.caller.broker, topology.queues.get(name)?)))
            .collect();
        futures_util::future::join_all(waits).await;
        sessions::change(&self.caller.broker, Change::Release(vec![self.token.owner])).await
    }

    /// Fails if the connection must end. Call this about once a second.
    pub fn check(&self) -> Result<(), AmqpError> {
        access::require_user(&self.caller)?;
        if self.caller.broker.state::<Amqp>().sessions.is_confirmed_within(CUT_OFF_TIMEOUT) {
            Ok(())
        } else {
            Err(sessions::cut_off())
        }
    }

    /// Signals when `Subscription::state` or `Reader::authorize` may have changed.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.caller.broker.state::<Amqp>().sessions.changes.subscribe()
    }

    pub fn name(&self, name: &str) -> Name {
        Name { vhost: self.vhost.clone(), name: name.to_owned() }
    }

    /// The name of a queue's topic and group.
    pub async fn topic_of(&self, queue: &str) -> Result<String, AmqpError> {
        Ok(self.queue(queue, access::Operation::Describe).await?.storage.topic.clone())
    }

    async fn topology(&self) -> Result<Arc<Topology>, AmqpError> {
        current_topology(&self.caller.broker).await
    }

    /// Looks up a queue that this connection may use for `operation`.
    async fn queue(&self, name: &str, operation: access::Operation) -> Result<Arc<Queue>, AmqpError> {
        let name = self.name(name);
        let queue = self.topology().await?.queues.get(&name).cloned();
        access::require_queue(&self.caller, operation, &name, queue.as_deref())?;
        let queue = queue.ok_or_else(|| not_found("queue", &name))?;
        queue.check_owner(self.token.owner).map(|()| queue)
    }
}
