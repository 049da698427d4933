//! What would be lost if nodes restarted with their edited configuration files.
//!
//! Each node *states* the values that its files give to the cluster's settings. The metadata keeps these statements, and
//! derives the cluster's values from them. A dynamic value overrides a stated one.

use std::sync::Arc;

use alluvium_config::find_dynamic;
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::{Broker, BrokerInternals},
    caller::Caller,
    error::ServiceError,
    launch::Program,
    rpc::{Call, CallId, routing::RouteTarget},
    tasks::blocking::run_cancellable,
};
use replication::{
    NodeId,
    metadata::{Configs, access::acl::Operation::Alter},
};
use serde::{Deserialize, Serialize};

use super::{cluster, loss::Loss, settings::Edits, topics};

/// Requires ALTER on the cluster, because each node runs its installed binary.
pub(super) async fn restart(caller: &Caller, nodes: &[NodeId]) -> Result<Vec<Loss>, ServiceError> {
    let Caller { broker, context } = caller;
    AccessCheck::new(broker, context).require(Alter, CLUSTER)?;

    let image = broker.node().metadata();
    let all: Vec<NodeId> = image.brokers.keys().copied().collect();
    let mut stated = (*image.stated).clone();
    for &node in all.iter().filter(|node| nodes.contains(node)) {
        stated.state(node, &NextStatement.send(broker, RouteTarget::Node(node)).await?, &all);
    }
    let Some((before, after)) = image.stated.values.as_ref().zip(stated.values.as_ref()) else {
        return Ok(Vec::new());
    };

    let dynamic = image.broker_configs(None);
    let mut edits = Edits::new();
    for name in before.keys().chain(after.keys()).filter(|name| before.get(*name) != after.get(*name)) {
        if !dynamic.contains_key(name)
            && let Some(setting) = find_dynamic(name)
        {
            edits.insert(
                name.clone(),
                Some(after.get(name).map_or(setting.default, String::as_str).to_owned()),
            );
        }
    }
    if edits.is_empty() {
        return Ok(Vec::new());
    }

    let next = broker.live_config().own.with_stated(&stated).and_then(|config| config.with_dynamic(dynamic));
    let next = next.map_err(|error| ServiceError::invalid(error.to_string()))?;
    let mut losses = topics::change_defaults(caller, None, &edits).await?;
    losses.extend(cluster::change_settings(caller, &next));
    Ok(losses)
}

/// Asks a node what it would state after a restart.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct NextStatement;

impl Call for NextStatement {
    type Response = Configs;
    const ID: CallId = CallId::Plain(213);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Configs, ServiceError> {
        let Some(program) = Program::restartable() else { return Ok(broker.live_config().statement.clone()) };
        let statement = run_cancellable(|| program.statement()).await.ok_or(ErrorCode::BrokerNotAvailable)?;
        statement.map_err(|reason| ServiceError::invalid(format!("broker {}: {reason}", broker.node_id)))
    }
}
