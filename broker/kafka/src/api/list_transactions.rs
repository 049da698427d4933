//! ListTransactions (66), versions 0 to 2: the transactional ids that this broker coordinates (KIP-664).
//!
//! | version | brings |
//! | --- | --- |
//! | 1 | only those that have taken so long (KIP-994) |
//! | 2 | only those whose ids match a pattern (KIP-1152) |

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

use super::group_heartbeats::whole_names;

/// States of Kafka that no transaction has here. A filter may name them.
const UNUSED_STATES: [&str; 2] = ["PrepareEpochFence", "Dead"];

/// Answers a request.
pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    /// Apart from those of consumer groups, because this request needs no permission.
    static WORKERS: Workers = Workers::new(1);
    /// Requests wait here, before each has a list of all transactions.
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let Some(pattern) = request.transactional_id_pattern.clone().filter(|it| !it.is_empty()) else {
        return list(broker, request).await;
    };
    let _turn = TURN.lock().await;
    let mut response = list(broker, request).await;
    let matched = WORKERS.run(move || {
        let pattern = whole_names(&pattern).map_err(|refused| refused.error)?;
        response.transaction_states.retain(|it| pattern.is_match(&it.transactional_id));
        Ok(response)
    });
    let matched = matched.await.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable));
    matched
        .unwrap_or_else(|error| ListTransactionsResponse { error_code: error.number(), ..Default::default() })
}

/// Applies all filters but the pattern.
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
            Ok(other) => unreachable!("{other:?} to List"),
            Err(error) => {
                let error_code = error.code().number();
                return ListTransactionsResponse { error_code, ..ListTransactionsResponse::default() };
            }
        }
    }
    response
}
