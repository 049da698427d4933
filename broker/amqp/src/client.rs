//! The state of an open connection that all its channels share.

use std::sync::{Arc, Mutex};

use alluvium_service::{access::connections::UserConnectionSlot, operations::amqp::Session};
use tokio::sync::SetOnce;

use crate::outbox::Outbox;

pub(crate) struct Client {
    pub(crate) session: Session,
    pub(crate) outbox: Arc<Outbox>,
    /// The highest channel number that the client may use.
    pub(crate) max_channel: u16,
    /// Whether the client understands a `basic.cancel` from the server.
    pub(crate) accepts_cancel: bool,
    /// Whether `basic.qos` also changes the prefetch limit of existing consumers. Celery relies on that, unless the
    /// server is called RabbitMQ.
    pub(crate) qos_changes_consumers: bool,
    /// The number of channels that wait for disk space. `None` if the client does not understand `connection.blocked`.
    pub(crate) blocked_channels: Option<Mutex<usize>>,
    /// Set once the broker has stopped reading from the connection.
    pub(crate) has_ended: SetOnce<()>,
    /// Counts the connection against its user's connection limit.
    pub(crate) _user_slot: Option<UserConnectionSlot>,
}
