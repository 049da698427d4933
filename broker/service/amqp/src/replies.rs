//! Direct reply-to: a reply goes straight to the channel that waits for it, and is stored nowhere.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use alluvium_formats::amqp::message::Message;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    lock,
    memory::Share,
    rpc::{Call, record::WireRecord, routing::RouteTarget},
};
use bytes::Bytes;
use replication::NodeId;
use tokio::sync::mpsc;
use uuid::Uuid;

use super::{
    Amqp,
    calls::{HasMailbox, Reply},
};

/// The pseudo-queue that a client consumes. An address is this name, the node and a random number, separated by dots.
pub const REPLY_QUEUE: &str = "amq.rabbitmq.reply-to";
/// Further replies to a client that does not read them are dropped.
const MAX_WAITING: usize = 10_000;

#[derive(Default)]
pub(crate) struct Replies(Mutex<HashMap<u128, mpsc::Sender<(Message, Share)>>>);

impl Replies {
    pub(super) fn has(&self, id: u128) -> bool {
        lock(&self.0).contains_key(&id)
    }

    pub(super) fn deliver(&self, broker: &Broker, id: u128, record: WireRecord) -> bool {
        let Some(mailbox) = lock(&self.0).get(&id).cloned() else { return false };
        let Some(memory) = broker.budget.try_take(record.memory()) else { return false };
        // A local publisher's properties may be slices of its connection's buffer, which the budget does not cover.
        let headers = record
            .headers
            .iter()
            .map(|(name, value)| (Bytes::copy_from_slice(name), value.as_deref().map(Bytes::copy_from_slice)))
            .collect();
        mailbox.try_send((Message::of_parts(record.key, record.value, headers, ""), memory)).is_ok()
    }
}

/// Receives the replies to one address, until it is dropped.
pub struct Mailbox {
    broker: Arc<Broker>,
    id: u128,
    replies: mpsc::Receiver<(Message, Share)>,
}

impl Mailbox {
    pub(crate) fn open(broker: &Arc<Broker>) -> Self {
        let id = Uuid::new_v4().as_u128();
        let (sender, replies) = mpsc::channel(MAX_WAITING);
        lock(&broker.state::<Amqp>().replies.0).insert(id, sender);
        Self { broker: Arc::clone(broker), id, replies }
    }

    pub fn address(&self) -> String {
        format!("{REPLY_QUEUE}.{}.{:x}", self.broker.node_id, self.id)
    }

    /// Cancel-safe.
    pub async fn next(&mut self) -> Option<Message> {
        self.replies.recv().await.map(|(message, _)| message)
    }
}

impl Drop for Mailbox {
    fn drop(&mut self) {
        lock(&self.broker.state::<Amqp>().replies.0).remove(&self.id);
    }
}

/// The node and the mailbox that a routing key addresses.
pub(crate) fn parse_address(key: &str) -> Option<(NodeId, u128)> {
    let (node, id) = key.strip_prefix(REPLY_QUEUE)?.strip_prefix('.')?.split_once('.')?;
    Some((node.parse().ok()?, u128::from_str_radix(id, 16).ok()?))
}

/// Returns whether the reply has reached its mailbox.
pub(crate) async fn send(broker: &Arc<Broker>, (node, id): (NodeId, u128), message: &Message) -> bool {
    let reply = Reply { id, record: message.to_record().into() };
    broker.node().is_alive(node) && reply.send(broker, RouteTarget::Node(node)).await.unwrap_or(false)
}

/// Whether a consumer waits at this address. A node that does not answer counts as having it, unless it is down.
pub(crate) async fn exists(broker: &Arc<Broker>, address: &str) -> bool {
    let Some((node, id)) = parse_address(address) else { return false };
    broker.node().is_alive(node) && HasMailbox(id).send(broker, RouteTarget::Node(node)).await.unwrap_or(true)
}
