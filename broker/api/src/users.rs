//! Users, their sessions, quotas and access keys.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Session {
    /// Null if the client has not authenticated.
    pub user: Option<String>,
    /// The directory groups of its token that ACLs apply to.
    pub groups: Vec<String>,
    /// Whether any ACL or setting allows it something.
    pub has_permissions: bool,
    /// The node ID of the broker that responds.
    pub broker: i32,
    /// Whether ACLs are enforced.
    pub acls: bool,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewUser {
    pub name: String,
    pub password: String,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Quotas {
    /// Names by entity type: `user`, `client-id` or `ip`. A null name is the default for its type.
    #[cfg_attr(feature = "openapi", schema(example = json!({"user": "ann"})))]
    pub entity: BTreeMap<String, Option<String>>,
    /// Values by quota name. In a change, null removes the quota.
    #[cfg_attr(feature = "openapi", schema(example = json!({"producer_byte_rate": 1_000_000})))]
    pub values: BTreeMap<String, Option<f64>>,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccessKeys {
    pub keys: Vec<AccessKey>,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccessKey {
    pub id: String,
    pub user: String,
    /// Milliseconds since 1970.
    pub created_at: i64,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewAccessKey {
    /// 16 to 256 bytes, which should be random.
    pub secret: String,
}
