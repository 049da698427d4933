//! Measures the lag of the groups that this node coordinates, for the model in `alluvium_api::lag`.
//!
//! The partition leaders `count` the unread records. The coordinator adds what only its earlier measurements can tell:
//! the `ages` of records, and the `losses` that a group has already moved past. Both are kept in memory.

mod ages;
pub(crate) mod count;
mod losses;

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::{Arc, Mutex},
};

use alluvium_api::lag::{Loss, PartitionLag, REBALANCE_PERIOD_MS, Reading};
use alluvium_config::group::{DEAD_LETTER_EXCHANGE, DEAD_LETTERS};
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    groups::{
        Groups,
        eviction::REDRIVE_SUFFIX,
        positions::{self, Position},
    },
    lock,
    partitions::Topic,
    rpc::{self, Call, CallId},
};
use consumer_groups::{assigned::PartitionId, request::RebalanceCause};
use replication::metadata::MetadataImage;
use serde::{Deserialize, Serialize};

use self::{
    ages::Ages,
    count::{Effort, Query, Unread},
    losses::Losses,
};

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(Tracker::default());
    count::register(broker);
    rpc::register::<MeasureGroup>(broker);
}

/// Whether a group's offsets only record which dead letters were sent back to their queue. Nobody is meant to read what
/// follows them.
pub(super) fn is_redrive(image: &MetadataImage, group: &str) -> bool {
    let queue = group.strip_suffix(REDRIVE_SUFFIX).and_then(|queue| image.group_configs.get(queue));
    queue.is_some_and(|settings| {
        settings.contains_key(DEAD_LETTERS) || settings.contains_key(DEAD_LETTER_EXCHANGE)
    })
}

#[derive(Default)]
struct Tracker(Mutex<Remembered>);

#[derive(Default)]
struct Remembered {
    ages: Ages,
    losses: Losses,
}

/// A group's lag in a partition whose leader has responded.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Figures {
    pub(super) reading: Reading,
    pub(super) loss: Loss,
    /// A lower bound on the age of the oldest unread record.
    pub(super) behind_ms: i64,
    pub(super) expires_at_ms: Option<i64>,
}

impl Figures {
    pub(super) fn add_to(&self, partition: &mut PartitionLag) {
        if partition.committed.is_some() {
            partition.set_loss(self.loss);
            partition.behind_ms = Some(self.behind_ms);
            partition.expires_at_ms = self.expires_at_ms;
        }
    }
}

/// What holds once the leaders have responded.
struct Moment {
    now_ms: i64,
    /// The committed offsets, read again if a loss is suspected. An application that deletes what it has just committed,
    /// as Kafka Streams does, may have done both since the first reading.
    offsets: HashMap<(Arc<str>, PartitionId), i64>,
}

impl Moment {
    fn after(broker: &Broker, counted: &HashMap<Query, Unread>) -> Self {
        let mut offsets = HashMap::new();
        if counted.iter().any(|(query, unread)| !query.is_queue && unread.reading.lost(query.committed) > 0) {
            for position in positions::all(broker) {
                if let Some(topic) = broker.partitions().topic(&position.topic) {
                    offsets.insert(
                        (position.group, PartitionId::new(topic.id(), position.partition)),
                        position.committed,
                    );
                }
            }
        }
        Self { now_ms: broker.clock.now_ms(), offsets }
    }
}

impl Remembered {
    /// Completes what a leader has counted, and remembers it for the next measurement.
    fn figures(
        &mut self,
        group: &Arc<str>,
        topic: &Topic,
        query: Query,
        unread: Unread,
        moment: &Moment,
    ) -> Figures {
        let now_ms = moment.now_ms;
        let Unread { reading, appended_ms, retained_from_ms } = unread;
        self.ages.note_end(query.partition, reading.log_end, now_ms);

        let mut figures = Figures { reading, loss: Loss::default(), behind_ms: 0, expires_at_ms: None };
        let Some(committed) = query.committed else { return figures };
        if !query.is_queue {
            let latest =
                moment.offsets.get(&(Arc::clone(group), query.partition)).copied().unwrap_or(committed);
            figures.loss = self.losses.note(group, query.partition, latest.max(committed), reading, now_ms);
        }
        if reading.records == 0 {
            return figures;
        }

        // The oldest unread record was appended no later than the last batch of its segment, but that bound is loose for
        // the active segment. So also use the time at which the log end was first seen past the record.
        let seen_ms = self.ages.since(query.partition, committed.max(reading.log_start));
        let since_ms = seen_ms.into_iter().chain(appended_ms).min().unwrap_or(now_ms);
        figures.behind_ms = (now_ms - since_ms).max(0);

        let config = &topic.config;
        let is_awaited = config.awaited_groups.iter().any(|awaited| **awaited == **group);
        if config.cleanup_policy.delete && !config.follows_source_start() && !is_awaited {
            figures.expires_at_ms = retained_from_ms
                .zip(config.retention_ms)
                .map(|(from_ms, retention_ms)| from_ms.saturating_add(retention_ms));
        }
        figures
    }
}

/// One group's or queue's lag in one topic.
pub(super) struct TopicLags {
    pub(super) group: Arc<str>,
    pub(super) topic: Arc<Topic>,
    pub(super) is_queue: bool,
    /// The partitions with a committed offset. The figures are `None` if the leader is unavailable.
    pub(super) committed: Vec<(Position, Option<Figures>)>,
    /// The number of other partitions whose lag is unknown.
    pub(super) uncommitted: usize,
}

impl TopicLags {
    pub(super) fn known(&self) -> impl Iterator<Item = (&Position, &Figures)> {
        self.committed.iter().filter_map(|(position, figures)| Some((position, figures.as_ref()?)))
    }

    /// The sum over the partitions whose lag is known.
    pub(super) fn lag(&self) -> i64 {
        self.known().map(|(_, figures)| figures.reading.records).fold(0, i64::saturating_add)
    }

    /// The number of partitions whose lag is an upper bound. A queue's backlog is not counted by reading.
    pub(super) fn bounded(&self) -> usize {
        self.known().filter(|(_, figures)| !self.is_queue && figures.reading.is_upper_bound).count()
    }

    /// The number of partitions with a committed offset whose leader is unavailable.
    pub(super) fn unavailable(&self) -> usize {
        self.committed.iter().filter(|(_, figures)| figures.is_none()).count()
    }
}

/// The lag of every group and queue of this node, sorted by group and topic.
pub(super) async fn of_all(broker: &Arc<Broker>) -> Vec<TopicLags> {
    // The committed offsets are read first, so that no end offset is staler than they are.
    let positions = positions::all(broker);

    let mut by_topic = Vec::new();
    let mut topics = HashMap::new();
    let mut queries = BTreeSet::new();
    for of_topic in positions.chunk_by(|a, b| a.group == b.group && a.topic == b.topic) {
        let Some(topic) = broker.partitions().topic(&of_topic[0].topic) else { continue };
        queries.extend(of_topic.iter().map(|position| query_of(&topic, position)));
        topics.insert(topic.id(), Arc::clone(&topic));
        by_topic.push((topic, of_topic));
    }

    // A partition without a commit has the same lag for all groups.
    queries.extend(topics.values().flat_map(|topic| uncommitted_queries(topic)));
    let counted = count::at_leaders(broker, queries, Effort::Low).await;
    let is_unknown = |query: Query| counted.get(&query).and_then(|unread| unread.reading.lag(None)).is_none();
    let mut unknown_without_commit = HashMap::new();
    for (id, topic) in &topics {
        unknown_without_commit
            .insert(*id, uncommitted_queries(topic).filter(|query| is_unknown(*query)).count());
    }

    let moment = Moment::after(broker, &counted);
    let mut remembered = lock(&broker.state::<Tracker>().0);
    let mut tracked = HashSet::new();
    let mut all = Vec::new();
    for (topic, of_topic) in by_topic {
        let Position { group, is_queue, .. } = &of_topic[0];
        let mut uncommitted = unknown_without_commit[&topic.id()];
        let mut committed = Vec::new();

        for position in of_topic.iter().filter(|position| topic.check_partition(position.partition).is_ok()) {
            let query = query_of(&topic, position);
            tracked.insert((Arc::clone(group), query.partition));
            if is_unknown(Query::uncommitted(query.partition)) {
                uncommitted = uncommitted.saturating_sub(1);
            }

            let figures =
                counted.get(&query).map(|unread| remembered.figures(group, &topic, query, *unread, &moment));
            committed.push((position.clone(), figures));
        }

        // Where a queue begins is one of its settings, and not up to its consumers.
        let uncommitted = if *is_queue { 0 } else { uncommitted };
        all.push(TopicLags { group: Arc::clone(group), topic, is_queue: *is_queue, committed, uncommitted });
    }

    remembered.ages.retain(|partition| topics.contains_key(&partition.topic_id));
    remembered.losses.retain(&tracked);
    all
}

fn query_of(topic: &Topic, position: &Position) -> Query {
    let partition = PartitionId::new(topic.id(), position.partition);
    Query { partition, committed: Some(position.committed), is_queue: position.is_queue }
}

fn uncommitted_queries(topic: &Topic) -> impl Iterator<Item = Query> {
    (0..topic.partition_count() as i32).map(|index| Query::uncommitted(PartitionId::new(topic.id(), index)))
}

/// Asks a consumer group's coordinator for the lag at these committed offsets.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct MeasureGroup {
    pub(super) group: String,
    pub(super) offsets: Vec<(PartitionId, Option<i64>)>,
    pub(super) effort: Effort,
}

#[derive(Serialize, Deserialize)]
pub(super) struct MeasuredGroup {
    /// In the order of the offsets. `None` if the leader is unavailable.
    pub(super) figures: Vec<Option<Figures>>,
    /// As in `alluvium_api::lag::Circumstances`.
    pub(super) rebalances: usize,
    /// The time of the last seek, pause or resumption.
    pub(super) interrupted_ms: Option<i64>,
}

impl MeasureGroup {
    /// The part of the measurement that any node can make, though only the coordinator remembers earlier losses.
    pub(super) async fn measure(&self, broker: &Arc<Broker>) -> MeasuredGroup {
        let queries = self.offsets.iter().map(|&(partition, committed)| Query {
            partition,
            committed,
            is_queue: false,
        });
        let queries: Vec<Query> = queries.collect();
        let counted = count::at_leaders(broker, queries.iter().copied().collect(), self.effort).await;

        let group: Arc<str> = self.group.as_str().into();
        let moment = Moment::after(broker, &counted);
        let mut remembered = lock(&broker.state::<Tracker>().0);
        let figures = queries.into_iter().map(|query| {
            let topic = broker.partitions().topic_by_id(query.partition.topic_id)?;
            Some(remembered.figures(&group, &topic, query, *counted.get(&query)?, &moment))
        });
        MeasuredGroup { figures: figures.collect(), rebalances: 0, interrupted_ms: None }
    }
}

impl Call for MeasureGroup {
    type Response = MeasuredGroup;
    const ID: CallId = CallId::Plain(105);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<MeasuredGroup, ServiceError> {
        let group = self.group.as_str();
        let recent = broker.state::<Groups>().execute(broker, group, |coordinator, now_ms, _| {
            let mut rebalances = 0;
            let mut interrupted_ms = coordinator.last_seek_ms(group, now_ms);
            for (_, rebalance) in coordinator.rebalances().filter(|(id, _)| ***id == *group) {
                if matches!(rebalance.cause, RebalanceCause::PausesChanged) {
                    interrupted_ms = interrupted_ms.max(Some(rebalance.started_ms));
                } else if now_ms - rebalance.started_ms < REBALANCE_PERIOD_MS {
                    rebalances += 1;
                }
            }
            Ok((rebalances, interrupted_ms))
        });
        let (rebalances, interrupted_ms) = recent.await?;

        Ok(MeasuredGroup { rebalances, interrupted_ms, ..self.measure(broker).await })
    }
}
