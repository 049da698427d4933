//! Runs a redrive, which sends dead-lettered records back to their queue, inside the broker. Each step uses the
//! caller's permissions and quotas.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use alluvium_formats::records::json::{ConsumedRecord, ProducedRecord};
use alluvium_protocol::ErrorCode;

use super::dead_letter_topic;
pub use crate::queues::{
    dead_letters::redrive_group,
    redrive::{Selection, Sent, Totals, Transport, run},
};
use crate::{
    append::api::{WithinQuota, append_moved, validate_record, wait_for_quota},
    caller::Caller,
    configs::queue_policy::QueuePolicy,
    error::ServiceError,
    groups::api::{
        authorize_join,
        routed::{self, Commits},
    },
    lock,
    queues::{Queues, owner::owners},
    read::api::{Cursor, Positions, locate},
    tasks,
    topics::api::find,
};

/// Sends dead-lettered records back to their queue (a redrive). Progress is stored as the committed offsets of the
/// group `GROUP.redrive`, so the caller needs READ on that group. A node runs at most one redrive per queue at a time.
pub async fn redrive(caller: &Caller, group: String, selection: Selection) -> Result<Totals, ServiceError> {
    let has_exchange = QueuePolicy::of(&caller.broker, &caller.broker.node.metadata(), &group)
        .dead_letter_exchange()
        .is_some();
    authorize_join(caller, &if has_exchange { group.clone() } else { redrive_group(&group) })?;
    let (broker, caller) = (Arc::clone(&caller.broker), caller.clone());
    if !lock(&broker.state::<Queues>().redrives).insert(group.clone()) {
        let reason = "a redrive of this queue is already in progress";
        return Err(ServiceError::new(ErrorCode::DuplicateResource, reason));
    }
    // Spawn a task so that the redrive finishes even if the client disconnects. Stopping between sending records and
    // committing the progress would cause duplicates later.
    let task = tasks::spawn(async move {
        let totals = tasks::spawn(run_in_broker(caller, group.clone(), selection)).await;
        lock(&broker.state::<Queues>().redrives).remove(&group);
        totals
    });
    task.await.flatten().map_err(|_| ErrorCode::UnknownServerError)?
}

/// Returns the offsets that have been redriven from each partition of the queue's dead-letter topic.
pub async fn progress(caller: &Caller, group: &str) -> Result<Vec<(i32, Sent)>, ServiceError> {
    let Some(topic) = dead_letter_topic(caller, group) else { return Ok(Vec::new()) };
    let committed =
        routed::committed(caller, &redrive_group(group)).await?.remove(&topic).unwrap_or_default();
    Ok(committed.into_iter().map(|(index, (below, metadata))| (index, Sent::of(below, &metadata))).collect())
}

async fn run_in_broker(caller: Caller, group: String, selection: Selection) -> Result<Totals, ServiceError> {
    if let Some(redriven) = owners(&caller.broker).find_map(|it| it.redrive(&caller, &group, &selection)) {
        return redriven.await;
    }
    if selection.from.is_some() {
        return Err(ServiceError::invalid("'from' is only for a queue with a dead-letter exchange"));
    }
    let topics = super::routed::share_offsets(&caller, &group).await?.into_iter();
    let sources: BTreeSet<_> =
        topics.filter(|it| !it.partitions.is_empty()).map(|it| it.name.to_string()).collect();
    let name = if sources.is_empty() { None } else { dead_letter_topic(&caller, &group) };
    let name = name.ok_or_else(|| {
        ServiceError::new(
            ErrorCode::GroupIdNotFound,
            format!("there is no queue '{group:.200}' with dead letters"),
        )
    })?;
    let (topic, progress_group) = (find(&caller, &name, false).await?, redrive_group(&group));
    let committed = routed::committed(&caller, &progress_group).await?.remove(&name).unwrap_or_default();
    let ends = locate(&caller, &topic, None, "end").await?;
    let cursor = Cursor::new(topic, Positions::new());
    let within_quota = wait_for_quota(&caller).await;
    run(
        InBroker { caller, sources, progress_group, committed, cursor, within_quota },
        &group,
        &selection,
        ends,
    )
    .await
}

struct InBroker {
    caller: Caller,
    sources: BTreeSet<String>,
    progress_group: String,
    committed: Commits,
    cursor: Cursor,
    /// `commit` waits for the quota again after each read.
    within_quota: WithinQuota,
}

impl Transport for InBroker {
    type Error = ServiceError;

    fn invalid(&self, reason: String) -> ServiceError {
        ServiceError::invalid(reason)
    }

    fn accepts(&self, topic: &str) -> bool {
        self.sources.contains(topic)
            && !self.caller.broker.partitions.topic(topic).is_some_and(|it| it.config.cleanup_policy.compact)
    }

    async fn begin(&mut self, partition: i32) -> Result<Sent, ServiceError> {
        Ok(self
            .committed
            .get(&partition)
            .map(|(below, metadata)| Sent::of(*below, metadata))
            .unwrap_or_default())
    }

    async fn read(
        &mut self,
        partition: i32,
        offset: i64,
    ) -> Result<(Vec<ConsumedRecord>, i64), ServiceError> {
        self.cursor.positions = [(partition, offset)].into();
        Ok((self.cursor.next(&self.caller, 1000, Duration::ZERO).await?, self.cursor.positions[&partition]))
    }

    async fn append(&self, topic: &str, mut records: Vec<ProducedRecord>) -> Result<usize, ServiceError> {
        let (topic, now_ms) = (find(&self.caller, topic, false).await?, self.caller.broker.clock.now_ms());
        records.retain(|it| validate_record(&self.caller.broker, &topic, it, now_ms).is_ok());
        if topic.config.has_jobs {
            // An append keeps the first record with each ID, but only the last run of a job can be redriven.
            let last: HashMap<_, _> = records.iter().map(|it| it.key.clone()).zip(0..).collect();
            let mut positions = 0_usize..;
            records.retain(|it| positions.next() == last.get(&it.key).copied());
        }
        let appended = append_moved(&self.caller, self.within_quota, &topic, &records).await?;
        appended.results.into_iter().try_for_each(|(_, offset)| offset.map(drop))?;
        Ok(records.len() - appended.duplicates.len())
    }

    async fn commit(&self, partition: i32, progress: &Sent) -> Result<(), ServiceError> {
        let commits = [(partition, (progress.below, progress.metadata().into()))].into();
        routed::commit(&self.caller, &self.progress_group, None, &self.cursor.topic.info.name, commits)
            .await?;
        wait_for_quota(&self.caller).await;
        Ok(())
    }
}
