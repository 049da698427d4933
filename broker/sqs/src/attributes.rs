//! The attributes of a queue that clients can ask for. The service parses and checks those that clients can set.

use std::collections::BTreeMap;

pub(crate) use alluvium_service::operations::sqs::attributes::{
    Given, MAX_DELAY, MAX_VISIBILITY_TIMEOUT, MAX_WAIT, apply, check_tags, unknown,
};
use alluvium_service::operations::sqs::{
    Attributes, Queue,
    attributes::{self, MAX_RETENTION},
};

use crate::request::Request;

/// The attributes that count the messages that are ready, in flight and delayed, in that order.
pub(crate) const COUNTS: [&str; 3] = [
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesNotVisible",
    "ApproximateNumberOfMessagesDelayed",
];
/// The attributes that a client may ask for even if the queue does not have them.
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

/// Describes `queue` as if it had `attributes`. Returns all attributes by name, except for the `COUNTS`.
pub(crate) fn describe(
    request: &Request,
    queue: &Queue,
    attributes: &Attributes,
) -> BTreeMap<&'static str, String> {
    // The definition is what the cluster's metadata stores about the queue.
    let definition = &queue.definition;
    let mut described = BTreeMap::from([
        ("QueueArn", request.arn(queue.name())),
        ("CreatedTimestamp", (definition.created_ms / 1000).to_string()),
        ("LastModifiedTimestamp", (definition.modified_ms / 1000).to_string()),
        // A queue that has a retention period replaces this below.
        ("MessageRetentionPeriod", MAX_RETENTION.to_string()),
        ("SqsManagedSseEnabled", false.to_string()),
    ]);

    described.extend(attributes::describe(attributes, &|name| request.arn(name)));
    described
}
