//! SQS's errors. SDKs take the exception's class from `__type`, and its older code from the header `x-amzn-query-error`.

use alluvium_protocol::ErrorCode;
use alluvium_service::{error::ServiceError, operations::sqs::attributes::Rejected};
use http::StatusCode;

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

#[derive(Clone, Debug)]
pub(crate) struct Error {
    pub(crate) kind: Kind,
    pub(crate) message: String,
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Kind {
    pub(crate) fn because(self, message: impl Into<String>) -> Error {
        Error { kind: self, message: message.into() }
    }

    /// The code of the Query protocol, which programs compare.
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

    pub(crate) fn is_senders_fault(self) -> bool {
        self.status().is_client_error() && self != Self::RequestThrottled
    }
}

pub(crate) fn missing(parameter: &str) -> Error {
    Kind::MissingParameter.because(format!("The request must contain the parameter {parameter}."))
}

pub(crate) fn invalid(parameter: &str, value: impl ToString, reason: impl AsRef<str>) -> Error {
    let (value, reason) = (value.to_string(), reason.as_ref());
    Kind::InvalidParameterValue
        .because(format!("Value {value:.200} for parameter {parameter} is invalid. Reason: {reason}."))
}

/// Checks a number that a request may leave out.
pub(crate) fn within(parameter: &str, value: Option<i64>, min: u32, max: u32) -> Result<Option<u32>> {
    let checked = |value| u32::try_from(value).ok().filter(|it| (min..=max).contains(it));
    value
        .map(|it| {
            checked(it).ok_or_else(|| invalid(parameter, it, format!("Must be between {min} and {max}")))
        })
        .transpose()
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
        use ErrorCode as E;
        let kind = match error {
            E::UnknownTopicOrPartition | E::UnknownTopicId => {
                return Kind::QueueDoesNotExist.because("The specified queue does not exist.");
            }
            E::TopicAuthorizationFailed
            | E::GroupAuthorizationFailed
            | E::ClusterAuthorizationFailed
            | E::PolicyViolation
            | E::TopicDeletionDisabled => Kind::AccessDenied,
            E::SaslAuthenticationFailed => Kind::InvalidClientTokenId,
            E::ThrottlingQuotaExceeded => Kind::RequestThrottled,
            E::DuplicateResource | E::TopicAlreadyExists => Kind::QueueNameExists,
            E::UnsupportedVersion => Kind::UnsupportedOperation,
            E::UnknownServerError => Kind::InternalFailure,
            _ if error.is_retriable() => Kind::ServiceUnavailable,
            _ => Kind::InvalidParameterValue,
        };
        kind.because(reason)
    }
}
