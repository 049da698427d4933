//! Lists and aborts the transactions of all coordinators.

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        describe_transactions::{DescribeTransactionsRequest, TransactionDescription},
        init_producer_id::InitProducerIdRequest,
        list_transactions::ListTransactionsRequest,
    },
};
use consumer_groups::transactions::{Transaction, TransactionState};
use futures_util::future::join_all;
use replication::NodeId;

use super::{ListFilter, TRANSACTION_STATE};
use crate::{
    caller::{Caller, CallerInternals, only},
    error::ServiceError,
    items::{truncated, with_api},
    rpc::routing::{RetryBackoff, RouteTarget, by_leader},
};

/// Each description costs the coordinator a confirmation of its leadership.
const MAX_DESCRIBED_PER_NODE: usize = 1000;

/// The states in which a transaction holds back consumers with `read_committed`.
const UNFINISHED: [TransactionState; 3] =
    [TransactionState::Ongoing, TransactionState::PrepareCommit, TransactionState::PrepareAbort];

/// A transactional ID, and its last transaction.
pub struct Summary {
    pub id: Str,
    /// As in the Kafka protocol.
    pub state: Str,
    pub producer_id: i64,
    pub coordinator: NodeId,
    /// `None` if the transaction is finished, or exceeds `MAX_DESCRIBED_PER_NODE`.
    pub details: Option<Details>,
}

pub struct Details {
    pub started_ms: i64,
    pub timeout_ms: i32,
    pub partitions: Vec<TransactionPartition>,
}

pub struct TransactionPartition {
    pub topic: Str,
    pub index: i32,
}

#[derive(Default)]
pub struct Summaries {
    pub transactions: Vec<Summary>,
    /// Whether a coordinator is unavailable, so that its transactions are missing.
    pub is_partial: bool,
}

impl Summary {
    pub fn is_unfinished(&self) -> bool {
        UNFINISHED.iter().any(|state| self.is_in(*state))
    }

    fn is_in(&self, state: TransactionState) -> bool {
        state.name() == &*self.state
    }

    fn of_local(coordinator: NodeId, id: Str, transaction: &Transaction) -> Self {
        let mut partitions = Vec::new();
        for (topic, indexes) in &transaction.partitions {
            let topic = Str::from(&**topic);
            partitions
                .extend(indexes.iter().map(|&index| TransactionPartition { topic: topic.clone(), index }));
        }

        let details =
            Details { started_ms: transaction.started_ms, timeout_ms: transaction.timeout_ms, partitions };
        let state = Str::from_static(transaction.state.name());
        Self { id, state, producer_id: transaction.producer_id.get(), coordinator, details: None }
            .with(details)
    }

    fn of_remote(coordinator: NodeId, described: TransactionDescription) -> Result<Self, ServiceError> {
        ServiceError::check(described.error_code, None)?;

        let mut partitions = Vec::new();
        for topic in &described.topics {
            let indexes = topic.partitions.iter();
            partitions
                .extend(indexes.map(|&index| TransactionPartition { topic: topic.topic.clone(), index }));
        }

        let details = Details {
            started_ms: described.transaction_start_time_ms,
            timeout_ms: described.transaction_timeout_ms,
            partitions,
        };
        let summary = Self {
            id: described.transactional_id,
            state: described.transaction_state,
            producer_id: described.producer_id,
            coordinator,
            details: None,
        };
        Ok(summary.with(details))
    }

    fn with(self, details: Details) -> Self {
        Self { details: self.is_unfinished().then_some(details), ..self }
    }
}

/// Lists the transactional IDs that the caller may describe and that contain `filter`, in any case.
pub async fn list(caller: &Caller, filter: &str) -> Summaries {
    let image = caller.broker.node.metadata();
    let Some(topic) = image.topics.get(TRANSACTION_STATE) else { return Summaries::default() };
    let leaders = by_leader(&caller.broker, topic, 0..topic.partitions.len() as i32).await;

    let filter = filter.to_lowercase();
    let mut all = Summaries { transactions: Vec::new(), is_partial: leaders.contains_key(&None) };
    let mut requests = Vec::new();
    for node in leaders.into_keys().flatten() {
        requests.push(summarize(caller, node, &filter));
    }
    for response in join_all(requests).await {
        match response {
            Ok(transactions) => all.transactions.extend(transactions),
            Err(_) => all.is_partial = true,
        }
    }
    all
}

async fn summarize(caller: &Caller, node: NodeId, filter: &str) -> Result<Vec<Summary>, ServiceError> {
    let mut listed = list_on(caller, node).await?;
    listed.retain(|summary| summary.id.to_lowercase().contains(filter));

    let (mut summaries, mut unfinished) = (Vec::new(), Vec::new());
    for summary in listed {
        if summary.is_unfinished() && unfinished.len() < MAX_DESCRIBED_PER_NODE {
            unfinished.push(summary.id);
        } else {
            summaries.push(summary);
        }
    }

    if !unfinished.is_empty() {
        for described in describe_on(caller, node, unfinished).await? {
            summaries.push(described?);
        }
    }
    Ok(summaries)
}

/// Aborts the ongoing transaction of `id` by fencing its producer. Returns false if there is none, or if it did not start
/// at `started_ms`. Requires DESCRIBE and WRITE on the transactional ID.
pub async fn abort(caller: &Caller, id: &str, started_ms: Option<i64>) -> Result<bool, ServiceError> {
    let before = describe(caller, id).await?;
    let Some(details) = &before.details else { return Ok(false) };
    let is_another = started_ms.is_some_and(|started_ms| started_ms != details.started_ms);
    if is_another || !before.is_in(TransactionState::Ongoing) {
        return Ok(false);
    }

    // This is not retried, because a second attempt could fence the producer's successor.
    match fence_on(caller, before.coordinator, before.id.clone(), details.timeout_ms).await {
        Err(ServiceError { error: ErrorCode::ConcurrentTransactions, .. }) => {}
        Err(error) => return Err(error),
        // The transaction was complete by then.
        Ok(()) => return Ok(false),
    }

    // The coordinator gives the same response if the producer has just asked for a commit.
    let after = describe(caller, id).await?;
    Ok(!after.is_in(TransactionState::PrepareCommit) && !after.is_in(TransactionState::CompleteCommit))
}

async fn describe(caller: &Caller, id: &str) -> Result<Summary, ServiceError> {
    let coordinator = RouteTarget::Coordinator {
        topic: TRANSACTION_STATE,
        key: id,
        // A lookup must not create the topic.
        create_topic: |_| Box::pin(async { Err(ServiceError::from(ErrorCode::TransactionalIdNotFound)) }),
    };
    let attempt = |node| async move { only(describe_on(caller, node, vec![truncated(id)]).await?)? };

    match RetryBackoff::new().route(&caller.broker, coordinator, attempt).await {
        Err(ServiceError { error: error @ ErrorCode::TransactionalIdNotFound, .. }) => {
            Err(ServiceError::new(error, format!("there is no transactional ID '{id:.200}'")))
        }
        described => described,
    }
}

async fn list_on(caller: &Caller, coordinator: NodeId) -> Result<Vec<Summary>, ServiceError> {
    if !caller.is_local(coordinator) {
        let response = caller.send(coordinator, &ListTransactionsRequest::default(), 0).await?;
        ServiceError::check(response.error_code, None)?;
        let summaries = response.transaction_states.into_iter().map(|listed| Summary {
            id: listed.transactional_id,
            state: listed.transaction_state,
            producer_id: listed.producer_id,
            coordinator,
            details: None,
        });
        return Ok(summaries.collect());
    }

    let local = move |Caller { broker, context }| async move {
        let all =
            ListFilter { states: None, producer_ids: None, running_longer_than_ms: None, id_pattern: None };
        let summaries = super::list(&broker, &context, all).await?.into_iter().map(|listed| Summary {
            id: Str::from(&*listed.transactional_id),
            state: Str::from_static(listed.state.name()),
            producer_id: listed.producer_id.get(),
            coordinator,
            details: None,
        });
        Ok(summaries.collect())
    };
    with_api(caller, "ListTransactions", 0).run(local).await
}

async fn describe_on(
    caller: &Caller,
    coordinator: NodeId,
    ids: Vec<Str>,
) -> Result<Vec<Result<Summary, ServiceError>>, ServiceError> {
    if !caller.is_local(coordinator) {
        let request = DescribeTransactionsRequest { transactional_ids: ids };
        let states = caller.send(coordinator, &request, 0).await?.transaction_states;
        return Ok(states.into_iter().map(|described| Summary::of_remote(coordinator, described)).collect());
    }

    let local = move |Caller { broker, context }| async move {
        let mut summaries = Vec::new();
        for (id, described) in super::describe(&broker, &context, ids).await {
            let summary = described.map(|transaction| Summary::of_local(coordinator, id, &transaction));
            summaries.push(summary.map_err(ServiceError::from));
        }
        Ok(summaries)
    };
    with_api(caller, "DescribeTransactions", 0).run(local).await
}

async fn fence_on(
    caller: &Caller,
    coordinator: NodeId,
    id: Str,
    timeout_ms: i32,
) -> Result<(), ServiceError> {
    if !caller.is_local(coordinator) {
        let request = InitProducerIdRequest {
            transactional_id: Some(id),
            transaction_timeout_ms: timeout_ms,
            ..InitProducerIdRequest::default()
        };
        return ServiceError::check(caller.send(coordinator, &request, 4).await?.error_code, None);
    }

    let local = move |Caller { broker, context }| async move {
        super::init_producer(&broker, &context, Some(id.as_str()), timeout_ms, None).await?;
        Ok(())
    };
    with_api(caller, "InitProducerId", 4).run(local).await
}
