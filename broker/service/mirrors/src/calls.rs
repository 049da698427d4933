//! The mirrors' calls to other nodes.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    group_commit::GroupCommit,
    rpc::{self, Call, CallId},
};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{
    Mirrors,
    changes::{self, Change},
    copying::requests::CompareRequest,
    groups::{self, GroupOffsets, HeldOffset},
    local_log::LocalLog,
    progress::{self, PartitionProgress},
    readiness::CheckReadiness,
    report::{Comparison, MirrorStatus},
    status, stopping,
    stored::{self, Divergence, StoredPartition},
    view,
};

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<ChangeMirror>(broker);
    rpc::register::<DescribeMirrors>(broker);
    rpc::register::<PullProgress>(broker);
    rpc::register::<StopPartitions>(broker);
    rpc::register::<CheckReadiness>(broker);
    rpc::register::<CopyOffsets>(broker);
    rpc::register::<ReadOwnBatch>(broker);
    rpc::register::<NoteLoss>(broker);
    rpc::register::<CompareMirror>(broker);
    rpc::register::<super::copied::DescribeDefinitions>(broker);
    rpc::register::<super::start::StoreStarts>(broker);
    broker.set_state(GroupCommit::<Noted>::default());
    broker.add_task("losses of mirrors", |broker| {
        GroupCommit::run(broker, |broker, losses| Box::pin(store_losses(broker, losses)))
    });
}

/// To the controller.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ChangeMirror {
    pub(super) name: String,
    pub(super) change: Change,
}

impl Call for ChangeMirror {
    type Response = Vec<String>;
    const ID: CallId = CallId::Plain(80);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Vec<String>, ServiceError> {
        changes::apply(broker, self.name, self.change).await
    }
}

/// To the controller.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct DescribeMirrors {
    pub(super) name: Option<String>,
}

impl Call for DescribeMirrors {
    type Response = Vec<MirrorStatus>;
    const ID: CallId = CallId::Plain(81);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Vec<MirrorStatus>, ServiceError> {
        if !broker.node().handles_metadata_changes() {
            return Err(ErrorCode::NotController.into());
        }
        let view = view::current(broker);
        let wanted =
            view.mirrors.values().filter(|mirror| self.name.as_ref().is_none_or(|name| *name == mirror.name));
        let statuses: Vec<_> = wanted.map(|mirror| status::of(broker, mirror)).collect();
        Ok(join_all(statuses).await)
    }
}

/// Asks a node how far the copies of the partitions that it leads have got.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PullProgress {
    pub(super) mirror: String,
    /// The source's log start offsets. Retention here may delete the records below them.
    pub(super) starts: Vec<(PartitionId, i64)>,
}

impl Call for PullProgress {
    type Response = Vec<(PartitionId, PartitionProgress)>;
    const ID: CallId = CallId::Plain(82);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(2));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        for (PartitionId { topic_id: topic, index }, start) in self.starts {
            if let Some(partition) = broker.node().partition(topic, index) {
                partition.mirroring().note_source_start(start);
            }
        }

        let mut all = Vec::new();
        for topic in view::current(broker).mirror(&self.mirror)?.topics.values() {
            for (index, progress) in progress::local(broker, topic) {
                all.push((PartitionId::new(topic.id(), index), progress));
            }
        }
        Ok(all)
    }
}

/// Asks the leader of these partitions to end their copying, so that clients can write. Returns those that are ready,
/// each with the end offset of its copy.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StopPartitions {
    pub(super) partitions: Vec<PartitionId>,
}

impl Call for StopPartitions {
    type Response = Vec<(PartitionId, i64)>;
    const ID: CallId = CallId::Plain(83);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        stopping::stop(broker, self.partitions).await
    }
}

/// Commits a group's offsets from the source at its coordinator here. Returns the partitions in which the group keeps
/// another offset.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CopyOffsets {
    pub(super) offsets: GroupOffsets,
    /// Whether they also replace the offsets that the group has committed here.
    pub(super) replaces: bool,
}

impl Call for CopyOffsets {
    type Response = Vec<HeldOffset>;
    const ID: CallId = CallId::Plain(174);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(10));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Vec<HeldOffset>, ServiceError> {
        groups::commit(broker, self.offsets, self.replaces).await
    }
}

/// Reads the batch at an offset from the leader of a partition that is no longer mirrored. `None` if the log does not
/// contain the offset.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ReadOwnBatch {
    pub(super) partition: PartitionId,
    pub(super) offset: i64,
}

impl Call for ReadOwnBatch {
    type Response = Option<Bytes>;
    const ID: CallId = CallId::Plain(175);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Option<Bytes>, ServiceError> {
        let topic =
            broker.partitions().topic_by_id(self.partition.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        let log = LocalLog(broker.partitions().replica(&topic, self.partition.index)?);
        let offsets = log.0.offsets()?;
        if !(offsets.log_start..offsets.high_watermark).contains(&self.offset) {
            return Ok(None);
        }
        log.read(self.offset, 1).await.map(Some)
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Loss {
    /// The source has deleted these offsets.
    Missed {
        from: i64,
        until: i64,
    },
    Diverged(Divergence),
}

/// A leader tells the controller what it cannot copy.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct NoteLoss {
    pub(super) partition: PartitionId,
    pub(super) loss: Loss,
}

/// A loss that waits for its commit, and where its result goes.
type Noted = (NoteLoss, tokio::sync::oneshot::Sender<Result<(), ServiceError>>);

impl Call for NoteLoss {
    type Response = ();
    const ID: CallId = CallId::Plain(85);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let (sender, stored) = tokio::sync::oneshot::channel();
        broker.state::<GroupCommit<Noted>>().submit((self, sender));
        stored.await.map_err(|_| ErrorCode::NotController)?
    }
}

/// A cause often hits all partitions at once, so their losses share a commit.
async fn store_losses(broker: Arc<Broker>, noted: Vec<Noted>) {
    let (losses, senders): (Vec<_>, Vec<_>) = noted.into_iter().unzip();
    let result = changes::commit(
        &broker,
        Box::new(move |image, _, edits| {
            let mut changed = std::collections::BTreeMap::new();
            for NoteLoss { partition: PartitionId { topic_id: topic, index }, loss } in losses {
                let key = format!("{}{index}", stored::partitions_key(topic));
                let entry: &mut StoredPartition =
                    changed.entry(key).or_insert_with_key(|key| stored::decode(image.mirrors.get(key)));
                match loss {
                    Loss::Missed { from, until } => {
                        // A repeated call must not count the same offsets again.
                        entry.missed += (until - from.max(entry.missed_until)).max(0);
                        entry.missed_until = entry.missed_until.max(until);
                    }
                    Loss::Diverged(divergence) => {
                        _ = entry.divergence.get_or_insert_with(|| divergence.reason())
                    }
                }
            }
            edits.stored.extend(changed.into_iter().map(|(key, value)| stored::entry(key, &value)));
            Ok(())
        }),
    );
    let result = result.await;
    // A caller may have given up.
    for sender in senders {
        let _ = sender.send(result.clone());
    }
}

/// Asks the partition's leader to compare its records with the source's for a few seconds.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CompareMirror {
    pub(super) mirror: String,
    pub(super) topic: String,
    pub(super) partition: i32,
    /// The offset at which the comparison continues, and its end. `None` in the first call.
    pub(super) rest: Option<(i64, i64)>,
}

impl Call for CompareMirror {
    type Response = Comparison;
    const ID: CallId = CallId::Plain(86);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Comparison, ServiceError> {
        let mirror = Arc::clone(view::current(broker).mirror(&self.mirror)?);
        let ids = mirror.source_of(&self.topic)?;
        let topic = broker.partitions().topic_by_id(ids.id).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        let log = LocalLog(broker.partitions().replica(&topic, self.partition)?);
        let offsets = log.0.offsets()?;
        // What follows the copy in a stopped topic was written here.
        let copy_end = mirror
            .stopped
            .get(&self.topic)
            .map(|stopped| stopped.ends.get(self.partition as usize).copied().unwrap_or(0));
        let request = CompareRequest {
            topic: Arc::clone(topic.name()),
            source_id: ids.source_id,
            partition: self.partition,
            range: offsets.log_start..copy_end.unwrap_or(offsets.high_watermark),
            rest: self.rest,
            is_compacted: topic.config.cleanup_policy.compact,
            log,
            mirror,
        };
        Mirrors::source(broker)?.compare(request).await
    }
}
