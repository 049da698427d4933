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

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use replication::access::{
    Access,
    acl::{Operation, ResourceType},
};

use crate::{
    broker::{Broker, Context},
    protocol::{ErrorCode, Request},
    security::{
        audit,
        authorizer::{self, Authorizer, Decision, Who},
    },
};

type Resource<'a> = (ResourceType, &'a str);
const CLUSTER: Resource<'static> = (ResourceType::Cluster, authorizer::CLUSTER);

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

/// The client of a request, with the ACLs of this moment.
pub(crate) struct Asker<'a> {
    broker: &'a Broker,
    context: &'a Context,
    /// None where everything is allowed: there is no authorizer, or a broker asks.
    rules: Option<(&'a Authorizer, Arc<Access>)>,
    /// How many decisions the audit log got.
    logged: AtomicU64,
}

impl<'a> Asker<'a> {
    pub(crate) fn new(broker: &'a Broker, context: &'a Context) -> Self {
        let authorizer = broker.config.security.authorizer.as_ref().filter(|_| !context.is_of_a_broker);
        Self {
            broker,
            context,
            logged: AtomicU64::new(0),
            rules: authorizer.map(|it| (it, Arc::clone(&broker.node.metadata().access))),
        }
    }

    /// Whether ACLs count for this client.
    pub(super) fn is_checked(&self) -> bool {
        self.rules.is_some()
    }

    /// Whether the ACLs may have changed since this was made.
    pub(super) fn is_outdated(&self) -> bool {
        self.rules
            .as_ref()
            .is_some_and(|(_, access)| !Arc::ptr_eq(access, &self.broker.node.metadata().access))
    }

    fn who(&self) -> Who<'_> {
        Who { principal: self.context.principal.as_str(), host: Some(self.context.peer.ip()) }
    }

    fn decide(&self, operation: Operation, resource: Resource<'_>) -> Option<Decision<'_>> {
        let (authorizer, access) = self.rules.as_ref()?;
        Some(authorizer.decide(&access.acls, self.who(), operation, resource))
    }

    /// Whether something is allowed that the client did not ask for by name. The audit log has no line for it.
    fn may(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.decide(operation, resource).is_none_or(Decision::allows)
    }

    /// Checks what the client asked for.
    fn needs(&self, operation: Operation, resource: Resource<'_>) -> Result<(), ErrorCode> {
        self.settle(operation, resource, self.decide(operation, resource))
    }

    /// The same where an operation on the cluster is enough, too.
    fn needs_or(
        &self,
        operation: Operation,
        resource: Resource<'_>,
        on_cluster: Operation,
    ) -> Result<(), ErrorCode> {
        let by_cluster = self.decide(on_cluster, CLUSTER).filter(|decision| decision.allows());
        self.settle(operation, resource, by_cluster.or_else(|| self.decide(operation, resource)))
    }

    fn settle(
        &self,
        operation: Operation,
        resource: Resource<'_>,
        decision: Option<Decision<'_>>,
    ) -> Result<(), ErrorCode> {
        let Some(decision) = decision else { return Ok(()) };
        audit::decided(
            self.broker,
            self.context,
            operation,
            resource,
            decision,
            self.logged.fetch_add(1, Ordering::Relaxed),
        );
        if decision.allows() { Ok(()) } else { Err(ErrorCode::from(resource.0)) }
    }

    /// Clears the bits of the operations that are denied, in a field `authorized_operations` (KIP-430).
    fn narrow(&self, bits: &mut i32, resource: Resource<'_>) {
        for operation in Operation::VALUES {
            let bit = 1 << *operation as u8;
            if *bits & bit != 0 && !self.may(*operation, resource) {
                *bits &= !bit;
            }
        }
    }

    /// The same for the cluster, whose operations only a client sees that may describe it.
    fn narrow_cluster(&self, bits: &mut i32) {
        if *bits > 0 && !self.may(Operation::Describe, CLUSTER) {
            *bits = 0;
        }
        self.narrow(bits, CLUSTER);
    }
}
