//! Administration of ACLs, SCRAM credentials and client quotas.
//!
//! Where an operation returns nested `Result`s, the outer `ErrorCode` rejects the whole request, and the inner
//! `ServiceError` reports a failure after authorization. Arguments hold unvalidated names and numeric codes, because
//! authorization errors take precedence over validation errors.

mod acls;
mod credentials;
mod quotas;
mod remote;

pub use acls::{AclBinding, AclFilter, create_acls, delete_acls, describe_acls};
pub use credentials::{
    CredentialDeletion, CredentialUpsertion, UserResults, alter_credentials, describe_credentials,
};
pub use quotas::{
    EntityComponent, EntityQuotas, QuotaAlteration, QuotaChange, QuotaFilter, alter_quotas, describe_quotas,
};
