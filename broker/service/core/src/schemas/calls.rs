//! The registry's calls to other nodes.

use std::{sync::Arc, time::Duration};

use alluvium_schemas::registry::{Change, Outcome, RegistryError};
use alluvium_security::Principal;
use log_store::LeaderEpoch;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    Schemas,
    follower::{self, Chunk},
    writer,
};
use crate::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{
        self, Call, CallId,
        leader_log::{LogRead, ReadFrom},
        routing::REQUEST_TIMEOUT,
    },
};

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<ReadSchemas>(broker);
    rpc::register::<WriteSchemas>(broker);
    rpc::register::<CatchUp>(broker);
}

/// Reads the topic from its leader. Returns `None` if the log no longer has what the caller read in `epoch`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ReadSchemas {
    pub(super) topic: Uuid,
    pub(super) offset: i64,
    pub(super) epoch: LeaderEpoch,
    /// Whether the read must include every change that has been acknowledged.
    pub(super) confirms: bool,
}

impl LogRead for ReadSchemas {
    fn position(&self) -> ReadFrom {
        ReadFrom {
            topic: self.topic,
            offset: self.offset,
            epoch: Some(self.epoch),
            confirms: self.confirms,
            waits: false,
        }
    }
}

impl Call for ReadSchemas {
    type Response = Option<Chunk>;
    const ID: CallId = CallId::Nested(26, 0);
    /// A leader that takes longer has probably been replaced.
    const TIMEOUT: Option<Duration> = Some(Duration::from_millis(2500));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        follower::read(broker, self.position()).await
    }
}

/// Asks the topic's leader to make a change.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct WriteSchemas {
    pub(super) topic: Uuid,
    pub(super) change: Change,
}

impl Call for WriteSchemas {
    type Response = Result<Outcome, RegistryError>;
    const ID: CallId = CallId::Nested(26, 1);
    const TIMEOUT: Option<Duration> = Some(REQUEST_TIMEOUT);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<Self::Response, ServiceError> {
        writer::write(broker, user.as_str(), self.topic, self.change).await
    }
}

/// Makes a node that has an image catch up.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CatchUp;

impl Call for CatchUp {
    type Response = ();
    const ID: CallId = CallId::Nested(26, 2);
    /// A permanent deletion waits meanwhile.
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(2));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        if broker.state::<Schemas>().known().is_some() {
            follower::current(broker).await?;
        }
        Ok(())
    }
}
