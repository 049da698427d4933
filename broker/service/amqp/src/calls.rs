//! AMQP's calls to the controller and to other nodes.
//!
//! A route, such as a binding, forwards messages on behalf of its *authors*: the users who have declared it.

use std::{sync::Arc, time::Duration};

use alluvium_security::Principal;
use alluvium_service_core::{
    access::author::Author,
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{self, Call, CallId, record::WireRecord},
    tasks,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    Amqp, authors,
    changes::Change,
    cleanup,
    commits::{Changed, commit},
    controller::{self, NewQueue},
    error::AmqpError,
    handover::IsGone,
    sessions,
    topology::{Binding, Key, Name, Owner, QueueUsers},
};

const RATE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<Change>(broker);
    rpc::register::<NewQueue>(broker);
    rpc::register::<AuthoredChange>(broker);
    rpc::register::<AuthoredQueue>(broker);
    rpc::register::<AddAuthor>(broker);
    rpc::register::<ReleaseIfGone>(broker);
    rpc::register::<Touch>(broker);
    rpc::register::<IsGone>(broker);
    rpc::register::<Apply>(broker);
    rpc::register::<Reply>(broker);
    rpc::register::<HasMailbox>(broker);
    rpc::register::<ExchangeRates>(broker);
    rpc::register::<BindingRates>(broker);
}

/// The controller's result, and the metadata offset after the change.
pub(super) type Committed = (Result<(), AmqpError>, i64);

fn committed(broker: &Broker, changed: Changed) -> Result<Committed, ServiceError> {
    Ok((changed?, broker.node().metadata().next_offset))
}

impl Call for Change {
    type Response = Committed;
    const ID: CallId = CallId::Nested(24, 0);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        if let Self::Consume { topic_id, .. } = &self {
            cleanup::touch(broker, *topic_id);
        }
        committed(broker, commit(broker, |plan, image| plan.apply_request(self, image)).await)
    }
}

impl Call for NewQueue {
    type Response = Committed;
    const ID: CallId = CallId::Nested(24, 1);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        // The task keeps the topic's lock until its work has ended, even if the caller gives up.
        let own = Arc::clone(broker);
        let declared = tasks::spawn(async move { controller::declare_queue(&own, self).await });
        committed(broker, declared.await.map_err(|_| replication::ReplicationError::Stopping)?)
    }
}

/// Adds a binding, or an exchange with an alternate exchange.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct AuthoredChange {
    pub(super) change: Change,
    pub(super) author: Author,
}

impl Call for AuthoredChange {
    type Response = Committed;
    const ID: CallId = CallId::Plain(42);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let changed = commit(broker, |plan, image| {
            plan.author = Some(self.author);
            plan.apply_request(self.change, image)
        });
        committed(broker, changed.await)
    }
}

/// Declares a queue that stores users: its creator, or the author of its dead-letter route.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct AuthoredQueue {
    pub(super) queue: NewQueue,
    pub(super) users: QueueUsers,
}

impl Call for AuthoredQueue {
    type Response = Committed;
    const ID: CallId = CallId::Plain(43);

    async fn handle(
        mut self,
        broker: &Arc<Broker>,
        user: &Principal,
    ) -> Result<Self::Response, ServiceError> {
        self.queue.declaration.users = self.users;
        self.queue.handle(broker, user).await
    }
}

/// Adds an author to the route of an existing binding, exchange or queue.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct AddAuthor {
    pub(super) key: Key,
    pub(super) author: Author,
    /// Whether it replaces the others.
    pub(super) is_alone: bool,
}

impl Call for AddAuthor {
    type Response = Committed;
    const ID: CallId = CallId::Plain(44);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let own = Arc::clone(broker);
        let changed = commit(broker, move |plan, _| {
            authors::add(&own, plan, self);
            Ok(())
        });
        committed(broker, changed.await)
    }
}

/// Releases what a connection owns, if the controller finds that it is gone.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ReleaseIfGone(pub(super) Owner);

impl Call for ReleaseIfGone {
    type Response = Committed;
    const ID: CallId = CallId::Nested(24, 7);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<Self::Response, ServiceError> {
        let gone = if sessions::is_gone(broker, self.0) { vec![self.0] } else { Vec::new() };
        Change::Release(gone).handle(broker, user).await
    }
}

/// Tells the controller that a queue with `x-expires` has been used.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Touch {
    pub(super) topic_id: Uuid,
}

impl Call for Touch {
    type Response = ();
    const ID: CallId = CallId::Nested(24, 2);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        cleanup::touch(broker, self.topic_id);
        Ok(())
    }
}

/// Waits until the node's metadata has reached this offset.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Apply {
    pub(super) offset: i64,
}

impl Call for Apply {
    type Response = ();
    const ID: CallId = CallId::Nested(24, 3);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        sessions::apply(broker, self.offset).await
    }
}

/// Hands a message to a direct reply-to consumer on the node. Returns whether it exists.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Reply {
    pub(super) id: u128,
    pub(super) record: WireRecord,
}

impl Call for Reply {
    type Response = bool;
    const ID: CallId = CallId::Nested(24, 5);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<bool, ServiceError> {
        Ok(broker.state::<Amqp>().replies.deliver(broker, self.id, self.record))
    }
}

/// Whether the node has this direct reply-to consumer.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct HasMailbox(pub(super) u128);

impl Call for HasMailbox {
    type Response = bool;
    const ID: CallId = CallId::Nested(24, 9);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<bool, ServiceError> {
        Ok(broker.state::<Amqp>().replies.has(self.0))
    }
}

/// The messages per second that the node's clients publish.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ExchangeRates;

impl Call for ExchangeRates {
    type Response = Vec<(Name, f64)>;
    const ID: CallId = CallId::Nested(24, 6);
    const TIMEOUT: Option<Duration> = Some(RATE_TIMEOUT);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        Ok(broker.state::<Amqp>().exchange_rates.all())
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct BindingRates;

impl Call for BindingRates {
    type Response = Vec<(Binding, f64)>;
    const ID: CallId = CallId::Nested(24, 8);
    const TIMEOUT: Option<Duration> = Some(RATE_TIMEOUT);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let all = broker.state::<Amqp>().binding_rates.all();
        Ok(all.iter().map(|(binding, rate)| (Binding::clone(binding), *rate)).collect())
    }
}
