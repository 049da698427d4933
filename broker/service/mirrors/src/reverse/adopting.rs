//! The controller's loop that finishes the reversal of a mirror after a failover. It needs no source.
//!
//! An `Adoption` describes a *held* topic, which rejects writes. The loop truncates it where its logs fork from the
//! source's, sets its groups' offsets back (`hand_over`), and makes it an ordinary copy. Raft cannot truncate committed
//! records, so the kept ones go through a *spare* topic into a new topic of the same name.
//!
//! ```text
//!  nothing to truncate    hand the groups over ─────────────────────────────────────────────────────> finish
//!  otherwise              copy to the spare topic ──> replace the topic ──> copy from the spare topic ──> finish
//! ```

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::queue_topic::NOT_COMPACTED,
    coordinators,
    error::ServiceError,
    lock,
    rpc::{Call, routing::RouteTarget},
    topics::creation,
};
use consumer_groups::assigned::PartitionId;
use futures_util::{StreamExt, TryStreamExt, future::join_all, stream};
use log_store::config::{
    MIRROR_NAME, MIRROR_SETTINGS, MIRROR_SINCE, MIRROR_SOURCE_ID, MIRROR_STATE, MirrorState,
};
use replication::metadata::{MetadataError, MetadataImage, NewTopic, TopicInfo, mirrors::MirrorEdits};
use tokio::time::timeout;

use super::{
    Adoption, Reversals, is_held,
    logs::{self, Copied, CopyLog},
    origin, readers, rejected,
};
use crate::{
    changes,
    stored::{self, StoredTopic},
    view::{self, View},
};

const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(20);
const SPARE_PREFIX: &str = "__reverse.";
const CONCURRENT_TOPICS: usize = 8;
const CONCURRENT_PARTITIONS: usize = 4;
/// Topics are replaced together only up to this size, so the disks need room for little more than the largest one.
const SHARED_BYTES: u64 = 256 << 20;

pub(super) async fn run(broker: Weak<Broker>) {
    let Some(requested) = broker.upgrade().map(|broker| Arc::clone(&broker.state::<Reversals>().requested))
    else {
        return;
    };
    let mut interval = IDLE_INTERVAL;
    loop {
        // Either outcome is a reason to look.
        let _ = timeout(interval, requested.notified()).await;
        let Some(broker) = broker.upgrade() else { return };
        interval = IDLE_INTERVAL;
        if !broker.node().handles_metadata_changes() {
            continue;
        }

        if let Err(error) = tidy(&broker).await {
            tracing::debug!(error.reason, "failed to clean up after a reversed mirror; will retry");
        }

        let due = due(&broker.node().metadata());
        let steps: Vec<_> = due.iter().map(|adoption| Box::pin(advance(&broker, adoption))).collect();
        let results = join_all(steps).await;

        let mut notes = lock(&broker.state::<Reversals>().notes);
        notes.clear();
        for (adoption, result) in due.into_iter().zip(results) {
            if result.is_ok() {
                interval = BUSY_INTERVAL;
            }
            notes.insert(adoption.topic, result.unwrap_or_else(|error| error.reason));
        }
    }
}

fn spare_name(adoption: &Adoption) -> String {
    format!("{SPARE_PREFIX}{}", adoption.id.simple())
}

/// The adoptions to work on. Those that have a spare topic come first, because that takes space until they finish.
fn due(image: &MetadataImage) -> Vec<Adoption> {
    let mut adoptions = Adoption::all(image);
    adoptions.sort_by_cached_key(|adoption| !image.topics.contains_key(spare_name(adoption).as_str()));

    let mut due = Vec::new();
    let mut total_bytes = 0;
    for adoption in adoptions {
        let Some(ends) = &adoption.saved_ends else { continue };
        let bytes = if adoption.needs_replacement(ends) { adoption.bytes } else { 0 };
        let fits = bytes == 0 || total_bytes == 0 || total_bytes + bytes <= SHARED_BYTES;
        if fits && due.len() < CONCURRENT_TOPICS {
            total_bytes += bytes;
            due.push(adoption);
        }
    }
    due
}

/// Works for a few seconds, and says how far the adoption is.
async fn advance(broker: &Arc<Broker>, adoption: &Adoption) -> Result<String, ServiceError> {
    let image = broker.node().metadata();
    let topic = image.topics.get(adoption.topic.as_str()).filter(|topic| is_held(topic));
    let topic = topic.ok_or(MetadataError::UnknownTopic)?;
    let spare = image.topics.get(spare_name(adoption).as_str());

    // The topic has been replaced already.
    if topic.id != adoption.id {
        // If somebody has deleted the spare topic, the mirror copies the rest.
        if let Some(spare) = spare {
            if let Some(note) = copy(broker, adoption, spare, topic).await? {
                return Ok(format!("step 2 of 2, {note}"));
            }
            readers::hand_over(broker, adoption, spare.id, topic.id).await?;
        }
        return finish(broker, adoption).await;
    }

    if !adoption.needs_replacement(adoption.saved_ends.as_deref().unwrap_or_default()) {
        require_saved(broker, adoption, topic).await?;
        readers::hand_over(broker, adoption, topic.id, topic.id).await?;
        return finish(broker, adoption).await;
    }

    let Some(spare) = spare else {
        create_spare(broker, adoption, topic).await?;
        return Ok("step 1 of 2".to_owned());
    };
    if let Some(note) = copy(broker, adoption, topic, spare).await? {
        return Ok(format!("step 1 of 2, {note}"));
    }
    readers::hand_over(broker, adoption, topic.id, spare.id).await?;
    require_saved(broker, adoption, topic).await?;
    replace(broker, adoption, topic).await?;
    Ok("step 2 of 2".to_owned())
}

/// Fails unless the logs end where the operator has saved them. A leader that learned late that the topic is held may
/// have taken more writes, and the operator must then save the topic again.
async fn require_saved(
    broker: &Arc<Broker>,
    adoption: &Adoption,
    topic: &TopicInfo,
) -> Result<(), ServiceError> {
    let ends: Vec<i64> = logs::measure(broker, topic).await?.iter().map(|extent| extent.end).collect();
    if adoption.saved_ends.as_ref() == Some(&ends) {
        return Ok(());
    }

    update(broker, adoption, |stored| stored.saved_ends = None).await?;
    Err(rejected("its logs do not end where they were saved".to_owned()))
}

async fn update(
    broker: &Broker,
    adoption: &Adoption,
    change: impl FnOnce(&mut Adoption) + Send + 'static,
) -> Result<(), ServiceError> {
    let topic = adoption.topic.clone();
    let plan = move |image: &MetadataImage, _: &View, edits: &mut MirrorEdits| {
        if let Some(mut stored) = Adoption::find(image, &topic) {
            change(&mut stored);
            stored.store(edits);
        }
        Ok(())
    };
    changes::commit(broker, Box::new(plan)).await
}

/// The spare topic is held too, so clients cannot write to it, and retention deletes nothing.
async fn create_spare(broker: &Broker, adoption: &Adoption, topic: &TopicInfo) -> Result<(), ServiceError> {
    let mut configs = topic.configs.clone();
    configs.retain(|name, _| {
        name.starts_with("remote.")
            || name.starts_with("local.retention.")
            || [MIRROR_NAME, MIRROR_STATE, "min.insync.replicas", "segment.bytes"].contains(&name.as_str())
    });
    let (policy, delete) = NOT_COMPACTED;
    configs.insert(policy.to_owned(), delete.to_owned());

    let indexes = topic.indexes().take(adoption.source_partitions);
    let spare = NewTopic {
        name: spare_name(adoption),
        partitions: indexes.map(|index| topic.wanted_nodes(index).collect()).collect(),
        configs,
        is_pinned: true,
        is_automatic: false,
    };
    let created = creation::create_within_limits(broker, vec![spare], false).await.pop();
    created.unwrap_or(Err(MetadataError::UnknownTopic))?;
    Ok(())
}

/// Copies what the topic keeps. Returns the progress, or `None` once all is copied.
async fn copy(
    broker: &Arc<Broker>,
    adoption: &Adoption,
    original: &TopicInfo,
    target: &TopicInfo,
) -> Result<Option<String>, ServiceError> {
    let mut calls = Vec::new();
    for (index, fork) in (0..).zip(adoption.kept_forks()) {
        let call = CopyLog {
            original: PartitionId::new(original.id, index),
            target: PartitionId::new(target.id, index),
            until: fork.kept,
        };
        calls.push(async move {
            let copied = call.send_with_retries(broker, RouteTarget::Leader(target, index)).await;
            copied.map_err(|error| error.of(format_args!("cannot copy to {}-{index}", target.name)))
        });
    }
    let results: Vec<Copied> = stream::iter(calls).buffered(CONCURRENT_PARTITIONS).try_collect().await?;

    let mut left = 0;
    for (index, (copied, fork)) in results.iter().zip(adoption.kept_forks()).enumerate() {
        match copied {
            Copied::All => {}
            Copied::UpTo(offset) => left += fork.kept - offset,
            Copied::Compacted => {
                tracing::warn!(
                    topic = adoption.topic,
                    partition = index,
                    "compaction may have removed records that the source still needs, so the partition is copied from there"
                );
                update(broker, adoption, move |stored| stored.forks[index].kept = 0).await?;
            }
        }
    }
    let is_done = results.iter().all(|copied| *copied == Copied::All);
    Ok((!is_done).then(|| format!("{left} offsets are left to copy within this cluster")))
}

async fn replace(broker: &Broker, adoption: &Adoption, topic: &TopicInfo) -> Result<(), ServiceError> {
    let replaced = broker.node().replace_topic(topic.id, adoption.source_partitions).await;
    // The change may be committed despite an error.
    if !broker.node().metadata().topics_by_id.contains_key(&topic.id) {
        coordinators::kinds::topic_deleted(broker, topic);
    }
    Ok(replaced?)
}

async fn finish(broker: &Broker, adoption: &Adoption) -> Result<String, ServiceError> {
    let name = adoption.topic.clone();
    let plan = move |image: &MetadataImage, view: &View, edits: &mut MirrorEdits| {
        let Some(adoption) = Adoption::find(image, &name) else { return Ok(()) };
        let mirror = view.mirror(&adoption.mirror)?;
        let topic = &image.topics[name.as_str()];

        // The check for missed tombstones counts from this time. It lies before the mirror's creation, which makes the
        // settings and declarations of the topic's queue follow the source's.
        let since_ms = adoption.forked_ms.min(mirror.created_ms() - 1);
        let stored = StoredTopic { caught_up_ms: Some(since_ms), ..StoredTopic::default() };
        if adoption.forks.iter().all(|fork| fork.kept == fork.offset) {
            edits.stored.push(stored::entry(stored::topic_key(topic.id), &stored));
        }
        let mut configs = topic.configs.clone();
        configs.insert(MIRROR_SINCE.to_owned(), since_ms.to_string());
        configs.insert(MIRROR_SOURCE_ID.to_owned(), adoption.source_id.to_string());
        if !mirror.adds_topics() {
            // The mirror was failed over meanwhile.
            configs.insert(MIRROR_STATE.to_owned(), MirrorState::Stopping.name().to_owned());
        }
        edits.topics.push((topic.id, configs));

        // An earlier mirror of this source would report what is copied now as late writes.
        for earlier in view.mirrors.values() {
            if earlier.source_cluster_id() == mirror.source_cluster_id()
                && earlier.stopped.contains_key(&name)
            {
                edits.removed.push(stored::stopped_key(&earlier.name, &name));
            }
        }
        edits.removed.push(adoption.key());
        Ok(())
    };
    changes::commit(broker, Box::new(plan)).await?;

    tracing::info!(mirror = adoption.mirror, topic = adoption.topic, "the topic is adopted by the mirror");
    Ok("finished".to_owned())
}

/// Removes what no adoption needs any more.
async fn tidy(broker: &Broker) -> Result<(), ServiceError> {
    let image = broker.node().metadata();
    if !image.mirrors.is_empty() {
        let mut edits = MirrorEdits::default();
        plan_removals(&image, &view::current(broker), &mut edits);
        if !edits.removed.is_empty() {
            let plan = |image: &MetadataImage, view: &View, edits: &mut MirrorEdits| {
                plan_removals(image, view, edits);
                Ok(())
            };
            changes::commit(broker, Box::new(plan)).await?;
        }
    }

    // A spare topic is created after its adoption is stored, so any image has both or only an unused one.
    let from_prefix = image.topics.range(Arc::<str>::from(SPARE_PREFIX)..).map(|(_, topic)| topic);
    let spares: Vec<_> = from_prefix.take_while(|topic| topic.name.starts_with(SPARE_PREFIX)).collect();
    for spare in spares {
        let is_used = Adoption::all(&image).iter().any(|adoption| spare_name(adoption) == *spare.name);
        if is_held(spare) && !is_used {
            broker.node().delete_topic(spare.id).await?;
            coordinators::kinds::topic_deleted(broker, spare);
        }
    }
    Ok(())
}

/// Forgets deleted topics. Releases those that are only held, if their mirror has been deleted or failed over.
fn plan_removals(image: &MetadataImage, view: &View, edits: &mut MirrorEdits) {
    edits.removed.extend(origin::unused(image));

    for adoption in Adoption::all(image) {
        let Some(topic) = image.topics.get(adoption.topic.as_str()).filter(|topic| is_held(topic)) else {
            edits.removed.push(adoption.key());
            continue;
        };

        let is_wanted = view.mirrors.get(&adoption.mirror).is_some_and(|mirror| mirror.adds_topics());
        if !is_wanted && adoption.saved_ends.is_none() {
            let mut configs = topic.configs.clone();
            configs.retain(|name, _| MIRROR_SETTINGS.iter().all(|setting| setting.name != name));
            edits.topics.push((topic.id, configs));
            edits.removed.push(adoption.key());
        }
    }
}
