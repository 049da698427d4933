//! DescribeTransactions (65), version 0: the current state of transactions (KIP-664).

use std::sync::Arc;

use alluvium_protocol::{
    Str,
    messages::describe_transactions::{
        DescribeTransactionsRequest, DescribeTransactionsResponse, TransactionDescription, TransactionTopic,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::transactions,
};
use consumer_groups::transactions::Transaction;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let results = transactions::describe(broker, context, request.transactional_ids).await;
    let states = results.into_iter().map(|(id, described)| match described {
        Ok(transaction) => describe(id, &transaction),
        Err(code) => TransactionDescription {
            error_code: code.number(),
            transactional_id: id,
            ..TransactionDescription::default()
        },
    });
    DescribeTransactionsResponse { throttle_time_ms: 0, transaction_states: states.collect() }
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
        producer_id: transaction.producer_id.get(),
        producer_epoch: transaction.epoch,
        topics: topics.collect(),
    }
}
