//! Finds and aborts hanging transactions. A transaction hangs if it is still open in a partition, but the coordinator
//! has completed it or does not know it. This can happen when a recovery loses a transaction marker. A hanging
//! transaction blocks `read_committed` consumers forever.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_client::{
    Client,
    connection::{ConnectionError, kafka_failure, succeeded},
    failure::Failure,
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        describe_producers::{DescribeProducersRequest, TopicRequest},
        list_transactions::ListTransactionsRequest,
        write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest},
    },
};
use alluvium_service::operations::transactions::TRANSACTION_STATE;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{OPEN, description};
use crate::terminal::{
    confirmation::Consent,
    notice::warn,
    output::{Column, Report, count_of},
};

/// A transaction that is open in a partition.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Open {
    topic: String,
    partition: i32,
    leader: i32,
    producer: (i64, i32),
    coordinator_epoch: i32,
    start_offset: i64,
}

impl Open {
    fn identity(&self) -> (&str, i32, i64, i64) {
        (&self.topic, self.partition, self.producer.0, self.start_offset)
    }
}

/// The transactions of `later` that are also in `earlier`. Their partitions may have other leaders by now.
fn in_both(earlier: &BTreeSet<Open>, later: &BTreeSet<Open>) -> BTreeSet<Open> {
    let known: BTreeSet<_> = earlier.iter().map(Open::identity).collect();
    later.iter().filter(|it| known.contains(&it.identity())).cloned().collect()
}

/// How long to wait for leaderless partitions. Just after a recovery, a broker may not know the new leaders yet.
const LEADER_WAIT: Duration = Duration::from_secs(3);

/// Lists the open transactions in all partitions. Leaderless partitions cannot be checked, so their names are returned
/// separately.
async fn list_open_transactions(client: &Client) -> Result<(BTreeSet<Open>, Vec<String>), Failure> {
    let mut by_leader: BTreeMap<i32, BTreeMap<Str, Vec<i32>>> = BTreeMap::new();
    let mut offline = Vec::new();
    for topic in client.metadata(None).await?.topics {
        let name = topic.name.unwrap_or_default();
        for partition in topic.partitions {
            if partition.leader_id >= 0 {
                by_leader
                    .entry(partition.leader_id)
                    .or_default()
                    .entry(name.clone())
                    .or_default()
                    .push(partition.partition_index);
            } else if *name == *TRANSACTION_STATE {
                let item = format!("{name}-{}", partition.partition_index);
                let reason = Some("its transactions would seem to hang");
                return Err(kafka_failure(
                    ErrorCode::LeaderNotAvailable.number(),
                    &item,
                    &format!("{item} is offline"),
                    reason,
                ));
            } else {
                offline.push(format!("{name}-{}", partition.partition_index));
            }
        }
    }
    let mut open = BTreeSet::new();
    for (leader, topics) in by_leader {
        let topics = topics
            .into_iter()
            .map(|(name, partition_indexes)| TopicRequest { name, partition_indexes })
            .collect();
        let response = client.node(leader).await?.request(&DescribeProducersRequest { topics }).await;
        for topic in response.map_err(ConnectionError::into_failure)?.topics {
            for it in topic.partitions {
                succeeded(
                    it.error_code,
                    &format!("{}-{}", topic.name, it.partition_index),
                    it.error_message.as_deref(),
                )?;
                let producers =
                    it.active_producers.iter().filter(|state| state.current_txn_start_offset >= 0);
                open.extend(producers.map(|state| Open {
                    topic: topic.name.to_string(),
                    partition: it.partition_index,
                    leader,
                    producer: (state.producer_id, state.producer_epoch),
                    coordinator_epoch: state.coordinator_epoch,
                    start_offset: state.current_txn_start_offset,
                }));
            }
        }
    }
    Ok((open, offline))
}

/// Like `list_open_transactions`, but retries while leaders are changing.
async fn open_in_partitions(client: &Client) -> Result<(BTreeSet<Open>, Vec<String>), Failure> {
    let begun = Instant::now();
    loop {
        let found = list_open_transactions(client).await;
        let wait = match &found {
            Ok((_, offline)) if offline.is_empty() => Duration::ZERO,
            Ok(_) => LEADER_WAIT.min(client.timeout()),
            Err(_) => client.timeout(),
        };
        if begun.elapsed() >= wait {
            return found;
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the hanging transactions, and the partitions that could not be checked. A coordinator knows of a
/// transaction's partition before the first record is written, and until after the marker is written. So if a
/// transaction is open in a partition both before and after a ListTransactions request, the response should list it. If
/// the response does not, the transaction is hanging.
async fn hanging(client: &Client) -> Result<(BTreeSet<Open>, BTreeSet<String>), Failure> {
    let (mut open, offline) = open_in_partitions(client).await?;
    let request =
        ListTransactionsRequest { state_filters: OPEN.map(Str::from_static).into(), ..Default::default() };
    let (responses, failures) =
        client.request_all_brokers(&request, "transactions", |it| it.error_code).await?;
    if let Some(failure) = failures.into_iter().next() {
        return Err(failure);
    }
    for listed in responses.iter().flat_map(|(_, response)| &response.transaction_states) {
        if open.iter().any(|it| it.producer.0 == listed.producer_id) {
            let known = description(client, &listed.transactional_id).await?;
            let has = |it: &Open| {
                known.topics.iter().any(|of| *of.topic == *it.topic && of.partitions.contains(&it.partition))
            };
            open.retain(|it| it.producer.0 != listed.producer_id || !has(it));
        }
    }
    let (still_open, offline_now) = open_in_partitions(client).await?;
    Ok((in_both(&open, &still_open), offline.into_iter().chain(offline_now).collect()))
}

/// Returns `false` if the leader has found that the transaction is live.
async fn write_marker(client: &Client, open: &Open) -> Result<bool, Failure> {
    let marker = WritableTxnMarker {
        producer_id: open.producer.0,
        producer_epoch: i16::try_from(open.producer.1).unwrap_or(i16::MAX),
        transaction_result: false,
        topics: vec![WritableTxnMarkerTopic {
            name: Str::from(&*open.topic),
            partition_indexes: vec![open.partition],
            ..Default::default()
        }],
        coordinator_epoch: open.coordinator_epoch.max(0),
        ..Default::default()
    };
    let response =
        client.node(open.leader).await?.request(&WriteTxnMarkersRequest { markers: vec![marker] }).await;
    let results =
        response.map_err(ConnectionError::into_failure)?.markers.into_iter().flat_map(|it| it.topics);
    let item = format!("{}-{}", open.topic, open.partition);
    let code =
        results.flat_map(|it| it.partitions).map(|it| it.error_code).find(|code| *code != 0).unwrap_or(0);
    if code == ErrorCode::InvalidTxnState.number() {
        let producer = open.producer.0;
        warn(format!(
            "the transaction of producer {producer} in {item} is live, and was not aborted; this user may lack DESCRIBE on its transactional ID"
        ));
        return Ok(false);
    }
    succeeded(code, &item, None).map(|()| true)
}

pub(super) async fn abort(
    client: &Client,
    command: &'static str,
    consent: &Consent,
) -> Result<Report, Failure> {
    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::right("PRODUCER-ID", "producer_id"),
        Column::right("START", "start_offset"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new(command, &columns);
    let (mut found, mut unchecked) = hanging(client).await?;
    let shown = found.iter().map(|it| {
        format!(
            "producer {} in {}-{}, from offset {}",
            it.producer.0, it.topic, it.partition, it.start_offset
        )
    });
    let should_apply = consent.allows("Abort", shown.collect(), "transaction").await?;
    if should_apply && !found.is_empty() {
        // Check again: a transaction may have ended during the confirmation prompt.
        let (still_hanging, offline) = hanging(client).await?;
        found = in_both(&found, &still_hanging);
        unchecked.extend(offline);
    }
    if let Some(first) = unchecked.first() {
        let count = count_of(unchecked.len(), "offline partition");
        warn(format!("{count} could not be checked, such as {first}: repeat this once they have leaders"));
    }
    for open in found {
        if should_apply {
            match write_marker(client, &open).await {
                Ok(true) => {}
                Ok(false) => continue,
                Err(failure) => {
                    report.fail(failure);
                    continue;
                }
            }
        }
        report.row(json!({
            "topic": open.topic,
            "partition": open.partition,
            "producer_id": open.producer.0,
            "start_offset": open.start_offset,
            "result": if should_apply { "aborted" } else { "would be aborted" },
        }));
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_is_found_again_on_a_new_leader() {
        let open = |leader, start_offset| {
            BTreeSet::from([Open {
                topic: "ledger".to_owned(),
                partition: 1,
                leader,
                producer: (7, 0),
                coordinator_epoch: 0,
                start_offset,
            }])
        };
        assert!(in_both(&open(2, 40), &open(4, 40)) == open(4, 40));
        assert!(in_both(&open(2, 40), &open(2, 43)).is_empty(), "the producer's next transaction");
    }
}
