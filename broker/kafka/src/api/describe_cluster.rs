//! DescribeCluster (60), versions 0 to 2: the brokers, as Metadata names them (KIP-700).
//!
//! Endpoint types (KIP-919, v1): this is a broker, so only type 1 is answered; controllers (2) get error 114 and unknown types 115, as
//! from Kafka 4.3, with which a differential test compares it (A11 of the checklist has the two swapped). Fenced brokers (KIP-1073, v2)
//! are those that are down. On request the response also has each broker's state and the cluster's health, in fields of Alluvium's own.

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
    access::Asker,
    broker::{Broker, Context},
    health,
};

use super::metadata;

const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;

/// Answers a request.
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
        other => Some((ErrorCode::UnsupportedEndpointType, format!("there is no endpoint type {other}"))),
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
        let (assessment, asker) = (health::assess(broker).await, Asker::new(broker, context));
        checks.extend(health::checks(&assessment, |topic| asker.sees(topic)).into_iter().map(|check| {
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
