//! The broker operations that the protocol front ends, such as the Kafka and HTTP handlers, call.
//!
//! Each operation takes the caller's identity, and does its own authorization and quota accounting. Arguments and
//! results are independent of any wire format. Operations come in two forms:
//!
//! - The first form takes a `Broker` and a `Context`, and runs on one of this node's workers. Kafka clients do their
//!   own routing, so this form fails with NOT_LEADER_OR_FOLLOWER or NOT_COORDINATOR if another node is responsible.
//!   Metadata changes are forwarded to the controller.
//! - The second form takes a `Caller`, and can be called on any thread. It finds the leader or coordinator and runs the
//!   first form there. It retries during a failover.
//!
//! Each module here is the `api` of a folder, whose other modules are private.

pub use crate::admin::api::{cluster, security};
pub use crate::amqp::api as amqp;
pub use crate::append::api as append;
pub use crate::clients::api as clients;
pub use crate::configs::api as configs;
pub use crate::groups::api as groups;
pub use crate::jobs::api as jobs;
pub use crate::keys::api as keys;
pub use crate::mirrors::api as mirrors;
pub use crate::monitoring::api as monitoring;
pub use crate::mqtt::api as mqtt;
pub use crate::preview::api as preview;
pub use crate::queues::api as queues;
pub use crate::read::api as read;
pub use crate::schemas::api as schemas;
pub use crate::sqs::api as sqs;
pub use crate::tier::api as tier;
pub use crate::topics::api as topics;
pub use crate::transactions::api as transactions;
pub use crate::undelete::api as undelete;
