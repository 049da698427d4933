//! An error code with its reason in words.

mod codes;

use alluvium_protocol::{ErrorCode, Str};
pub use codes::HasErrorCode;
use consumer_groups::GroupError;
use replication::{ReplicationError, metadata::MetadataError};

/// Why a request, or a part of one, fails.
#[derive(Clone, Debug)]
pub struct Refused {
    pub error: ErrorCode,
    pub reason: String,
}

impl Refused {
    pub fn new(error: ErrorCode, reason: impl Into<String>) -> Self {
        Self { error, reason: reason.into() }
    }

    /// A malformed request.
    pub fn invalid(reason: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidRequest, reason)
    }

    /// Reads the two fields of an answer.
    pub fn check(code: i16, message: Option<&str>) -> Result<(), Self> {
        match (ErrorCode::from_number(code).unwrap_or(ErrorCode::UnknownServerError), message) {
            (ErrorCode::None, _) => Ok(()),
            (error, None | Some("")) => Err(error.into()),
            (error, Some(reason)) => Err(Self::new(error, reason)),
        }
    }

    /// The two fields of an answer.
    pub fn fields(self) -> (i16, Option<Str>) {
        (self.error.number(), Some(self.reason.into()))
    }

    /// The same, with what it is about before its reason.
    pub fn of(self, subject: impl std::fmt::Display) -> Self {
        Self::new(self.error, format!("{subject}: {}", self.reason))
    }
}

impl From<ErrorCode> for Refused {
    fn from(error: ErrorCode) -> Self {
        Self::new(error, error.name().to_lowercase().replace('_', " "))
    }
}

macro_rules! from_errors {
    ($($error:ty),*) => {$(
        impl From<$error> for Refused {
            fn from(error: $error) -> Self {
                Self::new(error.code(), error.to_string())
            }
        }
    )*};
}
from_errors!(GroupError, MetadataError, ReplicationError);
