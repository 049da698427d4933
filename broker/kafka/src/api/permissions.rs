//! Which operation on which resource each request needs, in every version: the one place that knows. It follows Kafka 4.3.
//!
//! Each API implements [`Guarded`], or the table of APIs does not compile. Before the handler sees a request, the parts that the client may
//! not ask for are taken out of it; their errors are added to the answer afterwards. So a denial never shows whether a resource exists.
//! Produce, the fetches, Metadata and DescribeTopicPartitions find their topics only while they work, and ask [`Asker`] for each.

/// A list with one answer for each item of a request. The fields that are not named have their defaults.
macro_rules! each {
    ($item:pat in $items:expr => $answer:ident { $($field:ident $(: $value:expr)?),* }) => {
        $items.iter().map(|$item| answer!($answer { $($field $(: $value)?),* })).collect()
    };
}

/// A message whose other fields, if it has any, have their defaults.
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
use alluvium_service::access::{Asker, CLUSTER, Resource};

/// What to do with the handler's answer; or the error of the whole request, which no handler sees then.
type Screened<'a, R> = Result<Box<dyn FnOnce(&mut <R as Request>::Response) + Send + 'a>, ErrorCode>;

/// A request with its rules.
pub(super) trait Guarded: Request {
    /// Takes out what the client may not ask for.
    fn screen<'a>(&mut self, asker: &'a Asker<'_>) -> Screened<'a, Self>;

    /// The answer in which every part of this request has this error.
    fn refusal(&self, error_code: i16) -> Self::Response;
}

/// The handler's answer goes out as it is.
fn as_it_is<'a, R: Request>() -> Screened<'a, R> {
    Ok(Box::new(|_| {}))
}

/// Takes out the items that fail `check`, and adds their errors to the answer's list.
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

/// Where a request has its items, and where the response has their answers.
type Lists<R, Item, Answer> =
    (fn(&mut R) -> &mut Vec<Item>, fn(&mut <R as Request>::Response) -> &mut Vec<Answer>);
