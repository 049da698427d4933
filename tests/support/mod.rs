//! Shared support code for the integration tests.

#[macro_use]
mod make;

pub(crate) mod azurite;
pub(crate) mod batches;
pub(crate) mod broker;
pub(crate) mod cluster;
pub(crate) mod gate;
pub(crate) mod home;
pub(crate) mod http;
pub(crate) mod machine;
pub(crate) mod minio;
pub(crate) mod nodes;
pub(crate) mod peer;
pub(crate) mod ports;
pub(crate) mod rabbitmq;
pub(crate) mod seed;
pub(crate) mod slow_link;
mod sockets;
pub(crate) mod terminal;
pub(crate) mod tokens;
pub(crate) mod toolchain;
pub(crate) mod wait;
pub(crate) mod wire;
