//! Records in the audit trail the messages that are lost when a queue ends without a request to delete it.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_service_core::{
    access::trail::{self, Actor, Change},
    broker::{Broker, BrokerInternals},
    lock,
};
use tokio::time::timeout;
use uuid::Uuid;

use super::{Amqp, depth::depth, topology::Queue};

/// The deletion of the topic waits this long for the number of messages.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct EndedQueue {
    pub(super) queue: Arc<Queue>,
    pub(super) reason: &'static str,
}

/// The queues whose topic the controller has yet to delete, by the topic's ID.
#[derive(Default)]
pub(super) struct EndedQueues(Mutex<HashMap<Uuid, EndedQueue>>);

impl EndedQueues {
    pub(super) fn add(&self, queues: Vec<EndedQueue>) {
        for ended in queues {
            // An adopted topic existed before its queue, and keeps its records.
            if !ended.queue.storage.is_adopted {
                lock(&self.0).insert(ended.queue.storage.topic_id, ended);
            }
        }
    }

    pub(super) fn has(&self, topic_id: Uuid) -> bool {
        lock(&self.0).contains_key(&topic_id)
    }

    pub(super) fn take(&self, topic_id: Uuid) -> Option<EndedQueue> {
        lock(&self.0).remove(&topic_id)
    }

    pub(super) fn clear(&self) {
        lock(&self.0).clear();
    }
}

pub(super) struct Loss {
    ended: EndedQueue,
    /// `None` if the leader has not responded in time.
    messages: Option<u64>,
}

impl Loss {
    /// Call this before the topic is deleted. `None` if a client has deleted the queue, or if it is empty.
    pub(super) async fn of(broker: &Arc<Broker>, topic_id: Uuid) -> Option<Self> {
        let ended = broker.state::<Amqp>().controller.ended.take(topic_id)?;

        let messages = match timeout(COUNT_TIMEOUT, depth(broker, &ended.queue)).await {
            Ok(Ok(depth)) => Some(depth.ready.records + depth.others),
            _ => None,
        };
        (messages != Some(0)).then_some(Self { ended, messages })
    }

    pub(super) fn record(self, broker: &Broker) {
        let EndedQueue { queue, reason } = self.ended;
        let topic = &queue.storage.topic;
        let change =
            Change::of_queue("queue_deleted", topic, topic, format!("deleted AMQP queue {}", queue.name));
        trail::record(broker, Actor::Broker(reason), change.records(self.messages));
    }
}
