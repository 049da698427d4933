//! The state of the topics that return to a mirror's source after a promotion or a failover. A returning or returned
//! topic is *blocked*: it rejects writes. The CLI copies the records, so no broker holds credentials that may write at
//! the source.
//!
//! ```text
//!  stopped ── block ──> returning ── finish ──> returned
//!     ^──────────────────── cancel ────────────────'
//! ```
//! The state is among the topic's settings. It therefore reaches each replica, and outlasts the mirror.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    groups::Groups,
    rpc::{self, Call, CallId},
};
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;
use log_store::config::{MIRROR_STATE, RETURN_MIRROR, RETURN_STATE, ReturnState};
use replication::metadata::{MetadataImage, TopicInfo, mirrors::MirrorEdits};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use uuid::Uuid;

use super::{
    changes,
    report::{TopicState, TopicStatus},
    stored,
    view::{Mirror, View},
};

/// A partition without a quorum delays the others of its node by this much.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<ChangeReturn>(broker);
    rpc::register::<ConfirmBlock>(broker);
    rpc::register::<FindCopiedOffsets>(broker);
}

/// The idempotent producer that appends a topic's records at the source. All runs use the first one's, so the source
/// rejects a batch that an interrupted run has also sent.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct ReturnProducer {
    pub id: i64,
    pub epoch: i16,
}

/// The start of the keys of a mirror's `ReturnProducer`s. The topic's ID follows.
fn producers_key(mirror: &str) -> String {
    format!("return/{mirror}/")
}

fn producer_key(mirror: &str, topic: Uuid) -> String {
    format!("{}{topic}", producers_key(mirror))
}

pub(super) fn producer_of(image: &MetadataImage, mirror: &str, topic: Uuid) -> Option<ReturnProducer> {
    let value = image.mirrors.get(&producer_key(mirror, topic))?;
    Some(stored::decode(Some(value)))
}

/// The mirror to whose source a topic returns, and how far it is.
pub(super) struct Return<'a> {
    pub(super) mirror: &'a str,
    pub(super) state: ReturnState,
}

impl<'a> Return<'a> {
    pub(super) fn of(topic: &'a TopicInfo) -> Option<Self> {
        let state = ReturnState::parse(topic.configs.get(RETURN_STATE)?)?;
        Some(Self { mirror: topic.configs.get(RETURN_MIRROR)?, state })
    }
}

/// The blocked topics of a mirror.
pub(super) fn states(image: &MetadataImage, mirror: &str) -> BTreeMap<String, ReturnState> {
    let prefix = producers_key(mirror);
    let mut states = BTreeMap::new();
    for (id, _) in stored::under(image, &prefix) {
        if let Ok(id) = id.parse::<Uuid>()
            && let Some(topic) = image.topics_by_id.get(&id)
            && let Some(found) = Return::of(topic)
            && found.mirror == mirror
        {
            states.insert(topic.name.to_string(), found.state);
        }
    }
    states
}

pub(super) fn topic_state(state: ReturnState) -> TopicState {
    match state {
        ReturnState::Returning => TopicState::Returning,
        ReturnState::Returned => TopicState::Returned,
    }
}

/// Shows the blocked topics in a mirror's status, also those that were created here.
pub(super) fn add_to_status(image: &MetadataImage, mirror: &Mirror, topics: &mut Vec<TopicStatus>) {
    for topic in topics.iter_mut() {
        if let Some(state) = mirror.returns.get(&topic.name) {
            topic.state = topic_state(*state);
            topic.last_lag = None;
        }
    }

    for (name, state) in &mirror.returns {
        if mirror.stopped.contains_key(name) {
            continue;
        }
        topics.push(TopicStatus {
            name: name.clone(),
            state: topic_state(*state),
            partitions: image.topics.get(name.as_str()).map_or(0, |topic| topic.partitions.len()),
            last_lag: None,
            behind_ms: None,
            missed: 0,
            open_transactions: 0,
            note: None,
            problems: Vec::new(),
            ends: None,
        });
    }
}

/// Removes the entries of a mirror that is being deleted. Its returned topics stay blocked.
pub(super) fn forget(
    image: &MetadataImage,
    mirror: &Mirror,
    edits: &mut MirrorEdits,
) -> Result<(), ServiceError> {
    for (topic, state) in &mirror.returns {
        if *state == ReturnState::Returning {
            return Err(rejected(format!(
                "topic '{topic}' is still returning: repeat 'alluvium mirror return {}', or add --cancel",
                mirror.name
            )));
        }
    }

    let prefix = producers_key(&mirror.name);
    edits.removed.extend(stored::under(image, &prefix).map(|(id, _)| format!("{prefix}{id}")));
    Ok(())
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum ReturnStep {
    /// Blocks the topics, and stores the producer for those that have none yet.
    Block(ReturnProducer),
    Finish,
    Cancel,
}

/// To the controller. It is safe to repeat.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ChangeReturn {
    pub(super) mirror: String,
    pub(super) topics: Vec<Uuid>,
    pub(super) step: ReturnStep,
}

impl Call for ChangeReturn {
    type Response = ();
    const ID: CallId = CallId::Plain(185);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        changes::commit(broker, Box::new(move |image, view, edits| self.plan(image, view, edits))).await
    }
}

impl ChangeReturn {
    fn plan(&self, image: &MetadataImage, view: &View, edits: &mut MirrorEdits) -> Result<(), ServiceError> {
        for id in &self.topics {
            let Some(topic) = image.topics_by_id.get(id) else {
                return Err(rejected(format!("the topic with ID {id} has been deleted here")));
            };
            let name = &topic.name;
            let current = Return::of(topic);
            if let Some(Return { mirror, .. }) = current
                && mirror != self.mirror
            {
                return Err(rejected(format!("topic '{name}' returns to the source of mirror '{mirror}'")));
            }

            let mut configs = topic.configs.clone();
            match self.step {
                ReturnStep::Block(_) if current.is_some() => {}
                ReturnStep::Block(producer) => {
                    view.mirror(&self.mirror)?;
                    if configs.contains_key(MIRROR_STATE) {
                        return Err(rejected(format!("topic '{name}' is still mirrored")));
                    }
                    if producer_of(image, &self.mirror, *id).is_none() {
                        edits.stored.push(stored::entry(producer_key(&self.mirror, *id), &producer));
                    }
                    configs.insert(RETURN_MIRROR.to_owned(), self.mirror.clone());
                    configs.insert(RETURN_STATE.to_owned(), ReturnState::Returning.name().to_owned());
                }
                ReturnStep::Finish if current.is_none() => {
                    return Err(rejected(format!("the return of topic '{name}' has been canceled")));
                }
                ReturnStep::Finish => {
                    configs.insert(RETURN_STATE.to_owned(), ReturnState::Returned.name().to_owned());
                }
                ReturnStep::Cancel => {
                    configs.remove(RETURN_MIRROR);
                    configs.remove(RETURN_STATE);
                }
            }
            edits.topics.push((*id, configs));
        }
        Ok(())
    }
}

/// A leader's confirmation that it admits no more appends.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Confirmed {
    pub(super) partition: PartitionId,
    pub(super) last_stable: i64,
    pub(super) end: i64,
}

/// To the leader of these partitions. It leaves out those that it cannot confirm yet.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ConfirmBlock {
    pub(super) partitions: Vec<PartitionId>,
}

impl Call for ConfirmBlock {
    type Response = Vec<Confirmed>;
    const ID: CallId = CallId::Plain(186);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(3));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Vec<Confirmed>, ServiceError> {
        let mut confirmations = Vec::new();
        for partition in self.partitions {
            confirmations.push(confirm(broker, partition));
        }
        Ok(join_all(confirmations).await.into_iter().flatten().collect())
    }
}

async fn confirm(broker: &Broker, partition: PartitionId) -> Option<Confirmed> {
    let topic = broker.partitions().topic_by_id(partition.topic_id)?;
    let replica = broker.partitions().replica(&topic, partition.index).ok()?;
    let offsets = timeout(CONFIRM_TIMEOUT, replica.final_offsets()).await.ok()?.ok()?;
    Some(Confirmed { partition, last_stable: offsets.last_stable, end: offsets.high_watermark })
}

/// To the group's coordinator. Returns the partitions whose offsets a mirror has stored, and no consumer has replaced.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct FindCopiedOffsets {
    pub(super) group: String,
    pub(super) topic: String,
    pub(super) partitions: i32,
}

impl Call for FindCopiedOffsets {
    type Response = Vec<i32>;
    const ID: CallId = CallId::Plain(187);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Vec<i32>, ServiceError> {
        let Self { group, topic, partitions } = self;
        let found = broker.state::<Groups>().execute(broker, &group, |coordinator, _, _| {
            let is_copied = |index: &i32| coordinator.has_mirrored_offset(&group, &topic, *index);
            Ok((0..partitions).filter(is_copied).collect::<Vec<_>>())
        });
        Ok(found.await?)
    }
}

pub(super) fn rejected(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::PolicyViolation, reason)
}
