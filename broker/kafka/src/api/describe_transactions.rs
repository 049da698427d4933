//! DescribeTransactions (65), version 0: the current state of transactions (KIP-664).

use std::{collections::HashSet, sync::Arc};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::describe_transactions::{
        DescribeTransactionsRequest, DescribeTransactionsResponse, TransactionDescription, TransactionTopic,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
};
use consumer_groups::transactions::{Request, Response, Transaction};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    mut request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let mut seen = HashSet::new();
    request.transactional_ids.retain(|id| seen.insert(id.clone()));
    let mut transaction_states = Vec::with_capacity(request.transactional_ids.len());
    for id in request.transactional_ids {
        let described = match broker.transactions.ask(broker, &id, Request::Describe(Arc::from(&*id))).await {
            Ok(Response::Describe(transaction)) => transaction.ok_or(ErrorCode::TransactionalIdNotFound),
            Ok(other) => unreachable!("unexpected response to Describe: {other:?}"),
            Err(error) => Err(error.code()),
        };
        transaction_states.push(match described {
            Ok(transaction) => describe(id, &transaction),
            Err(code) => TransactionDescription {
                error_code: code.number(),
                transactional_id: id,
                ..TransactionDescription::default()
            },
        });
    }
    DescribeTransactionsResponse { throttle_time_ms: 0, transaction_states }
}

fn describe(transactional_id: Str, transaction: &Transaction) -> TransactionDescription {
    let topics = transaction.partitions.iter().map(|(topic, indexes)| TransactionTopic {
        topic: Str::from(&**topic),
        partitions: indexes.iter().copied().collect(),
    });
    TransactionDescription {
        error_code: 0,
        transactional_id,
        transaction_state: Str::from_static(transaction.state.name()),
        transaction_timeout_ms: transaction.timeout_ms,
        transaction_start_time_ms: transaction.started_ms,
        producer_id: transaction.producer_id,
        producer_epoch: transaction.epoch,
        topics: topics.collect(),
    }
}
