//! Administration of ACLs, SCRAM credentials and client quotas.
//!
//! Some operations return nested `Result`s. The outer `ErrorCode` rejects the whole request, and the inner
//! `ServiceError` reports a failure after authorization. Authorization errors take precedence over validation errors,
//! so callers pass names and numeric codes without validating them.

mod acls;
mod credentials;
mod quotas;
mod remote;
pub mod routed;

pub use acls::{AclBinding, AclFilter, create_acls, delete_acls, describe_acls};
pub use credentials::{
    CredentialDeletion, CredentialUpsertion, UserResults, alter_credentials, describe_credentials,
};
pub use quotas::{
    EntityComponent, EntityQuotas, QuotaAlteration, QuotaChange, QuotaFilter, alter_quotas, describe_quotas,
};
