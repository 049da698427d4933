//! `alluvium cluster info`: lists the brokers with their state. For Apache Kafka, it shows what a Metadata response has.

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::{Client, bracketed, failure::Exit};
use alluvium_protocol::{
    Str,
    messages::{
        describe_cluster::{DescribeClusterBroker, DescribeClusterRequest},
        metadata::MetadataResponse,
    },
};
use serde_json::json;

use super::count_leaders;

const COLUMNS: [Column; 9] = [
    Column::right("BROKER", "broker"),
    Column::left("ADDRESS", "address"),
    Column::left("CONTROLLER", "controller"),
    Column::right("LEADERS", "leads").in_csv("leads"),
    Column::left("CLUSTER-ID", "cluster_id"),
    Column::left("RACK", "rack").wide(),
    Column::left("STATE", "state"),
    Column::left("VERSION", "version"),
    Column::right("FREE-BYTES", "free_bytes"),
];

pub(super) async fn run(context: &Context) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let metadata = client.metadata(None).await?;

    let request =
        DescribeClusterRequest { include_disks: true, include_versions: true, ..Default::default() };
    let mut brokers = match client.cluster_health_with(request).await? {
        Some(cluster) => cluster.brokers,
        None => brokers_of_metadata(&metadata),
    };
    brokers.sort_by_key(|broker| broker.broker_id);

    let mut report = Report::new("cluster info", &COLUMNS);
    for broker in brokers {
        report.row(json!({
            "broker": broker.broker_id,
            "address": (broker.port >= 0).then(|| format!("{}:{}", bracketed(&broker.host), broker.port)),
            "controller": broker.broker_id == metadata.controller_id,
            "leads": count_leaders(&metadata, broker.broker_id),
            "cluster_id": metadata.cluster_id.as_deref(),
            "rack": broker.rack.as_deref(),
            "state": &*broker.state,
            "version": (!broker.software_version.is_empty()).then_some(&*broker.software_version),
            "free_bytes": (broker.free_bytes >= 0).then_some(broker.free_bytes),
        }));
    }
    report.print(&context.terminal)
}

/// Describes the brokers of a Metadata response, which lists only those that are up.
fn brokers_of_metadata(metadata: &MetadataResponse) -> Vec<DescribeClusterBroker> {
    let brokers = metadata.brokers.iter().map(|broker| DescribeClusterBroker {
        free_bytes: -1,
        broker_id: broker.node_id,
        host: broker.host.clone(),
        port: broker.port,
        rack: broker.rack.clone(),
        is_fenced: false,
        state: Str::from_static("up"),
        ..Default::default()
    });
    brokers.collect()
}
