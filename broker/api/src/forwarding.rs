//! The routes that forward messages on a user's behalf.

use serde::{Deserialize, Serialize};

use crate::UnknownFields;

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Routes {
    pub routes: Vec<Route>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Route {
    /// `dead-letters`, `binding` or `alternate-exchange`.
    pub kind: String,
    /// The queue whose dead letters it forwards, or that it binds.
    pub queue: Option<String>,
    /// Both ends are named like topics in the ACLs.
    pub source: String,
    pub destination: String,
    pub routing_key: Option<String>,
    /// The route works while one of them has its permissions.
    pub users: Vec<String>,
    /// The directory groups whose permissions those users rely on. They are those of the users' tokens at the time.
    pub groups: Vec<String>,
    /// Why it forwards nothing, or null.
    pub suspended: Option<String>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}
