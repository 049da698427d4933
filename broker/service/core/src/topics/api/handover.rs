//! Lets a Metadata response wait for the elections that are under way.
//!
//! During a leader transfer, the old leader has stepped down some milliseconds before its successor is known. Tools such
//! as KEDA take a partition without a leader for a failure.

use std::{sync::Mutex, time::Duration};

use replication::NodeId;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::{Metadata, PartitionMetadata};
use crate::{
    broker::{Broker, BrokerInternals},
    lock,
};

const MAX_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long no response waits after one has waited in vain. A wait delays the later responses on its connection, so a
/// partition that stays offline must not cause one for each request.
const PAUSE: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct LeaderWaits {
    last_timeout: Mutex<Option<Instant>>,
}

/// Fills in the leaders that are elected within a short time.
pub async fn await_new_leaders(broker: &Broker, metadata: &mut Metadata) {
    let waits = broker.state::<LeaderWaits>();
    let is_paused = lock(&waits.last_timeout).is_some_and(|at| at.elapsed() < PAUSE);
    if is_paused {
        return;
    }

    let fill_in = async {
        for topic in &mut metadata.topics {
            for partition in &mut topic.partitions {
                if partition.leader.is_none() {
                    await_leader(broker, topic.id, partition).await;
                }
            }
        }
    };
    if timeout(MAX_WAIT, fill_in).await.is_err() {
        *lock(&waits.last_timeout) = Some(Instant::now());
    }
}

async fn await_leader(broker: &Broker, topic_id: Uuid, partition: &mut PartitionMetadata) {
    while can_elect(broker, &partition.replicas) {
        let image = broker.node.metadata();
        let Some(topic) = image.topics_by_id.get(&topic_id) else { return };
        let Some(replicas) = topic.partitions.get(partition.index as usize) else { return };

        *partition = PartitionMetadata::of(broker, topic, partition.index, replicas);
        if partition.leader.is_some() {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether there are several replicas, and a majority of them is alive.
fn can_elect(broker: &Broker, replicas: &[NodeId]) -> bool {
    let alive = replicas.iter().filter(|node| broker.node.is_alive(**node)).count();
    replicas.len() > 1 && alive > replicas.len() / 2
}
