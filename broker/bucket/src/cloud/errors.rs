//! Classifies and shortens the errors of `object_store`. Its own texts have the whole response, in which a store may
//! repeat the request with its session token.

use std::error::Error as StdError;

use object_store::{Error, RetryError};
use replication::bucket::BucketError;

const MAX_MESSAGE_CHARS: usize = 200;

/// The status 404 alone could also be a missing bucket, or a proxy that has lost its route.
pub(super) fn of_object(error: Error) -> BucketError {
    if code(&error) == Some("NoSuchKey") { BucketError::NotFound } else { failed(error) }
}

pub(super) fn of_put(error: Error) -> BucketError {
    let status = request(&error).and_then(RetryError::status).map(|it| it.as_u16());
    match (status, code(&error)) {
        (Some(304 | 412), _) | (_, Some("NoSuchKey" | "ConditionalRequestConflict")) => {
            BucketError::ConditionFailed
        }
        _ => failed(error),
    }
}

pub(super) fn of_credentials(error: Error) -> BucketError {
    BucketError::Failed(format!("could not get credentials: {}", summary(&error)))
}

pub(super) fn failed(error: Error) -> BucketError {
    let advice = match code(&error) {
        Some("NoSuchBucket") => Some("the bucket does not exist"),
        Some("InvalidAccessKeyId" | "SignatureDoesNotMatch" | "InvalidToken" | "ExpiredToken") => {
            Some("the store rejects the keys")
        }
        Some("AccessDenied") => {
            Some("the keys need s3:GetObject, s3:PutObject, s3:DeleteObject and s3:ListBucket")
        }
        _ => element(&error, "Message"),
    };
    let mut text = summary(&error);
    if let Some(advice) = advice {
        text = format!("{text}: {}", one_line(advice));
    }
    BucketError::Failed(text)
}

/// S3's name for the error.
pub(super) fn code(error: &Error) -> Option<&str> {
    element(error, "Code")
}

fn summary(error: &Error) -> String {
    match request(error).and_then(RetryError::status) {
        Some(status) => {
            let name = code(error).or(status.canonical_reason()).unwrap_or_default();
            format!("HTTP {} {}", status.as_u16(), one_line(name))
        }
        None => causes(error).last().map(ToString::to_string).unwrap_or_default(),
    }
}

fn element<'a>(error: &'a Error, name: &str) -> Option<&'a str> {
    let (_, rest) = request(error)?.body()?.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0.trim())
}

fn request(error: &Error) -> Option<&RetryError> {
    causes(error).find_map(|it| it.downcast_ref())
}

fn causes(error: &Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    std::iter::successors(Some(error as &(dyn StdError + 'static)), |&it| it.source())
}

fn one_line(text: &str) -> String {
    text.chars().take_while(|it| !it.is_control()).take(MAX_MESSAGE_CHARS).collect()
}
