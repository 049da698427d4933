//! AMQP's calls to other nodes. They travel inside a `queues::calls::Call`, whose rules apply.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    Amqp,
    changes::Change,
    cleanup,
    controller::{self, NewQueue},
    sessions,
    topology::Owner,
};
use crate::{
    broker::Broker,
    caller::Caller,
    error::ServiceError,
    groups::{Groups, api as groups},
    queues::calls::done,
    rpc::record::WireRecord,
    tasks,
};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum AmqpCall {
    /// To the controller. Returns `Result<(), AmqpError>`, and the metadata offset after the change.
    Change(Change),
    /// Like `Change`.
    DeclareQueue(NewQueue),
    /// Tells the controller that a queue with `x-expires` has been used.
    Touch { topic_id: Uuid },
    /// Waits until the node's metadata has reached this offset.
    Apply { offset: i64 },
    /// Asks the coordinator to delete a share group, unless it consumes other topics than this one.
    DeleteGroup { group: String, topic_id: Uuid },
    /// Hands a message to a direct reply-to consumer on the node. Returns whether it exists.
    Reply { id: u128, record: WireRecord },
    /// Asks a node for the messages per second that its clients publish, by exchange.
    Rates,
    /// Like `Change`: releases what a connection owns, if the controller finds that it is gone.
    ReleaseIfGone(Owner),
    /// Like `Rates`, by binding.
    BindingRates,
    /// Whether the node has this direct reply-to consumer.
    HasMailbox(u128),
}

impl AmqpCall {
    pub(crate) async fn handle(self, broker: &Arc<Broker>) -> Result<Bytes, ServiceError> {
        let with_offset = |changed| done((changed, broker.node.metadata().next_offset));
        match self {
            Self::Change(change) => {
                if let Change::Consume { topic_id, .. } = &change {
                    cleanup::touch(broker, *topic_id);
                }
                controller::commit(broker, |plan, _| plan.apply(change)).await.map(with_offset)
            }
            Self::DeclareQueue(new) => {
                // The task keeps the topic's lock until its work has ended, even if the caller gives up.
                let own = Arc::clone(broker);
                let declared = tasks::spawn(async move { controller::declare_queue(&own, new).await });
                declared.await.map_err(|_| replication::ReplicationError::Stopping)?.map(with_offset)
            }
            Self::Touch { topic_id } => {
                cleanup::touch(broker, topic_id);
                Ok(done(()))
            }
            Self::Apply { offset } => sessions::apply(broker, offset).await.map(done),
            Self::DeleteGroup { group, topic_id } => {
                let image = broker.node.confirmed_metadata().await?;
                let is_unused = broker.state::<Groups>().execute(broker, &group, |groups, _, _| {
                    let progress =
                        groups.ledger_for(&group, false).map(|it| it.progress_by_partition(&group));
                    Ok(progress.is_ok_and(|it| {
                        it.keys().all(|(id, _)| *id == topic_id || !image.topics_by_id.contains_key(id))
                    }))
                });
                if is_unused.await? {
                    // A group that has Kafka consumers stays.
                    let results =
                        groups::delete(broker, &Caller::of(broker).context, vec![group.as_str().into()])
                            .await;
                    results
                        .into_iter()
                        .try_for_each(|(_, code)| if code.is_retriable() { Err(code) } else { Ok(()) })?;
                }
                Ok(done(()))
            }
            Self::ReleaseIfGone(owner) => {
                let gone = Vec::from_iter(sessions::is_gone(broker, owner).then_some(owner));
                controller::commit(broker, |plan, _| plan.apply(Change::Release(gone))).await.map(with_offset)
            }
            Self::Rates => Ok(done(broker.state::<Amqp>().exchange_rates.all())),
            Self::BindingRates => {
                let all = broker.state::<Amqp>().binding_rates.all();
                Ok(done(Vec::from_iter(all.iter().map(|(binding, rate)| (&**binding, rate)))))
            }
            Self::HasMailbox(id) => Ok(done(broker.state::<Amqp>().replies.has(id))),
            Self::Reply { id, record } => {
                Ok(done(broker.state::<Amqp>().replies.deliver(broker, id, record)))
            }
        }
    }
}
