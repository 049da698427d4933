//! Limits the memory used by group and transaction coordinator state. This state outlives the requests that create it,
//! so it is not part of the request memory budget.
//!
//! A request that adds no state is always allowed. The limit also never prevents a coordinator from
//! loading after a failover. Before the limit applies, unused state gives way.

use std::{cmp::Reverse, sync::Weak, time::Duration};

use alluvium_security::log_limit::LineLimit;

use super::{
    Rejection,
    kinds::{self, CoordinatorKind},
};
use crate::{
    broker::{Broker, BrokerInternals},
    context::Context,
    memory::{pools::Pool, state::StateMemory},
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Unused state is evicted above the first share of the pool, down to the second.
const EVICTION_PERCENT: usize = 65;
const TARGET_PERCENT: usize = 60;
/// From here on, `StateMemory` rations new state.
const FULL_PERCENT: usize = 75;
/// A kind that takes less is not what fills the pool. Its oldest state may be recent.
const SPARED_PERCENT: usize = 25;

struct CoordinatorMemory(StateMemory);

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(CoordinatorMemory(StateMemory::new(broker.pools.limit(Pool::Coordinators))));
    broker.add_meter(Pool::Coordinators, used);
    broker.add_task("coordinator memory", make_room);
}

async fn make_room(broker: Weak<Broker>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let percent = broker.pools.limit(Pool::Coordinators) / 100;

        let mut used_bytes = used(&broker);
        if used_bytes > EVICTION_PERCENT * percent {
            for kind in largest_first(&broker) {
                let excess = used_bytes.saturating_sub(TARGET_PERCENT * percent);
                let bytes = excess.min(kind.memory(&broker).saturating_sub(SPARED_PERCENT * percent));
                if bytes > 0 {
                    let (label, _) = kind.content();
                    broker
                        .metrics
                        .evicted
                        .with_label_values(&[label])
                        .inc_by(kind.evict(&broker, bytes) as u64);
                    used_bytes = used(&broker);
                }
            }
        }

        let largest = (used_bytes >= FULL_PERCENT * percent).then(|| largest_first(&broker)[0].content());
        broker.node.report_full_pool(largest.map(|(_, fault)| fault));
    }
}

fn largest_first(broker: &Broker) -> Vec<&'static dyn CoordinatorKind> {
    let mut kinds: Vec<_> = kinds::all(broker).collect();
    kinds.sort_by_cached_key(|kind| Reverse(kind.memory(broker)));
    kinds
}

fn used(broker: &Broker) -> usize {
    kinds::all(broker).map(|kind| kind.memory(broker)).sum()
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
        let (mostly, _) = largest_first(broker)[0].content();
        tracing::warn!(
            mostly,
            user = ?context.user_or_address(),
            limit = memory.limit(),
            suppressed,
            "rejected a new group, member, offset or transaction: the coordinators' memory, or this user's share of \
             it, is exhausted. Use fewer groups or transactional IDs, or raise node.memory.bytes"
        );
    }
    Err(Rejection::Unavailable)
}
