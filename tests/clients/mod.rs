//! Runs unmodified third-party clients against the real binary. `deploy/manual/contributing/client-tests.md` lists their requirements and how they are
//! downloaded.
//!
//! Set `ALLUVIUM_TEST_BOOTSTRAP=host:port` to run the same tests against another broker, for example a real Kafka: they
//! pass there too.

mod administration;
mod background;
mod connect;
mod deleted_offsets;
mod follower_reads;
mod franz_go;
mod grpc;
pub(crate) mod java;
mod kafka_go;
mod kafkajs;
mod kcat;
mod live_seeks;
mod live_seeks_under_faults;
mod members;
mod mirror;
mod mqtt;
mod new_partitions;
mod on_a_cluster;
mod python;
mod queues;
mod schemas;
mod security;
mod setup;
mod sqs;
mod streams;
mod target;
mod through_faults;
mod tracing;
mod transactions;
mod web;
