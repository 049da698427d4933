//! Sends `connection.blocked` when a client's messages begin to wait for disk space, and `connection.unblocked` when
//! none waits any more.

use std::sync::Arc;

use alluvium_service::lock;

use crate::{client::Client, frame::CONNECTION_CHANNEL, reply::Reply};

/// Counts a channel as blocked until it is dropped.
pub(crate) struct Blocked {
    client: Arc<Client>,
}

impl Blocked {
    pub(crate) fn new(client: &Arc<Client>) -> Self {
        if let Some(blocked_channels) = &client.blocked_channels {
            let mut count = lock(blocked_channels);
            if *count == 0 {
                client.outbox.send(CONNECTION_CHANNEL, &Reply::Blocked);
            }
            *count += 1;
        }

        Self { client: Arc::clone(client) }
    }
}

impl Drop for Blocked {
    fn drop(&mut self) {
        let Some(blocked_channels) = &self.client.blocked_channels else { return };

        let mut count = lock(blocked_channels);
        *count -= 1;
        if *count == 0 {
            self.client.outbox.send(CONNECTION_CHANNEL, &Reply::Unblocked);
        }
    }
}
