//! Outside clients, unchanged, against the real binary. `README.md` says what each needs and how it is fetched.
//!
//! Set `ALLUVIUM_TEST_BOOTSTRAP=host:port` to run the same tests against another broker, for example a real Kafka: they
//! pass there too.

mod administration;
mod connect;
mod deleted_offsets;
mod franz_go;
mod java;
mod kafkajs;
mod kcat;
mod mirror;
mod on_a_cluster;
mod python;
mod queues;
mod security;
mod streams;
mod target;
mod through_faults;
mod transactions;
mod web;
mod working;
