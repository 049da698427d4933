//! The table of the actions that the broker supports.

use futures_util::{FutureExt, future::BoxFuture};
use serde_json::Value;

use crate::{
    error::{Error, Kind, Result},
    queues, receipts, receiving,
    request::Request,
    sending,
};

/// Precedes the name of the action in the header `x-amz-target`.
const TARGET_PREFIX: &str = "AmazonSQS.";

pub(crate) struct Action {
    pub(crate) name: &'static str,
    pub(crate) run: for<'a> fn(&'a Request) -> BoxFuture<'a, Result<Value>>,
}

static ACTIONS: [Action; 18] = [
    Action { name: "ChangeMessageVisibility", run: |request| receipts::change_one(request).boxed() },
    Action { name: "ChangeMessageVisibilityBatch", run: |request| receipts::change_batch(request).boxed() },
    Action { name: "CreateQueue", run: |request| queues::create(request).boxed() },
    Action { name: "DeleteMessage", run: |request| receipts::delete_one(request).boxed() },
    Action { name: "DeleteMessageBatch", run: |request| receipts::delete_batch(request).boxed() },
    Action { name: "DeleteQueue", run: |request| queues::delete(request).boxed() },
    Action { name: "GetQueueAttributes", run: |request| queues::get_attributes(request).boxed() },
    Action { name: "GetQueueUrl", run: |request| queues::get_url(request).boxed() },
    Action { name: "ListDeadLetterSourceQueues", run: |request| queues::list_sources(request).boxed() },
    Action { name: "ListQueueTags", run: |request| queues::list_tags(request).boxed() },
    Action { name: "ListQueues", run: |request| queues::list(request).boxed() },
    Action { name: "PurgeQueue", run: |request| queues::purge(request).boxed() },
    Action { name: "ReceiveMessage", run: |request| receiving::receive(request).boxed() },
    Action { name: "SendMessage", run: |request| sending::send_one(request).boxed() },
    Action { name: "SendMessageBatch", run: |request| sending::send_batch(request).boxed() },
    Action { name: "SetQueueAttributes", run: |request| queues::set_attributes(request).boxed() },
    Action { name: "TagQueue", run: |request| queues::tag(request).boxed() },
    Action { name: "UntagQueue", run: |request| queues::untag(request).boxed() },
];

/// Looks up the action that a value of the header `x-amz-target` names.
pub(crate) fn find(target: &str) -> Option<&'static Action> {
    let name = target.strip_prefix(TARGET_PREFIX)?;
    ACTIONS.iter().find(|action| action.name == name)
}

/// The error for a target that `find` does not know. For an action that AWS has, it names the alternative.
pub(crate) fn unknown(target: &str) -> Error {
    match target.strip_prefix(TARGET_PREFIX) {
        Some("AddPermission" | "RemovePermission") => {
            Kind::UnsupportedOperation.because("IAM policies are not supported: use 'alluvium acl'.")
        }
        Some("StartMessageMoveTask" | "CancelMessageMoveTask" | "ListMessageMoveTasks") => {
            Kind::UnsupportedOperation.because("Move tasks are not supported: use 'alluvium queue redrive'.")
        }
        _ => {
            Kind::InvalidAction.because(format!("The action '{target:.100}' is not valid for this endpoint."))
        }
    }
}
