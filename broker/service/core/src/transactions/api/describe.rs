//! Lists and describes transactions and producers (KIP-664).

use std::{collections::HashSet, sync::Arc};

use alluvium_config::topic_names;
use alluvium_formats::patterns;
use alluvium_protocol::{ErrorCode, Str};
use consumer_groups::{
    ProducerId,
    transactions::{Request, Response, Transaction, TransactionState},
};
use log_store::producer_state::Producer;
use replication::metadata::access::acl::{
    Operation::{Describe, Read},
    ResourceType::{self, TransactionalId},
};

use super::TopicResults;
use crate::{
    access::{AccessCheck, authorize_each, authorize_topics},
    broker::{Broker, BrokerInternals},
    context::Context,
    error::HasErrorCode,
    partitions::Topic,
    tasks::blocking::Workers,
    transactions::Transactions,
};

/// Describes each transaction once, omitting topics that the client may not see. Requires DESCRIBE on each
/// transactional ID. Denied IDs come last in the results.
pub async fn describe(
    broker: &Broker,
    context: &Context,
    ids: Vec<Str>,
) -> Vec<(Str, Result<Transaction, ErrorCode>)> {
    let access = AccessCheck::new(broker, context);
    let (mut ids, denied) = authorize_each(ids, |id| access.require(Describe, (TransactionalId, id)));
    let mut seen = HashSet::new();
    ids.retain(|id| seen.insert(id.clone()));

    let mut results = Vec::with_capacity(ids.len() + denied.len());
    for id in ids {
        let request = Request::Describe(Arc::from(&*id));
        let mut described = match broker.state::<Transactions>().submit(broker, &id, request).await {
            Ok(Response::Describe(transaction)) => transaction.ok_or(ErrorCode::TransactionalIdNotFound),
            Ok(other) => unreachable!("unexpected response to Describe: {other:?}"),
            Err(error) => Err(error.code()),
        };
        if let Ok(transaction) = &mut described {
            transaction.partitions.retain(|topic, _| access.may_describe_topic(topic));
        }
        results.push((id, described));
    }
    results.extend(denied.into_iter().map(|(id, code)| (id, Err(code))));
    results
}

/// A transaction must match every filter that is set.
pub struct ListFilter<'a> {
    pub states: Option<Vec<TransactionState>>,
    pub producer_ids: Option<&'a [i64]>,
    pub running_longer_than_ms: Option<i64>,
    /// A regex that must match the entire transactional ID.
    pub id_pattern: Option<Str>,
}

impl ListFilter<'_> {
    /// Whether the transaction passes every filter except the ID pattern.
    fn passes(&self, transaction: &Transaction, now_ms: i64) -> bool {
        let &Transaction { producer_id, started_ms, .. } = transaction;
        let has_run_longer = |limit_ms: i64| started_ms >= 0 && now_ms - started_ms > limit_ms;
        self.states.as_ref().is_none_or(|states| states.contains(&transaction.state))
            && self.producer_ids.is_none_or(|ids| ids.contains(&producer_id.get()))
            && self.running_longer_than_ms.is_none_or(has_run_longer)
    }
}

pub struct Listing {
    pub transactional_id: Arc<str>,
    pub producer_id: ProducerId,
    pub state: TransactionState,
}

/// Lists the transactional IDs that this node coordinates and that the client may describe.
pub async fn list(
    broker: &Broker,
    context: &Context,
    filter: ListFilter<'_>,
) -> Result<Vec<Listing>, ErrorCode> {
    /// The worker that matches regexes for ListTransactions. This API needs no ACL, so any client can keep the worker
    /// busy. It is therefore separate from the regex workers of consumer groups.
    static WORKERS: Workers = Workers::new(1);
    /// Lets only one request with a transactional ID pattern run at a time. Otherwise each request would hold its own
    /// list of all transactions while waiting for the regex worker.
    static PATTERN_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

    let access = AccessCheck::new(broker, context);
    let mut listings = match filter.id_pattern.clone() {
        None => candidates(broker, &filter).await?,
        Some(pattern) => {
            let _guard = PATTERN_LOCK.lock().await;
            let listings = candidates(broker, &filter).await;
            let matched = WORKERS.run(move || {
                // An invalid pattern takes precedence over a coordinator error.
                let pattern = patterns::whole(&pattern).map_err(|_| ErrorCode::InvalidRegularExpression)?;
                Ok(listings?
                    .into_iter()
                    .filter(|listing| pattern.is_match(&listing.transactional_id))
                    .collect())
            });
            matched.await.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))?
        }
    };

    if context.is_broker_request {
        // A partition leader takes a transaction that is not listed for a hanging one.
        broker.state::<Transactions>().confirm_all(broker).await.map_err(|error| error.code())?;
    }

    listings.retain(|listing| access.is_allowed(Describe, (TransactionalId, &listing.transactional_id)));
    Ok(listings)
}

/// Lists the transactions that pass every filter except the ID pattern.
async fn candidates(broker: &Broker, filter: &ListFilter<'_>) -> Result<Vec<Listing>, ErrorCode> {
    let now_ms = broker.clock.now_ms();
    let mut listings = Vec::new();
    for response in broker.state::<Transactions>().submit_to_all(broker, Request::List).await {
        let listed = match response.map_err(|error| error.code())? {
            Response::List(listed) => listed,
            other => unreachable!("unexpected response to List: {other:?}"),
        };
        for (transactional_id, transaction) in listed {
            if filter.passes(&transaction, now_ms) {
                listings.push(Listing {
                    transactional_id,
                    producer_id: transaction.producer_id,
                    state: transaction.state,
                });
            }
        }
    }
    Ok(listings)
}

/// Calls `convert` with the ID and state of each producer in the local replicas of these partitions. Requires READ on
/// each topic. Denied topics come last in the results.
pub fn describe_producers<T>(
    broker: &Broker,
    context: &Context,
    topics: impl Iterator<Item = (Str, Vec<i32>)>,
    convert: impl Fn(i64, &Producer) -> T,
) -> TopicResults<Vec<T>> {
    let access = AccessCheck::new(broker, context);
    let may_read = |name: &str| access.require(Read, (ResourceType::Topic, name));
    let (topics, denied) = authorize_topics(topics, |index| *index, may_read);

    let mut results = Vec::new();
    let mut seen = HashSet::new();
    for (name, mut indexes) in topics {
        let topic = broker.partitions.topic(&name);
        indexes.retain(|index| seen.insert((name.clone(), *index)));
        let partitions = indexes.into_iter().map(|index| {
            let producers = producers(broker, &name, topic.as_deref(), index);
            (index, producers.map(|all| all.iter().map(|(id, producer)| convert(*id, producer)).collect()))
        });
        results.push((name.clone(), partitions.collect()));
    }
    results.extend(denied);
    results
}

fn producers(
    broker: &Broker,
    name: &str,
    topic: Option<&Topic>,
    index: i32,
) -> Result<Vec<(i64, Producer)>, ErrorCode> {
    if topic_names::name_error(name).is_some() {
        return Err(ErrorCode::InvalidTopicException);
    }
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = broker.partitions.replica(topic, index)?;

    // Fail unless the replica serves as the leader or as a follower. The offsets themselves are not needed.
    let _offsets =
        partition.offsets().or_else(|_| partition.follower_offsets()).map_err(|error| error.code())?;
    Ok(partition.producers())
}
