//! Sends calls.

use std::{fmt::Display, sync::Arc};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use consumer_groups::assigned::PartitionId;
use futures_util::future::BoxFuture;
use tokio::time::timeout;

use super::{
    erased::{AnyCall, AnyResult, Descriptor},
    routing::{REQUEST_TIMEOUT, RetryBackoff, RouteTarget},
    wire,
};
use crate::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    tasks,
};

pub(super) fn send_with_retries<'a>(
    broker: &'a Arc<Broker>,
    target: RouteTarget<'a>,
    call: Box<dyn AnyCall>,
) -> BoxFuture<'a, AnyResult> {
    Box::pin(async move {
        RetryBackoff::new().retry(|| send(broker, target, call.duplicate(), Principal::anonymous())).await
    })
}

pub(super) fn send<'a>(
    broker: &'a Arc<Broker>,
    target: RouteTarget<'a>,
    call: Box<dyn AnyCall>,
    user: Principal,
) -> BoxFuture<'a, AnyResult> {
    let limit = call.descriptor().timeout;
    let attempt = Box::pin(attempt(broker, target, call, user));
    match limit {
        Some(limit) => {
            Box::pin(async move { timeout(limit, attempt).await.map_err(|_| ErrorCode::RequestTimedOut)? })
        }
        None => attempt,
    }
}

async fn attempt(
    broker: &Arc<Broker>,
    target: RouteTarget<'_>,
    call: Box<dyn AnyCall>,
    user: Principal,
) -> AnyResult {
    let descriptor = call.descriptor();
    debug_assert!(super::inbound::accepts(broker, descriptor.id), "{:?} is not registered", descriptor.id);

    let node = match target {
        RouteTarget::Controller if broker.node.handles_metadata_changes() => broker.node_id,
        RouteTarget::Controller => {
            let response =
                broker.node.forward_to_controller(wire::encode_call(&*call, &user), REQUEST_TIMEOUT);
            return decode_response(descriptor, &response.await?, "the controller");
        }
        _ => target.node(broker).await?,
    };
    if node == broker.node_id {
        return run_locally(broker, call, user).await;
    }

    let response =
        broker.node.forward_to_node(node, wire::encode_call(&*call, &user), REQUEST_TIMEOUT).await?;
    decode_response(descriptor, &response, format_args!("node {node}"))
}

fn decode_response(call: &Descriptor, response: &[u8], responder: impl Display) -> AnyResult {
    // A node sends an empty response to a call that it does not know, among other failures.
    if response.is_empty() {
        let reason = format!("{responder} runs an older version");
        return Err(ServiceError::new(ErrorCode::UnsupportedVersion, reason));
    }
    wire::decode_result(call, response)
}

/// Fails with the same errors as a call to another node.
async fn run_locally(broker: &Arc<Broker>, call: Box<dyn AnyCall>, user: Principal) -> AnyResult {
    let replica = call.affinity(broker).and_then(|PartitionId { topic_id: topic, index }| {
        broker.partitions.replica(&*broker.partitions.topic_by_id(topic)?, index).ok()
    });
    let worker = replica.as_ref().map_or_else(|| broker.worker(), |replica| replica.runtime());

    let result = tasks::run_on(worker, call.run(Arc::clone(broker), user)).await;
    result
        .ok_or(ErrorCode::NetworkException)?
        .map_err(|failure| ServiceError::new(failure.error, failure.reason))
}
