//! The metadata changes of an undelete.

use std::sync::Arc;

use log_store::{LeaderEpoch, coverage};
use uuid::Uuid;

use super::Controller;
use crate::{
    ReplicationError,
    archive::deleted::Description,
    metadata::{MetadataError, MetadataRecord, NewTopic, QUEUE_ENDED, TopicInfo, UndeleteStage, Undeleted},
};

pub(crate) struct PlannedUndelete {
    topic: TopicInfo,
    records: Vec<MetadataRecord>,
}

impl Controller {
    /// # Errors
    /// The name is taken.
    pub(crate) fn plan_undelete(
        &self,
        deleted: &Description,
        new: NewTopic,
    ) -> Result<PlannedUndelete, MetadataError> {
        let image = self.context.metadata();
        let mut planned = (*image).clone();

        let old = &deleted.topic;
        let mut topic = TopicInfo::clone(&*self.plan_topic(&mut planned, new)?);
        topic.undeleted = Some(Undeleted { directory: old.directory(), stage: UndeleteStage::Groups });

        // No replica begins a Raft group. The first is filled and made to lead, and the others join it.
        for replicas in &topic.replicas {
            topic.moves.added.extend(replicas);
            topic.moves.joining.extend(replicas.iter().skip(1));
        }
        let factor = old.indexes().map(|index| old.wanted(index).count()).max().max(old.moves.former_factor);
        topic.moves.former_factor =
            factor.filter(|factor| topic.partitions.iter().any(|nodes| nodes.len() < *factor));
        topic.moves.fixed = old.moves.fixed;

        let mut records = vec![MetadataRecord::Topic(topic.clone())];

        // These act with the permissions of their authors, who have not agreed to another topic.
        let attached = if topic.name == old.name { &deleted.attached[..] } else { &[] };
        for record in attached {
            match record.clone() {
                MetadataRecord::CatalogEntry { name, value, .. } => {
                    records.push(MetadataRecord::CatalogEntry { topic: topic.id, name, value });
                }
                MetadataRecord::GroupConfigs { group, configs } => {
                    let is_free =
                        image.group_configs.get(&group).is_none_or(|own| own.contains_key(QUEUE_ENDED));
                    if is_free {
                        records.push(MetadataRecord::GroupConfigs { group, configs });
                    }
                }
                _ => {}
            }
        }
        Ok(PlannedUndelete { topic, records })
    }

    /// Fails unless this node has been the controller since `epoch`, because another may have erased the directory.
    pub(crate) async fn commit_undelete(
        &self,
        deleted: &Description,
        new: NewTopic,
        epoch: LeaderEpoch,
    ) -> Result<Arc<TopicInfo>, MetadataError> {
        let change_lock = self.change_lock().await?;
        if *change_lock != epoch {
            return Err(ReplicationError::NotLeader.into());
        }

        let PlannedUndelete { topic, records } = self.plan_undelete(deleted, new)?;
        for chunk in MetadataRecord::chunks(&records) {
            let image = self.context.store.commit(&change_lock, chunk).await?;
            self.reconcile(&image).await?;
        }

        coverage::mark("a topic is undeleted");
        tracing::info!(topic = %topic.name, id = %topic.id, directory = %topic.directory(), "undeleting a topic");
        Ok(Arc::new(topic))
    }

    /// Does nothing unless the topic exists, and is in the stage `from`.
    pub(crate) async fn advance_undelete(
        &self,
        topic: Uuid,
        from: UndeleteStage,
        to: UndeleteStage,
    ) -> Result<(), ReplicationError> {
        let change_lock = self.change_lock().await?;
        let Ok(topic) = self.topic(topic) else { return Ok(()) };
        if topic.undelete_stage() != from {
            return Ok(());
        }
        self.commit_and_reconcile(&change_lock, &[MetadataRecord::Topic(topic.in_stage(to))]).await
    }
}
