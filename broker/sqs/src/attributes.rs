//! The attributes that SQS's clients can ask for.

use std::collections::BTreeMap;

pub(crate) use alluvium_service::operations::sqs::attributes::{
    Given, MAX_DELAY, MAX_VISIBILITY_TIMEOUT, MAX_WAIT, apply, check_tags, unknown,
};
use alluvium_service::operations::sqs::{
    Attributes, Queue,
    attributes::{self, MAX_RETENTION},
};

use crate::request::Request;

pub(crate) const COUNTS: [&str; 3] = [
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesNotVisible",
    "ApproximateNumberOfMessagesDelayed",
];
/// A client may ask for these, although a queue need not have them.
pub(crate) const OPTIONAL: [&str; 9] = [
    "ContentBasedDeduplication",
    "DeduplicationScope",
    "FifoQueue",
    "FifoThroughputLimit",
    "KmsDataKeyReusePeriodSeconds",
    "KmsMasterKeyId",
    "Policy",
    "RedriveAllowPolicy",
    "RedrivePolicy",
];

/// All attributes but the counts.
pub(crate) fn describe(
    request: &Request,
    queue: &Queue,
    attributes: &Attributes,
) -> BTreeMap<&'static str, String> {
    let definition = &queue.definition;
    let mut all = BTreeMap::from([
        ("QueueArn", request.arn(queue.name())),
        ("CreatedTimestamp", (definition.created_ms / 1000).to_string()),
        ("LastModifiedTimestamp", (definition.modified_ms / 1000).to_string()),
        ("MessageRetentionPeriod", MAX_RETENTION.to_string()),
        ("SqsManagedSseEnabled", false.to_string()),
    ]);
    all.extend(attributes::describe(attributes, &|name| request.arn(name)));
    all
}
