//! Transactional producers and a checker for their results.
//!
//! A producer's Nth transaction writes the number N to each partition of the topic `LEDGER`, and to one key of the
//! compacted topic `BALANCES`. It also commits N as a consumer group offset. Every replica must show either all of
//! these writes or none of them. The result must match the outcome that the producer saw.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io,
    time::{Duration, Instant},
};

use kafka_protocol::{
    messages::{
        AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, GroupId, InitProducerIdRequest,
        ProduceRequest, ProducerId, TopicName, TransactionalId, TxnOffsetCommitRequest,
        add_partitions_to_txn_request::AddPartitionsToTxnTopic,
        produce_request::{PartitionProduceData, TopicProduceData},
        txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
    },
    protocol::Request,
    records::{Compression, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType},
};
use log_store::RecordBatch;

use super::{
    progress::Progress,
    random::Random,
    router::{self, Router, To, text},
};
use crate::support::{peer, wait::poll};

pub(super) const LEDGER: &str = "ledger";
pub(super) const BALANCES: &str = "balances";
const PARTITIONS: [(&str, i32); 4] = [(LEDGER, 0), (LEDGER, 1), (LEDGER, 2), (BALANCES, 0)];
/// The number of distinct keys that each producer writes to the compacted topic `BALANCES`.
const KEYS: usize = 50;
/// Requests slower than this are logged. A transaction consists of up to eight requests.
const SLOW_REQUEST: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Committed,
    /// The producer never requested a commit.
    Aborted,
    Unknown,
}

/// The producer must call InitProducerId again, which ends its open transaction.
pub(super) struct Fenced;

pub(super) struct Producer<'a> {
    id: String,
    progress: &'a Progress,
    /// Whether the producer uses version 2 of the transaction protocol, in which each transaction has its own epoch.
    bumps_epoch: bool,
    pub(super) timeout_ms: i32,
    router: Router,
    identity: (ProducerId, i16),
    sequences: HashMap<(&'static str, i32), i32>,
    /// Indexed by transaction number.
    outcomes: Vec<Outcome>,
}

impl<'a> Producer<'a> {
    pub(super) fn new(progress: &'a Progress, bumps_epoch: bool, brokers: &[String]) -> Self {
        let (router, identity) = (Router::new(brokers), (ProducerId(-1), -1));
        let id = progress.name.clone();
        Self {
            id,
            progress,
            bumps_epoch,
            timeout_ms: 120_000,
            router,
            identity,
            sequences: HashMap::new(),
            outcomes: Vec::new(),
        }
    }

    /// Runs transactions until stopped, leaving none open.
    pub(super) fn run(mut self, mut random: Random) -> Self {
        self.initialize();
        self.progress.repeat(|| {
            let commits = random.below(4) > 0;
            let ended = self.transact(commits).inspect_err(|Fenced| _ = self.initialize());
            std::thread::sleep(Duration::from_millis(random.below(3) * 100));
            ended.is_ok()
        });
        self
    }

    fn transactional_id(&self) -> TransactionalId {
        TransactionalId(text(&self.id))
    }

    fn coordinator(&self) -> To {
        To::TransactionCoordinator(self.id.clone())
    }

    /// Repeats a request as long as its error is retriable.
    fn call<R: Request>(
        &mut self,
        to: &To,
        (request, version): (&R, i16),
        code: impl Fn(&R::Response) -> i16,
    ) -> Result<R::Response, Fenced> {
        let (begun, mut results) = (Instant::now(), BTreeMap::<_, u32>::new());
        let mut call = |router: &mut Router| {
            let response = router.call(to, request, version);
            *results.entry(response.as_ref().map(&code).map_err(io::Error::to_string)).or_default() += 1;
            response
        };
        let ended = poll(|| match call(&mut self.router) {
            Err(error) if error.kind() == io::ErrorKind::NotConnected => None,
            // The failed request may still arrive later. Unless each transaction has its own epoch, the request could
            // then affect the next transaction. In that case, reinitialize the producer instead of retrying.
            Err(_) => (!self.bumps_epoch).then_some(Err(Fenced)),
            Ok(response) => match code(&response) {
                0 => {
                    self.progress.acknowledged();
                    Some(Ok(response))
                }
                // INVALID_PRODUCER_EPOCH, PRODUCER_FENCED or TRANSACTION_ABORTABLE. The producer's own delayed
                // InitProducerId can fence it.
                47 | 90 | 120 => Some(Err(Fenced)),
                3 | 5 | 6 | 7 | 14 | 15 | 16 | 19 | 20 | 51 | 55 | 56 => {
                    self.router.forget(to);
                    None
                }
                code => panic!(
                    "{}, transaction {}: error {code} for API {} at {to:?}",
                    self.id,
                    self.outcomes.len(),
                    R::KEY
                ),
            },
        });
        if begun.elapsed() > SLOW_REQUEST {
            println!(
                "{}: API {} at {to:?} took {:.1?} with its retries: {results:?}",
                self.id,
                R::KEY,
                begun.elapsed()
            );
        }
        ended.unwrap_or_else(|| panic!("{}: API {} keeps failing at {to:?}", self.id, R::KEY))
    }

    /// Returns the new producer ID and epoch.
    pub(super) fn initialize(&mut self) -> (i64, i16) {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(self.transactional_id()))
            .with_transaction_timeout_ms(self.timeout_ms)
            .with_producer_id(ProducerId(-1))
            .with_producer_epoch(-1);
        let response = poll(|| self.call(&self.coordinator(), (&request, 4), |it| it.error_code).ok());
        let response = response.unwrap_or_else(|| panic!("{} gets no producer ID", self.id));
        self.identity = (response.producer_id, response.producer_epoch);
        self.sequences.clear();
        (self.identity.0.0, self.identity.1)
    }

    /// Begins a transaction, and writes its records and its offset. Returns its number.
    pub(super) fn write(&mut self) -> Result<usize, Fenced> {
        let number = self.outcomes.len();
        self.outcomes.push(Outcome::Aborted);
        if !self.bumps_epoch {
            self.add_partitions()?;
        }
        PARTITIONS.into_iter().try_for_each(|partition| self.produce(partition, number))?;
        self.commit_offset(number)?;
        Ok(number)
    }

    pub(super) fn transact(&mut self, commits: bool) -> Result<(), Fenced> {
        let number = self.write()?;
        if commits {
            self.outcomes[number] = Outcome::Unknown;
        }
        let request = EndTxnRequest::default()
            .with_transactional_id(self.transactional_id())
            .with_producer_id(self.identity.0)
            .with_producer_epoch(self.identity.1)
            .with_committed(commits);
        let version = if self.bumps_epoch { 5 } else { 3 };
        let response = self.call(&self.coordinator(), (&request, version), |it| it.error_code)?;
        if commits {
            self.outcomes[number] = Outcome::Committed;
        }
        if self.bumps_epoch {
            self.identity = (response.producer_id, response.producer_epoch);
            self.sequences.clear();
        }
        Ok(())
    }

    fn add_partitions(&mut self) -> Result<(), Fenced> {
        let topics = [(LEDGER, vec![0, 1, 2]), (BALANCES, vec![0])].map(|(name, partitions)| {
            AddPartitionsToTxnTopic::default().with_name(TopicName(text(name))).with_partitions(partitions)
        });
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.transactional_id())
            .with_v3_and_below_producer_id(self.identity.0)
            .with_v3_and_below_producer_epoch(self.identity.1)
            .with_v3_and_below_topics(topics.into());
        self.call(&self.coordinator(), (&request, 3), |it| {
            let partitions = it.results_by_topic_v3_and_below.iter().flat_map(|it| &it.results_by_partition);
            partitions.map(|it| it.partition_error_code).find(|code| *code != 0).unwrap_or(0)
        })?;
        let request = AddOffsetsToTxnRequest::default()
            .with_transactional_id(self.transactional_id())
            .with_producer_id(self.identity.0)
            .with_producer_epoch(self.identity.1)
            .with_group_id(GroupId(text(&self.id)));
        self.call(&self.coordinator(), (&request, 3), |it| it.error_code).map(drop)
    }

    fn produce(&mut self, (topic, partition): (&'static str, i32), number: usize) -> Result<(), Fenced> {
        let sequence = self.sequences.entry((topic, partition)).and_modify(|last| *last += 1).or_insert(0);
        let record = Record {
            transactional: true,
            control: false,
            delete_horizon: false,
            partition_leader_epoch: -1,
            producer_id: self.identity.0.0,
            producer_epoch: self.identity.1,
            timestamp_type: TimestampType::Creation,
            offset: 0,
            sequence: *sequence,
            timestamp: peer::now_ms(),
            key: Some(format!("{} {}", self.id, number % KEYS).into()),
            value: Some(format!("{} {number}", self.id).into()),
            headers: Default::default(),
        };
        let mut batch = bytes::BytesMut::new();
        let options = RecordEncodeOptions { version: 2, compression: Compression::None };
        RecordBatchEncoder::encode(&mut batch, [&record], &options).expect("encoding a batch");
        let data = PartitionProduceData::default().with_index(partition).with_records(Some(batch.freeze()));
        let data =
            TopicProduceData::default().with_name(TopicName(text(topic))).with_partition_data(vec![data]);
        let request = ProduceRequest::default()
            .with_transactional_id(Some(self.transactional_id()))
            .with_acks(-1)
            .with_timeout_ms(1000)
            .with_topic_data(vec![data]);
        let request = (&request, if self.bumps_epoch { 12 } else { 9 });
        self.call(&To::Leader(topic, partition), request, |it| {
            it.responses[0].partition_responses[0].error_code
        })
        .map(drop)
    }

    fn commit_offset(&mut self, number: usize) -> Result<(), Fenced> {
        let partition = TxnOffsetCommitRequestPartition::default().with_committed_offset(number as i64);
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(TopicName(text(LEDGER)))
            .with_partitions(vec![partition]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(self.transactional_id())
            .with_group_id(GroupId(text(&self.id)))
            .with_producer_id(self.identity.0)
            .with_producer_epoch(self.identity.1)
            .with_topics(vec![topic]);
        let (to, version) = (To::GroupCoordinator(self.id.clone()), if self.bumps_epoch { 5 } else { 3 });
        self.call(&to, (&request, version), |it| it.topics[0].partitions[0].error_code).map(drop)
    }

    /// Checks every replica and the group's offset, and returns how many transactions are visible. Retries while
    /// followers catch up.
    pub(super) fn verify(&self, broker: &str) -> usize {
        let mut verdict = Ok(0);
        poll(|| {
            let seen = self.read(broker).map_err(|error| error.to_string());
            verdict = seen.and_then(|seen| seen.check(&self.outcomes));
            verdict.is_ok().then_some(())
        });
        verdict.unwrap_or_else(|anomaly| panic!("{}: {anomaly}", self.id))
    }

    fn read(&self, broker: &str) -> io::Result<Seen> {
        let mut coordinator =
            peer::Connection::open(&peer::coordinator(&mut peer::Connection::open(broker)?, &self.id)?)?;
        let mut seen =
            Seen { offset: peer::committed(&mut coordinator, &self.id, LEDGER)?.1, ..Seen::default() };
        for (topic, partition) in PARTITIONS {
            for replica in router::replicas(broker, topic, partition)? {
                let values = read_committed(&replica, topic, partition, "a")?;
                let numbers = values.iter().filter_map(|it| it.strip_prefix(&self.id)?.trim().parse().ok());
                let logs = if topic == LEDGER { &mut seen.ledgers } else { &mut seen.balances };
                logs.push((format!("{topic}-{partition} at {replica}"), numbers.collect()));
            }
        }
        match (seen.ledgers.len(), seen.balances.len()) {
            (9, 3) => Ok(seen),
            counts => Err(io::Error::other(format!("the metadata names {counts:?} replicas"))),
        }
    }
}

/// The values that a consumer with `read_committed` gets from one replica. With an empty `rack`, only the leader
/// responds.
pub(super) fn read_committed(
    broker: &str,
    topic: &str,
    partition: i32,
    rack: &str,
) -> io::Result<Vec<String>> {
    let (mut connection, mut offset, mut values) = (peer::Connection::open(broker)?, 0, Vec::new());
    loop {
        let request =
            peer::fetch_request(topic, partition, offset, 0).with_isolation_level(1).with_rack_id(text(rack));
        let response = connection.call(&request, 11)?.responses.remove(0).partitions.remove(0);
        if response.error_code != 0 || response.last_stable_offset < response.high_watermark {
            return Err(io::Error::other(format!(
                "{topic}-{partition} at {broker}: error {}, stable up to {} of {}",
                response.error_code, response.last_stable_offset, response.high_watermark
            )));
        }
        let mut aborted = response.aborted_transactions.unwrap_or_default();
        let (mut bytes, mut aborting) = (response.records.unwrap_or_default(), BTreeSet::new());
        while let Some(batch) = RecordBatch::take_first(&mut bytes).map_err(io::Error::other)? {
            offset = batch.next_offset();
            aborting.extend(aborted.extract_if(.., |it| it.first_offset < offset).map(|it| it.producer_id.0));
            let mut records = batch.stream().map_err(io::Error::other)?;
            while let Some(record) = records.next_record().transpose().map_err(io::Error::other)? {
                if batch.header().is_control() {
                    aborting.retain(|it| *it != batch.producer_id() || record.key != Some(&[0; 4]));
                } else if !aborting.contains(&batch.producer_id()) {
                    values.push(String::from_utf8_lossy(record.value.unwrap_or_default()).into_owned());
                }
            }
        }
        if offset >= response.high_watermark {
            return Ok(values);
        }
    }
}

/// What `read_committed` consumers see of one producer's transactions. `ledgers` and `balances` list the transaction
/// numbers that are visible on each replica of those two topics. `offset` is the group offset that the producer
/// committed.
#[derive(Clone, Default)]
struct Seen {
    ledgers: Vec<(String, Vec<usize>)>,
    balances: Vec<(String, Vec<usize>)>,
    offset: i64,
}

impl Seen {
    fn check(&self, outcomes: &[Outcome]) -> Result<usize, String> {
        let (first, visible) = &self.ledgers[0];
        if let Some(pair) = visible.windows(2).find(|pair| pair[0] >= pair[1]) {
            return Err(format!("{first} has duplicate or reordered transactions: {pair:?}"));
        }
        for (number, outcome) in outcomes.iter().enumerate() {
            match (outcome, visible.binary_search(&number).is_ok()) {
                (Outcome::Committed, false) => {
                    return Err(format!("{first} lacks committed transaction {number}"));
                }
                (Outcome::Aborted, true) => {
                    return Err(format!("{first} shows aborted transaction {number}"));
                }
                _ => {}
            }
        }
        if let Some((name, other)) = self.ledgers.iter().find(|(_, numbers)| numbers != visible) {
            let [here, there] = [visible, other].map(BTreeSet::from_iter);
            return Err(format!("{first} and {name} differ in {:?}", here.symmetric_difference(&there)));
        }
        let latest = |numbers: &[usize]| BTreeMap::from_iter(numbers.iter().map(|it| (it % KEYS, *it)));
        let is_wrong = |numbers: &[usize]| {
            latest(numbers) != latest(visible) || numbers.iter().any(|it| visible.binary_search(it).is_err())
        };
        if let Some((name, numbers)) = self.balances.iter().find(|(_, numbers)| is_wrong(numbers)) {
            return Err(format!("{name} was compacted to {numbers:?}, not {:?}", latest(visible).values()));
        }
        if visible.last().is_some_and(|last| *last as i64 == self.offset) {
            Ok(visible.len())
        } else {
            Err(format!("the group's offset is {}, not {:?}", self.offset, visible.last()))
        }
    }
}

#[test]
fn the_checker_of_transactions_finds_anomalies() {
    let outcomes = [Outcome::Committed, Outcome::Aborted, Outcome::Unknown];
    let check = |ledgers: [&[usize]; 2], balances: &[usize], offset| {
        let named = |numbers: &[usize]| (String::new(), numbers.to_vec());
        Seen { ledgers: ledgers.map(named).into(), balances: vec![named(balances)], offset }.check(&outcomes)
    };
    assert_eq!(check([&[0], &[0]], &[0], 0), Ok(1));
    assert_eq!(check([&[0, 2], &[0, 2]], &[0, 2], 2), Ok(2));
    for (found, anomaly) in [
        (check([&[0, 0], &[0, 0]], &[0], 0), "duplicate"),
        (check([&[2], &[2]], &[2], 2), "lacks committed"),
        (check([&[0, 1], &[0, 1]], &[0, 1], 1), "shows aborted"),
        (check([&[0, 2], &[0]], &[0, 2], 2), "differ"),
        (check([&[0, 2], &[0, 2]], &[2], 2), "compacted"),
        (check([&[0], &[0]], &[0], 2), "offset"),
    ] {
        assert!(found.is_err_and(|found| found.contains(anomaly)), "{anomaly}");
    }
}
