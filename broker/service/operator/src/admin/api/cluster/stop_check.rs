//! Says what would fail if a broker or a rack stopped now.

use std::time::Duration;

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::{Broker, BrokerInternals},
    context::Context,
    health::{
        self, list_partitions,
        survival::{self, Survival},
    },
};
use replication::{
    NodeId, Shortfall,
    metadata::access::acl::Operation::{AlterConfigs, Describe},
};
use tokio::time::timeout;

const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct StopCheck {
    /// Empty if the broker can stop.
    pub risks: Vec<String>,
    /// Whether a risk remains even when all other brokers are up and in sync.
    pub is_permanent: bool,
    /// How many partitions the broker leads that have another replica.
    pub leaders: usize,
}

/// Checks all partitions, but names only those of topics that the caller may describe. Requires DESCRIBE on the cluster,
/// or the ALTER_CONFIGS that maintenance requires.
pub async fn check_stop(broker: &Broker, context: &Context, node: NodeId) -> Result<StopCheck, ErrorCode> {
    let access = AccessCheck::new(broker, context);
    if !access.is_allowed(Describe, CLUSTER) {
        access.require(AlterConfigs, CLUSTER)?;
    }

    // Stale metadata could lack a new topic, or another broker's maintenance.
    let confirmed = timeout(CONTROLLER_TIMEOUT, broker.node().confirmed_metadata()).await;
    let mut risks = Vec::new();
    let image = match confirmed {
        Ok(Ok(image)) => image,
        Ok(Err(_)) | Err(_) => {
            risks.push("the controller cannot be reached".to_owned());
            broker.node().metadata()
        }
    };
    let check = broker.node().check_stop(&image, node).await;

    if let Some(shortfall) = check.quorum {
        let cause = match shortfall {
            Shortfall::OthersUnavailable => "too few other voters are available",
            Shortfall::TooFewReplicas | Shortfall::MinInSync => "it has fewer than three voters",
        };
        risks.push(format!("the metadata quorum would lose its majority, because {cause}"));
    }

    for (shortfall, partitions) in &check.partitions {
        let cause = match shortfall {
            Shortfall::TooFewReplicas => "a majority of one or two replicas needs all of them",
            Shortfall::MinInSync => "min.insync.replicas needs all replicas",
            Shortfall::OthersUnavailable => "too few other replicas are available and in sync",
        };
        let partitions = list_partitions(partitions, |topic| access.may_describe_topic(topic));
        risks.push(format!("writes would fail because {cause}, for {partitions}"));
    }

    let shortfalls: Vec<Shortfall> = check.partitions.keys().copied().chain(check.quorum).collect();
    if shortfalls.contains(&Shortfall::OthersUnavailable) {
        for (other, absence) in &check.absent {
            risks.push(format!("broker {other} {absence}"));
        }
    }

    risks.extend(survival::restart_risks(broker, node));

    let is_permanent = shortfalls.iter().any(|shortfall| *shortfall != Shortfall::OthersUnavailable);
    Ok(StopCheck { risks, is_permanent, leaders: check.leaders })
}

/// Whether the cluster survives the loss of each broker and rack, and a restart. Requires DESCRIBE on the cluster.
pub async fn survival(broker: &Broker, context: &Context) -> Result<Vec<Survival>, ErrorCode> {
    let access = AccessCheck::new(broker, context);
    if !access.is_allowed(Describe, CLUSTER) {
        return Err(ErrorCode::ClusterAuthorizationFailed);
    }

    let (image, layout) = health::layout(broker).await.ok_or(ErrorCode::BrokerNotAvailable)?;
    Ok(survival::survival(broker, &image, &layout, |topic| access.may_describe_topic(topic)))
}
