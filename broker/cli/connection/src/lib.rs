//! Where the cluster is and how to authenticate, and the client of its HTTP API.

pub mod context;
pub mod diagnosis;
pub mod http;
pub mod identity_provider;
pub mod logins;
pub mod profiles;
pub mod properties;
pub mod settings;
