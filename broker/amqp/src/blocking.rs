//! Tells a client while its messages wait for disk space.

use std::sync::{Arc, Mutex};

use alluvium_service::lock;

use crate::{handshake::Client, reply::Reply};

/// The number of a connection's channels that are blocked. `None` if the client does not understand `connection.blocked`.
pub(crate) type BlockedChannels = Option<Mutex<usize>>;

/// Counts a channel as blocked, until it is dropped.
pub(crate) struct Blocked(Arc<Client>);

impl Blocked {
    pub(crate) fn new(client: &Arc<Client>) -> Self {
        if let Some(mut count) = client.blocked.as_ref().map(lock) {
            if *count == 0 {
                client.outbox.send(0, &Reply::Blocked);
            }
            *count += 1;
        }
        Self(Arc::clone(client))
    }
}

impl Drop for Blocked {
    fn drop(&mut self) {
        if let Some(mut count) = self.0.blocked.as_ref().map(lock) {
            *count -= 1;
            if *count == 0 {
                self.0.outbox.send(0, &Reply::Unblocked);
            }
        }
    }
}
