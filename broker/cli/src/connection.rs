//! Where the cluster is and how to authenticate, and the client of its HTTP API.

pub mod context;
pub(crate) mod diagnosis;
pub(crate) mod http;
pub(crate) mod identity_provider;
pub(crate) mod logins;
pub(crate) mod profiles;
pub(crate) mod properties;
pub mod settings;
