//! The metrics of the cluster as this node sees it: brokers, the metadata log, replication and health.

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    health,
};
use replication::{Assessment, metadata::features::FEATURES};

use super::families::Families;

pub(super) fn add_brokers(broker: &Broker, families: &mut Families) {
    let image = broker.node().metadata();
    families.gauge("kafka_brokers", "Brokers in the cluster", &[], image.brokers.len());

    for info in image.brokers.values() {
        let address =
            info.endpoints.first().map(|(_, host, port)| format!("{host}:{port}")).unwrap_or_default();
        let id = info.id.to_string();
        let labels = [("id", id.as_str()), ("address", address.as_str())];
        families.gauge("kafka_broker_info", "A broker and its address", &labels, 1);
    }
}

/// Metadata log metrics, under the names that KRaft dashboards expect.
pub(super) fn add_metadata_log(broker: &Broker, families: &mut Families) {
    let mut add = |name, help, value: i64| families.gauge(name, help, &[], value);
    let leader = i64::from(broker.node().active_controller().map_or(-1, |node| node.0));
    add("kafka_server_raftmetrics_current_leader", "Node ID of the active controller", leader);

    let Ok(offsets) = broker.node().metadata_offsets() else { return };
    add(
        "kafka_server_raftmetrics_current_epoch",
        "Leader epoch of the metadata log",
        i64::from(offsets.epoch.get()),
    );
    add(
        "kafka_server_raftmetrics_high_watermark",
        "High watermark of the metadata log",
        offsets.high_watermark,
    );
    add("kafka_server_raftmetrics_log_end_offset", "End offset of the metadata log", offsets.log_end);

    let latency = broker.node().commit_latency().as_secs_f64() * 1000.0;
    let help =
        "Average commit latency of this broker's recent metadata changes as controller, in milliseconds";
    families.gauge("kafka_server_raftmetrics_commit_latency_avg", help, &[], latency);
}

pub(super) fn add_feature_levels(broker: &Broker, families: &mut Families) {
    let image = broker.node().metadata();
    for feature in FEATURES {
        let level = image.features.level(feature.name);
        families.gauge(
            "alluvium_feature_level",
            "The finalized level of a feature",
            &[("feature", feature.name)],
            level,
        );
    }

    let help = "Whether feature levels rise only at an operator's request";
    families.gauge("alluvium_feature_levels_held", help, &[], u8::from(image.holds_feature_levels()));
}

pub(super) fn add_replication(broker: &Broker, families: &mut Families) {
    let stats = broker.node().group_stats();
    let mut add = |name, help, value| families.gauge(name, help, &[], value);
    add(
        "alluvium_raft_moving_groups",
        "Partitions led by this broker that are adding or removing replicas",
        stats.moving,
    );
    add(
        "alluvium_raft_joint_groups",
        "Partitions led by this broker that are in joint consensus",
        stats.joint,
    );
    add(
        "alluvium_raft_resting_followers",
        "Followers of idle partitions that are hibernating to save memory",
        stats.hibernating,
    );
    add(
        "alluvium_raft_hibernating_leaders",
        "Leaders of idle partitions that are hibernating to save memory",
        stats.hibernating_leaders,
    );

    let help = "Corrupt replicas that were replaced, reported by the controller";
    families.counter("alluvium_raft_repaired_replicas_total", help, &[], stats.repaired);
    let name = "kafka_controller_controllerstats_uncleanleaderelections_total";
    let help = "Unclean leader elections that operators requested, reported by the controller";
    families.counter(name, help, &[], stats.unclean_elections);

    let losses = stats.possible_losses;
    let help = "Partitions that may have lost acknowledged records in a power cut or an unclean election";
    families.counter("alluvium_possible_record_losses_total", help, &[], losses.partitions);
    let help = "When this broker last counted a possible loss of records, or 0";
    families.gauge("alluvium_possible_record_loss_timestamp_seconds", help, &[], losses.last_ms / 1000);
}

pub(super) fn add_health(broker: &Broker, assessment: &Assessment, families: &mut Families) {
    let may_name_topic = |_: &str| false;
    for check in health::checks(assessment, may_name_topic) {
        let help = "Number of failures in each `alluvium cluster health` check, as seen by this broker";
        families.gauge("alluvium_cluster_check_failures", help, &[("check", check.label)], check.failures);
    }

    let mut add = |name, help, value: usize| families.gauge(name, help, &[], value);
    add("alluvium_cluster_healthy", "Whether the cluster passes all checks", assessment.is_healthy().into());
    let is_controller = broker.node().is_active_controller();
    let name = "kafka_controller_kafkacontroller_activecontrollercount";
    add(name, "Whether this broker is the controller and has a quorum", is_controller.into());

    // As in Kafka, only the controller reports the cluster-wide counts below, so that sums across brokers are correct.
    // If there is no controller, every broker reports them.
    let reports_counts = is_controller || assessment.controller.is_none();
    let offline_partitions = if reports_counts { assessment.offline.len() } else { 0 };
    let fenced_brokers = if reports_counts { assessment.down_nodes.len() } else { 0 };
    let name = "kafka_controller_kafkacontroller_offlinepartitionscount";
    add(
        name,
        "Partitions without a leader, reported by the controller, or by every broker if there is none",
        offline_partitions,
    );
    let name = "kafka_controller_kafkacontroller_fencedbrokercount";
    add(
        name,
        "Brokers that are down, reported by the controller, or by every broker if there is none",
        fenced_brokers,
    );
}
