//! Protocol tests for transactions v1 (KIP-98: explicit AddPartitionsToTxn, fixed epoch) and v2 (KIP-890, Kafka 4).

use std::time::{Duration, Instant};

use alluvium::protocol::{
    ErrorCode, Request, Str,
    messages::{
        add_offsets_to_txn::AddOffsetsToTxnRequest,
        add_partitions_to_txn::{
            AddPartitionsToTxnRequest, AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction,
        },
        api_versions::ApiVersionsRequest,
        delete_topics::DeleteTopicsRequest,
        describe_producers::{DescribeProducersRequest, TopicRequest},
        describe_transactions::{DescribeTransactionsRequest, TransactionDescription},
        end_txn::EndTxnRequest,
        fetch::FetchRequest,
        find_coordinator::FindCoordinatorRequest,
        init_producer_id::InitProducerIdRequest,
        list_transactions::ListTransactionsRequest,
        offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic},
        produce::ProduceRequest,
        txn_offset_commit::{
            TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
        },
        write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest},
    },
};
use bytes::Bytes;
use log_store::batch::{BatchBuilder, TRANSACTIONAL_BIT};
use uuid::Uuid;

use super::{
    batches::{now, values},
    requests::{begin_slow_sync, create, fetch_from, fresh, produce_to, shared},
};
use crate::support::{
    broker::Broker,
    wait::{DEADLINE, eventually},
    wire::Wire,
};

/// Retries `call` on COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR and
/// CONCURRENT_TRANSACTIONS.
pub(crate) fn retry_coordinator_errors<T>(mut call: impl FnMut() -> (i16, T)) -> (i16, T) {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let (code, response) = call();
        if ![14, 15, 16, 51].contains(&code) {
            return (code, response);
        }
        assert!(Instant::now() < deadline, "error {code} persists");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A producer with a transactional id.
#[derive(Clone)]
pub(crate) struct Transactional {
    pub(crate) id: String,
    pub(crate) producer_id: i64,
    pub(crate) epoch: i16,
    pub(crate) sequence: i32,
}

impl Transactional {
    pub(crate) fn begin(wire: &mut Wire, id: &str) -> Self {
        Self::with_timeout(wire, id, 600_000)
    }

    pub(crate) fn with_timeout(wire: &mut Wire, id: &str, transaction_timeout_ms: i32) -> Self {
        retry_coordinator_errors(|| {
            let find = FindCoordinatorRequest { key: id.into(), key_type: 1, ..Default::default() };
            (wire.call(&find, 3).error_code, ())
        });
        let (code, response) = retry_coordinator_errors(|| {
            let request = InitProducerIdRequest {
                transactional_id: Some(id.into()),
                transaction_timeout_ms,
                ..InitProducerIdRequest::default()
            };
            let response = wire.call(&request, 5);
            (response.error_code, response)
        });
        assert_eq!(code, 0);
        Self {
            id: id.to_owned(),
            producer_id: response.producer_id,
            epoch: response.producer_epoch,
            sequence: 0,
        }
    }

    pub(crate) fn add_request(&self, topic: &str, partition: i32) -> AddPartitionsToTxnRequest {
        let topic = AddPartitionsToTxnTopic { name: topic.into(), partitions: vec![partition] };
        AddPartitionsToTxnRequest {
            transactions: vec![AddPartitionsToTxnTransaction {
                transactional_id: self.id.as_str().into(),
                producer_id: self.producer_id,
                producer_epoch: self.epoch,
                verify_only: false,
                topics: vec![topic.clone()],
            }],
            v3_and_below_transactional_id: self.id.as_str().into(),
            v3_and_below_producer_id: self.producer_id,
            v3_and_below_producer_epoch: self.epoch,
            v3_and_below_topics: vec![topic],
        }
    }

    /// Sends a verify-only AddPartitionsToTxn request, as a partition leader does, and returns the error code.
    pub(crate) fn verify(&self, wire: &mut Wire, version: i16, topic: &str, partition: i32) -> i16 {
        let mut request = self.add_request(topic, partition);
        request.transactions[0].verify_only = true;
        let response = wire.call(&request, version);
        response.results_by_transaction[0].topic_results[0].results_by_partition[0].partition_error_code
    }

    pub(crate) fn add(&self, wire: &mut Wire, version: i16, topic: &str, partition: i32) -> i16 {
        let request = self.add_request(topic, partition);
        let add = || {
            let response = wire.call(&request, version);
            let topics = match version {
                ..=3 => &response.results_by_topic_v3_and_below,
                _ => &response.results_by_transaction[0].topic_results,
            };
            (topics[0].results_by_partition[0].partition_error_code, ())
        };
        retry_coordinator_errors(add).0
    }

    pub(crate) fn batch(&self, epoch: i16, key: Option<&str>, value: &str) -> Bytes {
        let builder = BatchBuilder::default().producer(self.producer_id, epoch, self.sequence);
        let mut builder = builder.attributes(TRANSACTIONAL_BIT);
        builder.append(now(), key.map(str::as_bytes), Some(value.as_bytes()), &[]);
        builder.build().to_bytes()
    }

    pub(crate) fn produce(&mut self, wire: &mut Wire, version: i16, topic: (&str, Uuid), value: &str) -> i16 {
        self.produce_keyed(wire, version, topic, (None, value))
    }

    pub(crate) fn produce_keyed(
        &mut self,
        wire: &mut Wire,
        version: i16,
        topic: (&str, Uuid),
        record: (Option<&str>, &str),
    ) -> i16 {
        let mut request = produce_to(topic.0, topic.1, 0, self.batch(self.epoch, record.0, record.1));
        request.transactional_id = Some(self.id.as_str().into());
        let (code, ()) = retry_coordinator_errors(|| {
            (wire.call(&request, version).responses[0].partitions[0].error_code, ())
        });
        self.sequence += i32::from(code == 0);
        code
    }

    /// A TxnOffsetCommit request for partition 0. The group ID is the topic name.
    pub(crate) fn offset_request(&self, topic: &str, offset: i64) -> TxnOffsetCommitRequest {
        let partition = TxnOffsetCommitRequestPartition { committed_offset: offset, ..Default::default() };
        TxnOffsetCommitRequest {
            transactional_id: self.id.as_str().into(),
            group_id: topic.into(),
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            topics: vec![TxnOffsetCommitRequestTopic { name: topic.into(), partitions: vec![partition] }],
            ..TxnOffsetCommitRequest::default()
        }
    }

    pub(crate) fn describe(&self, wire: &mut Wire) -> TransactionDescription {
        let request = DescribeTransactionsRequest { transactional_ids: vec![self.id.as_str().into()] };
        let describe = || {
            let described = wire.call(&request, 0).transaction_states.remove(0);
            (described.error_code, described)
        };
        retry_coordinator_errors(describe).1
    }

    /// Waits until the transaction markers are written, by polling DescribeTransactions until the state is neither
    /// PrepareCommit nor PrepareAbort. Returns the last result.
    pub(crate) fn ended(&self, wire: &mut Wire) -> TransactionDescription {
        let mut described = TransactionDescription::default();
        eventually("the markers are written", || {
            described = self.describe(wire);
            !described.transaction_state.starts_with("Prepare")
        });
        described
    }

    pub(crate) fn end_request(&self, committed: bool) -> EndTxnRequest {
        EndTxnRequest {
            transactional_id: self.id.as_str().into(),
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            committed,
        }
    }

    pub(crate) fn end(&mut self, wire: &mut Wire, version: i16, committed: bool) -> i16 {
        let response = wire.call(&self.end_request(committed), version);
        if version >= 5 && response.error_code == 0 {
            assert_eq!((response.producer_id, response.producer_epoch), (self.producer_id, self.epoch + 1));
            (self.epoch, self.sequence) = (response.producer_epoch, 0);
        }
        response.error_code
    }
}

/// Fetches with `read_committed`. Returns the non-aborted values, the last stable offset and the high watermark.
fn committed(wire: &mut Wire, id: Uuid) -> (Vec<String>, i64, i64) {
    let request = FetchRequest { isolation_level: 1, ..fetch_from(id, 0, 0, 0) };
    let response = wire.call(&request, 13).responses.remove(0).partitions.remove(0);
    let aborted = response.aborted_transactions.clone().expect("a list");
    // Drop transaction markers, recognizable by their binary values.
    let all: Vec<String> = values(&response).into_iter().filter(|value| !value.contains('\0')).collect();
    // A real client finds aborted records by producer ID. In these tests every aborted value starts with "aborted", so
    // filter by that prefix instead.
    let is_aborted = |value: &String| value.starts_with("aborted");
    assert_eq!(aborted.is_empty(), !all.iter().any(is_aborted), "{aborted:?} {all:?}");
    let kept = all.into_iter().filter(|value| !is_aborted(value)).collect();
    (kept, response.last_stable_offset, response.high_watermark)
}

pub(crate) fn settled(wire: &mut Wire, id: Uuid) -> Vec<String> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        let (values, stable, end) = committed(wire, id);
        if stable == end {
            return values;
        }
        assert!(Instant::now() < deadline, "the last stable offset is stuck at {stable} of {end}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn v1_transactions_add_partitions_explicitly() {
    let mut wire = Wire::open(shared());
    let topic = fresh("transactional");
    let id = create(&mut wire, &topic, 1, &[]);
    let mut producer = Transactional::begin(&mut wire, &topic);
    let destination = (topic.as_str(), id);
    // The partition has not been added to the transaction yet.
    assert_eq!(producer.produce(&mut wire, 9, destination, "refused"), ErrorCode::InvalidTxnState.number());
    assert_eq!(
        producer.produce(&mut wire, 11, destination, "refused"),
        ErrorCode::TransactionAbortable.number()
    );
    for version in 0..=3 {
        let commits = version % 2 == 0;
        assert_eq!(producer.add(&mut wire, version, &topic, 0), 0);
        let value = format!("{} {version}", if commits { "committed" } else { "aborted" });
        assert_eq!(producer.produce(&mut wire, 9, destination, &value), 0);
        let (_, stable, end) = committed(&mut wire, id);
        assert!(stable < end, "the transaction is open");
        assert_eq!(producer.end(&mut wire, version, commits), 0);
        settled(&mut wire, id);
        assert_eq!(producer.end(&mut wire, version, !commits), ErrorCode::InvalidTxnState.number());
    }
    assert_eq!(settled(&mut wire, id), ["committed 0", "committed 2"]);
    assert_eq!(producer.add(&mut wire, 3, "no-such-topic", 0), 3);
    assert_eq!(producer.add(&mut wire, 3, "__consumer_offsets", 0), 29);
    // A new producer with the same transactional ID fences this one.
    assert_eq!(producer.add(&mut wire, 3, &topic, 0), 0);
    assert_eq!(producer.produce(&mut wire, 9, destination, "aborted by the next one"), 0);
    let next = Transactional::begin(&mut wire, &topic);
    assert!((next.producer_id, next.epoch) > (producer.producer_id, producer.epoch + 1));
    assert_eq!(producer.produce(&mut wire, 9, destination, "late"), 47);
    assert_eq!([1, 2].map(|version| producer.end(&mut wire, version, true)), [47, 90]);
    assert_eq!(settled(&mut wire, id).len(), 2);
}

#[test]
fn v2_transactions_add_partitions_implicitly() {
    let mut wire = Wire::open(shared());
    let topic = fresh("transactional");
    let id = create(&mut wire, &topic, 1, &[]);
    let mut producer = Transactional::begin(&mut wire, &topic);
    let destination = (topic.as_str(), id);
    assert_eq!(producer.end(&mut wire, 5, true), ErrorCode::InvalidTxnState.number());
    assert_eq!(producer.end(&mut wire, 5, false), 0, "nothing to abort, and a new epoch all the same");
    for (value, commits) in [("committed 0", true), ("aborted", false), ("committed 1", true)] {
        assert_eq!(producer.produce(&mut wire, 12, destination, value), 0);
        assert_eq!(producer.produce(&mut wire, 13, destination, value), 0);
        assert_eq!(producer.end(&mut wire, 5, commits), 0);
    }
    assert_eq!(settled(&mut wire, id), ["committed 0", "committed 0", "committed 1", "committed 1"]);
    // A late batch from the previous transaction is fenced.
    producer.epoch -= 1;
    producer.sequence = 2;
    let code = producer.produce(&mut wire, 12, destination, "late");
    assert_eq!(code, ErrorCode::InvalidProducerEpoch.number());
    let described = DescribeProducersRequest {
        topics: vec![TopicRequest { name: topic.as_str().into(), partition_indexes: vec![0] }],
    };
    let known = wire.call(&described, 0).topics.remove(0).partitions.remove(0).active_producers;
    assert_eq!(known[0].producer_epoch, i32::from(producer.epoch) + 1, "{known:?}");
    assert_eq!(known[0].current_txn_start_offset, -1);
}

/// A duplicate EndTxn has no effect if it arrives during or after the next transaction. This needs EndTxn v5: in older
/// versions the epoch does not change, so a duplicate looks like a new request.
#[test]
fn a_duplicate_end_txn_does_not_affect_the_next_transaction() {
    let mut wire = Wire::open(shared());
    for (commits, first, next) in [(true, "committed", "aborted"), (false, "aborted", "committed")] {
        let topic = fresh("late-end");
        let id = create(&mut wire, &topic, 1, &[]);
        let mut producer = Transactional::begin(&mut wire, &topic);
        assert_eq!(producer.produce(&mut wire, 12, (&topic, id), first), 0);
        let late = producer.end_request(commits);
        assert_eq!(producer.end(&mut wire, 5, commits), 0);
        assert_eq!(producer.produce(&mut wire, 12, (&topic, id), next), 0);
        assert_eq!(wire.call(&late, 5).error_code, 90);
        assert_eq!(committed(&mut wire, id).1, 2, "the next transaction is still open");
        assert_eq!(producer.produce(&mut wire, 12, (&topic, id), next), 0);
        assert_eq!(producer.end(&mut wire, 5, !commits), 0);
        assert_eq!(wire.call(&late, 5).error_code, 90);
        assert_eq!(settled(&mut wire, id), vec!["committed"; if commits { 1 } else { 2 }]);
    }
}

/// A transaction completes even if one of its topics is deleted and another is recreated with fewer partitions.
#[test]
fn deleted_partitions_block_no_transaction() {
    let mut wire = Wire::open(shared());
    let [kept, deleted, smaller] = ["kept", "deleted", "smaller"].map(fresh);
    let id = create(&mut wire, &kept, 1, &[]);
    let mut producer = Transactional::begin(&mut wire, &kept);
    assert_eq!(producer.produce(&mut wire, 12, (&kept, id), "committed"), 0);
    for topic in [&deleted, &smaller] {
        create(&mut wire, topic, 2, &[]);
        assert_eq!(producer.add(&mut wire, 3, topic, 1), 0);
        let topic_names = vec![topic.as_str().into()];
        let request = DeleteTopicsRequest { topic_names, timeout_ms: 30_000, ..Default::default() };
        assert_eq!(wire.call(&request, 5).responses[0].error_code, 0);
    }
    create(&mut wire, &smaller, 1, &[]);
    assert_eq!(producer.end(&mut wire, 5, true), 0);
    assert_eq!(settled(&mut wire, id), ["committed"]);
    assert_eq!(&*producer.ended(&mut wire).transaction_state, "CompleteCommit");
}

/// At `transaction.version` 2, the broker adds partitions implicitly and bumps epochs, even if partition verification
/// is disabled.
#[test]
fn the_announced_level_is_served() {
    let folder = tempfile::tempdir().expect("a directory");
    let settings = folder.path().join("server.properties");
    std::fs::write(&settings, "transaction.partition.verification.enable=false\n").expect("the settings");
    let broker = Broker::ephemeral_with(&["--config", settings.to_str().expect("a path in UTF-8")]);
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "orders", 1, &[]);
    let mut producer = Transactional::begin(&mut wire, "writer");
    let request = ApiVersionsRequest {
        client_software_name: "test".into(),
        client_software_version: "1".into(),
        ..Default::default()
    };
    let features = wire.call(&request, 4).finalized_features;
    assert!(features.iter().any(|it| (&*it.name, it.max_version_level) == ("transaction.version", 2)));
    assert_eq!(producer.produce(&mut wire, 12, ("orders", id), "committed"), 0);
    assert_eq!(commit_offset(&mut wire, 5, &producer, "orders", 1), 0);
    assert_eq!(producer.describe(&mut wire).topics.len(), 2);
    assert_eq!((producer.end(&mut wire, 5, true), producer.epoch), (0, 1));
    assert_eq!(settled(&mut wire, id), ["committed"]);
}

/// One AddPartitionsToTxn request can verify several transactions, and returns an error code for each partition of
/// each.
#[test]
fn verification_requests_can_be_batched() {
    let mut wire = Wire::open(shared());
    let topic = fresh("verified");
    create(&mut wire, &topic, 2, &[]);
    let mut producers =
        ["right", "other-id", "other-epoch"].map(|id| Transactional::begin(&mut wire, &fresh(id)));
    assert_eq!(producers[0].add(&mut wire, 5, &topic, 0), 0);
    producers[1].producer_id += 1;
    producers[2].epoch += 1;
    let transactions = producers.map(|producer| {
        let mut transaction = producer.add_request(&topic, 0).transactions.remove(0);
        transaction.topics[0].partitions.push(1);
        AddPartitionsToTxnTransaction { verify_only: true, ..transaction }
    });
    let request = AddPartitionsToTxnRequest { transactions: transactions.to_vec(), ..Default::default() };
    for (version, missing) in [(4, 48), (5, 120)] {
        let results = wire.call(&request, version).results_by_transaction;
        let partitions = results.iter().flat_map(|it| &it.topic_results[0].results_by_partition);
        let codes: Vec<_> = partitions.map(|it| it.partition_error_code).collect();
        assert_eq!(codes, [0, missing, 49, 49, 90, 90]);
    }
}

/// Three Produce requests with the same transactional ID each carry a transaction's first batch, and wait for the
/// coordinator concurrently. The one with a stale epoch is fenced. The other two are duplicates of each other: both
/// succeed, and one copy is stored.
#[test]
fn batches_of_one_id_wait_for_its_coordinator_together() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(
        data.path(),
        &["--simulate-power-cuts", "slow-sync=200", "--set=transaction.state.log.num.partitions=1"],
    );
    let mut wire = Wire::open(&broker.bootstrap);
    let [id, slow] = ["orders", "slow"].map(|topic| create(&mut wire, topic, 1, &[]));
    let [old, mut new] = ["writer"; 2].map(|id| Transactional::begin(&mut wire, id));
    begin_slow_sync(&mut wire, "slow", slow);
    let requested = [&new, &old, &new].map(|producer| {
        let mut request = produce_to("orders", id, 0, producer.batch(producer.epoch, None, "once"));
        request.transactional_id = Some("writer".into());
        let mut wire = Wire::open(&broker.bootstrap);
        (wire.send(&request, 12), wire)
    });
    let responses = requested.map(|(sent, mut wire)| wire.receive::<ProduceRequest>(12, sent));
    assert_eq!(responses.map(|response| response.responses[0].partitions[0].error_code), [0, 47, 0]);
    assert_eq!(new.end(&mut wire, 5, true), 0);
    assert_eq!(settled(&mut wire, id), ["once"]);
}

/// An operator can end a hanging transaction with WriteTxnMarkers, but not with a stale coordinator or producer epoch.
#[test]
fn write_txn_markers_ends_a_hanging_transaction() {
    let broker = Broker::ephemeral_with(&["--set=transaction.state.log.num.partitions=1"]);
    let mut wire = Wire::open(&broker.bootstrap);
    let topic = fresh("hanging");
    let id = create(&mut wire, &topic, 1, &[]);
    let mut producer = Transactional::begin(&mut wire, &topic);
    assert_eq!(producer.produce(&mut wire, 12, (&topic, id), "aborted by hand"), 0);
    assert_eq!(write_marker(&mut wire, 1, "no-such-topic", &producer, 5), 3);
    assert_eq!(
        write_marker(&mut wire, 1, &topic, &producer, 5),
        ErrorCode::InvalidTxnState.number(),
        "it is live"
    );
    let forget = DeleteTopicsRequest {
        topic_names: vec!["__transaction_state".into()],
        timeout_ms: 30_000,
        ..Default::default()
    };
    assert_eq!(wire.call(&forget, 5).responses[0].error_code, 0);
    assert_eq!(write_marker(&mut wire, 1, &topic, &producer, 5), 0);
    assert!(settled(&mut wire, id).is_empty());
    assert_eq!(write_marker(&mut wire, 2, &topic, &producer, 4), 52);
    producer.epoch = -1;
    assert_eq!(write_marker(&mut wire, 2, &topic, &producer, 5), 47);
}

pub(crate) fn write_marker(
    wire: &mut Wire,
    version: i16,
    topic: &str,
    producer: &Transactional,
    coordinator_epoch: i32,
) -> i16 {
    let marker = WritableTxnMarker {
        producer_id: producer.producer_id,
        producer_epoch: producer.epoch,
        transaction_result: false,
        topics: vec![WritableTxnMarkerTopic {
            name: topic.into(),
            partition_indexes: vec![0],
            ..Default::default()
        }],
        coordinator_epoch,
        ..Default::default()
    };
    let response = wire.call(&WriteTxnMarkersRequest { markers: vec![marker] }, version);
    response.markers[0].topics[0].partitions[0].error_code
}

/// Commits an offset for partition 0 within the transaction. The group ID is the topic name.
pub(crate) fn commit_offset(
    wire: &mut Wire,
    version: i16,
    producer: &Transactional,
    topic: &str,
    offset: i64,
) -> i16 {
    // Send FindCoordinator first, as clients do. The first such request creates the offsets topic.
    retry_coordinator_errors(|| {
        let find = FindCoordinatorRequest { key: topic.into(), ..FindCoordinatorRequest::default() };
        (wire.call(&find, 3).error_code, ())
    });
    let request = producer.offset_request(topic, offset);
    retry_coordinator_errors(|| (wire.call(&request, version).topics[0].partitions[0].error_code, ())).0
}

/// Sends OffsetFetch for `group`, requesting partition 0 of the topic that is named after the group. Returns the error
/// code and committed offset.
pub(crate) fn stored_offset(wire: &mut Wire, group: &str, require_stable: bool) -> (i16, i64) {
    let topic = OffsetFetchRequestTopic { name: group.into(), partition_indexes: vec![0] };
    let request = OffsetFetchRequest {
        group_id: group.into(),
        topics: Some(vec![topic]),
        require_stable,
        ..OffsetFetchRequest::default()
    };
    let (code, response) = retry_coordinator_errors(|| {
        let response = wire.call(&request, 7);
        (response.error_code, response)
    });
    assert_eq!(code, 0);
    let partition = &response.topics[0].partitions[0];
    (partition.error_code, partition.committed_offset)
}

/// Offsets take effect when the transaction commits. Until then, OffsetFetch with `require_stable` must be retried.
#[test]
fn offsets_are_stored_with_the_transaction() {
    let mut wire = Wire::open(shared());
    let topic = fresh("offsets-of-transactions");
    create(&mut wire, &topic, 1, &[]);
    let mut producer = Transactional::begin(&mut wire, &topic);
    assert_eq!(commit_offset(&mut wire, 3, &producer, &topic, 1), 48, "the group was not added");
    assert_eq!(commit_offset(&mut wire, 4, &producer, &topic, 1), 120);
    for (offset, commits, version) in [(5, true, 5), (7, false, 5), (9, true, 3)] {
        let before = stored_offset(&mut wire, &topic, true);
        if version < 5 {
            assert_eq!(add_offsets(&mut wire, 3, &producer, &topic), 0);
        }
        assert_eq!(commit_offset(&mut wire, version, &producer, &topic, offset), 0);
        assert_eq!(stored_offset(&mut wire, &topic, false), before);
        assert_eq!(stored_offset(&mut wire, &topic, true), (88, -1));
        assert_eq!(producer.end(&mut wire, version, commits), 0);
        let deadline = Instant::now() + DEADLINE;
        while stored_offset(&mut wire, &topic, true).0 != 0 {
            assert!(Instant::now() < deadline, "the offset never becomes stable");
        }
        let expected = if commits { (0, offset) } else { before };
        assert_eq!(stored_offset(&mut wire, &topic, true), expected);
    }
}

pub(crate) fn add_offsets(wire: &mut Wire, version: i16, producer: &Transactional, group: &str) -> i16 {
    let request = AddOffsetsToTxnRequest {
        transactional_id: producer.id.as_str().into(),
        producer_id: producer.producer_id,
        producer_epoch: producer.epoch,
        group_id: group.into(),
    };
    retry_coordinator_errors(|| (wire.call(&request, version).error_code, ())).0
}

/// InitProducerId rejects invalid transactional IDs and timeouts.
#[test]
fn init_producer_id_validates_its_input() {
    let mut wire = Wire::open(shared());
    let name = fresh("id");
    drop(Transactional::begin(&mut wire, &name));
    for (id, timeout_ms, code) in
        [("", 1_000, 42), (&*name, 0, 50), (&name, 900_001, 50), (&name, 900_000, 0)]
    {
        let request = InitProducerIdRequest {
            transactional_id: Some(id.into()),
            transaction_timeout_ms: timeout_ms,
            ..InitProducerIdRequest::default()
        };
        assert_eq!(wire.call(&request, 5).error_code, code, "{id:?} {timeout_ms}");
    }
    let unknown = Transactional { id: fresh("unknown"), producer_id: 1, epoch: 0, sequence: 0 };
    assert_eq!(unknown.add(&mut wire, 4, "t", 0), ErrorCode::InvalidProducerIdMapping.number());
}

/// Tests one version of a transaction API.
pub(crate) fn call_in(wire: &mut Wire, key: i16, version: i16) {
    let topic = fresh("every-version");
    let id = create(wire, &topic, 1, &[]);
    let mut producer = Transactional::begin(wire, &topic);
    match key {
        AddPartitionsToTxnRequest::KEY => assert_eq!(producer.add(wire, version, &topic, 0), 0),
        AddOffsetsToTxnRequest::KEY => assert_eq!(add_offsets(wire, version, &producer, &topic), 0),
        EndTxnRequest::KEY => {
            assert_eq!(producer.add(wire, 3, &topic, 0), 0);
            assert_eq!(producer.end(wire, version, true), 0);
        }
        WriteTxnMarkersRequest::KEY => assert_eq!(write_marker(wire, version, &topic, &producer, 0), 0),
        TxnOffsetCommitRequest::KEY => {
            assert_eq!(add_offsets(wire, 3, &producer, &topic), 0);
            assert_eq!(commit_offset(wire, version, &producer, &topic, 3), 0);
        }
        DescribeTransactionsRequest::KEY => {
            assert_eq!(producer.produce(wire, 12, (&topic, id), "x"), 0);
            let ids = vec![topic.as_str().into(), "no-such-id".into()];
            let response = wire.call(&DescribeTransactionsRequest { transactional_ids: ids }, version);
            let [known, unknown] = &response.transaction_states[..] else { panic!("{response:?}") };
            assert_eq!((known.error_code, &*known.transaction_state), (0, "Ongoing"));
            assert_eq!((&*known.topics[0].topic, &known.topics[0].partitions[..]), (&*topic, &[0][..]));
            assert_eq!(unknown.error_code, 105);
        }
        _ => {
            let request = ListTransactionsRequest {
                state_filters: vec!["Empty".into(), "Nonsense".into()],
                producer_id_filters: vec![producer.producer_id],
                ..ListTransactionsRequest::default()
            };
            let response = wire.call(&request, version);
            assert_eq!(response.unknown_state_filters, [Str::from("Nonsense")]);
            let listed: Vec<_> = response.transaction_states.iter().map(|it| &*it.transactional_id).collect();
            assert_eq!(listed, [&*topic]);
            let patterns = [(".+", (0, 1)), ("", (0, 1)), (&topic[1..], (0, 0)), ("(", (128, 0))];
            if version >= 2 {
                for (pattern, expected) in patterns {
                    let transactional_id_pattern = Some(Str::from(pattern));
                    let response = wire
                        .call(&ListTransactionsRequest { transactional_id_pattern, ..request.clone() }, 2);
                    assert_eq!(
                        (response.error_code, response.transaction_states.len()),
                        expected,
                        "{pattern}"
                    );
                }
            }
        }
    }
}

/// A client backs off for 20 ms or more after CONCURRENT_TRANSACTIONS, which is longer than markers usually take.
#[test]
fn the_next_transaction_waits_for_the_markers_of_the_last() {
    let mut wire = Wire::open(shared());
    let topic = fresh("next");
    let id = create(&mut wire, &topic, 1, &[]);
    let mut producer = Transactional::begin(&mut wire, &fresh("next"));

    for _ in 0..10 {
        let sent = Instant::now();
        let response = wire.call(&producer.add_request(&topic, 0), 3);
        let code = response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code;
        assert!(code == 0 || sent.elapsed() >= Duration::from_millis(100), "error {code} without a wait");

        assert_eq!(producer.add(&mut wire, 3, &topic, 0), 0);
        assert_eq!(producer.produce(&mut wire, 9, (&topic, id), "value"), 0);
        assert_eq!(producer.end(&mut wire, 3, true), 0);
    }
}
