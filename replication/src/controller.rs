//! The controller: manages topics, replica assignments, IDs and configs. It plans each change against the metadata
//! image, commits it, and reconciles the local replicas.
//!
//! ```text
//!  create, alter, add partitions   lock -> plan on the image -> commit -> reconcile -> all partitions online -> success
//!  delete                          lock -> commit -> partitions reject requests; unlock -> rename directories -> success
//!  producer IDs                    commit, without the lock
//! ```
//! The change lock serializes metadata changes. It is not held while files are removed.

mod access;
mod catalog;
pub(crate) mod client;
mod definitions;
mod feature_levels;
mod mirrors;

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use log_store::{
    Threshold,
    config::{
        CACHING_SETTINGS, JOB_SETTINGS, MIRROR_SETTINGS, QUEUE_SETTINGS, RETENTION_SETTINGS, SCHEMA_SETTINGS,
    },
};
use uuid::Uuid;

use crate::{
    ReplicationError,
    context::{NodeContext, metadata_store::ChangeGuard},
    membership::Membership,
    metadata::{
        Configs, MetadataError, MetadataImage, MetadataRecord, Moves, NewTopic, STANDARD_REPLICATION_FACTOR,
        TopicInfo, features,
    },
    partition::replicas::Confirmation::Confirmed,
    tasks,
};

/// How long topic creation waits for leaders to be elected.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// From this number of partitions on, a topic's record is worth replacing with deltas.
const LARGE_TOPIC: Threshold<usize> = Threshold::new("large topic", 1..=1000);

/// Makes metadata changes. Each runs to completion even if its caller is cancelled.
pub(crate) struct Controller {
    pub(super) context: Arc<NodeContext>,
    membership: Arc<Membership>,
    /// Read-locked by requests that change the metadata, and write-locked while the controller transfers its
    /// leadership.
    controller_guard: tokio::sync::RwLock<()>,
}

impl Controller {
    pub(crate) fn new(context: &Arc<NodeContext>, membership: &Arc<Membership>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            controller_guard: Default::default(),
        })
    }

    /// Waits until no request holds [`Self::controller_guard`]. New requests are then blocked until the returned guard
    /// is dropped.
    pub(crate) async fn pause_requests(&self) -> tokio::sync::RwLockWriteGuard<'_, ()> {
        self.controller_guard.write().await
    }

    /// Creates topics, and waits until all their partitions have a leader. With `validate_only` nothing is changed.
    pub(crate) async fn create_topics(
        self: &Arc<Self>,
        topics: Vec<NewTopic>,
        validate_only: bool,
    ) -> Vec<Result<Arc<TopicInfo>, MetadataError>> {
        let results = self.commit_topics(topics, validate_only).await;
        if !validate_only {
            self.wait_for_leaders(Vec::from_iter(results.iter().flatten().cloned())).await;
        }
        results
    }

    /// Gives up after `LEADER_WAIT_TIMEOUT`. Do not hold the change lock: a node with replicas of these topics may need it
    /// to register.
    pub(crate) async fn wait_for_leaders(&self, topics: Vec<Arc<TopicInfo>>) {
        self.membership.led(&topics, LEADER_WAIT_TIMEOUT).await;
    }

    /// Like `create_topics`, but does not wait for leaders.
    pub(crate) async fn commit_topics(
        self: &Arc<Self>,
        topics: Vec<NewTopic>,
        validate_only: bool,
    ) -> Vec<Result<Arc<TopicInfo>, MetadataError>> {
        let (controller, count) = (Arc::clone(self), topics.len());
        let created = self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            Ok(controller.create_topics_now(&change_lock, topics, validate_only).await)
        });
        let fail = |error: MetadataError| (0..count).map(|_| Err(error.clone())).collect();
        created.await.unwrap_or_else(fail)
    }

    async fn create_topics_now(
        &self,
        change_lock: &ChangeGuard<'_>,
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
        let image = match self.context.store.commit(change_lock, &records).await {
            Ok(image) => image,
            Err(error) => return failed(results, &error),
        };
        let Err(error) = self.context.replicas.reconcile(&image, Confirmed).await.serve().await else {
            for topic in created {
                let (partitions, settings) = (topic.partitions.len(), set(&topic.configs));
                tracing::info!(topic = %topic.name, id = %topic.id, partitions, settings, "topic created");
                if topic.has_two_replicas() {
                    tracing::warn!(
                        topic = %topic.name,
                        "two replicas tolerate no failure or restart, because writes need a majority; three tolerate one"
                    );
                }
            }
            return results;
        };
        let records: Vec<_> =
            created.iter().map(|topic| MetadataRecord::TopicDeleted { id: topic.id }).collect();
        if let Err(error) = self.commit_and_reconcile(change_lock, &records).await {
            tracing::warn!(%error, "failed to roll back topics that could not be opened; they remain partially created until the next start");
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
        // On a case-insensitive file system, topics whose names differ only in case would share their partition
        // directories.
        if log_store::sys::MAY_IGNORE_CASE
            && let Some(other) = planned.topics.keys().find(|name| name.eq_ignore_ascii_case(&new.name))
        {
            return Err(MetadataError::NameCollision(new.name, other.to_string()));
        }
        self.required_feature_record(planned, &new.configs)?
            .into_iter()
            .for_each(|record| planned.apply(record));
        let topic = TopicInfo {
            name: Arc::from(new.name),
            id: self.new_topic_id(new.is_automatic),
            replicas: planned.number(&new.partitions),
            moves: Moves {
                // A replication factor below the standard one counts as deliberate if the cluster has enough nodes for
                // the standard factor.
                fixed: planned.brokers.len() >= STANDARD_REPLICATION_FACTOR
                    && new.partitions.iter().any(|replicas| replicas.len() < STANDARD_REPLICATION_FACTOR),
                pinned: (0..).take(if new.is_pinned { new.partitions.len() } else { 0 }).collect(),
                ..Moves::default()
            },
            partitions: new.partitions,
            configs: new.configs,
        };
        planned.apply(MetadataRecord::Topic(topic.clone()));
        Ok(Arc::new(topic))
    }

    /// Deletes topics by committing one metadata batch. From then on, fetch and produce requests for those topics fail.
    /// This method then waits until the topic names can be reused. The wait does not block other metadata changes.
    ///
    /// # Errors
    /// Each topic has its own result. An unknown topic gets [`MetadataError::UnknownTopic`]. If a topic's directory
    /// cannot be renamed, that error is returned, but the topic is still deleted. A protected topic stays, and gets
    /// [`MetadataError::Protected`].
    pub(crate) async fn delete_topics(self: &Arc<Self>, topics: Vec<Uuid>) -> Vec<Result<(), MetadataError>> {
        let (controller, count) = (Arc::clone(self), topics.len());
        let deleted = self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            let deletable = |id| controller.topic(id).and_then(|it| it.require_unprotected().map(|()| it));
            let topics: Vec<_> = topics.into_iter().map(deletable).collect();
            let ids = topics.iter().flatten().map(|topic| topic.id);
            let mut records: Vec<_> = ids.map(|id| MetadataRecord::TopicDeleted { id }).collect();
            let image = controller.context.metadata();
            records.extend(topics.iter().flatten().filter_map(|topic| end_of_queue(&image, topic)));
            if !records.is_empty() {
                controller.commit_and_reconcile(&change_lock, &records).await?;
            }
            let ends = topics.into_iter().map(|topic| {
                let topic = topic?;
                tracing::info!(topic = %topic.name, id = %topic.id, partitions = topic.partitions.len(), "topic deleted");
                Ok(controller.context.replicas.left(&topic))
            });
            let ends: Vec<Result<_, MetadataError>> = ends.collect();
            drop(change_lock);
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

    /// Alters a topic's configs. `change` maps the current configs to validated new ones, which take effect
    /// immediately.
    ///
    /// # Errors
    /// `MetadataError::UnknownTopic`, or the error from `change`. Nothing is changed in either case.
    pub(crate) async fn alter_topic<E: From<MetadataError> + Send + 'static>(
        self: &Arc<Self>,
        topic: Uuid,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<Arc<TopicInfo>, E> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await.map_err(MetadataError::from)?;
            let topic = controller.topic(topic)?;
            let configs = change(&topic.configs)?;
            let Some(changes) = changes(&topic.configs, &configs) else { return Ok(topic) };
            let altered = TopicInfo { configs, ..(*topic).clone() };
            let mut records = Vec::from_iter(
                controller.required_feature_record(&controller.context.metadata(), &altered.configs)?,
            );
            records.push(MetadataRecord::Topic(altered.clone()));
            controller.commit_and_reconcile(&change_lock, &records).await.map_err(MetadataError::from)?;
            tracing::info!(topic = %topic.name, changes, "topic altered");
            Ok(Arc::new(altered))
        })
        .await
    }

    /// Alters the dynamic configs of one broker, or of all brokers if `broker` is `None`. `change` takes the current
    /// configs and returns the new, validated configs. Partitions use the new values immediately, except where their
    /// topic has an override. The caller must apply any other effects of the change.
    ///
    /// # Errors
    /// The error from `change`, in which case nothing is changed.
    pub(crate) async fn alter_broker<E: From<MetadataError> + Send + 'static>(
        self: &Arc<Self>,
        broker: Option<i32>,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<(), E> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await.map_err(MetadataError::from)?;
            let image = controller.context.metadata();
            let configs = change(image.broker_configs(broker))?;
            let Some(changes) = changes(image.broker_configs(broker), &configs) else { return Ok(()) };
            let record = MetadataRecord::BrokerConfigs { broker, configs };
            controller.commit_and_reconcile(&change_lock, &[record]).await.map_err(MetadataError::from)?;
            let broker = broker.map_or("all".to_owned(), |broker| broker.to_string());
            tracing::info!(broker, changes, "broker settings altered");
            Ok(())
        })
        .await
    }

    /// Like `Self::alter_broker`, for a group's configs. The first use enables the `GROUPS` feature.
    ///
    /// # Errors
    /// `change` failed, or the feature could not be enabled.
    pub(crate) async fn alter_group<E: From<MetadataError> + Send + 'static>(
        self: &Arc<Self>,
        group: String,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<(), E> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await.map_err(MetadataError::from)?;
            let before = controller.context.metadata().group_configs.get(&group).cloned().unwrap_or_default();
            let configs = change(&before)?;
            let Some(changes) = changes(&before, &configs) else { return Ok(()) };
            let needs_jobs = features::JOB_GROUP_SETTINGS.iter().any(|name| configs.contains_key(*name));
            let needed = [features::GROUPS].into_iter().chain(needs_jobs.then_some(features::JOBS));
            let needed = needed
                .chain(configs.contains_key(features::OVERRIDES_DECLARATION).then_some(features::POLICIES));
            let mut records =
                Vec::from_iter(controller.first_use_of(&controller.context.metadata(), needed)?);
            records.push(MetadataRecord::GroupConfigs { group: group.clone(), configs });
            controller.commit_and_reconcile(&change_lock, &records).await.map_err(MetadataError::from)?;
            tracing::info!(group, changes, "group settings altered");
            Ok(())
        })
        .await
    }

    /// The feature record, if any, that must be written before a topic record with these configs. Queue and job
    /// configs require a feature level. An older version that found such a config would ignore all of the topic's
    /// configs, including retention.
    fn required_feature_record(
        &self,
        image: &MetadataImage,
        configs: &Configs,
    ) -> Result<Option<MetadataRecord>, MetadataError> {
        let needed = [
            (QUEUE_SETTINGS, features::QUEUES),
            (JOB_SETTINGS, features::JOBS),
            (SCHEMA_SETTINGS, features::SCHEMAS),
            (RETENTION_SETTINGS, features::RETENTION),
            (MIRROR_SETTINGS, features::MIRRORS),
            (CACHING_SETTINGS, features::WRITE_CACHING),
        ]
        .into_iter();
        let needed = needed.filter(|(settings, _)| settings.iter().any(|it| configs.contains_key(it.name)));
        self.first_use_of(image, needed.map(|(_, feature)| feature))
    }

    /// Grows a topic to `total` partitions. `added` lists the replicas (node IDs) of each new partition, and
    /// `is_pinned` means that the user chose them. Succeeds once the new local replicas are online.
    ///
    /// # Errors
    /// - [`MetadataError::PartitionCount`] if `added` is empty or does not bring the partition count to `total`.
    /// - [`MetadataError::UnknownTopic`] if the topic does not exist.
    /// - If a new partition cannot be opened, the change is rolled back and that partition's error is returned.
    pub(crate) async fn add_partitions(
        self: &Arc<Self>,
        topic: Uuid,
        total: usize,
        added: Vec<Vec<i32>>,
        is_pinned: bool,
    ) -> Result<Arc<TopicInfo>, MetadataError> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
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
            let image = controller.context.store.commit(&change_lock, &[MetadataRecord::Topic(larger.clone())]).await?;
            if let Err(error) = controller.context.replicas.reconcile(&image, Confirmed).await.serve().await {
                if let Err(error) = controller.commit_and_reconcile(&change_lock, &[MetadataRecord::Topic((*topic).clone())]).await {
                    tracing::warn!(topic = %topic.name, %error, "failed to roll back partitions that could not be opened; they remain partially created");
                }
                return Err(error.into());
            }
            drop(change_lock);
            let larger = Arc::new(larger);
            controller.membership.led(std::slice::from_ref(&larger), LEADER_WAIT_TIMEOUT).await;
            tracing::info!(topic = %topic.name, before, now = total, "partitions added");
            Ok(larger)
        })
        .await
    }

    /// The record that enables topic deltas, if `records` reassign a large topic and all nodes support deltas. Smaller
    /// topics do not raise the level, because that prevents a downgrade.
    fn deltas_for(&self, records: &[MetadataRecord]) -> Option<MetadataRecord> {
        let is_large_move = |record: &MetadataRecord| match record {
            MetadataRecord::Topic(topic) => {
                topic.partitions.len() >= LARGE_TOPIC.get() && !topic.is_settled()
            }
            _ => false,
        };
        let sets_levels = records.iter().any(|record| matches!(record, MetadataRecord::Features(_)));
        (!sets_levels && records.iter().any(is_large_move))
            .then(|| self.first_use(features::ASSIGNMENTS).ok()?)?
    }

    /// Runs a change to completion, even if the caller is cancelled.
    pub(crate) async fn run_to_completion<T: Send + 'static, E: From<MetadataError> + Send + 'static>(
        &self,
        change: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<T, E> {
        let changed = self.context.replicas.control_runtime().spawn(tasks::boxed(change)).await;
        changed.unwrap_or_else(|_| Err(MetadataError::Replication(ReplicationError::Stopping).into()))
    }

    /// Acquires the metadata change lock. An earlier change may have committed even though it was reported as failed,
    /// so any such change is applied before returning.
    pub(crate) async fn change_lock(&self) -> Result<ChangeGuard<'_>, ReplicationError> {
        let change_lock = self.context.store.change_lock().await;
        if *change_lock < 0 {
            return Err(self.context.metadata.reject());
        }
        if self.context.store.is_behind() {
            self.context.replicas.reconcile(&self.context.store.advance()?, Confirmed).await.serve().await?;
        }
        Ok(change_lock)
    }

    /// Commits records and reconciles the local replicas. Returns once all new replicas are online.
    pub(crate) async fn commit_and_reconcile(
        &self,
        change_lock: &ChangeGuard<'_>,
        records: &[MetadataRecord],
    ) -> Result<(), ReplicationError> {
        let raised = self.deltas_for(records).map(|raise| [&[raise], records].concat());
        let image = self.context.store.commit(change_lock, raised.as_deref().unwrap_or(records)).await?;
        self.context.replicas.reconcile(&image, Confirmed).await.serve().await
    }

    fn topic(&self, id: Uuid) -> Result<Arc<TopicInfo>, MetadataError> {
        self.context.metadata().topics_by_id.get(&id).cloned().ok_or(MetadataError::UnknownTopic)
    }

    /// A random topic ID. Avoids IDs whose base64 form starts with a dash, which Kafka's tools would parse as an
    /// option.
    fn new_topic_id(&self, is_automatic: bool) -> Uuid {
        loop {
            let (high, low) = ((self.context.options.entropy)(), (self.context.options.entropy)());
            let id = uuid::Builder::from_u128(u128::from(high) << 64 | u128::from(low))
                .with_version(if is_automatic { uuid::Version::Custom } else { uuid::Version::Random })
                .with_variant(uuid::Variant::RFC4122)
                .into_uuid();
            // Skip IDs whose URL-safe base64 form starts with a dash. That is the case if the top six bits equal 62.
            if id.as_bytes()[0] >> 2 != 62 {
                return id;
            }
        }
    }

    /// Whether metadata changes are handled locally. If not, `Node::forward_to_controller` forwards them to the
    /// controller. Always true on a standalone node, even while its metadata log is unavailable.
    pub(crate) fn handles_metadata_changes(&self) -> bool {
        self.context.peer_transport.is_none() || self.context.is_metadata_leader()
    }

    /// Like `Self::handles_metadata_changes`, but returns a guard. Transferring the controller role could make a
    /// metadata change in progress fail, so transfers wait while the guard is held.
    pub(crate) async fn controller_guard(&self) -> Option<impl Drop + '_> {
        let kept = self.controller_guard.read().await;
        // Return `None` if this node is the controller but has no quorum. The request then waits for a quorum, as it
        // would on any other node.
        (self.context.peer_transport.is_none() || self.membership.is_active_controller()).then_some(kept)
    }
}

fn end_of_queue(image: &MetadataImage, topic: &TopicInfo) -> Option<MetadataRecord> {
    let mut configs = image.group_configs.get(&*topic.name).filter(|_| topic.has_queue())?.clone();
    configs.insert(crate::metadata::QUEUE_ENDED.to_owned(), true.to_string());
    Some(MetadataRecord::GroupConfigs { group: topic.name.to_string(), configs })
}

/// Settings in the form `a=1, b=2`.
fn set(configs: &Configs) -> String {
    let settings: Vec<_> = configs.iter().map(|(name, value)| format!("{name}={value}")).collect();
    settings.join(", ")
}

/// Describes the changed configs with their old and new values, or returns `None` if nothing changed.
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
