//! Lends unused memory to MQTT's state, and reclaims it.
//!
//! Stored state can exceed its pool: a larger node may have accepted it, offline sessions are not counted, and other
//! protocols can write retained messages. It then borrows what the other pools do not use, and is unloaded when they do.
//! New subscriptions may also borrow, within a lower limit, and are unloaded in the same way.

use std::{sync::Weak, time::Duration};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    memory::pools::Pool,
};

use super::Mqtt;

const INTERVAL: Duration = Duration::from_secs(1);

/// The bytes that can still be borrowed or, if negative, have to be returned. It takes the locks of all pools.
pub(super) fn balance(broker: &Broker) -> isize {
    let unused = broker.memory_usage().map(|(pool, used)| {
        let unused = broker.pools.limit(pool).cast_signed() - used.cast_signed();
        match pool {
            // It fills faster than memory can be returned.
            Pool::Requests => 0,
            // These are the borrowers. What one uses beyond its limit is negative, and reduces the balance.
            Pool::MqttSubscriptions | Pool::MqttShared | Pool::MqttRetained => unused,
            _ => unused.max(0),
        }
    });
    unused.fold(0, isize::saturating_add)
}

/// The bytes by which the connected sessions exceed their pools.
pub(super) struct Excess {
    /// In `mqtt_subscriptions`.
    pub(super) filters: usize,
    /// In `mqtt_shared`.
    pub(super) members: usize,
}

pub(super) fn of_sessions(broker: &Broker) -> Excess {
    let mqtt = broker.state::<Mqtt>();
    Excess {
        filters: mqtt.hub.bytes().saturating_sub(broker.pools.limit(Pool::MqttSubscriptions)),
        members: mqtt.member_budget.used().saturating_sub(broker.pools.limit(Pool::MqttShared)),
    }
}

/// Gives borrowed memory back when the other pools need it. Disconnects sessions first, because persistent ones miss
/// nothing meanwhile.
pub(super) async fn reclaim(broker: Weak<Broker>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };
        let mqtt = broker.state::<Mqtt>();
        let excess = of_sessions(&broker);
        let borrowed_by_sessions = excess.filters + excess.members;
        if borrowed_by_sessions == 0 && mqtt.retained.bytes() <= broker.pools.limit(Pool::MqttRetained) {
            continue;
        }

        let bytes_to_return = balance(&broker).min(0).unsigned_abs();
        let sessions = mqtt.connections.evict_borrowers(bytes_to_return.min(borrowed_by_sessions));
        let retained = mqtt.retained.unload(&broker, bytes_to_return.saturating_sub(borrowed_by_sessions));
        if sessions + retained > 0 {
            tracing::warn!(
                sessions,
                retained,
                "unloaded MQTT state that exceeds its memory pools: raise node.memory.bytes"
            );
        }
    }
}
