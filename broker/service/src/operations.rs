//! The broker operations that the protocol front ends, such as the Kafka and HTTP handlers, call.
//!
//! Each operation takes the caller's identity, and authorizes and charges quotas itself. Its arguments and results are
//! independent of any wire format. There are two forms:
//!
//! - One that takes a `Broker` and a `Context` runs on the handler runtime of this node. It fails with
//!   NOT_LEADER_OR_FOLLOWER or NOT_COORDINATOR if another node is responsible, because Kafka clients do their own
//!   routing. Metadata changes are forwarded to the controller.
//! - One that takes a `Caller` can be called on any thread. It routes to the leader or coordinator, where the first
//!   form runs, and retries during a failover.
//!
//! Between nodes, operations travel as Kafka requests. The `remote` modules convert them.

pub mod append;
pub mod cluster;
pub mod configs;
pub mod groups;
pub mod queues;
pub mod read;
pub mod security;
pub mod topics;
pub mod transactions;
