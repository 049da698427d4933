//! A source broker whose logs and faults the test chooses. It has the API versions of Kafka 2.8, and no fetch sessions.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    ops::Deref,
    sync::{Arc, Mutex, MutexGuard},
    thread,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        ApiKey, ApiVersionsResponse, BrokerId, DescribeConfigsRequest, DescribeConfigsResponse, FetchRequest,
        FetchResponse, FindCoordinatorResponse, GroupId, ListGroupsResponse, ListOffsetsRequest,
        ListOffsetsResponse, MetadataRequest, MetadataResponse, OffsetFetchResponse, ResponseHeader,
        TopicName,
        api_versions_response::ApiVersion,
        describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult},
        fetch_request::FetchPartition,
        fetch_response::{FetchableTopicResponse, PartitionData},
        list_groups_response::ListedGroup,
        list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
        metadata_response::{MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic},
        offset_fetch_response::{OffsetFetchResponsePartition, OffsetFetchResponseTopic},
    },
    protocol::{Decodable, Encodable, decode_request_header_from_buffer},
};
use log_store::{LeaderEpoch, RecordBatch, batch::BatchBuilder};
use uuid::Uuid;

use super::{
    batch,
    site::{Site, text},
};

/// The leader epoch of all partitions and committed offsets.
const EPOCH: i32 = 50;
const NODE: BrokerId = BrokerId(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_VERSIONS: [(ApiKey, i16); 8] = [
    (ApiKey::ApiVersions, 3),
    (ApiKey::DescribeConfigs, 4),
    (ApiKey::Fetch, 12),
    (ApiKey::FindCoordinator, 3),
    (ApiKey::ListGroups, 4),
    (ApiKey::ListOffsets, 6),
    (ApiKey::Metadata, 11),
    (ApiKey::OffsetFetch, 7),
];

/// A topic with one partition.
#[derive(Default)]
pub(super) struct Topic {
    pub(super) id: Uuid,
    start: i64,
    pub(super) end: i64,
    /// Each batch, after the offset that follows it.
    pub(super) batches: Vec<(i64, Bytes)>,
    pub(super) settings: Vec<(&'static str, &'static str)>,
    /// The error code of fetches.
    pub(super) error_code: i16,
    /// Whether fetches return no records, as they do when a quota is exceeded.
    pub(super) is_throttled: bool,
    /// The committed offset of the group `g`.
    pub(super) committed: Option<i64>,
}

impl Topic {
    pub(super) fn start_at(&mut self, offset: i64) -> &mut Self {
        self.start = offset;
        self.end = offset;
        self
    }

    /// Leaves a hole between two batches.
    pub(super) fn skip(&mut self, offsets: i64) -> &mut Self {
        self.end += offsets;
        self
    }

    pub(super) fn write(&mut self, words: &str) -> &mut Self {
        self.append(batch(words))
    }

    pub(super) fn append(&mut self, mut batch: RecordBatch) -> &mut Self {
        batch.set_base_offset(self.end);
        batch.set_leader_epoch(LeaderEpoch::new(EPOCH));
        self.end = batch.next_offset();
        self.batches.push((self.end, batch.to_bytes()));
        self
    }

    /// Appends a batch that has lost its last records to compaction.
    fn append_shortened(&mut self, mut batch: RecordBatch, removed: i32) -> &mut Self {
        let mut header = batch.header();
        header.last_offset_delta += removed;
        batch.head = header.encode();
        header.crc = batch.computed_crc();
        batch.head = header.encode();
        self.append(batch)
    }

    /// Makes this a compacted topic with holes at its start, between batches, inside a batch and at its end.
    pub(super) fn write_with_holes(&mut self) -> &mut Self {
        self.settings.push(("cleanup.policy", "compact"));
        self.skip(5).write("a=1 b=2").skip(3 << 31).append_shortened(batch("c=3"), 4).write("d=4");
        self.append_shortened(BatchBuilder::default().build(), 3)
    }

    fn fetch(&self, wanted: &FetchPartition) -> PartitionData {
        let data = PartitionData::default().with_high_watermark(-1);
        if self.error_code != 0 {
            return data.with_error_code(self.error_code);
        }
        if !(self.start..=self.end).contains(&wanted.fetch_offset) {
            return data.with_error_code(1);
        }
        let first = self.batches.partition_point(|(next, _)| *next <= wanted.fetch_offset);
        let mut records = BytesMut::new();
        for (_, batch) in &self.batches[first..] {
            let is_full =
                !records.is_empty() && records.len() + batch.len() > wanted.partition_max_bytes as usize;
            if self.is_throttled || is_full {
                break;
            }
            records.extend_from_slice(batch);
        }
        let data = data.with_log_start_offset(self.start).with_high_watermark(self.end);
        data.with_last_stable_offset(self.end).with_records(Some(records.freeze()))
    }
}

#[derive(Default)]
pub(super) struct Script {
    topics: BTreeMap<String, Topic>,
    /// Whether requests get no response.
    pub(super) is_hung: bool,
    /// Changing this closes each connection at its next request.
    pub(super) restarts: u32,
    /// How many fetches have returned no records because of `Topic::is_throttled`.
    pub(super) throttled_fetches: u32,
    port: i32,
    is_stopped: bool,
}

impl Script {
    /// Creates the topic if necessary.
    pub(super) fn topic(&mut self, name: &str) -> &mut Topic {
        let id = Uuid::from_u128(100 + self.topics.len() as u128);
        self.topics.entry(name.to_owned()).or_insert_with(|| Topic { id, ..Topic::default() })
    }

    fn metadata(&self, request: MetadataRequest) -> MetadataResponse {
        let is_wanted = |name: &str, id| {
            let matches = |it: &_| matches!(it, Some(TopicName(wanted)) if wanted.as_str() == name);
            request
                .topics
                .as_ref()
                .is_none_or(|all| all.iter().any(|it| matches(&it.name) || it.topic_id == id))
        };
        let partition = MetadataResponsePartition::default().with_leader_id(NODE).with_leader_epoch(EPOCH);
        let partition = partition.with_replica_nodes(vec![NODE]).with_isr_nodes(vec![NODE]);
        let topics = self.topics.iter().filter(|(name, it)| is_wanted(name, it.id)).map(|(name, it)| {
            let topic = MetadataResponseTopic::default().with_name(Some(TopicName(text(name))));
            topic.with_topic_id(it.id).with_partitions(vec![partition.clone()])
        });
        let broker = MetadataResponseBroker::default().with_node_id(NODE).with_host(text("127.0.0.1"));
        MetadataResponse::default()
            .with_cluster_id(Some(text("scripted")))
            .with_controller_id(NODE)
            .with_brokers(vec![broker.with_port(self.port)])
            .with_topics(topics.collect())
    }

    fn fetch(&mut self, request: FetchRequest) -> FetchResponse {
        let mut response = FetchResponse::default();
        for wanted in request.topics {
            let topic = &self.topics[wanted.topic.as_str()];
            self.throttled_fetches += u32::from(topic.is_throttled);
            response.throttle_time_ms |= i32::from(topic.is_throttled);
            let partitions = wanted.partitions.iter().map(|it| topic.fetch(it)).collect();
            response
                .responses
                .push(FetchableTopicResponse::default().with_topic(wanted.topic).with_partitions(partitions));
        }
        response
    }

    fn list_offsets(&self, request: ListOffsetsRequest) -> ListOffsetsResponse {
        let topics = request.topics.into_iter().map(|wanted| {
            let topic = &self.topics[wanted.name.as_str()];
            let offset = if wanted.partitions[0].timestamp == -2 { topic.start } else { topic.end };
            let partition =
                ListOffsetsPartitionResponse::default().with_offset(offset).with_leader_epoch(EPOCH);
            ListOffsetsTopicResponse::default().with_name(wanted.name).with_partitions(vec![partition])
        });
        ListOffsetsResponse::default().with_topics(topics.collect())
    }

    fn describe_configs(&self, request: DescribeConfigsRequest) -> DescribeConfigsResponse {
        let results = request.resources.into_iter().map(|wanted| {
            let settings =
                self.topics.get(wanted.resource_name.as_str()).into_iter().flat_map(|it| &it.settings);
            let configs = settings.map(|(name, value)| {
                let config = DescribeConfigsResourceResult::default().with_config_source(1);
                config.with_name(text(name)).with_value(Some(text(value)))
            });
            let result = DescribeConfigsResult::default().with_configs(configs.collect());
            result.with_resource_type(wanted.resource_type).with_resource_name(wanted.resource_name)
        });
        DescribeConfigsResponse::default().with_results(results.collect())
    }

    fn offsets(&self) -> OffsetFetchResponse {
        let topics = self.topics.iter().filter_map(|(name, topic)| {
            let offset = topic.committed?;
            let partition = OffsetFetchResponsePartition::default()
                .with_committed_offset(offset)
                .with_committed_leader_epoch(EPOCH)
                .with_metadata(Some(text(&format!("at {offset}"))));
            Some(
                OffsetFetchResponseTopic::default()
                    .with_name(TopicName(text(name)))
                    .with_partitions(vec![partition]),
            )
        });
        OffsetFetchResponse::default().with_topics(topics.collect())
    }

    /// Returns the response, and whether it is that of a fetch without records.
    fn respond(&mut self, mut frame: Bytes) -> (BytesMut, bool) {
        let header = decode_request_header_from_buffer(&mut frame).expect("a header");
        let key = ApiKey::try_from(header.request_api_key).expect("an API key");
        let version = header.request_api_version;
        let mut out = BytesMut::new();
        let response_header = ResponseHeader::default().with_correlation_id(header.correlation_id);
        response_header.encode(&mut out, key.response_header_version(version)).expect("a header");
        fn decode<R: Decodable>(mut frame: Bytes, version: i16) -> R {
            R::decode(&mut frame, version).expect("a request")
        }
        let mut is_idle = false;
        let encoded = match key {
            ApiKey::ApiVersions => {
                let keys = MAX_VERSIONS
                    .map(|(key, max)| ApiVersion::default().with_api_key(key as i16).with_max_version(max));
                ApiVersionsResponse::default().with_api_keys(keys.into()).encode(&mut out, version)
            }
            ApiKey::DescribeConfigs => {
                self.describe_configs(decode(frame, version)).encode(&mut out, version)
            }
            ApiKey::Fetch => {
                let response = self.fetch(decode(frame, version));
                let mut partitions = response.responses.iter().flat_map(|it| &it.partitions);
                is_idle = partitions.all(|it| it.records.as_ref().is_none_or(Bytes::is_empty));
                response.encode(&mut out, version)
            }
            ApiKey::FindCoordinator => {
                let response =
                    FindCoordinatorResponse::default().with_node_id(NODE).with_host(text("127.0.0.1"));
                response.with_port(self.port).encode(&mut out, version)
            }
            ApiKey::ListGroups => {
                let group =
                    ListedGroup::default().with_group_id(GroupId(text("g"))).with_group_state(text("Empty"));
                let groups = vec![group.with_protocol_type(text("consumer"))];
                ListGroupsResponse::default().with_groups(groups).encode(&mut out, version)
            }
            ApiKey::ListOffsets => self.list_offsets(decode(frame, version)).encode(&mut out, version),
            ApiKey::Metadata => self.metadata(decode(frame, version)).encode(&mut out, version),
            ApiKey::OffsetFetch => self.offsets().encode(&mut out, version),
            other => panic!("the source does not offer {other:?}"),
        };
        encoded.expect("a response");
        (out, is_idle)
    }
}

/// Returns when the connection is closed.
fn serve(mut stream: TcpStream, script: &Mutex<Script>) -> Option<()> {
    let restarts = script.lock().ok()?.restarts;
    stream.set_nodelay(true).ok()?;
    loop {
        let mut length = [0; 4];
        stream.read_exact(&mut length).ok()?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        stream.read_exact(&mut frame).ok()?;
        while script.lock().is_ok_and(|it| it.is_hung && !it.is_stopped) {
            thread::sleep(POLL_INTERVAL);
        }
        let (response, is_idle) =
            script.lock().ok().filter(|it| it.restarts == restarts)?.respond(frame.into());
        if is_idle {
            thread::sleep(POLL_INTERVAL);
        }
        stream.write_all(&[&(response.len() as u32).to_be_bytes()[..], &response].concat()).ok()?;
    }
}

pub(super) struct Scripted {
    site: Site,
    script: Arc<Mutex<Script>>,
}

impl Scripted {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let script = Arc::new(Mutex::new(Script { port: address.port().into(), ..Script::default() }));
        let shared = Arc::clone(&script);
        thread::spawn(move || {
            let is_running = |_: &TcpStream| shared.lock().is_ok_and(|it| !it.is_stopped);
            for stream in listener.incoming().flatten().take_while(is_running) {
                let script = Arc::clone(&shared);
                thread::spawn(move || serve(stream, &script));
            }
        });
        Self { site: Site::at(&address.to_string()), script }
    }

    /// The source responds to nothing while the guard is held.
    pub(super) fn script(&self) -> MutexGuard<'_, Script> {
        self.script.lock().expect("the script")
    }
}

impl Deref for Scripted {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl Drop for Scripted {
    fn drop(&mut self) {
        if let Ok(mut script) = self.script.lock() {
            script.is_stopped = true;
            script.restarts += 1;
        }
        // Wakes the listener's thread.
        drop(TcpStream::connect(&self.site.brokers[0]));
    }
}
