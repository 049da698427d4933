//! The registry's calls to other nodes. They travel inside a `queues::calls::Call`, whose rules apply.

use std::sync::Arc;

use alluvium_schemas::registry::Change;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Schemas, follower, writer};
use crate::{broker::Broker, error::ServiceError, queues::calls::done};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum SchemaCall {
    /// To the leader. Returns a `Chunk`, or `None` if the log no longer has what the caller read in `epoch`.
    Read { topic: Uuid, offset: i64, epoch: i32, confirms: bool },
    /// To the leader. Returns `Result<Outcome, RegistryError>`.
    Write { topic: Uuid, change: Change },
    /// Makes a node that has an image catch up.
    CatchUp,
}

impl SchemaCall {
    pub(crate) async fn handle(self, broker: &Arc<Broker>) -> Result<Bytes, ServiceError> {
        match self {
            Self::Read { topic, offset, epoch, confirms } => {
                follower::read(broker, topic, (offset, epoch), confirms).await.map(done)
            }
            Self::Write { topic, change } => writer::write(broker, topic, change).await.map(done),
            Self::CatchUp if broker.state::<Schemas>().known().is_none() => Ok(done(())),
            Self::CatchUp => follower::current(broker).await.map(|_| done(())),
        }
    }
}
