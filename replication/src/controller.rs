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
mod erasures;
mod feature_levels;
mod mirrors;
mod pauses;
mod replacement;
mod undelete;

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use uuid::Uuid;

use crate::{
    NodeId, ReplicationError,
    context::{
        NodeContext,
        metadata_store::{ChangeGuard, NOT_LEADER_EPOCH},
    },
    membership::Membership,
    metadata::{
        Configs, MetadataError, MetadataImage, MetadataRecord, Moves, NewTopic, QUEUE_ENDED,
        STANDARD_REPLICATION_FACTOR, TopicInfo,
    },
    replicas::Confirmation::Confirmed,
    tasks,
};

pub(crate) type SettingsPlan = Box<dyn FnOnce(&MetadataImage) -> Vec<MetadataRecord> + Send>;

/// How long topic creation waits for leaders to be elected.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The six bits that URL-safe base64 writes as a dash.
const BASE64_DASH: u8 = 62;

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
            let created = results.iter().flatten().cloned().collect();
            self.wait_for_leaders(created).await;
        }
        results
    }

    /// Gives up after `LEADER_WAIT_TIMEOUT`. Do not hold the change lock: a node with replicas of these topics may need it
    /// to register.
    pub(crate) async fn wait_for_leaders(&self, topics: Vec<Arc<TopicInfo>>) {
        self.membership.wait_for_leaders(&topics, LEADER_WAIT_TIMEOUT).await;
    }

    /// Like `create_topics`, but does not wait for leaders.
    pub(crate) async fn commit_topics(
        self: &Arc<Self>,
        topics: Vec<NewTopic>,
        validate_only: bool,
    ) -> Vec<Result<Arc<TopicInfo>, MetadataError>> {
        let controller = Arc::clone(self);
        let count = topics.len();
        let created = self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            Ok(controller.create_topics_locked(&change_lock, topics, validate_only).await)
        });
        created.await.unwrap_or_else(|error| vec![Err(error); count])
    }

    async fn create_topics_locked(
        &self,
        change_lock: &ChangeGuard<'_>,
        topics: Vec<NewTopic>,
        validate_only: bool,
    ) -> Vec<Result<Arc<TopicInfo>, MetadataError>> {
        // Each topic is planned on an image that has the earlier ones, so that they get different names and replica IDs.
        let mut planned = (*self.context.metadata()).clone();
        let mut results = Vec::with_capacity(topics.len());
        for topic in topics {
            results.push(self.plan_topic(&mut planned, topic));
        }

        let accepted: Vec<_> = results.iter().flatten().cloned().collect();
        if validate_only || accepted.is_empty() {
            return results;
        }

        if let Err(error) = self.commit_new_topics(change_lock, &accepted).await {
            for result in &mut results {
                if result.is_ok() {
                    *result = Err(MetadataError::Replication(error.clone()));
                }
            }
        }
        results
    }

    /// Commits planned topics and opens their local replicas. Deletes the topics again if one cannot be opened.
    async fn commit_new_topics(
        &self,
        change_lock: &ChangeGuard<'_>,
        topics: &[Arc<TopicInfo>],
    ) -> Result<(), ReplicationError> {
        let records: Vec<_> = topics.iter().map(|topic| MetadataRecord::Topic((**topic).clone())).collect();
        let image = self.context.store.commit(change_lock, &records).await?;

        if let Err(error) = self.reconcile(&image).await {
            let deletions: Vec<_> =
                topics.iter().map(|topic| MetadataRecord::TopicDeleted { id: topic.id }).collect();
            if let Err(error) = self.commit_and_reconcile(change_lock, &deletions).await {
                tracing::warn!(%error, "failed to roll back topics that could not be opened; they remain partially created until the next start");
            }
            return Err(error);
        }

        for topic in topics {
            log_creation(topic);
        }
        Ok(())
    }

    /// Adds a topic to the planned image.
    fn plan_topic(
        &self,
        planned: &mut MetadataImage,
        new: NewTopic,
    ) -> Result<Arc<TopicInfo>, MetadataError> {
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

        // A replication factor below the standard one counts as deliberate if the cluster has enough nodes for the
        // standard factor.
        let fixed = planned.brokers.len() >= STANDARD_REPLICATION_FACTOR
            && new.partitions.iter().any(|replicas| replicas.len() < STANDARD_REPLICATION_FACTOR);
        let pinned = if new.is_pinned { (0..).take(new.partitions.len()).collect() } else { BTreeSet::new() };

        let topic = TopicInfo {
            name: Arc::from(new.name),
            id: self.new_topic_id(new.is_automatic),
            replicas: planned.number(&new.partitions),
            moves: Moves { fixed, pinned, ..Moves::default() },
            partitions: new.partitions,
            configs: new.configs,
            undeleted: None,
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
        let controller = Arc::clone(self);
        let count = topics.len();
        let deleted = self.run_to_completion(async move { controller.delete_and_wait(topics).await });
        deleted.await.unwrap_or_else(|error| vec![Err(error); count])
    }

    async fn delete_and_wait(&self, ids: Vec<Uuid>) -> Result<Vec<Result<(), MetadataError>>, MetadataError> {
        let change_lock = self.change_lock().await?;
        let topics: Vec<_> = ids.into_iter().map(|id| self.deletable_topic(id)).collect();

        let image = self.context.metadata();
        let mut records: Vec<_> =
            topics.iter().flatten().map(|topic| MetadataRecord::TopicDeleted { id: topic.id }).collect();
        records.extend(topics.iter().flatten().filter_map(|topic| end_of_queue(&image, topic)));
        let names = topics.iter().flatten().map(|topic| &*topic.name).collect();
        pauses::end_with_topics(&image, &names, &mut records);
        if !records.is_empty() {
            self.commit_and_reconcile(&change_lock, &records).await?;
        }

        for topic in topics.iter().flatten() {
            tracing::info!(topic = %topic.name, id = %topic.id, partitions = topic.partitions.len(), "topic deleted");
        }

        // The removals are looked up under the lock, and awaited without it.
        let removals: Vec<_> = topics
            .into_iter()
            .map(|topic| topic.map(|topic| self.context.replicas.wait_until_removed(&topic)))
            .collect();
        drop(change_lock);
        let results = removals.into_iter().map(|removal| async move { Ok(removal?.await?) });
        Ok(join_all(results).await)
    }

    fn deletable_topic(&self, id: Uuid) -> Result<Arc<TopicInfo>, MetadataError> {
        let topic = self.topic(id)?;
        topic.require_unprotected()?;
        self.context.metadata().require_erased_in_bucket(&topic)?;
        Ok(topic)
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
            let Some(changes) = describe_changes(&topic.configs, &configs) else { return Ok(topic) };

            let altered = TopicInfo { configs, ..(*topic).clone() };
            let record = MetadataRecord::Topic(altered.clone());
            controller.commit_and_reconcile(&change_lock, &[record]).await.map_err(MetadataError::from)?;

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
        broker: Option<NodeId>,
        change: impl FnOnce(&Configs) -> Result<Configs, E> + Send + 'static,
    ) -> Result<(), E> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await.map_err(MetadataError::from)?;
            let image = controller.context.metadata();
            let before = image.broker_configs(broker);
            let configs = change(before)?;
            let Some(changes) = describe_changes(before, &configs) else { return Ok(()) };

            let record = MetadataRecord::BrokerConfigs { broker, configs };
            controller.commit_and_reconcile(&change_lock, &[record]).await.map_err(MetadataError::from)?;

            let broker = broker.map_or("all".to_owned(), |broker| broker.to_string());
            tracing::info!(broker, changes, "broker settings altered");
            Ok(())
        })
        .await
    }

    /// Commits the records that `plan` returns for the current metadata. They may change only the settings of brokers.
    pub(crate) async fn change_settings(self: &Arc<Self>, plan: SettingsPlan) -> Result<(), MetadataError> {
        let controller = Arc::clone(self);
        self.run_to_completion(async move {
            let change_lock = controller.change_lock().await?;
            let records = plan(&controller.context.metadata());
            if !records.is_empty() {
                controller.commit_and_reconcile(&change_lock, &records).await?;
            }
            Ok(())
        })
        .await
    }

    /// Like `Self::alter_broker`, for a group's configs.
    ///
    /// # Errors
    /// The error from `change`, in which case nothing is changed.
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
            let Some(changes) = describe_changes(&before, &configs) else { return Ok(()) };

            let record = MetadataRecord::GroupConfigs { group: group.clone(), configs };
            controller.commit_and_reconcile(&change_lock, &[record]).await.map_err(MetadataError::from)?;

            tracing::info!(group, changes, "group settings altered");
            Ok(())
        })
        .await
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
        added: Vec<Vec<NodeId>>,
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
            controller.commit_new_partitions(&change_lock, &topic, &larger).await?;
            drop(change_lock);

            let larger = Arc::new(larger);
            controller.membership.wait_for_leaders(std::slice::from_ref(&larger), LEADER_WAIT_TIMEOUT).await;
            tracing::info!(topic = %topic.name, before, now = total, "partitions added");
            Ok(larger)
        })
        .await
    }

    /// Commits a topic with more partitions and opens their local replicas. Goes back to `before` if one cannot be opened.
    async fn commit_new_partitions(
        &self,
        change_lock: &ChangeGuard<'_>,
        before: &TopicInfo,
        larger: &TopicInfo,
    ) -> Result<(), ReplicationError> {
        let image = self.context.store.commit(change_lock, &[MetadataRecord::Topic(larger.clone())]).await?;

        if let Err(error) = self.reconcile(&image).await {
            let rollback = [MetadataRecord::Topic(before.clone())];
            if let Err(error) = self.commit_and_reconcile(change_lock, &rollback).await {
                tracing::warn!(topic = %before.name, %error, "failed to roll back partitions that could not be opened; they remain partially created");
            }
            return Err(error);
        }
        Ok(())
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
        if *change_lock == NOT_LEADER_EPOCH {
            return Err(self.context.metadata.reject());
        }

        if self.context.store.is_behind() {
            let image = self.context.store.advance()?;
            self.reconcile(&image).await?;
        }
        Ok(change_lock)
    }

    /// Commits records and reconciles the local replicas. Returns once all new replicas are online.
    pub(crate) async fn commit_and_reconcile(
        &self,
        change_lock: &ChangeGuard<'_>,
        records: &[MetadataRecord],
    ) -> Result<(), ReplicationError> {
        let image = self.context.store.commit(change_lock, records).await?;
        self.reconcile(&image).await
    }

    /// Makes the local replicas match `image`, and waits until the new ones are online.
    async fn reconcile(&self, image: &Arc<MetadataImage>) -> Result<(), ReplicationError> {
        self.context.replicas.reconcile(image, Confirmed).await.serve().await
    }

    fn topic(&self, id: Uuid) -> Result<Arc<TopicInfo>, MetadataError> {
        self.context.metadata().topics_by_id.get(&id).cloned().ok_or(MetadataError::UnknownTopic)
    }

    /// A random topic ID. Avoids IDs whose base64 form starts with a dash, which Kafka's tools would parse as an
    /// option.
    fn new_topic_id(&self, is_automatic: bool) -> Uuid {
        let version = if is_automatic { uuid::Version::Custom } else { uuid::Version::Random };
        loop {
            let high = (self.context.options.entropy)();
            let low = (self.context.options.entropy)();
            let id = uuid::Builder::from_u128(u128::from(high) << 64 | u128::from(low))
                .with_version(version)
                .with_variant(uuid::Variant::RFC4122)
                .into_uuid();

            let first_six_bits = id.as_bytes()[0] >> 2;
            if first_six_bits != BASE64_DASH {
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
        let guard = self.controller_guard.read().await;

        // Return `None` if this node is the controller but has no quorum. The request then waits for a quorum, as it
        // would on any other node.
        (self.context.peer_transport.is_none() || self.membership.is_active_controller()).then_some(guard)
    }
}

/// The record that marks the settings of a deleted topic's queue as ended, if it has a queue with settings.
fn end_of_queue(image: &MetadataImage, topic: &TopicInfo) -> Option<MetadataRecord> {
    if !topic.has_queue() {
        return None;
    }
    let mut configs = image.group_configs.get(&*topic.name)?.clone();
    configs.insert(QUEUE_ENDED.to_owned(), "true".to_owned());
    Some(MetadataRecord::GroupConfigs { group: topic.name.to_string(), configs })
}

fn log_creation(topic: &TopicInfo) {
    let partitions = topic.partitions.len();
    let settings: Vec<_> = topic.configs.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let settings = settings.join(", ");
    tracing::info!(topic = %topic.name, id = %topic.id, partitions, settings, "topic created");

    if topic.has_two_replicas() {
        tracing::warn!(
            topic = %topic.name,
            "two replicas tolerate no failure or restart, because writes need a majority; three tolerate one"
        );
    }
}

/// Describes the changed configs with their old and new values, or returns `None` if nothing changed.
fn describe_changes(before: &Configs, after: &Configs) -> Option<String> {
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();

    let mut changes = Vec::new();
    for name in names {
        let old = before.get(name).map(String::as_str);
        let new = after.get(name).map(String::as_str);
        if old != new {
            changes.push(format!(
                "{name} from {} to {}",
                old.unwrap_or("the default"),
                new.unwrap_or("the default")
            ));
        }
    }
    (!changes.is_empty()).then(|| changes.join(", "))
}
