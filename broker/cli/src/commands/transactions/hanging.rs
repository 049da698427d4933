//! Finds and aborts hanging transactions. A transaction hangs if it is still open in a partition, but the coordinator
//! has completed it or does not know it. This can happen when a recovery loses a transaction marker. A hanging
//! transaction blocks `read_committed` consumers forever.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_cli_terminal::{
    confirmation::Consent,
    notice::warn,
    output::{Column, Report, count_of},
};
use alluvium_client::{
    Client,
    connection::{ConnectionError, kafka_failure, succeeded},
    failure::Failure,
};
use alluvium_config::topic_names::TRANSACTION_STATE;
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        describe_producers::{DescribeProducersRequest, TopicRequest},
        describe_transactions::TransactionDescription,
        list_transactions::ListTransactionsRequest,
        write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest},
    },
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{OPEN, describe_one};

/// How long to wait for leaderless partitions. Just after a recovery, a broker may not know the new leaders yet.
const LEADER_WAIT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

const COLUMNS: [Column; 5] = [
    Column::left("TOPIC", "topic"),
    Column::right("PARTITION", "partition"),
    Column::right("PRODUCER-ID", "producer_id"),
    Column::right("START", "start_offset"),
    Column::left("RESULT", "result"),
];

pub(super) async fn abort(
    client: &Client,
    command: &'static str,
    consent: &Consent,
) -> Result<Report, Failure> {
    let mut hanging = find_hanging(client).await?;

    let preview = hanging.transactions.iter().map(OpenTransaction::describe).collect();
    let should_apply = consent.allows("Abort", preview, "transaction").await?;
    if should_apply && !hanging.transactions.is_empty() {
        // Check again: a transaction may have ended during the confirmation prompt.
        hanging = hanging.confirmed_by(find_hanging(client).await?);
    }

    if let Some(first) = hanging.offline_partitions.first() {
        let count = count_of(hanging.offline_partitions.len(), "offline partition");
        warn(format!("{count} could not be checked, such as {first}: repeat this once they have leaders"));
    }

    let mut report = Report::new(command, &COLUMNS);
    for transaction in hanging.transactions {
        if should_apply {
            match write_abort_marker(client, &transaction).await {
                Ok(true) => {}
                Ok(false) => continue,
                Err(failure) => {
                    report.fail(failure);
                    continue;
                }
            }
        }

        report.row(json!({
            "topic": transaction.topic,
            "partition": transaction.partition,
            "producer_id": transaction.producer_id,
            "start_offset": transaction.start_offset,
            "result": if should_apply { "aborted" } else { "would be aborted" },
        }));
    }
    Ok(report)
}

/// A transaction that is open in a partition.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct OpenTransaction {
    topic: String,
    partition: i32,
    leader: i32,
    producer_id: i64,
    producer_epoch: i32,
    coordinator_epoch: i32,
    start_offset: i64,
}

impl OpenTransaction {
    /// What stays the same while the transaction is open. The partition's leader may change.
    fn identity(&self) -> (&str, i32, i64, i64) {
        (&self.topic, self.partition, self.producer_id, self.start_offset)
    }

    /// Whether this is one of the partitions of a transaction that a coordinator has described.
    fn is_part_of(&self, described: &TransactionDescription) -> bool {
        described
            .topics
            .iter()
            .any(|topic| *topic.topic == *self.topic && topic.partitions.contains(&self.partition))
    }

    fn describe(&self) -> String {
        let Self { producer_id, topic, partition, start_offset, .. } = self;
        format!("producer {producer_id} in {topic}-{partition}, from offset {start_offset}")
    }
}

/// The transactions that a search of all partitions has found.
#[derive(Default)]
struct Scan {
    transactions: BTreeSet<OpenTransaction>,
    /// The partitions that could not be checked, because they have no leader.
    offline_partitions: BTreeSet<String>,
}

impl Scan {
    /// The transactions that both scans have found, with the leaders of the later one.
    fn confirmed_by(self, mut later: Self) -> Self {
        let earlier: BTreeSet<_> = self.transactions.iter().map(OpenTransaction::identity).collect();
        later.transactions.retain(|transaction| earlier.contains(&transaction.identity()));
        later.offline_partitions.extend(self.offline_partitions);
        later
    }
}

/// Finds the hanging transactions.
///
/// A coordinator knows of a transaction's partition before the first record is written, and until after the marker is
/// written. So if a transaction is open in a partition both before and after a ListTransactions request, the response
/// should list it. If the response does not, the transaction is hanging.
async fn find_hanging(client: &Client) -> Result<Scan, Failure> {
    let mut suspects = scan_with_retries(client).await?;

    let request =
        ListTransactionsRequest { state_filters: OPEN.map(Str::from_static).into(), ..Default::default() };
    let (responses, failures) =
        client.request_all_brokers(&request, "transactions", |response| response.error_code).await?;
    if let Some(failure) = failures.into_iter().next() {
        return Err(failure);
    }

    // Clear each suspect that belongs to a transaction which a coordinator has open.
    for listed in responses.iter().flat_map(|(_, response)| &response.transaction_states) {
        let has_same_producer = |open: &OpenTransaction| open.producer_id == listed.producer_id;
        if suspects.transactions.iter().any(has_same_producer) {
            let described = describe_one(client, &listed.transactional_id).await?;
            suspects.transactions.retain(|open| !(has_same_producer(open) && open.is_part_of(&described)));
        }
    }

    Ok(suspects.confirmed_by(scan_with_retries(client).await?))
}

/// Like [`scan_partitions`], but retries while leaders are changing.
async fn scan_with_retries(client: &Client) -> Result<Scan, Failure> {
    let started_at = Instant::now();
    loop {
        let scan = scan_partitions(client).await;
        let time_limit = match &scan {
            Ok(found) if found.offline_partitions.is_empty() => return scan,
            Ok(_) => LEADER_WAIT.min(client.timeout()),
            Err(_) => client.timeout(),
        };
        if started_at.elapsed() >= time_limit {
            return scan;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Lists the open transactions in all partitions.
async fn scan_partitions(client: &Client) -> Result<Scan, Failure> {
    let mut scan = Scan::default();

    let mut by_leader: BTreeMap<i32, BTreeMap<Str, Vec<i32>>> = BTreeMap::new();
    for topic in client.metadata(None).await?.topics {
        let name = topic.name.unwrap_or_default();
        for partition in topic.partitions {
            if partition.leader_id >= 0 {
                let topics = by_leader.entry(partition.leader_id).or_default();
                topics.entry(name.clone()).or_default().push(partition.partition_index);
                continue;
            }

            let item = format!("{name}-{}", partition.partition_index);
            if *name == *TRANSACTION_STATE {
                let code = ErrorCode::LeaderNotAvailable.number();
                let reason = Some("its transactions would seem to hang");
                return Err(kafka_failure(code, &item, &format!("{item} is offline"), reason));
            }
            scan.offline_partitions.insert(item);
        }
    }

    for (leader, topics) in by_leader {
        scan.transactions.extend(open_on_leader(client, leader, topics).await?);
    }
    Ok(scan)
}

/// Asks a broker for the open transactions in the partitions that it leads, which are given by topic.
async fn open_on_leader(
    client: &Client,
    leader: i32,
    partitions: BTreeMap<Str, Vec<i32>>,
) -> Result<Vec<OpenTransaction>, Failure> {
    let topics =
        partitions.into_iter().map(|(name, partition_indexes)| TopicRequest { name, partition_indexes });
    let request = DescribeProducersRequest { topics: topics.collect() };
    let connection = client.node(leader).await?;
    let response = connection.request(&request).await.map_err(ConnectionError::into_failure)?;

    let mut transactions = Vec::new();
    for topic in response.topics {
        for partition in topic.partitions {
            let item = format!("{}-{}", topic.name, partition.partition_index);
            succeeded(partition.error_code, &item, partition.error_message.as_deref())?;

            for producer in &partition.active_producers {
                if producer.current_txn_start_offset < 0 {
                    continue;
                }
                transactions.push(OpenTransaction {
                    topic: topic.name.to_string(),
                    partition: partition.partition_index,
                    leader,
                    producer_id: producer.producer_id,
                    producer_epoch: producer.producer_epoch,
                    coordinator_epoch: producer.coordinator_epoch,
                    start_offset: producer.current_txn_start_offset,
                });
            }
        }
    }
    Ok(transactions)
}

/// Aborts a transaction in its partition. Returns `false` if the leader has found that the transaction is live.
async fn write_abort_marker(client: &Client, transaction: &OpenTransaction) -> Result<bool, Failure> {
    let marker = WritableTxnMarker {
        producer_id: transaction.producer_id,
        producer_epoch: i16::try_from(transaction.producer_epoch).unwrap_or(i16::MAX),
        transaction_result: false,
        topics: vec![WritableTxnMarkerTopic {
            name: Str::from(&*transaction.topic),
            partition_indexes: vec![transaction.partition],
            ..Default::default()
        }],
        coordinator_epoch: transaction.coordinator_epoch.max(0),
        ..Default::default()
    };
    let request = WriteTxnMarkersRequest { markers: vec![marker] };
    let connection = client.node(transaction.leader).await?;
    let response = connection.request(&request).await.map_err(ConnectionError::into_failure)?;

    let topics = response.markers.iter().flat_map(|marker| &marker.topics);
    let failed = topics.flat_map(|topic| &topic.partitions).find(|partition| partition.error_code != 0);
    let code = failed.map_or(0, |partition| partition.error_code);

    let item = format!("{}-{}", transaction.topic, transaction.partition);
    if code == ErrorCode::InvalidTxnState.number() {
        let producer = transaction.producer_id;
        warn(format!(
            "the transaction of producer {producer} in {item} is live, and was not aborted; this user may lack DESCRIBE on its transactional ID"
        ));
        return Ok(false);
    }
    succeeded(code, &item, None)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_is_found_again_on_a_new_leader() {
        let scan = |leader, start_offset| Scan {
            transactions: BTreeSet::from([OpenTransaction {
                topic: "ledger".to_owned(),
                partition: 1,
                leader,
                producer_id: 7,
                producer_epoch: 0,
                coordinator_epoch: 0,
                start_offset,
            }]),
            ..Default::default()
        };
        assert!(scan(2, 40).confirmed_by(scan(4, 40)).transactions == scan(4, 40).transactions);
        assert!(
            scan(2, 40).confirmed_by(scan(2, 43)).transactions.is_empty(),
            "the producer's next transaction"
        );
    }
}
