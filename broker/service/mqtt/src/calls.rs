//! MQTT's calls to other nodes.

use std::{collections::HashSet, sync::Arc, time::Duration};

use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{self, Call, CallId},
};
use serde::{Deserialize, Serialize};

use super::{
    Mqtt,
    connections::Roll,
    coordinator::ROLL_INTERVAL,
    logs::{Chunk, Query},
};

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<Query>(broker);
    rpc::register::<TakeOver>(broker);
    rpc::register::<Roll>(broker);
    rpc::register::<super::retention::FindNeeds>(broker);
    rpc::register::<super::usage::MeasureSessions>(broker);
}

/// Reads records of one of MQTT's topics at its leader.
impl Call for Query {
    type Response = Chunk;
    const ID: CallId = CallId::Nested(29, 0);
    /// A leader that takes longer has probably been replaced.
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(4));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Chunk, ServiceError> {
        self.run(broker).await
    }

    fn is_cancellable(&self) -> bool {
        true
    }
}

/// Closes a connection of the node, and waits until it has stored its session.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct TakeOver {
    pub(super) connection: u64,
}

impl Call for TakeOver {
    type Response = ();
    const ID: CallId = CallId::Nested(29, 1);
    /// The client's new connection waits meanwhile.
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(2));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        broker.state::<Mqtt>().connections.take_over(self.connection).await;
        Ok(())
    }
}

/// The sessions' coordinator lists the connections that own a session on this node. The node ends those that are not
/// listed, and returns the listed ones that it does not have.
impl Call for Roll {
    type Response = HashSet<u64>;
    const ID: CallId = CallId::Nested(29, 2);
    const TIMEOUT: Option<Duration> = Some(ROLL_INTERVAL);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        Ok(broker.state::<Mqtt>().connections.compare(self))
    }
}
