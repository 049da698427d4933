//! A blocking Kafka test client. It uses the `kafka-protocol` crate instead of the broker's codec, so that codec bugs
//! cannot cancel out.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        ApiKey, BrokerId, CreateTopicsRequest, FetchRequest, FindCoordinatorRequest, GroupId,
        IncrementalAlterConfigsRequest, ListOffsetsRequest, MetadataRequest, OffsetCommitRequest,
        OffsetFetchRequest, ProduceRequest, RequestHeader, ResponseHeader, TopicName,
        create_topics_request::CreatableTopic,
        fetch_request::{FetchPartition, FetchTopic},
        incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        metadata_request::MetadataRequestTopic,
        offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch_request::OffsetFetchRequestTopic,
        produce_request::{PartitionProduceData, TopicProduceData},
    },
    protocol::{Decodable, HeaderVersion, Request, StrBytes, encode_request_header_into_buffer},
    records::{Compression, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType},
};
use rustix::net;

/// The read timeout, longer than a healthy broker ever needs.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Connection {
    stream: TcpStream,
    correlation: i32,
}

impl Connection {
    pub(crate) fn open(bootstrap: &str) -> io::Result<Self> {
        Self::open_with_timeout(bootstrap, READ_TIMEOUT)
    }

    pub(crate) fn open_with_timeout(bootstrap: &str, timeout: Duration) -> io::Result<Self> {
        Self::over(TcpStream::connect(bootstrap)?, timeout)
    }

    /// Connects from another loopback address. Without authentication, the broker counts each address as one user.
    pub(crate) fn open_from(source: &str, bootstrap: &str) -> Self {
        let socket = net::socket_with(
            net::AddressFamily::INET,
            net::SocketType::STREAM,
            net::SocketFlags::CLOEXEC,
            None,
        )
        .expect("a socket");
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
        net::bind(&socket, &address(&format!("{source}:0"))).expect("a loopback address");
        net::connect(&socket, &address(bootstrap)).expect("a connection");
        Self::over(socket.into(), READ_TIMEOUT).expect("socket options")
    }

    fn over(stream: TcpStream, timeout: Duration) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(Self { stream, correlation: 0 })
    }

    /// Sends a request without waiting.
    pub(crate) fn send<R: Request>(&mut self, request: &R, version: i16) -> io::Result<()> {
        self.correlation += 1;
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version)
            .with_correlation_id(self.correlation)
            .with_client_id(Some(StrBytes::from_static_str("alluvium-tests")));
        let mut frame = BytesMut::new();
        frame.extend_from_slice(&[0; 4]);
        encode_request_header_into_buffer(&mut frame, &header).map_err(io::Error::other)?;
        request.encode(&mut frame, version).map_err(io::Error::other)?;
        let length = u32::try_from(frame.len() - 4).map_err(io::Error::other)?;
        frame[..4].copy_from_slice(&length.to_be_bytes());
        self.stream.write_all(&frame)
    }

    /// Reads the next response, which must be to a request of type `R`.
    pub(crate) fn receive<R: Request>(&mut self, version: i16) -> io::Result<R::Response> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut frame)?;
        let mut frame = Bytes::from(frame);
        let key = ApiKey::try_from(R::KEY).map_err(|()| io::Error::other("unknown API key"))?;
        debug_assert_eq!(key.response_header_version(version), R::Response::header_version(version));
        ResponseHeader::decode(&mut frame, key.response_header_version(version)).map_err(io::Error::other)?;
        R::Response::decode(&mut frame, version).map_err(io::Error::other)
    }

    /// Sends a request and waits for its response.
    pub(crate) fn call<R: Request>(&mut self, request: &R, version: i16) -> io::Result<R::Response> {
        self.send(request, version)?;
        self.receive::<R>(version)
    }

    /// The address of the broker that leads a partition.
    pub(crate) fn leader(&mut self, topic: &str, partition: i32) -> io::Result<String> {
        let topics = Some(vec![MetadataRequestTopic::default().with_name(Some(name(topic)))]);
        let response = self.call(&MetadataRequest::default().with_topics(topics), 9)?;
        let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
        let leader = partitions.filter(|it| it.partition_index == partition).map(|it| it.leader_id).next();
        let leader = response.brokers.iter().find(|broker| Some(broker.node_id) == leader);
        leader
            .map(|it| format!("{}:{}", it.host, it.port))
            .ok_or_else(|| io::Error::other("the metadata has no leader"))
    }
}

/// Creates a topic and returns the error code.
pub(crate) fn create_topic(connection: &mut Connection, topic: &str, partitions: i32) -> io::Result<i16> {
    let new = CreatableTopic::default()
        .with_name(name(topic))
        .with_num_partitions(partitions)
        .with_replication_factor(-1);
    let request = CreateTopicsRequest::default().with_topics(vec![new]).with_timeout_ms(30_000);
    Ok(connection.call(&request, 5)?.topics[0].error_code)
}

/// The address of a partition's leader, from the first of `brokers` that reports one.
pub(crate) fn leader(brokers: &str, topic: &str, partition: i32) -> io::Result<String> {
    let named = |broker| Connection::open(broker).and_then(|mut it| it.leader(topic, partition)).ok();
    brokers.split(',').find_map(named).ok_or_else(|| io::Error::other("no broker reports a leader"))
}

/// The current time as a record's timestamp.
pub(crate) fn now_ms() -> i64 {
    std::time::UNIX_EPOCH.elapsed().expect("a clock after 1970").as_millis() as i64
}

/// A batch of records with these values.
pub(crate) fn batch(values: &[String]) -> Bytes {
    batch_at(values, 1_700_000_000_000)
}

/// A batch of records with these values and the timestamps `first`, `first + 1`, ...
pub(crate) fn batch_at(values: &[String], first: i64) -> Bytes {
    let records: Vec<Record> = (0..)
        .zip(values)
        .map(|(offset, value)| Record {
            transactional: false,
            control: false,
            delete_horizon: false,
            partition_leader_epoch: -1,
            producer_id: -1,
            producer_epoch: -1,
            timestamp_type: TimestampType::Creation,
            offset,
            // The encoder puts records in one batch only if their sequence numbers are consecutive. Start at -1, so
            // that the base sequence is -1 as for a non-idempotent producer.
            sequence: offset as i32 - 1,
            timestamp: first + offset,
            key: None,
            value: Some(Bytes::from(value.clone())),
            headers: Default::default(),
        })
        .collect();
    let mut bytes = BytesMut::new();
    let options = RecordEncodeOptions { version: 2, compression: Compression::None };
    RecordBatchEncoder::encode(&mut bytes, &records, &options).expect("encoding a batch");
    bytes.freeze()
}

/// Produces one batch with acks=all. Returns (error code, base offset).
pub(crate) fn produce(
    connection: &mut Connection,
    topic: &str,
    partition: i32,
    batch: Bytes,
) -> io::Result<(i16, i64)> {
    produce_within(connection, topic, partition, batch, 30_000)
}

/// Like `produce`, with a custom `timeout_ms`.
pub(crate) fn produce_within(
    connection: &mut Connection,
    topic: &str,
    partition: i32,
    batch: Bytes,
    timeout_ms: i32,
) -> io::Result<(i16, i64)> {
    let response = connection.call(&produce_request(topic, partition, batch, timeout_ms), 9)?;
    let reply = &response.responses[0].partition_responses[0];
    Ok((reply.error_code, reply.base_offset))
}

/// The request for one batch with acks=all.
pub(crate) fn produce_request(topic: &str, partition: i32, batch: Bytes, timeout_ms: i32) -> ProduceRequest {
    let data = PartitionProduceData::default().with_index(partition).with_records(Some(batch));
    ProduceRequest::default().with_acks(-1).with_timeout_ms(timeout_ms).with_topic_data(vec![
        TopicProduceData::default().with_name(name(topic)).with_partition_data(vec![data]),
    ])
}

/// The result of fetching one partition.
pub(crate) struct Fetched {
    pub(crate) error_code: i16,
    pub(crate) high_watermark: i64,
    /// (offset, value) pairs, starting at the requested offset.
    pub(crate) records: Vec<(i64, Bytes)>,
}

/// A Fetch request (v12 or older) for up to 1 MiB of one partition.
pub(crate) fn fetch_request(topic: &str, partition: i32, offset: i64, wait_ms: i32) -> FetchRequest {
    let wanted = FetchPartition::default()
        .with_partition(partition)
        .with_current_leader_epoch(-1)
        .with_fetch_offset(offset)
        .with_log_start_offset(-1)
        .with_partition_max_bytes(1 << 20);
    FetchRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_max_wait_ms(wait_ms)
        .with_min_bytes(1)
        .with_max_bytes(1 << 20)
        .with_session_epoch(-1)
        .with_topics(vec![FetchTopic::default().with_topic(name(topic)).with_partitions(vec![wanted])])
}

/// Fetches up to 1 MiB of a partition.
pub(crate) fn fetch(
    connection: &mut Connection,
    topic: &str,
    partition: i32,
    offset: i64,
    wait_ms: i32,
) -> io::Result<Fetched> {
    fetch_in_version(connection, 11, topic, partition, offset, wait_ms)
}

/// Like `fetch`, with a given API version up to 12.
pub(crate) fn fetch_in_version(
    connection: &mut Connection,
    version: i16,
    topic: &str,
    partition: i32,
    offset: i64,
    wait_ms: i32,
) -> io::Result<Fetched> {
    let response = connection.call(&fetch_request(topic, partition, offset, wait_ms), version)?;
    let data = &response.responses[0].partitions[0];
    let sets = super::batches::decode_all(data.records.clone().unwrap_or_default())?;
    let records = sets
        .into_iter()
        .flat_map(|set| set.records)
        .filter(|record| record.offset >= offset)
        .map(|record| (record.offset, record.value.unwrap_or_default()))
        .collect();
    Ok(Fetched { error_code: data.error_code, high_watermark: data.high_watermark, records })
}

/// Sends FindCoordinator for a group and returns the error code.
pub(crate) fn find_coordinator(connection: &mut Connection, group: &str) -> io::Result<i16> {
    let request = FindCoordinatorRequest::default().with_key(StrBytes::from_string(group.to_owned()));
    Ok(connection.call(&request, 3)?.error_code)
}

/// Returns (error code, latest offset) for partition 0.
pub(crate) fn end_offset(connection: &mut Connection, topic: &str) -> io::Result<(i16, i64)> {
    let wanted = ListOffsetsPartition::default().with_timestamp(-1).with_current_leader_epoch(-1);
    let topics = vec![ListOffsetsTopic::default().with_name(name(topic)).with_partitions(vec![wanted])];
    let request = ListOffsetsRequest::default().with_replica_id(BrokerId(-1)).with_topics(topics);
    let response = &connection.call(&request, 5)?.topics[0].partitions[0];
    Ok((response.error_code, response.offset))
}

/// The address of a group's coordinator.
pub(crate) fn coordinator(connection: &mut Connection, group: &str) -> io::Result<String> {
    let request = FindCoordinatorRequest::default().with_key(StrBytes::from_string(group.to_owned()));
    let found = connection.call(&request, 3)?;
    match found.error_code {
        0 => Ok(format!("{}:{}", found.host, found.port)),
        code => Err(io::Error::other(format!("error {code}"))),
    }
}

/// Commits an offset for partition 0 without joining the group. Returns the error code.
pub(crate) fn commit(connection: &mut Connection, group: &str, topic: &str, offset: i64) -> io::Result<i16> {
    Ok(connection.call(&commit_request(group, topic, offset), 8)?.topics[0].partitions[0].error_code)
}

pub(crate) fn commit_request(group: &str, topic: &str, offset: i64) -> OffsetCommitRequest {
    let partition = OffsetCommitRequestPartition::default().with_committed_offset(offset);
    let topics =
        vec![OffsetCommitRequestTopic::default().with_name(name(topic)).with_partitions(vec![partition])];
    OffsetCommitRequest::default().with_group_id(group_id(group)).with_topics(topics)
}

/// Returns (error code, committed offset) for partition 0.
pub(crate) fn committed(connection: &mut Connection, group: &str, topic: &str) -> io::Result<(i16, i64)> {
    let topics =
        vec![OffsetFetchRequestTopic::default().with_name(name(topic)).with_partition_indexes(vec![0])];
    let request = OffsetFetchRequest::default().with_group_id(group_id(group)).with_topics(Some(topics));
    let response = connection.call(&request, 7)?;
    let offset = response.topics.first().map_or(-1, |topic| topic.partitions[0].committed_offset);
    Ok((response.error_code, offset))
}

fn group_id(group: &str) -> GroupId {
    GroupId(StrBytes::from_string(group.to_owned()))
}

/// Sets a dynamic cluster-wide broker config.
pub(crate) fn set_for_all_brokers(connection: &mut Connection, name: &str, value: &str) -> io::Result<i16> {
    let text = |text: &str| StrBytes::from_string(text.to_owned());
    let config = AlterableConfig::default().with_name(text(name)).with_value(Some(text(value)));
    let resource = AlterConfigsResource::default().with_resource_type(4).with_configs(vec![config]);
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
    Ok(connection.call(&request, 1)?.responses[0].error_code)
}

/// Every value of a partition, from offset 0 to the high watermark.
pub(crate) fn read_all(connection: &mut Connection, topic: &str, partition: i32) -> Vec<String> {
    read_if_it_leads(connection, topic, partition).unwrap_or_else(|| panic!("{topic}-{partition}: error 6"))
}

/// Like `read_all`, but finds the leader and retries, because the balancer may move leadership at any time.
pub(crate) fn read_at_leader(brokers: &str, topic: &str, partition: i32) -> Vec<String> {
    let read = (0..300).find_map(|attempt| {
        std::thread::sleep(Duration::from_millis(100) * attempt.min(1));
        let mut connection = Connection::open(&leader(brokers, topic, partition).ok()?).ok()?;
        read_if_it_leads(&mut connection, topic, partition)
    });
    read.unwrap_or_else(|| panic!("{topic}-{partition} has no leader"))
}

fn read_if_it_leads(connection: &mut Connection, topic: &str, partition: i32) -> Option<Vec<String>> {
    let mut values = Vec::new();
    loop {
        let fetched = fetch(connection, topic, partition, values.len() as i64, 0).expect("a fetch");
        if fetched.error_code == 6 {
            return None;
        }
        assert_eq!(fetched.error_code, 0, "{topic}-{partition} at {}", values.len());
        for (offset, value) in fetched.records {
            assert_eq!(offset, values.len() as i64, "{topic}-{partition}: offsets without gaps");
            values.push(String::from_utf8(value.to_vec()).expect("text"));
        }
        if values.len() as i64 >= fetched.high_watermark {
            return Some(values);
        }
    }
}

fn name(topic: &str) -> TopicName {
    TopicName(StrBytes::from_string(topic.to_owned()))
}
