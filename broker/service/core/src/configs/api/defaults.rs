//! The defaults of broker settings that depend on the cluster or the machine.

use alluvium_config::topic_names::{CONSUMER_OFFSETS, TRANSACTION_STATE};

use crate::{broker::Broker, configs::topic_settings, memory::pools::Pool};

/// The value in effect for a setting that is not set. `None` if that is the default in the settings table.
pub(super) fn in_effect(broker: &Broker, name: &str) -> Option<String> {
    let config = &broker.config();
    let topic = |name: &str| broker.node.metadata().topics.get(name).cloned();
    Some(match name {
        "default.replication.factor" => topic_settings::internal_factor(broker).to_string(),
        "offsets.topic.replication.factor" => match topic(CONSUMER_OFFSETS) {
            Some(topic) => topic_settings::replicas(&topic, 0).to_string(),
            None => topic_settings::coordinator_factor(broker).to_string(),
        },
        "offsets.topic.num.partitions" => topic(CONSUMER_OFFSETS)?.partitions.len().to_string(),
        "transaction.state.log.num.partitions" => topic(TRANSACTION_STATE)?.partitions.len().to_string(),
        "node.threads" => broker.node.workers().len().to_string(),
        "queued.max.request.bytes" => broker.pools.limit(Pool::Requests).to_string(),
        "node.memory.bytes" => broker.pools.total().to_string(),
        "mqtt.max.state.bytes" => broker.pools.limit(Pool::MqttSubscriptions).to_string(),
        "log.cleaner.dedupe.buffer.size" => broker.pools.limit(Pool::Compaction).to_string(),
        "remote.log.cache.bytes" if config.has_bucket() => broker.pools.limit(Pool::RemoteCache).to_string(),
        "max.connections" => broker.max_connections().to_string(),
        "peer.ssl.required" => config.security.peer_tls.is_some().to_string(),
        // Its default depends on other settings, and was resolved when the configuration was loaded.
        "http.listen" => config.values[name].0.clone(),
        _ => return None,
    })
}
