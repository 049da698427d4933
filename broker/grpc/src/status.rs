//! The status with which a call ends, and how the broker's errors map to it.

use alluvium_protocol::ErrorCode;
use alluvium_service::error::ServiceError;
use http::{HeaderMap, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

/// A longer message is truncated. Clients limit the size of metadata to 8 KiB, and an escape takes three bytes.
const MAX_MESSAGE_BYTES: usize = 1500;
/// The ASCII characters that are percent-encoded in `grpc-message`.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

#[derive(Debug)]
pub(crate) struct Status {
    pub(crate) code: Code,
    message: String,
    /// The Kafka error code, if the status comes from the service.
    error: Option<ErrorCode>,
}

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

impl Status {
    pub(crate) fn trailers(&self) -> HeaderMap {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from(self.code as u16));

        let end = self.message.floor_char_boundary(MAX_MESSAGE_BYTES);
        let message = utf8_percent_encode(self.message[..end].trim(), ESCAPED).to_string();
        if !message.is_empty() {
            insert_text(&mut trailers, "grpc-message", &message);
        }

        if let Some(error) = self.error {
            insert_text(&mut trailers, "alluvium-error", error.name());
        }
        trailers
    }
}

impl From<ServiceError> for Status {
    fn from(error: ServiceError) -> Self {
        Self { code: Code::of(error.error), message: error.reason, error: Some(error.error) }
    }
}

impl Code {
    pub(crate) fn because(self, message: impl Into<String>) -> Status {
        Status { code: self, message: message.into(), error: None }
    }

    fn of(error: ErrorCode) -> Self {
        match error {
            ErrorCode::SaslAuthenticationFailed => Self::Unauthenticated,
            ErrorCode::TopicAuthorizationFailed
            | ErrorCode::GroupAuthorizationFailed
            | ErrorCode::ClusterAuthorizationFailed
            | ErrorCode::PolicyViolation => Self::PermissionDenied,
            ErrorCode::UnknownTopicOrPartition
            | ErrorCode::UnknownTopicId
            | ErrorCode::GroupIdNotFound
            | ErrorCode::ResourceNotFound => Self::NotFound,
            ErrorCode::TopicAlreadyExists | ErrorCode::DuplicateResource => Self::AlreadyExists,
            ErrorCode::InvalidRecordState
            | ErrorCode::UnsupportedVersion
            | ErrorCode::InconsistentGroupProtocol => Self::FailedPrecondition,
            ErrorCode::MessageTooLarge
            | ErrorCode::RecordListTooLarge
            | ErrorCode::ThrottlingQuotaExceeded => Self::ResourceExhausted,
            ErrorCode::OffsetOutOfRange => Self::OutOfRange,
            ErrorCode::UnknownServerError => Self::Internal,
            _ if error.is_retriable() => Self::Unavailable,
            _ => Self::InvalidArgument,
        }
    }
}

fn insert_text(trailers: &mut HeaderMap, name: &'static str, text: &str) {
    if let Ok(value) = HeaderValue::from_str(text) {
        trailers.insert(name, value);
    }
}
