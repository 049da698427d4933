//! ListTransactions (66), versions 0 to 2: the transactional ids that this broker coordinates (KIP-664).
//!
//! | version | adds |
//! | --- | --- |
//! | 1 | filter by minimum duration (KIP-994) |
//! | 2 | filter by transactional ID pattern (KIP-1152) |

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::list_transactions::{ListTransactionsRequest, ListTransactionsResponse, ListedTransaction},
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    workers::Workers,
};
use consumer_groups::transactions::{Request, Response, Transaction, TransactionState};

use super::group_heartbeats::compile_anchored_regex;

/// Kafka transaction states that Alluvium never uses but accepts in filters.
const UNUSED_STATES: [&str; 2] = ["PrepareEpochFence", "Dead"];

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    /// Separate from the regex workers of consumer groups, because any client can send this request without an ACL.
    static WORKERS: Workers = Workers::new(1);
    /// Serializes requests with a pattern, so that waiting requests do not each hold a list of all transactions.
    static PATTERN_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let Some(pattern) = request.transactional_id_pattern.clone().filter(|it| !it.is_empty()) else {
        return list(broker, request).await;
    };
    let _guard = PATTERN_LOCK.lock().await;
    let mut response = list(broker, request).await;
    let matched = WORKERS.run(move || {
        let pattern = compile_anchored_regex(&pattern).map_err(|refused| refused.error)?;
        response.transaction_states.retain(|it| pattern.is_match(&it.transactional_id));
        Ok(response)
    });
    let matched = matched.await.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable));
    matched
        .unwrap_or_else(|error| ListTransactionsResponse { error_code: error.number(), ..Default::default() })
}

/// Lists the transactions that pass every filter except the ID pattern, which the caller applies.
async fn list(broker: &Broker, request: ListTransactionsRequest) -> ListTransactionsResponse {
    let is_known = |name: &Str| {
        UNUSED_STATES.contains(&&**name) || TransactionState::ALL.iter().any(|state| *state.name() == **name)
    };
    let (states, unknown): (Vec<Str>, Vec<Str>) = request.state_filters.iter().cloned().partition(is_known);
    let mut response =
        ListTransactionsResponse { unknown_state_filters: unknown, ..ListTransactionsResponse::default() };
    let now_ms = broker.clock.now_ms();
    let passes = |transaction: &Transaction| {
        let duration = now_ms - transaction.started_ms;
        (request.state_filters.is_empty() || states.iter().any(|state| **state == *transaction.state.name()))
            && (request.producer_id_filters.is_empty()
                || request.producer_id_filters.contains(&transaction.producer_id))
            && (request.duration_filter < 0
                || transaction.started_ms >= 0 && duration > request.duration_filter)
    };
    for answer in broker.transactions.ask_all(broker, Request::List).await {
        match answer {
            Ok(Response::List(listed)) => {
                let passing = listed.into_iter().filter(|(_, transaction)| passes(transaction));
                response.transaction_states.extend(passing.map(|(id, transaction)| ListedTransaction {
                    transactional_id: Str::from(&*id),
                    producer_id: transaction.producer_id,
                    transaction_state: Str::from_static(transaction.state.name()),
                }));
            }
            Ok(other) => unreachable!("unexpected response to List: {other:?}"),
            Err(error) => {
                let error_code = error.code().number();
                return ListTransactionsResponse { error_code, ..ListTransactionsResponse::default() };
            }
        }
    }
    response
}
