//! The metrics that predict a failure, and those that say who causes the traffic.

use std::{collections::BTreeSet, sync::atomic::Ordering::Relaxed};

use alluvium_service_core::{
    accounting::Flow,
    broker::{Broker, BrokerInternals},
    cluster_settings::awaiting_restart,
    health::{self, survival::survival},
};
use replication::cluster::placement::NodeState;

use super::families::Families;
use crate::monitoring::zones;

pub(super) async fn add(broker: &Broker, families: &mut Families) {
    add_states(broker, families);
    add_traffic(broker, families);

    if broker.node().is_active_controller()
        && let Some((image, layout)) = health::layout(broker).await
    {
        for row in survival(broker, &image, &layout, |_| false) {
            let help = "Whether writes go on without a broker or a rack, or through a restart; reported by the controller";
            let labels = [("kind", row.trouble.name()), ("name", &row.name)];
            families.gauge("alluvium_cluster_survives", help, &labels, u8::from(row.risks.is_empty()));
        }
    }
}

fn add_states(broker: &Broker, families: &mut Families) {
    let image = broker.node().metadata();
    let is_in_maintenance = image.node_state(broker.node_id) == NodeState::Maintenance;
    families.gauge(
        "alluvium_maintenance",
        "Whether this broker is in maintenance",
        &[],
        u8::from(is_in_maintenance),
    );
    let help = "Whether all replica moves are paused";
    families.gauge("alluvium_replica_moves_paused", help, &[], u8::from(image.moves_are_paused()));

    let mut differing = BTreeSet::new();
    for difference in alluvium_config::differences(&image) {
        if difference.node == broker.node_id {
            differing.insert(difference.name);
        }
    }
    differing.extend(awaiting_restart(broker).into_iter().map(str::to_owned));
    for name in differing {
        let help = "1 for each setting whose stated or running value on this broker is not the cluster's";
        families.gauge("alluvium_setting_differs", help, &[("setting", &name)], 1);
    }
}

fn add_traffic(broker: &Broker, families: &mut Families) {
    for (user, counters) in broker.accounting().users().iter() {
        for (flow, direction) in [(Flow::Write, "write"), (Flow::Read, "read")] {
            let help = "Bytes of records by user";
            let labels = [("user", &**user), ("direction", direction)];
            families.counter(
                "alluvium_user_bytes_total",
                help,
                &labels,
                counters.bytes[flow as usize].load(Relaxed),
            );
        }
        let seconds = counters.throttled_micros.load(Relaxed) as f64 / 1e6;
        let help = "Time for which quotas throttled a user's clients";
        families.counter("alluvium_user_throttle_seconds_total", help, &[("user", user)], seconds);
    }

    for (traffic, bytes) in zones::totals(broker) {
        let peer = traffic.peer.map(|node| node.to_string()).unwrap_or_default();
        let labels = [("traffic", traffic.purpose.name()), ("racks", traffic.route.name()), ("peer", &peer)];
        families.counter(
            "alluvium_rack_bytes_total",
            "Bytes within this broker's rack, and with others",
            &labels,
            bytes,
        );
    }
}
