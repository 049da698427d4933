//! The reason codes of MQTT 5, and how the broker's errors map to them.
//!
//! Version 3.1.1 has fewer codes, and reports most errors by closing the connection.

use alluvium_protocol::ErrorCode;
use alluvium_service::error::ServiceError;
use bytes::TryGetError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Success = 0,
    NoSubscription = 0x11,
    Unspecified = 0x80,
    Malformed = 0x81,
    ProtocolError = 0x82,
    UnsupportedVersion = 0x84,
    InvalidClientId = 0x85,
    BadCredentials = 0x86,
    NotAuthorized = 0x87,
    Unavailable = 0x88,
    Busy = 0x89,
    ShuttingDown = 0x8b,
    BadAuthenticationMethod = 0x8c,
    KeepAliveTimeout = 0x8d,
    TakenOver = 0x8e,
    InvalidFilter = 0x8f,
    InvalidTopicName = 0x90,
    UnknownPacketId = 0x92,
    ReceiveMaximumExceeded = 0x93,
    InvalidTopicAlias = 0x94,
    TooLarge = 0x95,
    QuotaExceeded = 0x97,
    AdministrativeAction = 0x98,
    InvalidPayload = 0x99,
}

/// Why a connection ends, or a packet is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reason {
    pub(crate) code: Code,
    pub(crate) text: String,
}

impl Code {
    pub(crate) fn because(self, text: impl Into<String>) -> Reason {
        Reason { code: self, text: text.into() }
    }
}

impl From<TryGetError> for Reason {
    fn from(_: TryGetError) -> Self {
        Code::Malformed.because("the packet is truncated")
    }
}

impl From<ServiceError> for Reason {
    fn from(ServiceError { error, reason, .. }: ServiceError) -> Self {
        let code = match error {
            ErrorCode::TopicAuthorizationFailed
            | ErrorCode::GroupAuthorizationFailed
            | ErrorCode::ClusterAuthorizationFailed => Code::NotAuthorized,
            ErrorCode::SaslAuthenticationFailed => Code::BadCredentials,
            ErrorCode::ThrottlingQuotaExceeded => Code::QuotaExceeded,
            ErrorCode::InvalidTopicException => Code::InvalidFilter,
            ErrorCode::InvalidRecord => Code::InvalidPayload,
            // The connection has lost its session.
            ErrorCode::FencedMemberEpoch => Code::TakenOver,
            // A topic in which the broker stores MQTT's data was deleted.
            ErrorCode::ResourceNotFound => Code::Busy,
            _ if error.is_retriable() => Code::Busy,
            _ => Code::Unspecified,
        };
        code.because(reason)
    }
}
