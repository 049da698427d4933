//! MQTT's calls to other nodes. They travel inside a `queues::calls::Call`, whose rules apply.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Mqtt, connections::Roll, logs::Query};
use crate::{broker::Broker, error::ServiceError, queues::calls::done};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum MqttCall {
    /// To the leader. Returns a `Chunk`.
    Read(Query),
    /// Closes a connection of the node, and waits until it has stored its session.
    TakeOver { connection: u64 },
    /// From the coordinator. Returns the connections that the node does not have.
    Roll(Roll),
}

impl MqttCall {
    pub(crate) async fn handle(self, broker: &Arc<Broker>) -> Result<Bytes, ServiceError> {
        match self {
            Self::Read(query) => query.run(broker).await.map(done),
            Self::TakeOver { connection } => {
                broker.state::<Mqtt>().connections.take_over(connection).await;
                Ok(done(()))
            }
            Self::Roll(roll) => Ok(done(broker.state::<Mqtt>().connections.compare(roll))),
        }
    }
}
