//! Decides about topics, placements, ids and settings: plans a change on the image, commits it, and makes the replicas
//! follow.
//!
//! ```text
//!  create, alter, add partitions    turn -> plan on the image -> record committed -> reconcile -> all partitions serve -> success
//!  delete                           turn -> record committed -> partitions answer "deleted"; turn ends -> directories renamed -> success
//!  producer ids                     record committed; needs no turn
//! ```
//! Only one change at a time has the turn. It does not keep it while files are removed.

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use futures_util::future::join_all;
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    Configs, MetadataError, MetadataImage, MetadataRecord, Moves, NewTopic, PRODUCER_ID_BLOCK, REWRITE_BATCH,
    TopicInfo, features,
};
use crate::{Node, Partition, ReplicationError, cluster::placement::USUAL_REPLICAS, lock};

/// This node's replica of the metadata, and the image of the records that it applied. Only the leader changes it.
pub(crate) struct Controller {
    metadata: Arc<Partition>,
    image: ArcSwap<MetadataImage>,
    /// Locked while the image is replaced by a newer one.
    advancing: Mutex<()>,
    /// Has the epoch in which this node led the group when the turn was taken, or -1.
    changing: tokio::sync::Mutex<i32>,
    /// Ids of this node's block that no producer has yet.
    producer_ids: tokio::sync::Mutex<Range<i64>>,
    taking_producer_ids: tokio::sync::Mutex<()>,
    /// How long changes took lately until they were committed, microseconds.
    commit_micros: AtomicU64,
}

/// How long the creation of topics waits for their leaders.
const LEADERS_WAIT: Duration = Duration::from_secs(10);

/// The right to change the metadata. Without it, two changes planned on the same image could use the same names and ids. It
/// holds for one leader epoch: after that another node may have made other changes.
pub(crate) type Turn<'a> = tokio::sync::MutexGuard<'a, i32>;

impl Controller {
    /// Reads the image from the group's log.
    pub(crate) fn new(metadata: Arc<Partition>, static_settings: Configs) -> Result<Self, ReplicationError> {
        let mut image = MetadataImage::default();
        image.static_settings = Arc::new(static_settings);
        image.catch_up(&metadata)?;
        Ok(Self {
            metadata,
            image: ArcSwap::from_pointee(image),
            advancing: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
            producer_ids: tokio::sync::Mutex::new(0..0),
            taking_producer_ids: tokio::sync::Mutex::default(),
            commit_micros: AtomicU64::new(0),
        })
    }

    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.image.load_full()
    }

    /// Waits for the right to change the metadata.
    pub(crate) async fn turn(&self) -> Turn<'_> {
        let mut turn = self.changing.lock().await;
        *turn = self.metadata.offsets().map_or(-1, |offsets| offsets.epoch);
        turn
    }

    /// Applies the records that were committed since the last call.
    pub(crate) fn advance(&self) -> Result<Arc<MetadataImage>, ReplicationError> {
        let _one_at_a_time = lock(&self.advancing);
        let before = self.image();
        let mut image = (*before).clone();
        image.catch_up(&self.metadata)?;
        if image.next_offset == before.next_offset {
            return Ok(before);
        }
        let image = Arc::new(image);
        self.image.store(Arc::clone(&image));
        Ok(image)
    }

    /// Whether a record is committed that the image lacks. This happens if a change was reported as failed but was
    /// committed.
    fn is_behind(&self) -> bool {
        // if the group is stopped, the next change fails by itself and requests a restart
        self.metadata.offsets().is_ok_and(|offsets| offsets.high_watermark > self.image().next_offset)
    }

    async fn append(
        &self,
        epoch: i32,
        records: &[MetadataRecord],
    ) -> Result<Arc<MetadataImage>, ReplicationError> {
        let begun = Instant::now();
        self.metadata.append_in(epoch, MetadataRecord::batch(records, self.metadata.now_ms())).await?;
        let took = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        // the last ten or so count; if two threads do this at once, one of them is not counted
        let before = self.commit_micros.load(Ordering::Relaxed);
        let average = if before == 0 { took } else { before - before / 10 + took / 10 };
        self.commit_micros.store(average, Ordering::Relaxed);
        self.advance()
    }

    /// Commits records; returns the image that includes them.
    pub(crate) async fn commit(
        &self,
        turn: &Turn<'_>,
        records: &[MetadataRecord],
    ) -> Result<Arc<MetadataImage>, ReplicationError> {
        let image = self.append(**turn, records).await?;
        self.shorten(turn).await;
        Ok(image)
    }

    /// If the metadata log is long, writes the whole image to its end and cuts off everything before.
    async fn shorten(&self, turn: &Turn<'_>) {
        // the change itself is committed, even if this fails
        if let Err(error) = self.rewrite_if_long(**turn).await {
            tracing::warn!(%error, "the metadata log could not be rewritten: it is tried again with the next change");
        }
    }

    async fn rewrite_if_long(&self, epoch: i32) -> Result<(), ReplicationError> {
        let image = self.image();
        if !image.wants_rewrite(self.metadata.offsets()?.log_start) {
            return Ok(());
        }
        for records in image.to_records().chunks(REWRITE_BATCH) {
            self.metadata.append_in(epoch, MetadataRecord::batch(records, self.metadata.now_ms())).await?;
        }
        self.metadata.trim(image.next_offset).await?;
        self.advance()?;
        Ok(())
    }

    /// Takes a block of producer ids that were never given out before; returns the first. Needs no turn: only this function
    /// takes them, one call at a time, and only in the epoch in which it has looked which is next.
    pub(crate) async fn take_producer_ids(&self) -> Result<i64, ReplicationError> {
        let _one_at_a_time = self.taking_producer_ids.lock().await;
        let epoch = self.metadata.offsets()?.epoch;
        let first = self.advance()?.next_producer_id;
        self.append(epoch, &[MetadataRecord::ProducerIds { next: first + PRODUCER_ID_BLOCK }]).await?;
        // if the turn is taken, its owner will shorten the log
        if let Ok(mut turn) = self.changing.try_lock() {
            *turn = epoch;
            self.shorten(&turn).await;
        }
        Ok(first)
    }
}

/// Changes of the metadata. Each one runs to its end, even if its caller stops waiting.
impl Node {
    /// Creates topics. Each creation succeeds only once all its partitions have a leader. With `validate_only` nothing is
    /// changed.
    pub async fn create_topics(
        self: &Arc<Self>,
        topics: Vec<NewTopic>,
        validate_only: bool,
    ) -> Vec<Result<Arc<TopicInfo>, MetadataError>> {
        let (node, count) = (Arc::clone(self), topics.len());
        let created = self.see_through(async move {
            let turn = node.turn().await?;
            let results = node.create_topics_now(&turn, topics, validate_only).await;
            // other changes do not wait for the leaders: one may let a node in that has replicas of these topics
            drop(turn);
            if !validate_only {
                let created: Vec<_> = results.iter().flatten().cloned().collect();
                node.led(&created, LEADERS_WAIT).await;
            }
            Ok(results)
        });
        let fail = |error: MetadataError| (0..count).map(|_| Err(error.clone())).collect();
        created.await.unwrap_or_else(fail)
    }

    async fn create_topics_now(
        &self,
        turn: &Turn<'_>,
        topics: Vec<NewTopic>,
        validate_only: bool,
    ) -> Vec<Result<Arc<TopicInfo>, MetadataError>> {
        let mut planned = (*self.metadata()).clone();
        let results: Vec<_> = topics.into_iter().map(|topic| self.plan(&mut planned, topic)).collect();
        let created: Vec<_> = results.iter().flatten().cloned().collect();
        if validate_only || created.is_empty() {
            return results;
        }
        let failed = |results: Vec<Result<_, _>>, error: &ReplicationError| {
            let fail = |_| Err(MetadataError::Replication(error.clone()));
            results.into_iter().map(|result| result.and_then(fail)).collect()
        };
        let raised = (planned.features != self.metadata().features)
            .then(|| MetadataRecord::Features((*planned.features).clone()));
        let records: Vec<_> = raised
            .into_iter()
            .chain(created.iter().map(|topic| MetadataRecord::Topic((**topic).clone())))
            .collect();
        let image = match self.controller.commit(turn, &records).await {
            Ok(image) => image,
            Err(error) => return failed(results, &error),
        };
        let Err(error) = self.replicas.reconcile(&image).await.serve().await else {
            for topic in created {
                let (partitions, settings) = (topic.partitions.len(), set(&topic.configs));
                tracing::info!(topic = %topic.name, id = %topic.id, partitions, settings, "topic created");
            }
            return results;
        };
        let records: Vec<_> =
            created.iter().map(|topic| MetadataRecord::TopicDeleted { id: topic.id }).collect();
        if let Err(error) = self.make_so(turn, &records).await {
            tracing::warn!(%error, "topics that could not be opened stay half created until the next start");
        }
        failed(results, &error)
    }

    /// Adds a topic to the planned image.
    fn plan(&self, planned: &mut MetadataImage, new: NewTopic) -> Result<Arc<TopicInfo>, MetadataError> {
        if planned.topics.contains_key(new.name.as_str()) {
            return Err(MetadataError::TopicExists(new.name));
        }
        if let Some(other) = planned.colliding(&new.name) {
            return Err(MetadataError::NameCollision(new.name, other.name.to_string()));
        }
        // The two topics would share their partition directories.
        if log_store::sys::MAY_IGNORE_CASE
            && let Some(other) = planned.topics.keys().find(|name| name.eq_ignore_ascii_case(&new.name))
        {
            return Err(MetadataError::NameCollision(new.name, other.to_string()));
        }
        self.before_topic(&new.configs)?.into_iter().for_each(|record| planned.apply(record));
        let topic = TopicInfo {
            name: Arc::from(new.name),
            id: self.new_topic_id(),
            replicas: planned.number(&new.partitions),
            moves: Moves {
                // where there are nodes for more, the number was chosen
                fixed: planned.brokers.len() >= USUAL_REPLICAS
                    && new.partitions.iter().any(|replicas| replicas.len() < USUAL_REPLICAS),
                pinned: (0..).take(if new.is_pinned { new.partitions.len() } else { 0 }).collect(),
                ..Moves::default()
            },
            partitions: new.partitions,
            configs: new.configs,
        };
        planned.apply(MetadataRecord::Topic(topic.clone()));
        Ok(Arc::new(topic))
    }

    /// Deletes topics, all with one record batch: fetches and produces fail from then on. Returns once their names can be
    /// used again. Other changes do not wait for that.
    ///
    /// # Errors
    /// For each topic: [`MetadataError::UnknownTopic`], or the error of a directory that could not be renamed; in that case
    /// the topic is deleted all the same.
    pub async fn delete_topics(self: &Arc<Self>, topics: Vec<Uuid>) -> Vec<Result<(), MetadataError>> {
        let (node, count) = (Arc::clone(self), topics.len());
        let deleted = self.see_through(async move {
            let turn = node.turn().await?;
            let topics: Vec<_> = topics.into_iter().map(|topic| node.topic(topic)).collect();
            let ids = topics.iter().flatten().map(|topic| topic.id);
            let records: Vec<_> = ids.map(|id| MetadataRecord::TopicDeleted { id }).collect();
            if !records.is_empty() {
                node.make_so(&turn, &records).await?;
            }
            let ends = topics.into_iter().map(|topic| {
                let topic = topic?;
                tracing::info!(topic = %topic.name, id = %topic.id, partitions = topic.partitions.len(), "topic deleted");
                Ok(node.replicas.left(&topic))
            });
            let ends: Vec<Result<_, MetadataError>> = ends.collect();
            drop(turn);
            Ok::<_, MetadataError>(join_all(ends.into_iter().map(|end| async move { Ok(end?.await?) })).await)
        });
        deleted.await.unwrap_or_else(|error| (0..count).map(|_| Err(error.clone())).collect())
    }

    /// [`Node::delete_topics`] for one topic.
    ///
    /// # Errors
    /// As [`Node::delete_topics`].
    pub async fn delete_topic(self: &Arc<Self>, topic: Uuid) -> Result<(), MetadataError> {
        self.delete_topics(vec![topic]).await.pop().unwrap_or(Err(MetadataError::UnknownTopic))
    }

    /// Changes the settings of a topic. `change` gets the current settings and returns the new ones, which it has checked.
    /// The partitions use them at once.
    ///
    /// # Errors
    /// The error of `change`, after which nothing is changed; [`MetadataError::UnknownTopic`].
    pub async fn alter_topic<E: From<MetadataError> + Send + 'static>(
        self: &Arc<Self>,
        topic: Uuid,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<Arc<TopicInfo>, E> {
        let node = Arc::clone(self);
        self.see_through(async move {
            let turn = node.turn().await.map_err(MetadataError::from)?;
            let topic = node.topic(topic)?;
            let configs = change(&topic.configs)?;
            let Some(changes) = changes(&topic.configs, &configs) else { return Ok(topic) };
            let altered = TopicInfo { configs, ..(*topic).clone() };
            let mut records = Vec::from_iter(node.before_topic(&altered.configs)?);
            records.push(MetadataRecord::Topic(altered.clone()));
            node.make_so(&turn, &records).await.map_err(MetadataError::from)?;
            tracing::info!(topic = %topic.name, changes, "topic altered");
            Ok(Arc::new(altered))
        })
        .await
    }

    /// Changes run-time settings of a broker, or (`None`) of all brokers. `change` gets the current settings and returns
    /// the new ones, which it has checked. Partitions whose topics do not set the same use them at once; the caller has to
    /// apply all other effects of a setting.
    ///
    /// # Errors
    /// The error of `change`, after which nothing is changed.
    pub async fn alter_broker<E: From<MetadataError> + Send + 'static>(
        self: &Arc<Self>,
        broker: Option<i32>,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<(), E> {
        let node = Arc::clone(self);
        self.see_through(async move {
            let turn = node.turn().await.map_err(MetadataError::from)?;
            let image = node.metadata();
            let configs = change(image.broker_configs(broker))?;
            let Some(changes) = changes(image.broker_configs(broker), &configs) else { return Ok(()) };
            let record = MetadataRecord::BrokerConfigs { broker, configs };
            node.make_so(&turn, &[record]).await.map_err(MetadataError::from)?;
            let broker = broker.map_or("all".to_owned(), |broker| broker.to_string());
            tracing::info!(broker, changes, "settings of brokers altered");
            Ok(())
        })
        .await
    }

    /// Changes the settings of a group, as [`Node::alter_broker`] those of a broker. The first ones raise [`features::GROUPS`].
    ///
    /// # Errors
    /// The error of `change`, or that of the feature.
    pub async fn alter_group<E: From<MetadataError> + Send + 'static>(
        self: &Arc<Self>,
        group: String,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<(), E> {
        let node = Arc::clone(self);
        self.see_through(async move {
            let turn = node.turn().await.map_err(MetadataError::from)?;
            let before = node.metadata().group_configs.get(&group).cloned().unwrap_or_default();
            let configs = change(&before)?;
            let Some(changes) = changes(&before, &configs) else { return Ok(()) };
            let mut records = Vec::from_iter(node.first_use(features::GROUPS)?);
            records.push(MetadataRecord::GroupConfigs { group: group.clone(), configs });
            node.make_so(&turn, &records).await.map_err(MetadataError::from)?;
            tracing::info!(group, changes, "settings of a group altered");
            Ok(())
        })
        .await
    }

    /// The record that has to come before that of a topic with these settings. Earlier programs would pass over all settings of a topic
    /// that has one of queues, its retention among them.
    fn before_topic(&self, configs: &Configs) -> Result<Option<MetadataRecord>, MetadataError> {
        let is_queue =
            log_store::config::QUEUE_SETTINGS.iter().any(|setting| configs.contains_key(setting.name));
        if is_queue { self.first_use(features::QUEUES) } else { Ok(None) }
    }

    /// Adds partitions to a topic, which then has `total`. `added` has the replicas (node ids) of each new partition, and
    /// `is_pinned` says that the user has given them.
    /// Succeeds once all of them serve here.
    ///
    /// # Errors
    /// [`MetadataError::PartitionCount`] if `added` does not lead to `total` partitions; [`MetadataError::UnknownTopic`];
    /// the error of a partition that cannot be opened, after which the topic is as before.
    pub async fn add_partitions(
        self: &Arc<Self>,
        topic: Uuid,
        total: usize,
        added: Vec<Vec<i32>>,
        is_pinned: bool,
    ) -> Result<Arc<TopicInfo>, MetadataError> {
        let node = Arc::clone(self);
        self.see_through(async move {
            let turn = node.turn().await?;
            let topic = node.topic(topic)?;
            let before = topic.partitions.len();
            if added.is_empty() || before + added.len() != total {
                return Err(MetadataError::PartitionCount { current: before, wanted: total });
            }
            let mut larger = (*topic).clone();
            larger.replicas.extend(node.metadata().number(&added));
            larger.partitions.extend(added);
            if is_pinned {
                larger.moves.pinned.extend(larger.indexes().skip(before));
            }
            let image = node.controller.commit(&turn, &[MetadataRecord::Topic(larger.clone())]).await?;
            if let Err(error) = node.replicas.reconcile(&image).await.serve().await {
                if let Err(error) = node.make_so(&turn, &[MetadataRecord::Topic((*topic).clone())]).await {
                    tracing::warn!(topic = %topic.name, %error, "partitions that could not be opened stay half created");
                }
                return Err(error.into());
            }
            drop(turn);
            let larger = Arc::new(larger);
            node.led(std::slice::from_ref(&larger), LEADERS_WAIT).await;
            tracing::info!(topic = %topic.name, before, now = total, "partitions added");
            Ok(larger)
        })
        .await
    }

    /// A producer id that was never given out before in the cluster's life.
    ///
    /// # Errors
    /// The metadata group could not commit a new block.
    pub async fn next_producer_id(&self) -> Result<i64, ReplicationError> {
        let mut ids = self.controller.producer_ids.lock().await;
        if ids.is_empty() {
            *ids = match self.leads_metadata() {
                true => {
                    let first = self.controller.take_producer_ids().await?;
                    first..first + PRODUCER_ID_BLOCK
                }
                false => self.ask_for_producer_ids().await?,
            };
        }
        ids.next().ok_or(ReplicationError::NotLeader)
    }

    /// Runs a change to its end, even if the caller stops waiting.
    pub(crate) async fn see_through<T: Send + 'static, E: From<MetadataError> + Send + 'static>(
        &self,
        change: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<T, E> {
        let changed = self.replicas.lanes()[0].runtime().spawn(change).await;
        changed.unwrap_or_else(|_| Err(MetadataError::Replication(ReplicationError::Stopping).into()))
    }

    /// Waits for the turn to change the metadata. Then applies changes that were committed although they were reported as
    /// failed.
    pub(crate) async fn turn(&self) -> Result<Turn<'_>, ReplicationError> {
        let turn = self.controller.turn().await;
        if *turn < 0 {
            return Err(self.metadata.refuse());
        }
        if self.controller.is_behind() {
            self.replicas.reconcile(&self.controller.advance()?).await.serve().await?;
        }
        Ok(turn)
    }

    /// Commits records and makes this node's replicas follow them. Returns once all new ones serve.
    pub(crate) async fn make_so(
        &self,
        turn: &Turn<'_>,
        records: &[MetadataRecord],
    ) -> Result<(), ReplicationError> {
        let image = self.controller.commit(turn, records).await?;
        self.replicas.reconcile(&image).await.serve().await
    }

    fn topic(&self, id: Uuid) -> Result<Arc<TopicInfo>, MetadataError> {
        self.metadata().topics_by_id.get(&id).cloned().ok_or(MetadataError::UnknownTopic)
    }

    /// How long changes of the metadata that this node decided took lately until they were committed.
    pub fn commit_latency(&self) -> Duration {
        Duration::from_micros(self.controller.commit_micros.load(Ordering::Relaxed))
    }

    /// A random topic id. Avoids those whose text begins with a dash, because Kafka's tools take them for an option.
    fn new_topic_id(&self) -> Uuid {
        loop {
            let (high, low) = ((self.options.entropy)(), (self.options.entropy)());
            let id = uuid::Builder::from_u128(u128::from(high) << 64 | u128::from(low))
                .with_version(uuid::Version::Random)
                .with_variant(uuid::Variant::RFC4122)
                .into_uuid();
            // in URL-safe base64 the first character is a dash if the upper six bits are 62
            if id.as_bytes()[0] >> 2 != 62 {
                return id;
            }
        }
    }
}

/// Settings in the form `a=1, b=2`.
fn set(configs: &Configs) -> String {
    let settings: Vec<_> = configs.iter().map(|(name, value)| format!("{name}={value}")).collect();
    settings.join(", ")
}

/// The settings that change, with their old and new values, in words; `None` if all stay the same.
fn changes(before: &Configs, after: &Configs) -> Option<String> {
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let changes: Vec<_> = names
        .into_iter()
        .filter_map(|name| match (before.get(name), after.get(name)) {
            (Some(before), Some(after)) if before == after => None,
            (Some(before), Some(after)) => Some(format!("{name} from {before} to {after}")),
            (None, Some(after)) => Some(format!("{name} from the default to {after}")),
            (Some(before), None) => Some(format!("{name} from {before} to the default")),
            (None, None) => None,
        })
        .collect();
    (!changes.is_empty()).then(|| changes.join(", "))
}
