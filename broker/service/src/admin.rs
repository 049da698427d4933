//! The administration of the cluster.

pub(crate) mod api;
