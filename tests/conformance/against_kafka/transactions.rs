//! Compares transaction handling with Kafka's. Sends every request in every transaction state, from valid and invalid
//! producers, then compares what consumers and admin clients see.
//!
//! Producer IDs, timestamps and coordinator epochs differ between brokers, so only relative values are compared.

use alluvium::protocol::{
    Str,
    messages::{
        add_partitions_to_txn::{AddPartitionsToTxnRequest, AddPartitionsToTxnTopic},
        describe_producers::{DescribeProducersRequest, TopicRequest},
        fetch::FetchRequest,
        init_producer_id::InitProducerIdRequest,
        list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
        list_transactions::ListTransactionsRequest,
        produce::ProduceRequest,
        txn_offset_commit::TxnOffsetCommitRequest,
    },
};
use bytes::Bytes;
use uuid::Uuid;

use super::Prober;
use crate::conformance::{
    batches::{headers, now, of_producer, records},
    requests::{batch_at, fetch_from, new_topic, produce_to},
    transactions::{Transactional, add_offsets, commit_offset, retry_coordinator_errors, stored_offset},
};

/// A topic's name and id.
type Topic<'a> = (&'a str, Uuid);

/// A producer request and its API version.
#[derive(Clone, Copy, Debug)]
enum Step {
    Init(i16),
    AddPartition(i16),
    Verify(i16),
    AddOffsets(i16),
    CommitOffset(i16),
    Produce(i16),
    Commit(i16),
    Abort(i16),
}

use crate::support::wait::eventually;
use Step::{Abort, AddOffsets, AddPartition, Commit, CommitOffset, Init, Produce, Verify};

/// The transactional requests to test, each at the API versions where its behaviour changes.
const STEPS: &[&[Step]] = &[
    &[Init(3), Init(4)],
    &[AddPartition(1), AddPartition(2), AddPartition(5), Verify(4), Verify(5)],
    &[AddOffsets(1), AddOffsets(2)],
    &[CommitOffset(3), CommitOffset(4), CommitOffset(5)],
    &[Produce(10), Produce(11), Produce(12)],
    &[Commit(1), Commit(4), Commit(5), Abort(2), Abort(5)],
];

/// Transaction states, each with the requests that put a transaction into that state.
const STATES: &[(&str, &[Step])] = &[
    ("empty", &[]),
    ("open", &[AddPartition(3), Produce(9)]),
    ("committed by v4", &[AddPartition(3), Produce(9), Commit(4)]),
    ("aborted by v4", &[AddPartition(3), Produce(9), Abort(4)]),
    ("committed by v5", &[Produce(12), Commit(5)]),
    ("aborted by v5", &[Produce(12), Abort(5)]),
];

/// The producer identities to send each request with, as (name, producer ID delta, epoch delta). The deltas are added
/// to the valid producer's ID and epoch.
const SENDERS: &[(&str, i64, i16)] = &[
    ("the producer", 0, 0),
    ("the epoch before", 0, -1),
    ("the next epoch", 0, 1),
    ("another producer id", 1 << 40, 0),
];

impl Prober {
    pub(super) fn transactions(&mut self) {
        let name = self.name("transactional");
        let topic = (name.as_str(), self.topic_of_two(&name));
        // Kafka checks for transaction timeouts every 10 s, so start these transactions first and run the other cases
        // meanwhile.
        let slow = [Init(4), Commit(4), Commit(5), Abort(5), Produce(12)].map(|step| {
            let mut producer = self.producer();
            assert_eq!(self.init(&mut producer, 4, 1).0, 0);
            assert_eq!(producer.add(&mut self.wire, 3, &name, 0), 0);
            (step, producer)
        });
        self.steps_in_states(topic);
        self.invalid_transactional_requests(topic);
        self.transactional_offsets();
        self.committed_reads();
        self.listed_transactions(topic);
        for (step, mut producer) in slow {
            eventually("a timeout", || {
                &*producer.describe(&mut self.wire).transaction_state == "CompleteAbort"
            });
            let response = (self.step(&mut producer, step, topic), self.state(&producer));
            self.responses.note(format!("Transaction: {step:?} after a time-out"), response);
        }
    }

    /// Creates a topic of two partitions.
    fn topic_of_two(&mut self, name: &str) -> Uuid {
        assert_eq!(self.create(new_topic(name, 2, &[]), 7).0, 0);
        self.settled(name)
    }

    /// A producer with a new transactional id, at epoch 1 so that a previous epoch exists.
    fn producer(&mut self) -> Transactional {
        let id = self.name(&crate::conformance::requests::fresh("producer"));
        Transactional::begin(&mut self.wire, &id);
        Transactional::begin(&mut self.wire, &id)
    }

    fn producer_after(&mut self, steps: &[Step], topic: Topic<'_>) -> Transactional {
        let mut producer = self.producer();
        for step in steps {
            assert_eq!(self.step(&mut producer, *step, topic).0, 0, "{step:?} of {steps:?}");
        }
        producer.ended(&mut self.wire);
        producer
    }

    /// Sends a request. Returns the error code and the other fields of the response.
    fn step(&mut self, producer: &mut Transactional, step: Step, topic: Topic<'_>) -> (i16, String) {
        let wire = &mut self.wire;
        let code = match step {
            Init(version) => return self.init(producer, version, 600_000),
            AddPartition(version) => producer.add(wire, version, topic.0, 0),
            Verify(version) => producer.verify(wire, version, topic.0, 0),
            AddOffsets(version) => add_offsets(wire, version, producer, topic.0),
            CommitOffset(version) => commit_offset(wire, version, producer, topic.0, 1),
            Produce(version) => {
                let batch = producer.batch(producer.epoch, None, "value");
                let response = self.produce_as(Some(&producer.id), version, topic, batch);
                producer.sequence += i32::from(response.0 == 0);
                return response;
            }
            Commit(version) | Abort(version) => {
                let response = wire.call(&producer.end_request(matches!(step, Commit(_))), version);
                return (response.error_code, adopt(producer, response.producer_id, response.producer_epoch));
            }
        };
        (code, String::new())
    }

    fn init(&mut self, producer: &mut Transactional, version: i16, timeout_ms: i32) -> (i16, String) {
        let request = InitProducerIdRequest {
            transactional_id: Some(producer.id.as_str().into()),
            transaction_timeout_ms: timeout_ms,
            producer_id: producer.producer_id,
            producer_epoch: producer.epoch,
        };
        let (code, response) = retry_coordinator_errors(|| {
            let response = self.wire.call(&request, version);
            (response.error_code, response)
        });
        (code, adopt(producer, response.producer_id, response.producer_epoch))
    }

    fn produce_as(
        &mut self,
        id: Option<&str>,
        version: i16,
        topic: Topic<'_>,
        batch: Bytes,
    ) -> (i16, String) {
        let request =
            ProduceRequest { transactional_id: id.map(Str::from), ..produce_to(topic.0, topic.1, 0, batch) };
        let response = self.wire.call(&request, version).responses.remove(0).partitions.remove(0);
        (response.error_code, format!("{:?}", (response.base_offset.min(0), response.record_errors)))
    }

    /// The DescribeTransactions result after the markers are written.
    fn state(&mut self, producer: &Transactional) -> String {
        let it = producer.ended(&mut self.wire);
        let mut partitions: Vec<_> = it
            .topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|index| format!("{}-{index}", topic.topic)))
            .collect();
        partitions.sort();
        let times = (it.transaction_timeout_ms, it.transaction_start_time_ms.signum());
        let owner = (it.error_code == 0 && it.producer_id == producer.producer_id, it.producer_epoch);
        format!("{} {} {owner:?} {times:?} {}", it.error_code, it.transaction_state, partitions.join(" "))
    }

    fn steps_in_states(&mut self, topic: Topic<'_>) {
        for (state, steps) in STATES {
            let mut producer = self.producer_after(steps, topic);
            let before = self.state(&producer);
            for (who, id_distance, epoch_distance) in SENDERS {
                for step in STEPS.concat() {
                    let mut sender = producer.clone();
                    sender.producer_id += id_distance;
                    sender.epoch += epoch_distance;
                    let response = self.step(&mut sender, step, topic);
                    let after = self.state(&producer);
                    if response.0 == 0 || after != before {
                        producer = self.producer_after(steps, topic);
                    }
                    self.responses
                        .note(format!("Transaction: {step:?} when {state}, by {who}"), (response, after));
                }
            }
        }
    }

    fn invalid_transactional_requests(&mut self, topic: Topic<'_>) {
        let replaced = self.producer_after(&[Produce(12)], topic);
        Transactional::begin(&mut self.wire, &replaced.id);
        for step in STEPS.concat() {
            let stranger = |id| Transactional { id, producer_id: 1 << 41, epoch: 0, sequence: 0 };
            let unknown = stranger(self.name(&format!("unknown-{step:?}")));
            for (who, mut sender) in [
                ("an unknown id", unknown),
                ("an empty id", stranger(String::new())),
                ("a replaced producer", replaced.clone()),
            ] {
                let response = (self.step(&mut sender, step, topic), self.state(&sender));
                self.responses.note(format!("Transaction: {step:?} by {who}"), response);
            }
        }
        let mut producer = self.producer();
        for (version, timeout_ms) in (0..).zip([1_000, 900_001, 900_000, -1, 0, 600_000]) {
            let response = (self.init(&mut producer, version, timeout_ms), self.state(&producer));
            self.responses.note(format!("InitProducerId v{version} for {timeout_ms} ms"), response);
        }
        for (what, other) in [
            ("an unknown topic", ("no-such-topic", 0)),
            ("an unknown partition", (&*self.name("base"), 9)),
            ("an internal topic", ("__consumer_offsets", 0)),
            ("a known partition", (&*self.name("base"), 1)),
        ] {
            let topics = [(topic.0, 1), other]
                .map(|(name, index)| AddPartitionsToTxnTopic { name: name.into(), partitions: vec![index] });
            let request = AddPartitionsToTxnRequest {
                v3_and_below_topics: topics.to_vec(),
                ..producer.add_request("", 0)
            };
            let mut results = self.wire.call(&request, 3).results_by_topic_v3_and_below;
            results.sort_by_key(|result| result.name.to_string());
            let response = (results, self.state(&producer));
            self.responses.note(format!("AddPartitionsToTxn with {what}"), response);
        }
        let id = Some(producer.id.as_str());
        let at =
            |sequence| Transactional { sequence, ..producer.clone() }.batch(producer.epoch, None, "value");
        for (what, id, batch) in [
            ("without the transactional id", None, at(0)),
            ("that begins at sequence 5", id, at(5)),
            ("that begins at sequence 0", id, at(0)),
            ("that is repeated", id, at(0)),
            ("after a gap", id, at(5)),
            ("without the transactional bit", id, of_producer(producer.producer_id, producer.epoch, 1, 1)),
        ] {
            let response = (self.produce_as(id, 13, topic, batch), self.state(&producer));
            self.responses.note(format!("Transaction: a batch {what}"), response);
        }
    }

    fn transactional_offsets(&mut self) {
        let name = self.name("transactional-offsets");
        let topic = (name.as_str(), self.topic_of_two(&name));
        let mut producer = self.producer();
        for version in 0..=5 {
            assert_eq!(add_offsets(&mut self.wire, version.min(4), &producer, &name), 0);
            let right = producer.offset_request(&name, version.into());
            let changed = |change: fn(&mut TxnOffsetCommitRequest)| {
                let mut request = right.clone();
                change(&mut request);
                request
            };
            for (what, request) in [
                ("an unknown topic", changed(|it| it.topics[0].name = "no-such-topic".into())),
                ("an unknown partition", changed(|it| it.topics[0].partitions[0].partition_index = 9)),
                (
                    "long metadata",
                    changed(|it| {
                        it.topics[0].partitions[0].committed_metadata = Some("x".repeat(4097).as_str().into())
                    }),
                ),
                ("a generation", changed(|it| it.generation_id = 3)),
                ("an unknown member", changed(|it| it.member_id = "member".into())),
                ("an unknown instance", changed(|it| it.group_instance_id = Some("instance".into()))),
                ("no topics", changed(|it| it.topics.clear())),
                ("an offset", right.clone()),
            ] {
                let response = self.wire.call(&request, version);
                self.responses.note(format!("TxnOffsetCommit v{version} with {what}"), response);
            }
            let open = [false, true].map(|stable| stored_offset(&mut self.wire, &name, stable));
            let end = self.step(
                &mut producer,
                if version % 2 == 0 { Abort(version) } else { Commit(version) },
                topic,
            );
            producer.ended(&mut self.wire);
            let ended = [false, true].map(|stable| stored_offset(&mut self.wire, &name, stable));
            self.responses.note(format!("OffsetFetch around EndTxn v{version}"), (open, end, ended));
        }
    }

    /// Fetches a partition that holds four completed transactions, a marker without records, an open transaction, and
    /// finally a non-transactional record.
    fn committed_reads(&mut self) {
        let name = self.name("read-committed");
        let topic = (name.as_str(), self.topic_of_two(&name));
        let histories =
            STATES[2..].iter().map(|state| state.1).chain([&[AddPartition(3), Abort(4)][..], &[Produce(12)]]);
        let ids: Vec<i64> = histories.map(|steps| self.producer_after(steps, topic).producer_id).collect();
        let number = |id: i64| ids.iter().position(|known| *known == id);
        let latest = now() + 600_000;
        assert_eq!(self.produce_as(None, 9, topic, batch_at(&["plain"], latest)).0, 0);
        for isolation_level in [0, 1] {
            for (version, offset) in
                [4, 17].into_iter().flat_map(|version| (0..=12).map(move |offset| (version, offset)))
            {
                let mut request = FetchRequest { isolation_level, ..fetch_from(topic.1, 0, offset, 0) };
                request.topics[0].name = topic.0.into();
                let it = self.wire.call(&request, version).responses.remove(0).partitions.remove(0);
                let aborted: Option<Vec<_>> = it.aborted_transactions.as_ref().map(|aborted| {
                    aborted.iter().map(|one| (number(one.producer_id), one.first_offset)).collect()
                });
                let batches = headers(&it).into_iter().zip(records(&it)).map(|(header, record)| {
                    let producer = (number(header.producer_id), header.producer_epoch, header.base_sequence);
                    (header.base_offset, header.batch_length, header.attributes, producer, record.key)
                });
                let requested = format!("at isolation {isolation_level} from {offset}, v{version}");
                self.responses.note(format!("Fetched batches {requested}"), batches.collect::<Vec<_>>());
                self.responses.note(
                    format!("Fetch {requested}"),
                    (it.error_code, it.last_stable_offset, it.high_watermark, aborted),
                );
            }
            for (what, timestamp) in [
                ("the end", -1),
                ("the start", -2),
                ("the largest time", -3),
                ("time 0", 0),
                ("an unstable time", latest),
            ] {
                let partitions = vec![ListOffsetsPartition { timestamp, ..Default::default() }];
                let topics = vec![ListOffsetsTopic { name: topic.0.into(), partitions }];
                let request = ListOffsetsRequest { isolation_level, topics, ..Default::default() };
                let it = self.wire.call(&request, 7).topics.remove(0).partitions.remove(0);
                self.responses.note(
                    format!("ListOffsets of {what} at isolation {isolation_level}"),
                    (it.error_code, it.offset, it.timestamp.signum()),
                );
            }
        }
        for index in 0..3 {
            let topics = vec![TopicRequest { name: topic.0.into(), partition_indexes: vec![index] }];
            let response =
                self.wire.call(&DescribeProducersRequest { topics }, 0).topics.remove(0).partitions.remove(0);
            self.responses.note(
                format!("DescribeProducers of transactions in partition {index}"),
                (response.error_code, response.active_producers.len()),
            );
            for it in response.active_producers {
                self.responses.note(
                    format!("DescribeProducers of transactional producer {:?}", number(it.producer_id)),
                    (
                        it.producer_epoch,
                        it.last_sequence,
                        it.last_timestamp.signum(),
                        it.coordinator_epoch.min(0),
                        it.current_txn_start_offset,
                    ),
                );
            }
        }
    }

    fn listed_transactions(&mut self, topic: Topic<'_>) {
        let producers: Vec<_> = STATES.iter().map(|state| self.producer_after(state.1, topic)).collect();
        for (what, version, states, duration_filter) in [
            ("all states", 0, &[][..], -1),
            ("two states", 1, &["Ongoing", "CompleteAbort"], -1),
            ("passing states", 0, &["PrepareCommit", "PrepareAbort", "PrepareEpochFence", "Dead"], -1),
            ("an unknown state", 0, &["ongoing"], -1),
            ("a known and an unknown state", 1, &["Empty", "Nonsense"], -1),
            ("those older than an hour", 1, &[], 3_600_000),
        ] {
            let request = ListTransactionsRequest {
                state_filters: states.iter().map(|state| Str::from(*state)).collect(),
                producer_id_filters: producers.iter().map(|producer| producer.producer_id).collect(),
                duration_filter,
                ..ListTransactionsRequest::default()
            };
            let response = self.wire.call(&request, version);
            let listed = response.transaction_states.iter().map(|it| {
                let is_it = |known: &Transactional| {
                    (&*known.id, known.producer_id) == (&*it.transactional_id, it.producer_id)
                };
                (producers.iter().position(is_it), it.transaction_state.to_string())
            });
            let mut listed: Vec<_> = listed.collect();
            listed.sort();
            self.responses.note(
                format!("ListTransactions of {what}"),
                (response.error_code, response.unknown_state_filters, listed),
            );
        }
        for (what, pattern) in [("all", ".*"), ("nothing", ""), ("a part", "."), ("a wrong pattern", "(")] {
            let request = ListTransactionsRequest {
                producer_id_filters: producers.iter().map(|producer| producer.producer_id).collect(),
                transactional_id_pattern: Some(pattern.into()),
                ..ListTransactionsRequest::default()
            };
            let response = self.wire.call(&request, 2);
            let summary = (response.error_code, response.transaction_states.len());
            self.responses.note(format!("ListTransactions by {what}"), summary);
        }
    }
}

/// Updates `producer` with the ID and epoch from a response, if present. Returns text that is comparable across
/// brokers: the epoch, and whether the ID changed.
fn adopt(producer: &mut Transactional, id: i64, epoch: i16) -> String {
    if id < 0 {
        return format!("{id} {epoch}");
    }
    let which = if id == producer.producer_id { "same" } else { "new" };
    (producer.producer_id, producer.epoch, producer.sequence) = (id, epoch, 0);
    format!("{which} {epoch}")
}
