//! Limits the memory used by group and transaction coordinator state. This state outlives the requests that create it,
//! so it is not part of the request memory budget.
//!
//! A request that adds no state is always allowed. The limit also never prevents a coordinator from
//! loading after a failover.

use alluvium_security::log_limit::LineLimit;

use super::Rejection;
use crate::{
    broker::Broker,
    context::Context,
    memory::{pools::Pool, state::StateMemory},
};

struct CoordinatorMemory(StateMemory);

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(CoordinatorMemory(StateMemory::new(broker.pools.limit(Pool::Coordinators))));
    broker.add_meter(Pool::Coordinators, used);
}

fn used(broker: &Broker) -> usize {
    super::kinds::all(broker).map(|kind| kind.memory(broker)).sum()
}

/// Checks whether a client may add `bytes` of coordinator state.
pub(crate) fn admit(broker: &Broker, context: &Context, bytes: usize) -> Result<(), Rejection> {
    static LINES: LineLimit = LineLimit::new(5);

    if bytes == 0 {
        return Ok(());
    }
    let CoordinatorMemory(memory) = broker.state::<CoordinatorMemory>();
    if memory.try_add(&context.user_or_address(), bytes, || used(broker)) {
        return Ok(());
    }

    broker.rejections.count(Pool::Coordinators);
    if let Some(suppressed) = LINES.allow(broker.clock.now_ms()) {
        tracing::warn!(
            user = ?context.user_or_address(),
            limit = memory.limit(),
            suppressed,
            "rejected a new group, member, offset or transaction: the coordinators' memory, or this user's share of \
             it, is exhausted. Delete unused groups, or raise node.memory.bytes and queued.max.request.bytes"
        );
    }
    Err(Rejection::Unavailable)
}
