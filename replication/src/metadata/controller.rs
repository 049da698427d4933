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

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use uuid::Uuid;

use super::{
    Configs, MetadataError, MetadataImage, MetadataRecord, Moves, NewTopic, TopicInfo, USUAL_REPLICAS,
    features, store::Turn,
};
use crate::{ReplicationError, context::NodeContext, membership::Membership};

/// How long the creation of topics waits for their leaders.
const LEADERS_WAIT: Duration = Duration::from_secs(10);

/// Changes of the metadata. Each one runs to its end, even if its caller stops waiting.
pub(crate) struct Controller {
    pub(super) context: Arc<NodeContext>,
    membership: Arc<Membership>,
    /// Shared by requests that change the metadata; a leader of the metadata takes it alone while it hands over.
    deciding: tokio::sync::RwLock<()>,
}

impl Controller {
    pub(crate) fn new(context: &Arc<NodeContext>, membership: &Arc<Membership>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            deciding: Default::default(),
        })
    }

    /// Waits for the requests that hold [`Self::deciding`], and blocks new ones until the guard is dropped.
    pub(crate) async fn pause_requests(&self) -> tokio::sync::RwLockWriteGuard<'_, ()> {
        self.deciding.write().await
    }

    /// Creates topics. Each creation succeeds only once all its partitions have a leader. With `validate_only` nothing is
    /// changed.
    pub(crate) async fn create_topics(
        self: &Arc<Self>,
        topics: Vec<NewTopic>,
        validate_only: bool,
    ) -> Vec<Result<Arc<TopicInfo>, MetadataError>> {
        let (controller, count) = (Arc::clone(self), topics.len());
        let created = self.see_through(async move {
            let turn = controller.turn().await?;
            let results = controller.create_topics_now(&turn, topics, validate_only).await;
            // other changes do not wait for the leaders: one may let a node in that has replicas of these topics
            drop(turn);
            if !validate_only {
                let created: Vec<_> = results.iter().flatten().cloned().collect();
                controller.membership.led(&created, LEADERS_WAIT).await;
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
        let mut planned = (*self.context.metadata()).clone();
        let results: Vec<_> = topics.into_iter().map(|topic| self.plan(&mut planned, topic)).collect();
        let created: Vec<_> = results.iter().flatten().cloned().collect();
        if validate_only || created.is_empty() {
            return results;
        }
        let failed = |results: Vec<Result<_, _>>, error: &ReplicationError| {
            let fail = |_| Err(MetadataError::Replication(error.clone()));
            results.into_iter().map(|result| result.and_then(fail)).collect()
        };
        let raised = (planned.features != self.context.metadata().features)
            .then(|| MetadataRecord::Features((*planned.features).clone()));
        let records: Vec<_> = raised
            .into_iter()
            .chain(created.iter().map(|topic| MetadataRecord::Topic((**topic).clone())))
            .collect();
        let image = match self.context.store.commit(turn, &records).await {
            Ok(image) => image,
            Err(error) => return failed(results, &error),
        };
        let Err(error) = self.context.replicas.reconcile(&image).await.serve().await else {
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
    pub(crate) async fn delete_topics(self: &Arc<Self>, topics: Vec<Uuid>) -> Vec<Result<(), MetadataError>> {
        let (controller, count) = (Arc::clone(self), topics.len());
        let deleted = self.see_through(async move {
            let turn = controller.turn().await?;
            let topics: Vec<_> = topics.into_iter().map(|topic| controller.topic(topic)).collect();
            let ids = topics.iter().flatten().map(|topic| topic.id);
            let records: Vec<_> = ids.map(|id| MetadataRecord::TopicDeleted { id }).collect();
            if !records.is_empty() {
                controller.make_so(&turn, &records).await?;
            }
            let ends = topics.into_iter().map(|topic| {
                let topic = topic?;
                tracing::info!(topic = %topic.name, id = %topic.id, partitions = topic.partitions.len(), "topic deleted");
                Ok(controller.context.replicas.left(&topic))
            });
            let ends: Vec<Result<_, MetadataError>> = ends.collect();
            drop(turn);
            Ok::<_, MetadataError>(join_all(ends.into_iter().map(|end| async move { Ok(end?.await?) })).await)
        });
        deleted.await.unwrap_or_else(|error| (0..count).map(|_| Err(error.clone())).collect())
    }

    /// [`Controller::delete_topics`] for one topic.
    ///
    /// # Errors
    /// As [`Controller::delete_topics`].
    pub(crate) async fn delete_topic(self: &Arc<Self>, topic: Uuid) -> Result<(), MetadataError> {
        self.delete_topics(vec![topic]).await.pop().unwrap_or(Err(MetadataError::UnknownTopic))
    }

    /// Changes the settings of a topic. `change` gets the current settings and returns the new ones, which it has checked.
    /// The partitions use them at once.
    ///
    /// # Errors
    /// The error of `change`, after which nothing is changed; [`MetadataError::UnknownTopic`].
    pub(crate) async fn alter_topic<E: From<MetadataError> + Send + 'static>(
        self: &Arc<Self>,
        topic: Uuid,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<Arc<TopicInfo>, E> {
        let controller = Arc::clone(self);
        self.see_through(async move {
            let turn = controller.turn().await.map_err(MetadataError::from)?;
            let topic = controller.topic(topic)?;
            let configs = change(&topic.configs)?;
            let Some(changes) = changes(&topic.configs, &configs) else { return Ok(topic) };
            let altered = TopicInfo { configs, ..(*topic).clone() };
            let mut records = Vec::from_iter(controller.before_topic(&altered.configs)?);
            records.push(MetadataRecord::Topic(altered.clone()));
            controller.make_so(&turn, &records).await.map_err(MetadataError::from)?;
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
    pub(crate) async fn alter_broker<E: From<MetadataError> + Send + 'static>(
        self: &Arc<Self>,
        broker: Option<i32>,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<(), E> {
        let controller = Arc::clone(self);
        self.see_through(async move {
            let turn = controller.turn().await.map_err(MetadataError::from)?;
            let image = controller.context.metadata();
            let configs = change(image.broker_configs(broker))?;
            let Some(changes) = changes(image.broker_configs(broker), &configs) else { return Ok(()) };
            let record = MetadataRecord::BrokerConfigs { broker, configs };
            controller.make_so(&turn, &[record]).await.map_err(MetadataError::from)?;
            let broker = broker.map_or("all".to_owned(), |broker| broker.to_string());
            tracing::info!(broker, changes, "settings of brokers altered");
            Ok(())
        })
        .await
    }

    /// Changes the settings of a group, as [`Controller::alter_broker`] those of a broker. The first ones raise [`features::GROUPS`].
    ///
    /// # Errors
    /// The error of `change`, or that of the feature.
    pub(crate) async fn alter_group<E: From<MetadataError> + Send + 'static>(
        self: &Arc<Self>,
        group: String,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<(), E> {
        let controller = Arc::clone(self);
        self.see_through(async move {
            let turn = controller.turn().await.map_err(MetadataError::from)?;
            let before = controller.context.metadata().group_configs.get(&group).cloned().unwrap_or_default();
            let configs = change(&before)?;
            let Some(changes) = changes(&before, &configs) else { return Ok(()) };
            let mut records = Vec::from_iter(controller.first_use(features::GROUPS)?);
            records.push(MetadataRecord::GroupConfigs { group: group.clone(), configs });
            controller.make_so(&turn, &records).await.map_err(MetadataError::from)?;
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
    pub(crate) async fn add_partitions(
        self: &Arc<Self>,
        topic: Uuid,
        total: usize,
        added: Vec<Vec<i32>>,
        is_pinned: bool,
    ) -> Result<Arc<TopicInfo>, MetadataError> {
        let controller = Arc::clone(self);
        self.see_through(async move {
            let turn = controller.turn().await?;
            let topic = controller.topic(topic)?;
            let before = topic.partitions.len();
            if added.is_empty() || before + added.len() != total {
                return Err(MetadataError::PartitionCount { current: before, wanted: total });
            }
            let mut larger = (*topic).clone();
            larger.replicas.extend(controller.context.metadata().number(&added));
            larger.partitions.extend(added);
            if is_pinned {
                larger.moves.pinned.extend(larger.indexes().skip(before));
            }
            let image = controller.context.store.commit(&turn, &[MetadataRecord::Topic(larger.clone())]).await?;
            if let Err(error) = controller.context.replicas.reconcile(&image).await.serve().await {
                if let Err(error) = controller.make_so(&turn, &[MetadataRecord::Topic((*topic).clone())]).await {
                    tracing::warn!(topic = %topic.name, %error, "partitions that could not be opened stay half created");
                }
                return Err(error.into());
            }
            drop(turn);
            let larger = Arc::new(larger);
            controller.membership.led(std::slice::from_ref(&larger), LEADERS_WAIT).await;
            tracing::info!(topic = %topic.name, before, now = total, "partitions added");
            Ok(larger)
        })
        .await
    }

    /// Runs a change to its end, even if the caller stops waiting.
    pub(crate) async fn see_through<T: Send + 'static, E: From<MetadataError> + Send + 'static>(
        &self,
        change: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<T, E> {
        let changed = self.context.replicas.lanes()[0].runtime().spawn(change).await;
        changed.unwrap_or_else(|_| Err(MetadataError::Replication(ReplicationError::Stopping).into()))
    }

    /// Waits for the turn to change the metadata. Then applies changes that were committed although they were reported as
    /// failed.
    pub(crate) async fn turn(&self) -> Result<Turn<'_>, ReplicationError> {
        let turn = self.context.store.turn().await;
        if *turn < 0 {
            return Err(self.context.metadata.refuse());
        }
        if self.context.store.is_behind() {
            self.context.replicas.reconcile(&self.context.store.advance()?).await.serve().await?;
        }
        Ok(turn)
    }

    /// Commits records and makes this node's replicas follow them. Returns once all new ones serve.
    pub(crate) async fn make_so(
        &self,
        turn: &Turn<'_>,
        records: &[MetadataRecord],
    ) -> Result<(), ReplicationError> {
        let image = self.context.store.commit(turn, records).await?;
        self.context.replicas.reconcile(&image).await.serve().await
    }

    fn topic(&self, id: Uuid) -> Result<Arc<TopicInfo>, MetadataError> {
        self.context.metadata().topics_by_id.get(&id).cloned().ok_or(MetadataError::UnknownTopic)
    }

    /// A random topic id. Avoids those whose text begins with a dash, because Kafka's tools take them for an option.
    fn new_topic_id(&self) -> Uuid {
        loop {
            let (high, low) = ((self.context.options.entropy)(), (self.context.options.entropy)());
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

    /// Whether requests that change the cluster are handled here. If not, `ControllerClient::pass_on` takes them to the node that does. A node
    /// alone handles them even while it cannot.
    pub(crate) fn decides(&self) -> bool {
        self.context.wire.is_none() || self.context.leads_metadata()
    }

    /// [`Controller::decides`], and as long as the result is kept the node does not hand that over: a change that it begins is not refused.
    pub(crate) async fn deciding(&self) -> Option<impl Drop + '_> {
        let kept = self.deciding.read().await;
        // without a quorum the request waits for one, as on any other node
        (self.context.wire.is_none() || self.membership.is_active_controller()).then_some(kept)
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
