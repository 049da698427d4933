//! AMQP's reply codes. Texts begin as RabbitMQ's do, because clients match on them.

use alluvium_protocol::ErrorCode;
use alluvium_service_core::error::ServiceError;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplyCode {
    ConnectionForced = 320,
    AccessRefused = 403,
    NotFound = 404,
    ResourceLocked = 405,
    PreconditionFailed = 406,
    FrameError = 501,
    SyntaxError = 502,
    CommandInvalid = 503,
    ChannelError = 504,
    UnexpectedFrame = 505,
    ResourceError = 506,
    NotAllowed = 530,
    NotImplemented = 540,
    InternalError = 541,
}

impl ReplyCode {
    pub fn name(self) -> &'static str {
        match self {
            Self::ConnectionForced => "CONNECTION_FORCED",
            Self::AccessRefused => "ACCESS_REFUSED",
            Self::NotFound => "NOT_FOUND",
            Self::ResourceLocked => "RESOURCE_LOCKED",
            Self::PreconditionFailed => "PRECONDITION_FAILED",
            Self::FrameError => "FRAME_ERROR",
            Self::SyntaxError => "SYNTAX_ERROR",
            Self::CommandInvalid => "COMMAND_INVALID",
            Self::ChannelError => "CHANNEL_ERROR",
            Self::UnexpectedFrame => "UNEXPECTED_FRAME",
            Self::ResourceError => "RESOURCE_ERROR",
            Self::NotAllowed => "NOT_ALLOWED",
            Self::NotImplemented => "NOT_IMPLEMENTED",
            Self::InternalError => "INTERNAL_ERROR",
        }
    }

    /// Whether the error closes only its channel, and not the connection.
    pub fn is_soft(self) -> bool {
        (403..=406).contains(&(self as u16))
    }

    pub fn because(self, reason: impl Into<String>) -> AmqpError {
        AmqpError { code: self, reason: reason.into() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AmqpError {
    pub code: ReplyCode,
    pub reason: String,
}

impl From<ServiceError> for AmqpError {
    fn from(ServiceError { error, reason, .. }: ServiceError) -> Self {
        let code = match error {
            // Clients reconnect after this code, possibly to a node that works.
            _ if error.is_retriable() => ReplyCode::ConnectionForced,
            ErrorCode::UnknownServerError => ReplyCode::InternalError,
            _ => ReplyCode::PreconditionFailed,
        };
        code.because(reason)
    }
}

impl From<AmqpError> for ServiceError {
    fn from(AmqpError { code, reason }: AmqpError) -> Self {
        let code = match code {
            ReplyCode::AccessRefused => ErrorCode::TopicAuthorizationFailed,
            ReplyCode::NotFound => ErrorCode::ResourceNotFound,
            _ if code.is_soft() => ErrorCode::InvalidRequest,
            _ => ErrorCode::LeaderNotAvailable,
        };
        Self::new(code, reason)
    }
}
