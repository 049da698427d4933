//! The checks before and after a cutover, in which clients move from the source to this cluster. They contact the
//! source, so they require ALTER on the cluster.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER, audit,
        trail::{self, Actor},
    },
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    groups::coordinator_of,
    rpc::{Call, routing::RouteTarget},
};
use replication::metadata::access::acl::Operation::Alter;
use tokio::time::timeout;

use crate::{
    Mirrors,
    calls::CopyOffsets,
    copying::{requests::unusable, stopped::StoppedCopies},
    readiness::{CheckReadiness, Goal, Obstacle, ObstacleKind, Readiness},
    view::{self, Mirror},
};

/// A source that is lost must not keep an operator waiting.
const LATE_WRITES_TIMEOUT: Duration = Duration::from_secs(30);

/// An offset that `recopy` replaces.
pub struct OffsetChange {
    pub topic: String,
    pub partition: i32,
    pub here: Option<i64>,
    pub source: i64,
}

/// All that keeps `goal` from being reached, by a reading of the source that began at most `max_age` ago. It changes nothing.
pub async fn obstacles(
    caller: &Caller,
    name: &str,
    goal: Goal,
    max_age: Duration,
) -> Result<Vec<Obstacle>, ServiceError> {
    authorized_mirror(caller, name).await?;
    Ok(check(caller, name, goal, max_age).await?.obstacles)
}

/// Replaces the offsets that a group has committed here with the source's, which the mirror then follows again.
pub async fn recopy(
    caller: &Caller,
    name: &str,
    group: &str,
    is_dry_run: bool,
) -> Result<Vec<OffsetChange>, ServiceError> {
    let broker = &caller.broker;
    authorized_mirror(caller, name).await?;
    let goal = Goal::Groups(vec![group.to_owned()]);
    let mut readiness = check(caller, name, goal.clone(), Duration::ZERO).await?;

    // The group is listed as held only if its offsets here differ from those that were copied.
    let Some(found) = readiness.held.pop() else {
        let hides_offsets = |obstacle: &&Obstacle| {
            matches!(obstacle.kind, ObstacleKind::Source | ObstacleKind::UncopiedGroup)
        };
        return match readiness.obstacles.iter().find(hides_offsets) {
            Some(obstacle) if obstacle.kind == ObstacleKind::Source => Err(unusable(obstacle.reason.clone())),
            Some(_) => Err(ServiceError::new(
                ErrorCode::OffsetNotAvailable,
                format!(
                    "the source's offsets of group '{group}' wait for records: see 'alluvium mirror status'"
                ),
            )),
            None => Ok(Vec::new()),
        };
    };
    let mut changes = Vec::new();
    for held in &found.held {
        if let Some(topic) = broker.partitions().topic_by_id(held.partition.topic_id) {
            let topic = topic.name().to_string();
            changes.push(OffsetChange {
                topic,
                partition: held.partition.index,
                here: held.here,
                source: held.source,
            });
        }
    }
    if is_dry_run {
        return Ok(changes);
    }

    audit::change_requested(&caller.context, "copy a group's offsets again", group);
    for offsets in found.copy.parts() {
        let call = CopyOffsets { offsets, replaces: true };
        call.send_with_retries(broker, coordinator_of(group)).await.map_err(|error| {
            if error.error != ErrorCode::NonEmptyGroup {
                return error;
            }
            ServiceError::new(error.error, format!("group '{group}' has consumers here: stop them first"))
        })?;
    }
    let what = format!("replaced the offsets of group '{group}' with those of mirror '{name}'");
    let change = trail::Change::new("mirror_group_recopied", CLUSTER, what);
    trail::record(broker, Actor::Client(&caller.context), change);

    // This brings the status up to date. If it fails, the supervisor's next round does.
    let _ = check(caller, name, goal, Duration::ZERO).await;
    Ok(changes)
}

/// Asks the source how many offsets each promoted or failed-over topic has beyond its copy. `None` if a partition
/// cannot be checked.
pub async fn late_writes(caller: &Caller, name: &str) -> Result<BTreeMap<String, Option<i64>>, ServiceError> {
    let mirror = authorized_mirror(caller, name).await?;
    let copies = StoppedCopies::of(&caller.broker, &mirror);
    if copies.topics.is_empty() {
        return Ok(BTreeMap::new());
    }

    let counted = Mirrors::source(&caller.broker)?.late_writes(mirror, copies);
    let counted = timeout(LATE_WRITES_TIMEOUT, counted).await;
    counted.unwrap_or_else(|_| Err("it did not respond in time".to_owned())).map_err(unusable)
}

async fn authorized_mirror(caller: &Caller, name: &str) -> Result<Arc<Mirror>, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Alter, CLUSTER)?;
    caller.confirm_metadata().await?;
    Ok(Arc::clone(view::current(&caller.broker).mirror(name)?))
}

async fn check(
    caller: &Caller,
    name: &str,
    goal: Goal,
    max_age: Duration,
) -> Result<Readiness, ServiceError> {
    let call = CheckReadiness { name: name.to_owned(), goal, max_age_ms: max_age.as_millis() as u64 };
    call.send_with_retries(&caller.broker, RouteTarget::Controller).await
}
