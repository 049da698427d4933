//! The error for what does not fit into one of MQTT's memory pools.

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    memory::pools::Pool,
};

/// Counts and logs the rejection, because MQTT 3.1.1 cannot tell the client its reason.
pub(super) fn reject(broker: &Broker, pool: Pool, user: &str, reason: &str) -> ServiceError {
    broker.rejections().record(pool, user, reason);
    ServiceError::new(ErrorCode::ThrottlingQuotaExceeded, reason)
}
