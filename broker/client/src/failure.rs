//! Client and CLI errors, for a whole command or a single item, and their exit statuses.

use std::fmt;

use alluvium_protocol::ErrorCode;
use serde::Serialize;

/// The process's exit status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exit {
    Success = 0,
    /// A general error, including the failure of one item among several.
    Failed = 1,
    /// The command line or an input is malformed; nothing was done.
    Usage = 2,
    /// A topic, partition, group or transactional ID does not exist.
    NotFound = 3,
    /// No broker was reachable, or a request timed out.
    Unreachable = 4,
    /// The cluster denied access.
    Denied = 5,
    /// A health check failed or a threshold was exceeded.
    Unhealthy = 6,
    /// A complete search found no record.
    NoMatch = 7,
    /// Stopped by SIGINT or SIGTERM.
    Interrupted = 130,
}

/// An error about one item. It is printed as an element of `errors` in JSON output, and on stderr otherwise.
#[derive(Clone, Debug, Serialize)]
pub struct Failure {
    /// The topic, group, broker, file or argument that the error concerns.
    pub item: String,
    /// The Kafka error code, if any.
    pub code: Option<i16>,
    /// The Kafka error name, or a name in the same style for a client-side error.
    pub name: String,
    pub message: String,
    /// A suggested fix, shown to the user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    #[serde(skip)]
    exit: Exit,
}

impl Failure {
    /// A client-side error, which has no Kafka error code.
    pub fn local(exit: Exit, name: &str, item: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            item: item.into(),
            code: None,
            name: name.to_owned(),
            message: message.into(),
            hint: None,
            exit,
        }
    }

    /// A malformed argument, setting or input.
    pub fn usage(item: impl Into<String>, message: impl Into<String>) -> Self {
        Self::local(Exit::Usage, "USAGE", item, message)
    }

    /// An error returned by a broker. The error code determines the exit status.
    pub fn kafka(code: i16, item: impl Into<String>, message: impl Into<String>) -> Self {
        let exit = match ErrorCode::from_number(code) {
            Some(
                ErrorCode::UnknownTopicOrPartition
                | ErrorCode::GroupIdNotFound
                | ErrorCode::UnknownTopicId
                | ErrorCode::TransactionalIdNotFound,
            ) => Exit::NotFound,
            Some(ErrorCode::RequestTimedOut) => Exit::Unreachable,
            Some(
                ErrorCode::TopicAuthorizationFailed
                | ErrorCode::GroupAuthorizationFailed
                | ErrorCode::ClusterAuthorizationFailed
                | ErrorCode::UnsupportedSaslMechanism
                | ErrorCode::IllegalSaslState
                | ErrorCode::TransactionalIdAuthorizationFailed
                | ErrorCode::SecurityDisabled
                | ErrorCode::SaslAuthenticationFailed,
            ) => Exit::Denied,
            _ => Exit::Failed,
        };
        Self {
            item: item.into(),
            code: Some(code),
            name: error_name(code).to_owned(),
            message: message.into(),
            hint: None,
            exit,
        }
    }

    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    #[must_use]
    pub fn with_message(mut self, message: impl Into<String>) -> Self {
        self.message = message.into();
        self
    }

    /// The Kafka error, or `None` for a client-side error or an unknown code.
    pub fn error_code(&self) -> Option<ErrorCode> {
        self.code.and_then(ErrorCode::from_number)
    }

    pub fn exit(&self) -> Exit {
        self.exit
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.message)?;
        match self.code {
            Some(code) => write!(formatter, " ({}, error {code})", self.name),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Failure {}

/// Kafka's name for an error code.
pub(crate) fn error_name(code: i16) -> &'static str {
    ErrorCode::from_number(code).map_or("UNKNOWN_ERROR_CODE", ErrorCode::name)
}

/// The exit status shared by all `failures`, or `Exit::Failed` if they differ.
pub fn exit_of(failures: &[Failure]) -> Exit {
    match failures {
        [] => Exit::Success,
        [first, rest @ ..] if rest.iter().all(|other| other.exit == first.exit) => first.exit,
        _ => Exit::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_is_common_or_failed() {
        let missing = Failure::kafka(ErrorCode::UnknownTopicOrPartition.number(), "a", "m");
        let broken = Failure::kafka(ErrorCode::KafkaStorageError.number(), "b", "m");
        assert_eq!(exit_of(&[]), Exit::Success);
        assert_eq!(exit_of(&[missing.clone(), missing.clone()]), Exit::NotFound);
        assert_eq!(exit_of(&[missing, broken]), Exit::Failed);
    }
}
