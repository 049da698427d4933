//! DescribeCluster (60), versions 0 to 2: lists the same brokers as Metadata does (KIP-700).
//!
//! Only the broker endpoint type is supported (KIP-919, v1). The controller type gets MISMATCHED_ENDPOINT_TYPE and
//! unknown types get UNSUPPORTED_ENDPOINT_TYPE; a differential test checks this against Kafka 4.3.
//! Brokers that are down are reported as fenced (KIP-1073, v2). On request,
//! Alluvium-specific fields report each broker's state, version, HTTP URL and free disk space, the cluster's health,
//! the replica moves that wait, and whether a broker can stop.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        describe_cluster::{
            DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse, HealthCheck,
            StatedSetting, StopCheck, SurvivalCheck, WaitingMove,
        },
        metadata::OPERATIONS_NOT_ASKED,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::{
        cluster, configs, monitoring,
        topics::{self, ClusterQuery},
    },
};
use replication::NodeId;

const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    let rejection = match request.endpoint_type {
        BROKERS => None,
        CONTROLLERS => {
            Some((ErrorCode::MismatchedEndpointType, "this is a broker, not a controller".to_owned()))
        }
        other => Some((ErrorCode::UnsupportedEndpointType, format!("unsupported endpoint type {other}"))),
    };
    if let Some((error, message)) = rejection {
        return DescribeClusterResponse {
            error_code: error.number(),
            error_message: Some(Str::from(message)),
            ..DescribeClusterResponse::default()
        };
    }

    // This comes first, because it brings the node's metadata up to date.
    let stop_checks = match stop_checks(broker, context, NodeId(request.stopping_broker)).await {
        Ok(checks) => checks,
        Err(error) => {
            return DescribeClusterResponse {
                error_code: error.number(),
                ..DescribeClusterResponse::default()
            };
        }
    };
    let free_bytes =
        if request.include_disks { cluster::free_bytes(broker, context).await } else { Default::default() };
    let waiting_moves =
        if request.include_waiting_moves { waiting_moves(broker, context).await } else { Vec::new() };

    let query = ClusterQuery {
        include_fenced: request.include_fenced_brokers,
        include_health: request.include_health,
        include_operations: request.include_cluster_authorized_operations,
    };
    let cluster = topics::describe_cluster(broker, context, query).await;
    // These come after the checks, which wait for a planned change to end.
    let (mut survival, mut warnings) = (Vec::new(), Vec::new());
    if request.include_warnings {
        survival = cluster::survival(broker, context).await.unwrap_or_default();
        warnings = cluster::health_warnings(broker, context, &survival).await;
    }
    let urls =
        if request.include_http_urls { monitoring::http_urls(broker).await } else { Default::default() };
    let mut versions =
        if request.include_versions { monitoring::versions(broker).await } else { Default::default() };

    let brokers = cluster.brokers.into_iter().map(|node| {
        let node_id = node.address.node_id;
        DescribeClusterBroker {
            broker_id: node_id.0,
            http_url: urls.get(&node_id).map(|url| url.as_str().into()).unwrap_or_default(),
            software_version: versions.remove(&node_id).map(Str::from).unwrap_or_default(),
            free_bytes: free_bytes
                .get(&node_id)
                .map_or(-1, |bytes| i64::try_from(*bytes).unwrap_or(i64::MAX)),
            host: node.address.host,
            port: node.address.port,
            rack: node.address.rack,
            is_fenced: node.is_fenced,
            state: Str::from_static(node.state.unwrap_or_default()),
        }
    });
    let health = cluster.health.into_iter().map(|check| HealthCheck {
        name: Str::from_static(check.name),
        failures: i32::try_from(check.failures).unwrap_or(i32::MAX),
        first: check.first.into_iter().map(Str::from).collect(),
        warnings: warnings
            .iter()
            .filter(|warning| warning.check == check.name)
            .map(|warning| Str::from(warning.text.as_str()))
            .collect(),
    });

    DescribeClusterResponse {
        cluster_id: cluster.id,
        controller_id: cluster.controller.map_or(-1, |node| node.0),
        brokers: brokers.collect(),
        health: health.collect(),
        waiting_moves,
        stop_checks,
        survival: survival.into_iter().map(survival_check).collect(),
        differences: if request.include_differences { differences(broker, context) } else { Vec::new() },
        cluster_authorized_operations: cluster.authorized_operations.unwrap_or(OPERATIONS_NOT_ASKED),
        ..DescribeClusterResponse::default()
    }
}

fn survival_check(row: cluster::Survival) -> SurvivalCheck {
    SurvivalCheck {
        kind: Str::from_static(row.trouble.name()),
        name: row.name.into(),
        risks: row.risks.into_iter().map(Str::from).collect(),
    }
}

fn differences(broker: &Broker, context: &Context) -> Vec<StatedSetting> {
    let stated = configs::differences(broker, context).into_iter().map(|difference| StatedSetting {
        broker_id: difference.node.0,
        name: difference.name.into(),
        stated: difference.stated.into(),
    });
    stated.collect()
}

/// Empty for a negative `node`, which requests no check.
async fn stop_checks(broker: &Broker, context: &Context, node: NodeId) -> Result<Vec<StopCheck>, ErrorCode> {
    if node.0 < 0 {
        return Ok(Vec::new());
    }

    let check = cluster::check_stop(broker, context, node).await?;
    Ok(vec![StopCheck {
        risks: check.risks.into_iter().map(Str::from).collect(),
        is_permanent: check.is_permanent,
        leaders: i32::try_from(check.leaders).unwrap_or(i32::MAX),
    }])
}

async fn waiting_moves(broker: &Arc<Broker>, context: &Context) -> Vec<WaitingMove> {
    let moves = cluster::waiting_moves(broker, context).await.into_iter().map(|waiting| WaitingMove {
        topic: Str::from(waiting.topic),
        partition: waiting.partition,
        reason: Str::from(waiting.reason),
    });
    moves.collect()
}
