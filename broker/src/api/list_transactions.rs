//! ListTransactions (66), versions 0 to 2: the transactional ids that this broker coordinates (KIP-664).
//!
//! | version | brings |
//! | --- | --- |
//! | 1 | only those that have taken so long (KIP-994) |
//! | 2 | only those whose ids match a pattern (KIP-1152) |

use std::sync::Arc;

use consumer_groups::transactions::{Request, Response, Transaction, TransactionState};

use super::group_heartbeats::whole_names;
use crate::{
    broker::{Broker, Context},
    protocol::{
        ErrorCode, Str,
        messages::list_transactions::{ListTransactionsRequest, ListTransactionsResponse, ListedTransaction},
    },
};

/// States of Kafka that no transaction has here. A filter may name them.
const UNUSED_STATES: [&str; 2] = ["PrepareEpochFence", "Dead"];

/// Answers a request.
pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let pattern = request.transactional_id_pattern.as_deref().filter(|it| !it.is_empty());
    let pattern = match pattern.map(whole_names).transpose() {
        Ok(pattern) => pattern,
        Err(refused) => {
            return ListTransactionsResponse { error_code: refused.error.number(), ..Default::default() };
        }
    };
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
                let passing = listed.into_iter().filter(|(id, transaction)| {
                    passes(transaction) && pattern.as_ref().is_none_or(|pattern| pattern.is_match(id))
                });
                response.transaction_states.extend(passing.map(|(id, transaction)| ListedTransaction {
                    transactional_id: Str::from(&*id),
                    producer_id: transaction.producer_id,
                    transaction_state: Str::from_static(transaction.state.name()),
                }));
            }
            Ok(other) => unreachable!("{other:?} to List"),
            Err(error) => {
                let error_code = ErrorCode::from(&error).number();
                return ListTransactionsResponse { error_code, ..ListTransactionsResponse::default() };
            }
        }
    }
    response
}
