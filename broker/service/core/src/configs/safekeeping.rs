//! Lets a feature save records before a client's request deletes them. It can delay the request, and refuse a
//! deletion that is not final, which is one that the client expects to be able to undo.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::future::BoxFuture;
use replication::{
    NodeId, Partition,
    metadata::{Configs, TopicInfo},
};
use tokio::time::Instant;
use uuid::Uuid;

use crate::{
    broker::{Broker, BrokerInternals},
    partitions::Topic,
};

/// The topics whose last records were not saved before their deletion.
#[derive(Default)]
pub struct Unsaved {
    /// These are deleted all the same.
    pub incomplete: BTreeSet<Uuid>,
    /// These are not deleted.
    pub refused: BTreeSet<Uuid>,
}

pub trait Safekeeper: Sync {
    /// On the controller. The topics may reject writes from then on. A deletion that `is_final` is never refused.
    fn before_deletion<'a>(
        &self,
        broker: &'a Arc<Broker>,
        topics: &'a [Arc<TopicInfo>],
        is_final: bool,
    ) -> BoxFuture<'a, Unsaved>;

    /// Lets those of the topics that still exist accept writes again.
    fn after_deletion<'a>(&self, broker: &'a Arc<Broker>, topics: &'a [Arc<TopicInfo>]) -> BoxFuture<'a, ()>;

    /// On the leader, before the records below `offset` are deleted by a request with this deadline. Returns
    /// whether they are as safe as they should be.
    fn before_trim<'a>(
        &self,
        broker: &'a Broker,
        topic: &'a Topic,
        partition: &'a Arc<Partition>,
        offset: i64,
        deadline: Instant,
    ) -> BoxFuture<'a, bool>;

    /// On the controller, before a topic gets the `planned` settings.
    fn before_settings<'a>(
        &self,
        broker: &'a Arc<Broker>,
        topic: Uuid,
        planned: &'a Configs,
    ) -> BoxFuture<'a, ()>;

    /// On the controller, before one broker or all get the `planned` settings.
    fn before_defaults<'a>(
        &self,
        broker: &'a Arc<Broker>,
        scope: Option<NodeId>,
        planned: &'a Configs,
    ) -> BoxFuture<'a, ()>;
}

pub(crate) fn safekeepers(broker: &Broker) -> &[&'static dyn Safekeeper] {
    broker.extensions()
}

/// See [`Safekeeper::before_deletion`].
pub async fn before_deletion(broker: &Arc<Broker>, topics: &[Arc<TopicInfo>], is_final: bool) -> Unsaved {
    let mut all = Unsaved::default();
    for safekeeper in safekeepers(broker) {
        let unsaved = safekeeper.before_deletion(broker, topics, is_final).await;
        all.incomplete.extend(unsaved.incomplete);
        all.refused.extend(unsaved.refused);
    }
    all
}

/// Call this whether or not the deletion has succeeded.
pub async fn after_deletion(broker: &Arc<Broker>, topics: &[Arc<TopicInfo>]) {
    for safekeeper in safekeepers(broker) {
        safekeeper.after_deletion(broker, topics).await;
    }
}
