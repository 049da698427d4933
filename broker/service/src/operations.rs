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
//! Between nodes, operations travel as Kafka requests. The `remote` modules convert them.

pub mod amqp;
pub mod append;
pub mod cluster;
pub mod configs;
pub mod groups;
pub mod jobs;
pub mod keys;
pub mod monitoring;
pub mod mqtt;
pub mod queues;
pub mod read;
pub mod schemas;
pub mod security;
pub mod sqs;
pub mod topics;
pub mod transactions;
