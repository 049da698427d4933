//! DescribeCluster (60), versions 0 to 2: lists the same brokers as Metadata does (KIP-700).
//!
//! Only the broker endpoint type is supported (KIP-919, v1). The controller type gets MISMATCHED_ENDPOINT_TYPE and
//! unknown types get UNSUPPORTED_ENDPOINT_TYPE; a differential test checks this against Kafka 4.3 (conformance
//! checklist item A11 has the two swapped). Brokers that are down are reported as fenced (KIP-1073, v2). On request,
//! Alluvium-specific fields report each broker's state and the cluster's health.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        describe_cluster::{
            DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse, HealthCheck,
        },
        metadata::OPERATIONS_NOT_ASKED,
    },
};
use alluvium_service::{
    access::AccessCheck,
    broker::{Broker, Context},
    health,
};

use super::metadata;

const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    let refused = match request.endpoint_type {
        BROKERS => None,
        CONTROLLERS => {
            Some((ErrorCode::MismatchedEndpointType, "this is a broker, not a controller".to_owned()))
        }
        other => Some((ErrorCode::UnsupportedEndpointType, format!("unsupported endpoint type {other}"))),
    };
    if let Some((error, message)) = refused {
        return DescribeClusterResponse {
            error_code: error.number(),
            error_message: Some(Str::from(message)),
            ..DescribeClusterResponse::default()
        };
    }
    let image = broker.node.metadata();
    let listed = metadata::brokers(broker, &image, context);
    let mut brokers: Vec<_> = listed.into_iter().map(|it| (it.node_id, it.host, it.port, it.rack)).collect();
    if request.include_fenced_brokers {
        let missing = image.brokers.values().filter(|it| brokers.iter().all(|(id, ..)| *id != it.id));
        let missing = missing.filter(|it| !broker.node.is_alive(it.id)).map(|it| {
            let (host, port) = broker.reached(it, context.listener).unwrap_or((Str::default(), -1));
            (it.id, host, port, it.rack.as_deref().map(Str::from))
        });
        brokers.extend(missing.collect::<Vec<_>>());
        brokers.sort_by_key(|(id, ..)| *id);
    }
    let brokers = brokers.into_iter().map(|(broker_id, host, port, rack)| DescribeClusterBroker {
        broker_id,
        host,
        port,
        rack,
        is_fenced: request.include_fenced_brokers && !broker.node.is_alive(broker_id),
        state: Str::from_static(if request.include_health {
            health::state(broker, &image, broker_id)
        } else {
            ""
        }),
    });
    let brokers = brokers.collect();
    let mut checks = Vec::new();
    if request.include_health {
        let (assessment, access) = (health::assess(broker).await, AccessCheck::new(broker, context));
        checks.extend(health::checks(&assessment, |topic| access.sees(topic)).into_iter().map(|check| {
            HealthCheck {
                name: Str::from_static(check.name),
                failures: i32::try_from(check.failures).unwrap_or(i32::MAX),
                first: check.first.into_iter().map(Str::from).collect(),
            }
        }));
    }
    DescribeClusterResponse {
        cluster_id: Str::from(image.cluster_id.as_str()),
        controller_id: broker.node.active_controller().unwrap_or(-1),
        brokers,
        health: checks,
        cluster_authorized_operations: if request.include_cluster_authorized_operations {
            metadata::CLUSTER_OPERATIONS
        } else {
            OPERATIONS_NOT_ASKED
        },
        ..DescribeClusterResponse::default()
    }
}
