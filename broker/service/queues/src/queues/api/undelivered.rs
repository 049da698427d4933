//! Returns acquired records to their queue if their client goes away before it has them.

use std::ops::{Deref, DerefMut};

use alluvium_service_core::caller::Caller;
use consumer_groups::share::queue::receipts::Settlement;
use tokio::runtime::Handle;

use super::{Delivery, Receipt, acknowledge};

/// Records that are locked, but not yet on their way to the client. Dropping it gives back those that are left.
pub struct Undelivered {
    records: Vec<Delivery>,
    caller: Caller,
    queue: String,
}

impl Undelivered {
    pub(super) fn new(caller: &Caller, queue: &str) -> Self {
        Self { records: Vec::new(), caller: caller.clone(), queue: queue.to_owned() }
    }
}

impl Deref for Undelivered {
    type Target = Vec<Delivery>;

    fn deref(&self) -> &Self::Target {
        &self.records
    }
}

impl DerefMut for Undelivered {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.records
    }
}

impl Drop for Undelivered {
    fn drop(&mut self) {
        give_back(&self.caller, &self.queue, self.records.drain(..).map(|delivery| delivery.receipt));
    }
}

/// Returns records to the queue in the background, without a delivery attempt. If that fails, their locks expire.
pub fn give_back(caller: &Caller, queue: &str, receipts: impl Iterator<Item = Receipt>) {
    let receipts: Vec<_> = receipts.collect();
    if !receipts.is_empty()
        && let Ok(runtime) = Handle::try_current()
    {
        let caller = caller.clone();
        let queue = queue.to_owned();
        // Without an `ack_type`, the delivery does not count.
        let settlement = Settlement { ack_type: None, delay_ms: None, reason: None };
        runtime.spawn(async move { drop(acknowledge(&caller, &queue, receipts, settlement).await) });
    }
}
