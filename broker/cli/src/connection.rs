//! Where the cluster is and how to authenticate, and the client of its HTTP API.

pub mod context;
pub(crate) mod diagnosis;
pub(crate) mod http;
pub(crate) mod properties;
pub mod settings;
