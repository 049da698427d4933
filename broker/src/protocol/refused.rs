//! An error code with its reason in words.

use consumer_groups::GroupError;
use replication::{ReplicationError, metadata::MetadataError};

use super::{ErrorCode, Str};

/// Why a request, or a part of one, fails.
#[derive(Clone, Debug)]
pub(crate) struct Refused {
    pub(crate) error: ErrorCode,
    pub(crate) reason: String,
}

impl Refused {
    pub(crate) fn new(error: ErrorCode, reason: impl Into<String>) -> Self {
        Self { error, reason: reason.into() }
    }

    /// A malformed request.
    pub(crate) fn invalid(reason: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidRequest, reason)
    }

    /// Reads the two fields of an answer.
    pub(crate) fn check(code: i16, message: Option<&str>) -> Result<(), Self> {
        match (ErrorCode::from_number(code).unwrap_or(ErrorCode::UnknownServerError), message) {
            (ErrorCode::None, _) => Ok(()),
            (error, None | Some("")) => Err(error.into()),
            (error, Some(reason)) => Err(Self::new(error, reason)),
        }
    }

    /// The two fields of an answer.
    pub(crate) fn fields(self) -> (i16, Option<Str>) {
        (self.error.number(), Some(self.reason.into()))
    }

    /// The same, with what it is about before its reason.
    pub(crate) fn of(self, subject: impl std::fmt::Display) -> Self {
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
                Self::new(ErrorCode::from(&error), error.to_string())
            }
        }
    )*};
}
from_errors!(GroupError, MetadataError, ReplicationError);
