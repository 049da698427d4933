//! Sends a flush, verification or reset to the controller, and then to the leaders.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::Topic,
    rpc::{Call, routing::RouteTarget},
};
use futures_util::future::join_all;
use replication::NodeId;
use uuid::Uuid;

use super::{
    runs::RunTierTask,
    status::NO_LEADER,
    work::{Outcome, Subject, Task},
};

pub struct Progress {
    pub items: Vec<Item>,
    /// The topics that are not uploaded.
    pub skipped: Vec<String>,
}

pub struct Item {
    /// `None` for the metadata.
    pub partition: Option<(Arc<str>, i32)>,
    /// `Ok(None)` until the work has ended.
    pub result: Result<Option<Outcome>, ServiceError>,
}

/// Returns an item for the metadata, unless the task is a verification, and then one for each partition.
pub(super) async fn run(
    broker: &Arc<Broker>,
    user: &Principal,
    id: Uuid,
    task: Task,
    topics: &[Arc<Topic>],
) -> Vec<Item> {
    let mut items = Vec::new();
    if !matches!(task, Task::Verify { .. }) {
        let call = RunTierTask { id, task, subjects: vec![Subject::Metadata] };
        let result = match broker.node().active_controller() {
            Some(node) => send(broker, user, node, call).await.swap_remove(0),
            None => Err(ServiceError::new(ErrorCode::NotController, "there is no active controller")),
        };
        // Resetting the metadata rewrites the marker, the object that identifies the archive. Partitions need that
        // first.
        let must_wait = task == Task::Reset { is_preview: false } && !matches!(result, Ok(Some(_)));
        items.push(Item { partition: None, result });
        if must_wait {
            return items;
        }
    }

    // Each leader's subjects, with their positions in `items`.
    let mut by_leader: BTreeMap<NodeId, Vec<(usize, Subject)>> = BTreeMap::new();
    for topic in topics {
        for index in 0..topic.partition_count() as i32 {
            if let Ok(node) = RouteTarget::Leader(&topic.info, index).node(broker).await {
                by_leader.entry(node).or_default().push((items.len(), Subject::Partition(topic.id(), index)));
            }
            // The leader's response replaces this.
            let result = Err(ServiceError::new(ErrorCode::LeaderNotAvailable, NO_LEADER));
            items.push(Item { partition: Some((Arc::clone(topic.name()), index)), result });
        }
    }

    let calls: Vec<_> = by_leader
        .iter()
        .map(|(node, led)| {
            let subjects = led.iter().map(|(_, subject)| *subject).collect();
            send(broker, user, *node, RunTierTask { id, task, subjects })
        })
        .collect();

    let results = join_all(calls).await;
    for ((position, _), result) in by_leader.into_values().flatten().zip(results.into_iter().flatten()) {
        items[position].result = result;
    }
    items
}

/// Returns one result for each subject.
async fn send(
    broker: &Arc<Broker>,
    user: &Principal,
    node: NodeId,
    call: RunTierTask,
) -> Vec<Result<Option<Outcome>, ServiceError>> {
    let count = call.subjects.len();
    let decode = |(code, reason): (i16, String)| {
        ServiceError::new(ErrorCode::from_number(code).unwrap_or(ErrorCode::UnknownServerError), reason)
    };

    let error = match call.send_as(broker, RouteTarget::Node(node), user).await {
        Ok(results) if results.len() == count => {
            return results.into_iter().map(|result| result.transpose().map_err(decode)).collect();
        }
        Ok(_) => ServiceError::new(ErrorCode::UnknownServerError, "its response is incomplete"),
        Err(error) => error,
    };
    vec![Err(error.of(format!("node {node}"))); count]
}
