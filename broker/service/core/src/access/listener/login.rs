//! Charges what a client sends before it has authenticated to the memory budget of its address.

use alluvium_security::sasl::working_memory;

use crate::{
    broker::Broker,
    context::Context,
    error::ServiceError,
    memory::{Share, Transfer},
};

/// A login of up to this size counts as part of its connection, so that a flood cannot lock others out.
const EXEMPT_BYTES: usize = 4 << 10;

/// The memory of one login, released on drop.
#[derive(Default)]
pub struct LoginMemory {
    received: usize,
    share: Option<Share>,
}

impl LoginMemory {
    /// Accounts for further bytes of the login, and for all that is derived from them. It fails instead of waiting,
    /// because a waiting client would keep its bytes.
    pub fn add(&mut self, broker: &Broker, context: &Context, bytes: usize) -> Result<(), ServiceError> {
        self.received += bytes;
        if self.received <= EXEMPT_BYTES {
            return Ok(());
        }

        self.share = None;
        // Not the user's, whose own traffic would prevent its re-authentication.
        let budget = broker.budget.of_user(context.peer.ip().to_string());
        if !budget.has_room_for(Transfer::LargePacket) {
            return Err(budget.reject());
        }
        self.share = Some(budget.charge(working_memory(self.received)));
        Ok(())
    }
}
