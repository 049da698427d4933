//! ListTransactions (66), versions 0 to 2: the transactional ids that this broker coordinates (KIP-664).
//!
//! | version | adds |
//! | --- | --- |
//! | 1 | filter by minimum duration (KIP-994) |
//! | 2 | filter by transactional ID pattern (KIP-1152) |

use std::sync::Arc;

use alluvium_protocol::{
    Str,
    messages::list_transactions::{ListTransactionsRequest, ListTransactionsResponse, ListedTransaction},
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::transactions::{self, ListFilter},
};
use consumer_groups::transactions::TransactionState;

use super::error_response::ErrorResponse;

/// Kafka transaction states that Alluvium never uses but accepts in filters.
const UNUSED_STATES: [&str; 2] = ["PrepareEpochFence", "Dead"];

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let names = &request.state_filters;
    let filter = ListFilter {
        states: (!names.is_empty()).then(|| names.iter().filter_map(|name| parse_state(name)).collect()),
        producer_ids: Some(&request.producer_id_filters[..]).filter(|ids| !ids.is_empty()),
        running_longer_than_ms: Some(request.duration_filter).filter(|ms| *ms >= 0),
        id_pattern: request.transactional_id_pattern.clone().filter(|pattern| !pattern.is_empty()),
    };
    let listings = match transactions::list(broker, context, filter).await {
        Ok(listings) => listings,
        Err(code) => return request.error_response(code.number()),
    };

    let states = listings.into_iter().map(|listing| ListedTransaction {
        transactional_id: Str::from(&*listing.transactional_id),
        producer_id: listing.producer_id.get(),
        transaction_state: Str::from_static(listing.state.name()),
    });
    let unknown =
        names.iter().filter(|name| parse_state(name).is_none() && !UNUSED_STATES.contains(&name.as_str()));
    ListTransactionsResponse {
        unknown_state_filters: unknown.cloned().collect(),
        transaction_states: states.collect(),
        ..Default::default()
    }
}

fn parse_state(name: &str) -> Option<TransactionState> {
    TransactionState::ALL.into_iter().find(|state| state.name() == name)
}
