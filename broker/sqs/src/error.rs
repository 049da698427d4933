//! SQS's errors, and how the broker's errors map to them.

use alluvium_protocol::ErrorCode;
use alluvium_service::{error::ServiceError, operations::sqs::attributes::Rejected};
use http::StatusCode;

pub(crate) type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, Debug)]
pub(crate) struct Error {
    pub(crate) kind: Kind,
    pub(crate) message: String,
}

/// The type of an error. The name of each variant is sent to clients, and is a label of `alluvium_sqs_requests_total`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    AccessDenied,
    BatchEntryIdsNotDistinct,
    BatchRequestTooLong,
    EmptyBatchRequest,
    IncompleteSignature,
    InternalFailure,
    InvalidAction,
    InvalidAttributeName,
    InvalidAttributeValue,
    InvalidBatchEntryId,
    InvalidClientTokenId,
    InvalidMessageContents,
    InvalidParameterValue,
    MessageNotInflight,
    MissingAuthenticationToken,
    MissingParameter,
    QueueDoesNotExist,
    QueueNameExists,
    ReceiptHandleIsInvalid,
    RequestExpired,
    RequestThrottled,
    ServiceUnavailable,
    SignatureDoesNotMatch,
    TooManyEntriesInBatchRequest,
    UnsupportedOperation,
}

impl Kind {
    pub(crate) fn because(self, message: impl Into<String>) -> Error {
        Error { kind: self, message: message.into() }
    }

    /// The error's code in the older Query protocol, which programs still compare.
    pub(crate) fn code(self) -> String {
        use Kind::*;
        match self {
            QueueDoesNotExist => "AWS.SimpleQueueService.NonExistentQueue".to_owned(),
            QueueNameExists => "QueueAlreadyExists".to_owned(),
            BatchEntryIdsNotDistinct
            | BatchRequestTooLong
            | EmptyBatchRequest
            | InvalidBatchEntryId
            | MessageNotInflight
            | TooManyEntriesInBatchRequest
            | UnsupportedOperation => format!("AWS.SimpleQueueService.{self:?}"),
            _ => format!("{self:?}"),
        }
    }

    pub(crate) fn status(self) -> StatusCode {
        use Kind::*;
        match self {
            AccessDenied
            | InvalidClientTokenId
            | MissingAuthenticationToken
            | RequestThrottled
            | SignatureDoesNotMatch => StatusCode::FORBIDDEN,
            ReceiptHandleIsInvalid => StatusCode::NOT_FOUND,
            InternalFailure => StatusCode::INTERNAL_SERVER_ERROR,
            ServiceUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        }
    }

    /// Whether the request itself is wrong, so that a retry would not help.
    pub(crate) fn is_senders_fault(self) -> bool {
        self.status().is_client_error() && self != Self::RequestThrottled
    }
}

pub(crate) fn missing(parameter: &str) -> Error {
    Kind::MissingParameter.because(format!("The request must contain the parameter {parameter}."))
}

pub(crate) fn invalid(parameter: &str, value: impl ToString, reason: &str) -> Error {
    let value = value.to_string();
    let message = format!("Value {value:.200} for parameter {parameter} is invalid. Reason: {reason}.");
    Kind::InvalidParameterValue.because(message)
}

/// Checks that an optional parameter is between `min` and `max`, inclusive.
pub(crate) fn check_range(parameter: &str, value: Option<i64>, min: u32, max: u32) -> Result<Option<u32>> {
    let Some(value) = value else { return Ok(None) };

    match u32::try_from(value) {
        Ok(number) if (min..=max).contains(&number) => Ok(Some(number)),
        _ => Err(invalid(parameter, value, &format!("Must be between {min} and {max}"))),
    }
}

impl From<Rejected> for Error {
    fn from(rejected: Rejected) -> Self {
        match rejected {
            Rejected::Name(message) => Kind::InvalidAttributeName.because(message),
            Rejected::Value(message) => Kind::InvalidAttributeValue.because(message),
            Rejected::Unsupported(message) => Kind::UnsupportedOperation.because(message),
            Rejected::Tags(message) => Kind::InvalidParameterValue.because(message),
        }
    }
}

impl From<ServiceError> for Error {
    fn from(ServiceError { error, reason, .. }: ServiceError) -> Self {
        let kind = match error {
            ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId => {
                return Kind::QueueDoesNotExist.because("The specified queue does not exist.");
            }
            ErrorCode::TopicAuthorizationFailed
            | ErrorCode::GroupAuthorizationFailed
            | ErrorCode::ClusterAuthorizationFailed
            | ErrorCode::PolicyViolation
            | ErrorCode::TopicDeletionDisabled => Kind::AccessDenied,
            ErrorCode::SaslAuthenticationFailed => Kind::InvalidClientTokenId,
            ErrorCode::ThrottlingQuotaExceeded => Kind::RequestThrottled,
            ErrorCode::DuplicateResource | ErrorCode::TopicAlreadyExists => Kind::QueueNameExists,
            ErrorCode::UnsupportedVersion => Kind::UnsupportedOperation,
            ErrorCode::UnknownServerError => Kind::InternalFailure,
            _ if error.is_retriable() => Kind::ServiceUnavailable,
            _ => Kind::InvalidParameterValue,
        };
        kind.because(reason)
    }
}
