//! The status with which a call ends.

use alluvium_protocol::ErrorCode;
use alluvium_service::error::ServiceError;
use http::{HeaderMap, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

/// Clients limit the size of metadata to 8 KiB, and an escape takes three bytes.
const MESSAGE_BYTES: usize = 1500;
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Ok = 0,
    Cancelled = 1,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

#[derive(Debug)]
pub(crate) struct Status {
    pub(crate) code: Code,
    message: String,
    error: Option<ErrorCode>,
}

impl Code {
    pub(crate) fn because(self, message: impl Into<String>) -> Status {
        Status { code: self, message: message.into(), error: None }
    }

    fn of(error: ErrorCode) -> Self {
        use ErrorCode as E;
        match error {
            E::SaslAuthenticationFailed => Self::Unauthenticated,
            E::TopicAuthorizationFailed
            | E::GroupAuthorizationFailed
            | E::ClusterAuthorizationFailed
            | E::PolicyViolation => Self::PermissionDenied,
            E::UnknownTopicOrPartition | E::UnknownTopicId | E::GroupIdNotFound | E::ResourceNotFound => {
                Self::NotFound
            }
            E::TopicAlreadyExists | E::DuplicateResource => Self::AlreadyExists,
            E::InvalidRecordState | E::UnsupportedVersion | E::InconsistentGroupProtocol => {
                Self::FailedPrecondition
            }
            E::MessageTooLarge | E::RecordListTooLarge | E::ThrottlingQuotaExceeded => {
                Self::ResourceExhausted
            }
            E::OffsetOutOfRange => Self::OutOfRange,
            E::UnknownServerError => Self::Internal,
            retriable if retriable.is_retriable() => Self::Unavailable,
            _ => Self::InvalidArgument,
        }
    }
}

impl From<ServiceError> for Status {
    fn from(error: ServiceError) -> Self {
        Self { code: Code::of(error.error), message: error.reason, error: Some(error.error) }
    }
}

impl Status {
    pub(crate) fn trailers(&self) -> HeaderMap {
        let mut trailers = HeaderMap::new();
        trailers.insert(http::HeaderName::from_static("grpc-status"), HeaderValue::from(self.code as u16));
        let message = utf8_percent_encode(
            self.message[..self.message.floor_char_boundary(MESSAGE_BYTES)].trim(),
            ESCAPED,
        )
        .to_string();
        let texts = [
            ("grpc-message", Some(&*message).filter(|it| !it.is_empty())),
            ("alluvium-error", self.error.map(ErrorCode::name)),
        ];
        for (name, text) in texts {
            if let Some(Ok(value)) = text.map(HeaderValue::from_str) {
                trailers.insert(name, value);
            }
        }
        trailers
    }
}
