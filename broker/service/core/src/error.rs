//! A Kafka error code with a human-readable message.

mod append;
mod codes;
mod leader;

use alluvium_config::InvalidSetting;
use alluvium_protocol::{ErrorCode, Str};
use alluvium_security::acl_binding::InvalidAcl;
use consumer_groups::GroupError;
use replication::{
    ReplicationError,
    metadata::{InvalidChange, MetadataError},
};

pub use append::AppendError;
pub use codes::HasErrorCode;
pub use leader::CurrentLeader;

/// The error for a failed request, or for one item in a request.
#[derive(Clone, Debug)]
pub struct ServiceError {
    pub error: ErrorCode,
    pub reason: String,
    /// Whether a Kafka response carries `reason`. For some APIs, a node that forwarded the request takes an error
    /// without a message as a rejection of the whole request (see `controller_result`).
    pub has_message: bool,
    /// Whether a read has only to wait for a download from the bucket. A call between nodes does not preserve this.
    pub is_downloading: bool,
}

impl ServiceError {
    pub fn new(error: ErrorCode, reason: impl Into<String>) -> Self {
        Self { error, reason: reason.into(), has_message: true, is_downloading: false }
    }

    /// Creates an error that Kafka clients receive without a message, as they do when an ACL or a quota rejects them.
    pub fn code_only(error: ErrorCode) -> Self {
        Self { has_message: false, ..error.into() }
    }

    /// Creates an INVALID_REQUEST error.
    pub fn invalid(reason: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidRequest, reason)
    }

    /// The retriable error for a read that cannot wait, or wait any longer, for a download from the bucket.
    pub fn downloading() -> Self {
        let reason = "the records are being downloaded from the bucket";
        Self { is_downloading: true, ..Self::new(ErrorCode::KafkaStorageError, reason) }
    }

    /// Converts the `error_code` and `error_message` fields of a response to a `Result`.
    pub fn check(code: i16, message: Option<&str>) -> Result<(), Self> {
        let error = ErrorCode::from_number(code).unwrap_or(ErrorCode::UnknownServerError);
        match (error, message) {
            (ErrorCode::None, _) => Ok(()),
            (error, None | Some("")) => Err(Self::code_only(error)),
            (error, Some(reason)) => Err(Self::new(error, reason)),
        }
    }

    /// Converts the error to the `error_code` and `error_message` fields of a response.
    pub fn fields(self) -> (i16, Option<Str>) {
        (self.error.number(), self.has_message.then(|| self.reason.into()))
    }

    /// Prefixes the error message with `subject`.
    pub fn of(self, subject: impl std::fmt::Display) -> Self {
        Self::new(self.error, format!("{subject}: {}", self.reason))
    }
}

impl From<InvalidAcl> for ServiceError {
    fn from(error: InvalidAcl) -> Self {
        Self::new(ErrorCode::InvalidRequest, error.reason)
    }
}

impl From<InvalidSetting> for ServiceError {
    fn from(error: InvalidSetting) -> Self {
        Self::new(ErrorCode::InvalidConfig, error.reason)
    }
}

impl From<ErrorCode> for ServiceError {
    fn from(error: ErrorCode) -> Self {
        Self::new(error, error.name().to_lowercase().replace('_', " "))
    }
}

macro_rules! from_errors {
    ($($error:ty),*) => {$(
        impl From<$error> for ServiceError {
            fn from(error: $error) -> Self {
                Self::new(error.code(), error.to_string())
            }
        }
    )*};
}
from_errors!(GroupError, MetadataError, ReplicationError);

impl From<InvalidChange> for ServiceError {
    fn from(error: InvalidChange) -> Self {
        MetadataError::from(error).into()
    }
}
