//! The operations of tiered storage. Without topic names, they cover all topics.
//!
//! A *clone* is a cluster that only reads another cluster's archive. A cluster is *superseded* once a restored one has
//! taken its archive over.

use std::{sync::Arc, time::Duration};

use alluvium_config::topic_names::CONSUMER_OFFSETS;
use alluvium_protocol::ErrorCode;
pub use alluvium_service_core::groups::restore::lower_offsets;
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER, audit,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    caller::Caller,
    error::ServiceError,
    partitions::Topic,
    rpc::{Call, routing::RouteTarget},
};
use replication::metadata::access::acl::{
    Operation::{Alter, Describe},
    ResourceType,
};
use tokio::time::timeout;
use uuid::Uuid;

use super::{bucket_url, checkpoints, detach::Detach, dispatch, is_in_bucket, is_uploaded};
pub use super::{
    dispatch::{Item, Progress},
    location::{Removal, pause, remove, resume},
    shutdown::FinalFlush,
    status::{PartitionStatus, Status, Storage},
    work::{Outcome, Task},
};

/// Without a controller, the leaders can still work, so an operation goes on with this node's metadata after this time.
const CONTROLLER_WAIT: Duration = Duration::from_secs(2);

/// Whether the cluster has a bucket, and the caller may see its status.
pub fn has_status(Caller { broker, context }: &Caller) -> bool {
    bucket_url(broker).is_some() && AccessCheck::new(broker, context).is_allowed(Describe, CLUSTER)
}

/// Requires DESCRIBE on the cluster, and omits the topics that the caller may not describe.
pub async fn status(caller: &Caller, names: &[String]) -> Result<Status, ServiceError> {
    let Caller { broker, context } = caller;
    let access = AccessCheck::new(broker, context);
    access.require(Describe, CLUSTER)?;
    for name in names {
        access.require(Describe, (ResourceType::Topic, name))?;
    }
    if bucket_url(broker).is_none() {
        return Ok(Status::default());
    }

    let mut topics = select(broker, names).await?;
    topics.retain(|topic| access.may_describe_topic(topic.name()));
    Ok(super::status::gather(broker, &topics).await)
}

/// Starts a task, or continues the one with this ID, and waits a few seconds for it. Requires ALTER on the cluster.
pub async fn run(caller: &Caller, id: Uuid, task: Task, names: &[String]) -> Result<Progress, ServiceError> {
    let Caller { broker, context } = caller;
    AccessCheck::new(broker, context).require(Alter, CLUSTER)?;
    if bucket_url(broker).is_none() {
        let reason = "this cluster has no bucket: set remote.log.storage.url on every node";
        return Err(ServiceError::new(ErrorCode::InvalidConfig, reason));
    }

    let topics = select(broker, names).await?;
    require_archive(broker, task)?;

    let applies = if task == Task::Flush { is_uploaded } else { is_in_bucket };
    let (mut topics, skipped): (Vec<_>, Vec<_>) = topics.into_iter().partition(|topic| applies(topic));
    if !names.is_empty()
        && let Some(topic) = skipped.first()
    {
        let reason = format!(
            "topic '{}' is not uploaded: see its remote.storage.enable and remote.log.copy.disable",
            topic.name()
        );
        return Err(ServiceError::new(ErrorCode::InvalidConfig, reason));
    }

    if task == Task::Flush && topics.iter().all(|topic| **topic.name() != *CONSUMER_OFFSETS) {
        topics.extend(broker.partitions().topic(CONSUMER_OFFSETS).filter(|topic| is_uploaded(topic)));
    }
    if task == (Task::Reset { is_preview: false }) {
        let subject = if names.is_empty() { "all topics".to_owned() } else { names.join(",") };
        audit::change_requested(context, "discard conflicting objects in the bucket", subject);
    }
    let skipped =
        skipped.iter().filter(|topic| !topic.is_internal()).map(|topic| topic.name().to_string()).collect();

    let mut items = dispatch::run(broker, &context.principal, id, task, &topics).await;
    // A checkpoint of the groups' offsets must not be ahead of any topic in the bucket, so it needs a flush of all.
    if task == Task::Flush && names.is_empty() {
        checkpoints::finish_flush(broker, &context.principal, id, &mut items).await;
    }
    Ok(Progress { skipped, items })
}

/// A cluster's IDs before and after `detach`.
pub struct Detachment {
    pub former_cluster_id: String,
    /// `None` in the preview of a cluster that still has the former one.
    pub cluster_id: Option<String>,
}

/// Lets a cluster that a restored one has superseded continue as a clone, under a new ID. Does nothing if it has done so.
/// Requires ALTER on the cluster.
pub async fn detach(caller: &Caller, is_preview: bool) -> Result<Detachment, ServiceError> {
    let Caller { broker, context } = caller;
    AccessCheck::new(broker, context).require(Alter, CLUSTER)?;
    caller.confirm_metadata().await?;

    let is_superseded = broker.node().tier().is_superseded();
    if is_superseded && !is_preview {
        let former_id = broker.node().metadata().cluster_id.clone();
        Detach.send_with_retries(broker, RouteTarget::Controller).await?;

        let what = format!("detached cluster {former_id} from its archive, under a new ID");
        trail::record(broker, Actor::Client(context), Change::new("cluster_detached", CLUSTER, what));
    }

    let image = broker.node().metadata();
    match &image.archive {
        Some(archive) if is_superseded || image.is_detached() => Ok(Detachment {
            former_cluster_id: archive.owner.clone(),
            cluster_id: image.is_detached().then(|| image.cluster_id.clone()),
        }),
        _ => Err(ServiceError::invalid(
            "no restored cluster is known to have taken this cluster's archive over",
        )),
    }
}

pub(super) fn require_archive(broker: &Broker, task: Task) -> Result<(), ServiceError> {
    let image = broker.node().metadata();
    if image.archive.is_none() {
        return Err(ServiceError::new(ErrorCode::LeaderNotAvailable, super::status::NO_ARCHIVE));
    }
    if !image.owns_archive() && !matches!(task, Task::Verify { .. }) {
        return Err(ServiceError::invalid("this cluster is a clone, which only reads the bucket"));
    }
    Ok(())
}

/// The topics, sorted by name.
async fn select(broker: &Broker, names: &[String]) -> Result<Vec<Arc<Topic>>, ServiceError> {
    let _ = timeout(CONTROLLER_WAIT, broker.node().confirmed_metadata()).await;
    let mut topics = if names.is_empty() { broker.partitions().topics() } else { Vec::new() };
    for name in names {
        topics.push(broker.partitions().topic(name).ok_or_else(|| {
            ServiceError::new(ErrorCode::UnknownTopicOrPartition, format!("there is no topic '{name:.249}'"))
        })?);
    }

    topics.sort_unstable_by(|one, next| one.name().cmp(next.name()));
    topics.dedup_by_key(|topic| topic.id());
    Ok(topics)
}
