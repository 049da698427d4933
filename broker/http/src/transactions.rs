//! Endpoints to list and abort transactions.

use std::cmp::Ordering;

use alluvium_service::operations::transactions::routed::{self, Summary};
use axum::Json;
use serde::{Deserialize, Serialize};

use crate::{
    Reply, User,
    body::Sent,
    openapi::routes,
    parameters::{Path, Query},
};

const DEFAULT_LIMIT: usize = 1000;

routes! {
    get "/v1/transactions" => list_transactions,
    post "/v1/transactions/{id}/abort" => abort_transaction,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct TransactionParams {
    /// Only transactional IDs that contain this text, in any case.
    filter: Option<String>,
    /// The most to list (default 1000).
    limit: Option<usize>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TransactionList {
    /// The number of transactional IDs before `limit` applies.
    total: usize,
    /// False if some may be missing, because a coordinator is unavailable.
    complete: bool,
    /// The unfinished ones come first, the oldest at the top.
    transactions: Vec<ListedTransaction>,
}

/// A transactional ID, and its last transaction.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ListedTransaction {
    id: String,
    /// `Empty`, `Ongoing`, `PrepareCommit`, `PrepareAbort`, `CompleteCommit` or `CompleteAbort`.
    state: String,
    producer_id: i64,
    coordinator: i32,
    /// Milliseconds since the Unix epoch. This and the following fields are set for up to 1,000 unfinished transactions
    /// of each coordinator.
    started_ms: Option<i64>,
    timeout_ms: Option<i32>,
    partitions: Vec<TransactionPartition>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TransactionPartition {
    topic: String,
    partition: i32,
}

impl From<&Summary> for ListedTransaction {
    fn from(summary: &Summary) -> Self {
        let details = summary.details.as_ref();
        let partitions = details.into_iter().flat_map(|details| &details.partitions);
        let partitions = partitions.map(|partition| TransactionPartition {
            topic: partition.topic.to_string(),
            partition: partition.index,
        });

        Self {
            id: summary.id.to_string(),
            state: summary.state.to_string(),
            producer_id: summary.producer_id,
            coordinator: summary.coordinator.0,
            started_ms: details.map(|details| details.started_ms),
            timeout_ms: details.map(|details| details.timeout_ms),
            partitions: partitions.collect(),
        }
    }
}

/// List transactional IDs, each with the state of its last transaction
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/transactions", params(TransactionParams),
    responses((status = 200, body = TransactionList), (status = "default", body = crate::Failure))))]
async fn list_transactions(user: User, Query(query): Query<TransactionParams>) -> Reply<TransactionList> {
    let mut all = routed::list(&user, query.filter.as_deref().unwrap_or_default()).await;
    all.transactions.sort_unstable_by(listing_order);

    let listed = all.transactions.iter().take(query.limit.unwrap_or(DEFAULT_LIMIT));
    Ok(Json(TransactionList {
        total: all.transactions.len(),
        complete: !all.is_partial,
        transactions: listed.map(ListedTransaction::from).collect(),
    }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct TransactionAbort {
    /// From the list. A transaction that started at another time is left alone.
    started_ms: Option<i64>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct AbortOutcome {
    /// False if the transaction had ended.
    aborted: bool,
}

/// Abort an ongoing transaction, and fence its producer
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/transactions/{id}/abort", request_body = TransactionAbort,
    responses((status = 200, body = AbortOutcome), (status = "default", body = crate::Failure))))]
async fn abort_transaction(
    user: User,
    Path(id): Path<String>,
    Sent(abort): Sent<TransactionAbort>,
) -> Reply<AbortOutcome> {
    Ok(Json(AbortOutcome { aborted: routed::abort(&user, &id, abort.started_ms).await? }))
}

/// Unfinished transactions come first, the oldest at the top. The ID breaks ties.
fn listing_order(left: &Summary, right: &Summary) -> Ordering {
    let started_ms =
        |summary: &Summary| summary.details.as_ref().map_or(i64::MAX, |details| details.started_ms);

    let unfinished_first = right.is_unfinished().cmp(&left.is_unfinished());
    unfinished_first
        .then_with(|| started_ms(left).cmp(&started_ms(right)))
        .then_with(|| left.id.as_str().cmp(right.id.as_str()))
}
