//! Defines the ACL operations and resources that each request requires, for every API version. The rules follow Kafka
//! 4.3.
//!
//! Every API must implement `Guarded`, or the dispatch table does not compile. Unauthorized items are removed from a
//! request before the handler runs, and their errors are added to the response afterwards, so a denial never reveals
//! whether a resource exists. Produce, Fetch, ShareFetch, Metadata and DescribeTopicPartitions resolve topics inside
//! the handler and check each one with `AccessCheck`.

/// Builds a list with one response entry per request item. Unlisted fields take their defaults.
macro_rules! each {
    ($item:pat in $items:expr => $answer:ident { $($field:ident $(: $value:expr)?),* }) => {
        $items.iter().map(|$item| answer!($answer { $($field $(: $value)?),* })).collect()
    };
}

/// Builds a message whose unlisted fields take their defaults.
macro_rules! answer {
    ($answer:ident { $($field:ident $(: $value:expr)?),* }) => {{
        #[allow(clippy::needless_update, reason = "some messages have no other fields")]
        $answer { $($field $(: $value)?,)* ..Default::default() }
    }};
}

mod assigned_groups;
mod cluster;
mod groups;
mod topics;
mod transactions;

use alluvium_protocol::{ErrorCode, Request};
use alluvium_service::access::{AccessCheck, CLUSTER, Resource};

/// The result of authorization: a function to apply to the handler's response, or an error that rejects the whole
/// request before the handler runs.
type Screened<'a, R> = Result<Box<dyn FnOnce(&mut <R as Request>::Response) + Send + 'a>, ErrorCode>;

/// The authorization rules of a request type.
pub(super) trait Guarded: Request {
    /// Authorizes the request and removes any unauthorized items from it.
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self>;

    /// Builds a response that fails every item of this request with `error_code`.
    fn refusal(&self, error_code: i16) -> Self::Response;
}

/// An authorization result that leaves the handler's response unchanged.
fn response_unchanged<'a, R: Request>() -> Screened<'a, R> {
    Ok(Box::new(|_| {}))
}

/// Removes the request items that fail `check`. Returns a function that appends their errors to the response.
fn screen_items<'a, R, Item, Answer>(
    request: &mut R,
    (items, answers): Lists<R, Item, Answer>,
    mut check: impl FnMut(&Item) -> Result<(), ErrorCode>,
) -> Screened<'a, R>
where
    R: Guarded<Response: 'a> + Default,
    Answer: Send + 'a,
{
    let mut refused = Vec::new();
    for item in std::mem::take(items(request)) {
        match check(&item) {
            Ok(()) => items(request).push(item),
            Err(code) => {
                let mut alone = R::default();
                items(&mut alone).push(item);
                refused.append(answers(&mut alone.refusal(code.number())));
            }
        }
    }
    Ok(Box::new(move |response| answers(response).extend(refused)))
}

/// Accessors for the item list of a request and the matching result list of its response.
type Lists<R, Item, Answer> =
    (fn(&mut R) -> &mut Vec<Item>, fn(&mut <R as Request>::Response) -> &mut Vec<Answer>);
