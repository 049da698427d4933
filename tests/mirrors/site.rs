//! A cluster at either end of a mirror, as its clients and its operator see it. The mirror is called `m`.

use std::{collections::BTreeSet, ops::Deref, path::PathBuf, process::Command, time::Duration};

use alluvium::protocol::Request;
use bytes::Bytes;
use kafka_protocol::{
    messages::{
        BrokerId, ListOffsetsRequest, MetadataRequest, TopicName, TransactionalId,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        metadata_request::MetadataRequestTopic,
    },
    protocol::StrBytes,
};
use log_store::{LeaderEpoch, RecordBatch};
use serde_json::Value;
use tempfile::TempDir;

use super::batch;
use crate::{
    conformance::transactions::Transactional,
    support::{
        batches::decode_all,
        broker::{Broker, http_get, program, without_test_variables},
        http::send_within,
        nodes::Nodes,
        peer::{self, Connection},
        ports::free_addresses,
        toolchain::{self, Printed},
        wait::{poll, wait_for},
        wire::Wire,
    },
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;

pub(crate) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// What a consumer can read of a partition.
#[derive(Default, PartialEq)]
pub(crate) struct Log {
    pub(crate) start: i64,
    pub(crate) stable: i64,
    pub(crate) end: i64,
    /// The batches that have records, with leader epoch 0.
    batches: Vec<Bytes>,
    /// The producer ID and first offset of each aborted transaction.
    pub(crate) aborted: BTreeSet<(i64, i64)>,
}

impl Log {
    /// The offsets and values of all records but the transaction markers.
    pub(crate) fn records(&self) -> Vec<(i64, String)> {
        let sets = self.batches.iter().flat_map(|it| decode_all(it.clone()).expect("a valid batch"));
        let records = sets.flat_map(|it| it.records).filter(|it| !it.control && it.offset >= self.start);
        records.map(|it| (it.offset, String::from_utf8_lossy(&it.value.unwrap_or_default()).into())).collect()
    }

    /// The records as `OFFSET:VALUE`, separated by spaces.
    pub(crate) fn listing(&self) -> String {
        Vec::from_iter(self.records().iter().map(|(offset, value)| format!("{offset}:{value}"))).join(" ")
    }

    fn summary(self) -> String {
        let Self { start, stable, end, batches, aborted } = self;
        format!("{start}..{end}, stable at {stable}, {} batches, aborted {aborted:?}", batches.len())
    }
}

#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) brokers: Vec<String>,
    /// The URL of each broker's HTTP API. Empty for Kafka.
    pub(crate) urls: Vec<String>,
}

/// The operator's side.
impl Site {
    pub(crate) fn at(bootstrap: &str) -> Self {
        Self { brokers: vec![bootstrap.to_owned()], urls: Vec::new() }
    }

    pub(crate) fn three_nodes() -> (Nodes, Self) {
        let (nodes, urls) = Nodes::start("http");
        let site = Self { brokers: nodes.cluster.bootstrap.clone(), urls };
        site.ok("cluster health --wait");
        (nodes, site)
    }

    /// The same cluster, for a client that does not use this node.
    pub(crate) fn without(&self, node: usize) -> Self {
        let mut rest = self.clone();
        rest.brokers.remove(node);
        rest.urls.remove(node);
        rest
    }

    pub(crate) fn bootstrap(&self) -> String {
        self.brokers.join(",")
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(program());
        without_test_variables(&mut command).args(["-B", &self.bootstrap(), "--timeout", "60s"]);
        command.args(line.split(' '));
        if line.starts_with("mirror ") || line.starts_with("tier ") {
            command.args(["--url", &self.urls[0]]);
        }
        command
    }

    pub(crate) fn run(&self, line: &str) -> Printed {
        toolchain::run(&mut self.command(line), "")
    }

    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> String {
        let ran = self.run(line);
        assert!(ran.success, "{line}: {}{}", ran.stdout, ran.stderr);
        ran.stdout
    }

    /// Creates the mirror. It copies group offsets ten times a second.
    #[track_caller]
    pub(crate) fn mirror(&self, source: &Self) {
        self.ok(&format!("mirror create m --from {} --set consumer.offset.sync.ms=100", source.bootstrap()));
    }

    /// Fails the mirror over, and waits until all its topics are stopped.
    #[track_caller]
    pub(crate) fn fail_over(&self) {
        self.ok("mirror failover m --yes");
        self.wait_until_stopped();
    }

    #[track_caller]
    pub(crate) fn wait_until_stopped(&self) {
        self.wait_for_status(|status| {
            status["topics"].as_array().is_some_and(|all| all.iter().all(|it| it["state"] == "stopped"))
        });
    }

    /// The first mirror's status, or `Null` if no node reports it.
    pub(crate) fn status(&self) -> Value {
        let mut responses =
            self.urls.iter().map(|url| send_within(REQUEST_TIMEOUT, url, "GET /v1/mirrors", &[], b""));
        responses.find(|(code, _)| *code == 200).unwrap_or_default().1["mirrors"][0].clone()
    }

    #[track_caller]
    pub(crate) fn wait_for_status(&self, holds: impl Fn(&Value) -> bool) -> Value {
        let found = poll(|| Some(self.status()).filter(&holds));
        let Some(status) = found else { panic!("the status stays {:#}", self.status()) };
        status
    }

    /// Waits until a condition holds for a topic's status, and returns that status.
    #[track_caller]
    pub(crate) fn wait_for_topic(&self, name: &str, holds: impl Fn(&Value) -> bool) -> Value {
        let topic =
            |status: &Value| status["topics"].as_array()?.iter().find(|it| it["name"] == name).cloned();
        topic(&self.wait_for_status(|status| topic(status).is_some_and(|it| holds(&it)))).expect("the topic")
    }

    #[track_caller]
    pub(crate) fn wait_for_problem(&self, topic: &str, severity: &str, words: &str) {
        self.wait_for_topic(topic, |status| {
            let problem = &status["problems"][0];
            problem["severity"] == severity && problem["reason"].as_str().is_some_and(|it| it.contains(words))
        });
    }

    /// Waits until a topic's partitions equal the source's at both isolation levels, and its status says so.
    #[track_caller]
    pub(crate) fn wait_for_copy(&self, source: &Self, topic: &str, partitions: i32) {
        for (partition, isolation) in (0..partitions).flat_map(|it| [(it, 0), (it, 1)]) {
            let read = || [source, self].map(|site| site.try_read(topic, partition, isolation));
            if poll(|| Some(read()).filter(|[there, here]| there.is_some() && there == here)).is_none() {
                let logs = read().map(|log| log.map(Log::summary));
                panic!("{topic}-{partition}, isolation level {isolation}: {logs:?}\n{:#}", self.status());
            }
        }
        self.wait_for_topic(topic, |it| it["lag"] == 0 && it["problems"][0].is_null());
    }
}

/// The clients' side. No request creates a topic.
impl Site {
    /// The address of a partition's leader.
    pub(crate) fn leader(&self, topic: &str, partition: i32) -> Option<String> {
        let topics = vec![MetadataRequestTopic::default().with_name(Some(TopicName(text(topic))))];
        let request =
            MetadataRequest::default().with_topics(Some(topics)).with_allow_auto_topic_creation(false);
        self.brokers.iter().find_map(|broker| {
            let response =
                Connection::open_with_timeout(broker, REQUEST_TIMEOUT).ok()?.call(&request, 9).ok()?;
            let found =
                response.topics.first()?.partitions.iter().find(|it| it.partition_index == partition)?;
            let leader = response.brokers.iter().find(|it| it.node_id == found.leader_id)?;
            Some(format!("{}:{}", leader.host, leader.port))
        })
    }

    pub(crate) fn connect(&self, topic: &str, partition: i32) -> Option<Connection> {
        Connection::open_with_timeout(&self.leader(topic, partition)?, REQUEST_TIMEOUT).ok()
    }

    /// Returns the error code and the base offset. Retries while the partition has no leader.
    pub(crate) fn produce(&self, topic: &str, partition: i32, batch: &RecordBatch) -> (i16, i64) {
        self.produce_as(None, topic, partition, &batch.to_bytes())
    }

    fn produce_as(&self, id: Option<&str>, topic: &str, partition: i32, batch: &Bytes) -> (i16, i64) {
        let request = peer::produce_request(topic, partition, batch.clone(), 10_000)
            .with_transactional_id(id.map(|it| TransactionalId(text(it))));
        wait_for(|| {
            let response = self.connect(topic, partition)?.call(&request, 9).ok()?;
            let reply = &response.responses[0].partition_responses[0];
            (![3, 5, 6, 51].contains(&reply.error_code)).then_some((reply.error_code, reply.base_offset))
        })
    }

    /// Appends a `batch` to partition 0, and returns its base offset.
    #[track_caller]
    pub(crate) fn write(&self, topic: &str, words: &str) -> i64 {
        let (code, offset) = self.produce(topic, 0, &batch(words));
        assert_eq!(code, 0, "{topic}");
        offset
    }

    /// Reads partition 0 as `read_uncommitted`.
    #[track_caller]
    pub(crate) fn read(&self, topic: &str) -> Log {
        wait_for(|| self.try_read(topic, 0, 0))
    }

    pub(crate) fn try_read(&self, topic: &str, partition: i32, isolation: i8) -> Option<Log> {
        let mut connection = self.connect(topic, partition)?;
        let earliest = ListOffsetsPartition::default().with_partition_index(partition).with_timestamp(-2);
        let topics = vec![
            ListOffsetsTopic::default().with_name(TopicName(text(topic))).with_partitions(vec![earliest]),
        ];
        let request = ListOffsetsRequest::default().with_replica_id(BrokerId(-1)).with_topics(topics);
        let start = connection.call(&request, 5).ok()?.topics.first()?.partitions.first()?.offset;
        let mut log = Log { start, ..Log::default() };
        let mut next = start;
        loop {
            let request = peer::fetch_request(topic, partition, next, 0).with_isolation_level(isolation);
            let data = connection.call(&request, 11).ok()?.responses.pop()?.partitions.pop()?;
            if data.error_code != 0 {
                return None;
            }
            log.stable = data.last_stable_offset;
            log.end = data.high_watermark;
            let aborted = data.aborted_transactions.unwrap_or_default();
            log.aborted.extend(aborted.iter().map(|it| (it.producer_id.0, it.first_offset)));
            let mut bytes = data.records.unwrap_or_default();
            let asked = next;
            while let Some(mut batch) = RecordBatch::take_first(&mut bytes).expect("a batch") {
                next = batch.next_offset();
                batch.set_leader_epoch(LeaderEpoch::ZERO);
                log.batches.extend((batch.record_count() > 0).then(|| batch.to_bytes()));
            }
            if next >= if isolation == 0 { log.end } else { log.stable } {
                return Some(log);
            }
            if next == asked {
                return None;
            }
        }
    }

    /// Calls a coordinator until it has loaded its state, and is not busy with the last transaction.
    fn ask<R: Request>(
        &self,
        key: (i8, &str),
        request: &R,
        version: i16,
        code: fn(&R::Response) -> i16,
    ) -> R::Response {
        wait_for(|| {
            let response = self.coordinator(key)?.try_call(request, version)?;
            (![14, 15, 16, 51].contains(&code(&response))).then_some(response)
        })
    }

    fn coordinator(&self, (key_type, key): (i8, &str)) -> Option<Wire> {
        let request = make!(find_coordinator::FindCoordinatorRequest { key: key.into(), key_type });
        let found = self.brokers.iter().find_map(|it| Wire::try_open(it)?.try_call(&request, 3))?;
        (found.error_code == 0).then(|| Wire::try_open(&format!("{}:{}", found.host.as_str(), found.port)))?
    }

    /// Commits an offset for partition 0, with the metadata `at OFFSET`.
    #[track_caller]
    pub(crate) fn commit(&self, group: &str, topic: &str, offset: i64) {
        let committed_metadata = Some(format!("at {offset}").into());
        let partition = make!(offset_commit::OffsetCommitRequestPartition {
            committed_offset: offset,
            committed_metadata
        });
        let topic = make!(offset_commit::OffsetCommitRequestTopic {
            name: topic.into(),
            partitions: vec![partition]
        });
        let request =
            make!(offset_commit::OffsetCommitRequest { group_id: group.into(), topics: vec![topic] });
        let response = self.ask((GROUP, group), &request, 8, |it| it.topics[0].partitions[0].error_code);
        assert_eq!(response.topics[0].partitions[0].error_code, 0);
    }

    /// The offset, leader epoch and metadata that a group has for partition 0.
    pub(crate) fn committed(&self, group: &str, topic: &str) -> (i64, i32, String) {
        let topic =
            make!(offset_fetch::OffsetFetchRequestTopic { name: topic.into(), partition_indexes: vec![0] });
        let request =
            make!(offset_fetch::OffsetFetchRequest { group_id: group.into(), topics: Some(vec![topic]) });
        let found = &self.ask((GROUP, group), &request, 7, |it| it.error_code).topics[0].partitions[0];
        (
            found.committed_offset,
            found.committed_leader_epoch,
            found.metadata.as_deref().unwrap_or_default().into(),
        )
    }

    /// Waits for the copy of an offset that `commit` or a script has stored at the source.
    #[track_caller]
    pub(crate) fn wait_for_offset(&self, group: &str, topic: &str, offset: i64) {
        let Some(found) = poll(|| Some(self.committed(group, topic)).filter(|it| it.0 == offset)) else {
            panic!("{group} stays at {:?}\n{:#}", self.committed(group, topic), self.status())
        };
        assert_eq!(found, (offset, -1, format!("at {offset}")));
    }

    /// A transactional producer. It uses versions that Kafka 2.8 has.
    pub(crate) fn producer(&self, id: &str) -> Transactional {
        let transactional_id = Some(id.into());
        let request = make!(init_producer_id::InitProducerIdRequest {
            transactional_id,
            transaction_timeout_ms: 600_000
        });
        let response = self.ask((TRANSACTION, id), &request, 4, |it| it.error_code);
        assert_eq!(response.error_code, 0);
        Transactional {
            id: id.into(),
            producer_id: response.producer_id,
            epoch: response.producer_epoch,
            sequence: 0,
        }
    }

    /// Adds partition 0 to the producer's transaction, and writes a record. Returns the first error code.
    pub(crate) fn write_in(&self, producer: &mut Transactional, topic: &str, value: &str) -> i16 {
        let request = producer.add_request(topic, 0);
        let added = self.ask((TRANSACTION, &producer.id), &request, 3, |it| {
            it.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        });
        let code = match added.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code {
            0 => {
                self.produce_as(Some(&producer.id), topic, 0, &producer.batch(producer.epoch, None, value)).0
            }
            code => code,
        };
        producer.sequence += i32::from(code == 0);
        code
    }

    /// Ends the producer's transaction. The markers may follow later.
    #[track_caller]
    pub(crate) fn end(&self, producer: &Transactional, commits: bool) {
        let key = (TRANSACTION, producer.id.as_str());
        assert_eq!(self.ask(key, &producer.end_request(commits), 3, |it| it.error_code).error_code, 0);
    }

    /// Waits until partition 0 has no open transaction, and reads it as `read_committed`.
    #[track_caller]
    pub(crate) fn wait_until_stable(&self, topic: &str) -> Log {
        wait_for(|| self.try_read(topic, 0, 1).filter(|it| it.stable == it.end))
    }

    /// Writes a committed and an aborted transaction to partition 0, which take four offsets.
    #[track_caller]
    pub(crate) fn write_transactions(&self, topic: &str) {
        for (id, commits) in [("committed", true), ("aborted", false)] {
            let mut producer = self.producer(id);
            assert_eq!(self.write_in(&mut producer, topic, id), 0);
            self.end(&producer, commits);
            self.wait_until_stable(topic);
        }
    }
}

/// A single broker that keeps its addresses across restarts.
pub(crate) struct Node {
    pub(crate) broker: Broker,
    pub(crate) data: PathBuf,
    site: Site,
    arguments: Vec<String>,
    pub(crate) folder: TempDir,
}

impl Deref for Node {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl Node {
    pub(crate) fn start(settings: &[&str]) -> Self {
        Self::start_with(None, "", settings)
    }

    /// `listeners` follow the plaintext listener, each after a comma.
    pub(crate) fn start_with(data: Option<PathBuf>, listeners: &str, settings: &[&str]) -> Self {
        let [kafka, http] = free_addresses(2).try_into().expect("two addresses");
        let folder = tempfile::tempdir().expect("a directory");
        let data = data.unwrap_or_else(|| folder.path().join("data"));
        let listen = format!("http.listen={http}");
        let mut all =
            vec!["offsets.topic.num.partitions=1", "transaction.state.log.num.partitions=1", &listen];
        if !settings.iter().any(|it| it.starts_with("wal.file.bytes")) {
            all.push("wal.file.bytes=4194304");
        }
        let mut arguments = Vec::from_iter(all.iter().chain(settings).map(|it| format!("--set={it}")));
        arguments.extend(["--listen".to_owned(), format!("PLAINTEXT://{kafka}{listeners}")]);
        let broker = Broker::restart(&data, &kafka, &Vec::from_iter(arguments.iter().map(String::as_str)));
        let site = Site { brokers: vec![kafka], urls: vec![format!("http://{http}")] };
        Self { broker, data, site, arguments, folder }
    }

    /// Kills the broker if it runs, and starts it again.
    pub(crate) fn restart(&mut self) {
        self.broker.kill();
        let arguments = Vec::from_iter(self.arguments.iter().map(String::as_str));
        self.broker = Broker::restart(&self.data, &self.site.brokers[0], &arguments);
    }

    /// Pauses the mirror. The restart leaves no fetch waiting at the source.
    pub(crate) fn pause(&mut self) {
        self.ok("mirror pause m");
        self.restart();
        self.wait_for_status(|it| it["paused"] == true);
    }

    /// The sum of the series of `alluvium_mirror_NAME`, or `None` if there are none.
    pub(crate) fn metric(&self, name: &str) -> Option<f64> {
        let metrics = http_get(&self.broker.admin, "/metrics");
        let prefix = format!("alluvium_mirror_{name}");
        let series =
            metrics.lines().filter_map(|it| it.strip_prefix(&prefix)).filter(|it| it.starts_with(['{', ' ']));
        series.filter_map(|it| it.rsplit(' ').next()?.parse::<f64>().ok()).reduce(|sum, it| sum + it)
    }
}
