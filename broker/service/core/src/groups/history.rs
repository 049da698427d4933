//! Where groups were: their committed offsets at an earlier time, and before their last seek.
//!
//! ```text
//! coordinators ── each interval, and around a seek or a deletion ──> `recorder` ──> `log`: __offset_history ──> at a time
//!              └─ each offset carries its last seek (`consumer_groups::Carried`) ─────────────────────────────> before a seek
//! ```
//! No request waits for the recorder, and it drops what it cannot write. A seek can therefore be undone without the topic.

pub(super) mod log;
pub(super) mod recorder;

use std::{collections::BTreeMap, sync::Arc};

use alluvium_security::Principal;
use consumer_groups::{
    Coordinator,
    request::{CommittedOffset, OffsetsByTopic},
};
use replication::metadata::MetadataImage;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Groups, new_partitions};
use crate::{
    broker::{Broker, BrokerInternals},
    error::{HasErrorCode, ServiceError},
    rpc::{self, Call, CallId},
};

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<FindLastSeek>(broker);
    log::register(broker);
    recorder::register(broker);
}

/// A group's offsets at one time. This is stored, so its fields may not change.
#[derive(Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(super) time_ms: i64,
    pub(super) topics: Vec<TopicOffsets>,
}

#[derive(Hash, Serialize, Deserialize)]
pub(super) struct TopicOffsets {
    pub(super) id: Uuid,
    /// A partition from this index on that has no offset was at its start: it did not exist yet, or the group reads new
    /// partitions from their start.
    pub(super) new_from: i32,
    /// By partition. A negative offset is none.
    pub(super) offsets: BTreeMap<i32, i64>,
}

impl Snapshot {
    /// Leaves out deleted topics, and the offsets for which `select` returns `None`.
    fn of(
        broker: &Broker,
        image: &MetadataImage,
        group: &str,
        offsets: &OffsetsByTopic,
        select: &dyn Fn(&CommittedOffset) -> Option<i64>,
    ) -> Self {
        let mut topics = Vec::new();
        for (name, partitions) in offsets {
            let Some(topic) = image.topics.get(&**name) else { continue };

            let mut offsets = BTreeMap::new();
            for (index, committed) in partitions {
                if committed.is_of(topic.id)
                    && let Some(offset) = select(committed)
                {
                    offsets.insert(*index, offset);
                }
            }

            if !offsets.is_empty() {
                let added = new_partitions::read_from_start(broker, image, group, topic, partitions);
                topics.push(TopicOffsets { id: topic.id, new_from: added.start, offsets });
            }
        }
        Self { time_ms: broker.clock.now_ms(), topics }
    }

    fn current(broker: &Broker, image: &MetadataImage, group: &str, offsets: &OffsetsByTopic) -> Self {
        Self::of(broker, image, group, offsets, &|committed| Some(committed.offset))
    }
}

/// Asks a coordinator for the offsets that a group's last seek moved, as they were before it.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct FindLastSeek {
    pub(crate) group: String,
}

impl Call for FindLastSeek {
    type Response = Option<Snapshot>;
    const ID: CallId = CallId::Plain(120);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Option<Snapshot>, ServiceError> {
        let groups = broker.state::<Groups>();
        let found = async {
            // A deposed coordinator would return an earlier seek.
            groups.coordinators.of(broker, &self.group)?.confirm().await?;
            groups
                .execute(broker, &self.group, |coordinator, now_ms, _| {
                    Ok(before_last_seek(broker, coordinator, &self.group, now_ms))
                })
                .await
        };
        found.await.map_err(|error: consumer_groups::GroupError| error.code().into())
    }
}

fn before_last_seek(
    broker: &Broker,
    coordinator: &Coordinator,
    group: &str,
    now_ms: i64,
) -> Option<Snapshot> {
    let time_ms = coordinator.last_seek_ms(group, now_ms)?;
    let earlier = |committed: &CommittedOffset| {
        let seek = committed.carried.seek?;
        (seek.time_ms == time_ms).then_some(seek.from)
    };

    let snapshot =
        Snapshot::of(broker, &broker.node.metadata(), group, coordinator.offsets_of(group)?, &earlier);
    Some(Snapshot { time_ms, ..snapshot })
}
