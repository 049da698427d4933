//! The operations on the cluster and on its security.

pub mod cluster;
pub mod security;
