//! The operations on SQS queues. `deploy/manual/reference/sqs.md` lists the permissions that each one requires.

mod manage;
mod messages;

use std::sync::Arc;

pub use alluvium_config::sqs as attributes;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::AccessCheck, broker::BrokerInternals, caller::Caller, configs::queue_policy::QueuePolicy,
    error::ServiceError, partitions::Topic,
};

use super::{definition::ENTRY, policy};
pub use super::{
    definition::{Attributes, Definition, Fifo, MAX_MESSAGE_BYTES, Redrive},
    handles::receipt_handle,
};
pub use manage::{alter, create, delete};
pub use messages::{change_visibility, count, delete_messages, purge};

pub struct Queue {
    pub topic: Arc<Topic>,
    /// What the queue's clients have declared.
    pub definition: Definition,
    /// What is in effect, given the group's settings. A `retention` of `None` means no limit.
    pub attributes: Attributes,
}

impl Queue {
    pub fn name(&self) -> &str {
        self.topic.name()
    }

    pub fn id(&self) -> uuid::Uuid {
        self.topic.id()
    }

    /// Waits until the queue is deleted, and returns the error for a request that is still running then.
    pub async fn deleted(&self, caller: &Caller) -> ServiceError {
        caller.broker.partitions().deleted(self.id()).await;
        ServiceError::new(ErrorCode::LeaderNotAvailable, "the queue was deleted during the request")
    }

    fn lookup(caller: &Caller, name: &str) -> Option<Self> {
        let topic = caller.broker.partitions().topic(name)?;
        let image = caller.broker.node().metadata();
        let definition = Definition::of(&image, topic.id())?;
        let attributes =
            policy::attributes(&definition, &QueuePolicy::of(&caller.broker, &image, name).resolve());
        Some(Self { topic, definition, attributes })
    }
}

/// Finds a queue by its name. Requires DESCRIBE on the topic. The attributes may be out of date for a moment.
pub async fn find(caller: &Caller, name: &str) -> Result<Queue, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).describes(name)?;
    match Queue::lookup(caller, name) {
        Some(queue) => Ok(queue),
        None => find_current(caller, name).await,
    }
}

/// Like `find`, but asks the controller.
pub async fn find_current(caller: &Caller, name: &str) -> Result<Queue, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).describes(name)?;
    caller.confirm_metadata().await?;
    Ok(Queue::lookup(caller, name).ok_or(ErrorCode::UnknownTopicOrPartition)?)
}

/// The sorted names of the queues that the caller may describe, or of those whose dead letters go to `target`.
pub async fn list(caller: &Caller, target: Option<&str>) -> Result<Vec<Arc<str>>, ServiceError> {
    caller.confirm_metadata().await?;
    let image = caller.broker.node().metadata();
    let access = AccessCheck::new(&caller.broker, &caller.context);

    let entries = image.catalog.iter().filter(|(_, name, _)| *name == ENTRY);
    let mut names: Vec<_> =
        entries.filter_map(|(id, ..)| Some(Arc::clone(&image.topics_by_id.get(&id)?.name))).collect();
    names.retain(|name| {
        access.may_describe_topic(name)
            && (target.is_none() || super::definition::dead_letter_queue(&image, name) == target)
    });
    names.sort_unstable();
    Ok(names)
}
