//! The operations behind `alluvium mirror return`. All require ALTER on the cluster.
//!
//! A return moves topics back to the mirror's source after a promotion or a failover. These operations block writes to
//! the topics here and report where their logs end. The CLI copies the records.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER, audit,
        trail::{self, Actor},
    },
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    error::ServiceError,
    groups::coordinator_of,
    rpc::{
        Call,
        routing::{RouteTarget, by_leader},
    },
    transactions::api::routed as transactions,
};
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;
use log_store::config::MIRROR_STATE;
use replication::{
    NodeId,
    metadata::{MetadataImage, TopicInfo, access::acl::Operation::Alter},
};
use uuid::Uuid;

pub use crate::returns::{ReturnProducer, ReturnStep};
use crate::{
    returns::{self, ChangeReturn, ConfirmBlock, FindCopiedOffsets, Return, rejected},
    topics,
    view::{self, Mirror, View},
};

/// A topic that a return concerns.
pub struct ReturnTopic {
    pub name: String,
    pub id: Uuid,
    /// The state in the mirror's status, or `local` for a topic that the mirror selects, but has not created, or `excluded` for a
    /// stopped one that it excludes.
    pub state: &'static str,
    pub partitions: usize,
    /// Nil if it is unknown.
    pub source_id: Uuid,
    /// Where the copy of each partition ends. Partitions that were created here have no entry.
    pub copy_ends: Vec<i64>,
    /// When the topic became writable; 0 if that is unknown.
    pub stopped_ms: i64,
    pub producer: Option<ReturnProducer>,
}

#[derive(Default)]
pub struct FinalEnds {
    /// Each topic's end offsets. They are complete and final if `waiting_for` is `None`.
    pub ends: BTreeMap<String, Vec<i64>>,
    pub waiting_for: Option<String>,
}

/// The topics of a mirror, and those that it selects and that were created here. Of a deleted mirror, only the blocked
/// topics are left.
pub async fn describe(caller: &Caller, name: &str) -> Result<Vec<ReturnTopic>, ServiceError> {
    authorize(caller).await?;
    let view = view::current(&caller.broker);
    let image = caller.broker.node().metadata();

    let mut described = Vec::new();
    for topic in image.topics.values() {
        described.extend(describe_topic(&image, &view, name, topic));
    }
    // Without any topic, an unknown mirror is an error.
    if described.is_empty() {
        view.mirror(name)?;
    }
    described.sort_by(|one, next| one.name.cmp(&next.name));
    Ok(described)
}

fn describe_topic(image: &MetadataImage, view: &View, name: &str, topic: &TopicInfo) -> Option<ReturnTopic> {
    let mirror = view.mirrors.get(name);
    let mirrored = mirror.and_then(|mirror| mirror.topics.get(&*topic.name));
    let stopped = mirror.and_then(|mirror| mirror.stopped.get(&*topic.name));
    let stopped = stopped.filter(|stopped| stopped.id == topic.id);

    let state = if let Some(found) = Return::of(topic) {
        (found.mirror == name).then_some(found.state.name())?
    } else if let Some(mirrored) = mirrored {
        mirrored.state.name()
    } else if topic.configs.contains_key(MIRROR_STATE) {
        return None;
    } else if stopped.is_some() {
        if mirror?.excludes(&topic.name) { "excluded" } else { "stopped" }
    } else {
        is_local(view, mirror?, topic).then_some("local")?
    };

    let source_id = stopped.map(|stopped| stopped.source_id).or(mirrored.map(|mirrored| mirrored.source_id));
    Some(ReturnTopic {
        name: topic.name.to_string(),
        id: topic.id,
        state,
        partitions: topic.partitions.len(),
        source_id: source_id.unwrap_or_default(),
        copy_ends: stopped.map(|stopped| stopped.ends.clone()).unwrap_or_default(),
        stopped_ms: stopped.map_or(0, |stopped| stopped.stopped_ms),
        producer: returns::producer_of(image, name, topic.id),
    })
}

/// Whether the mirror's patterns match a topic that no mirror has created.
fn is_local(view: &View, mirror: &Mirror, topic: &TopicInfo) -> bool {
    let is_selected =
        mirror.settings.as_ref().is_ok_and(|settings| topics::is_selected(settings, &topic.name));
    let has_created =
        |other: &Arc<Mirror>| other.stopped.get(&*topic.name).is_some_and(|stopped| stopped.id == topic.id);
    is_selected && !view.mirrors.values().any(has_created)
}

/// Changes the state of topics, all or none.
pub async fn change(
    caller: &Caller,
    name: &str,
    ids: Vec<Uuid>,
    step: ReturnStep,
) -> Result<(), ServiceError> {
    let Caller { broker, context } = caller;
    let wanted: HashSet<Uuid> = ids.into_iter().collect();
    let mut topics = describe(caller, name).await?;
    topics.retain(|topic| wanted.contains(&topic.id));
    if topics.len() < wanted.len() {
        return Err(rejected(format!("a topic has been deleted here, or is not one of mirror '{name}'")));
    }
    if topics.is_empty() {
        return Ok(());
    }

    let (action, what) = match step {
        ReturnStep::Block(_) => ("mirror_return_started", "blocked writes for the return"),
        ReturnStep::Finish => ("mirror_returned", "finished the return"),
        ReturnStep::Cancel => ("mirror_return_canceled", "canceled the return"),
    };
    audit::change_requested(context, "change the return to a mirror's source", name);

    let call = ChangeReturn { mirror: name.to_owned(), topics: wanted.into_iter().collect(), step };
    call.send_with_retries(broker, RouteTarget::Controller).await?;

    for topic in &topics {
        let what = format!("{what} of topic '{}' to the source of mirror '{name}'", topic.name);
        let change = trail::Change::new(action, CLUSTER, what).in_topic(&topic.name);
        trail::record(broker, Actor::Client(context), change);
    }
    Ok(())
}

/// Asks each leader of these blocked topics where its partition ends, and aborts the transactions that are open there.
/// The caller repeats this until nothing is awaited.
pub async fn final_ends(caller: &Caller, name: &str, ids: Vec<Uuid>) -> Result<FinalEnds, ServiceError> {
    authorize(caller).await?;
    let broker = &caller.broker;
    let image = broker.node().metadata();

    let mut topics = Vec::new();
    let mut by_node: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
    for id in ids.into_iter().collect::<HashSet<_>>() {
        let Some(topic) = image.topics_by_id.get(&id) else {
            return Err(rejected(format!("the topic with ID {id} has been deleted here")));
        };
        if Return::of(topic).is_none_or(|found| found.mirror != name) {
            return Err(rejected(format!("the return of topic '{}' has been canceled", topic.name)));
        }
        for (node, indexes) in by_leader(broker, topic, 0..topic.partitions.len() as i32).await {
            let Some(node) = node else { continue };
            by_node
                .entry(node)
                .or_default()
                .extend(indexes.into_iter().map(|index| PartitionId::new(id, index)));
        }
        topics.push(topic);
    }

    let mut calls = Vec::new();
    for (node, partitions) in by_node {
        calls.push(ConfirmBlock { partitions }.send(broker, RouteTarget::Node(node)));
    }
    let responses = join_all(calls).await.into_iter().flatten().flatten();
    let confirmed: HashMap<_, _> = responses.map(|confirmed| (confirmed.partition, confirmed)).collect();

    let mut result = FinalEnds::default();
    // The topics with an open transaction.
    let mut unstable = HashSet::new();
    for topic in topics {
        let name = &*topic.name;
        let ends = result.ends.entry(name.to_owned()).or_default();
        for index in 0..topic.partitions.len() as i32 {
            match confirmed.get(&PartitionId::new(topic.id, index)) {
                None => {
                    result.waiting_for = Some(format!("the leader of {name}-{index} to confirm the block"))
                }
                Some(partition) if partition.last_stable < partition.end => {
                    let offset = partition.last_stable;
                    result.waiting_for =
                        Some(format!("the transaction at offset {offset} of {name}-{index} to end"));
                    unstable.insert(name);
                }
                Some(partition) => ends.push(partition.end),
            }
        }
    }

    if !unstable.is_empty() {
        abort_transactions(broker, &unstable).await;
    }
    Ok(result)
}

/// Aborts the transactions that write to one of `topics`, in all their partitions, and fences their producers. One that
/// is being committed completes.
async fn abort_transactions(broker: &Arc<Broker>, topics: &HashSet<&str>) {
    let own = Caller::of(broker);
    let listed = transactions::list(&own, "").await;

    let mut aborts = Vec::new();
    for transaction in &listed.transactions {
        if let Some(details) = &transaction.details
            && details.partitions.iter().any(|partition| topics.contains(&*partition.topic))
        {
            aborts.push(transactions::abort(&own, &transaction.id, Some(details.started_ms)));
        }
    }
    for error in join_all(aborts).await.into_iter().filter_map(Result::err) {
        tracing::debug!(error.reason, "failed to abort a transaction in a returning topic; will retry");
    }
}

/// The partitions of a topic in which a group's offset is still the one that a mirror has copied.
pub async fn copied_offsets(
    caller: &Caller,
    name: &str,
    topic: String,
    group: String,
) -> Result<Vec<i32>, ServiceError> {
    authorize(caller).await?;
    let broker = &caller.broker;
    view::current(broker).mirror(name)?;

    let local = broker.partitions().topic(&topic).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let call = FindCopiedOffsets { group: group.clone(), topic, partitions: local.partition_count() as i32 };
    call.send_with_retries(broker, coordinator_of(&group)).await
}

async fn authorize(caller: &Caller) -> Result<(), ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Alter, CLUSTER)?;
    caller.confirm_metadata().await?;
    Ok(())
}
