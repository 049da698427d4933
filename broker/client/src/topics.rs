//! Client requests that create, alter and delete topics.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic, CreatePartitionsTopicResult},
        create_topics::{CreatableTopic, CreatableTopicResult, CreateTopicsRequest},
        delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic},
        delete_topics::{DeletableTopicResult, DeleteTopicsRequest},
        describe_configs::{DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResult},
        describe_log_dirs::{DescribableLogDirTopic, DescribeLogDirsRequest},
        incremental_alter_configs::{
            AlterConfigsResource, AlterConfigsResourceResponse, AlterableConfig,
            IncrementalAlterConfigsRequest,
        },
        metadata::{MetadataRequest, MetadataRequestTopic, MetadataTopic, OPERATIONS_NOT_ASKED},
    },
};
use log_store::config::LogConfig;

use super::{
    ADMIN_TIMEOUT, Client, ConnectionError, Failure, PerPartition, TopicPartition, kafka_failure, lock,
    millis,
};
use crate::failure::Exit;

/// Resource types in config requests.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;

/// IncrementalAlterConfigs operation codes.
const SET: i8 = 0;
const UNSET: i8 = 1;

/// The settings that decide which records a topic accepts, and how it stores their timestamps.
const PRODUCE_SETTINGS: [&str; 7] = [
    "cleanup.policy",
    "jobs.enable",
    "key.index.enable",
    "max.message.bytes",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "message.timestamp.type",
];

/// Disk usage of a partition's replicas.
#[derive(Clone, Copy, Default)]
pub struct PartitionUsage {
    /// Total size of all replicas.
    pub bytes: i64,
    /// The size in the bucket; `None` if the partition does not use one, or its leader does not tell.
    pub remote_bytes: Option<i64>,
    /// Lag of the slowest replica, in bytes.
    pub behind: i64,
    /// (Bytes awaiting compaction, bytes removed by compaction), summed over replicas; `None` if the topic is not
    /// compacted.
    pub compacted: Option<(i64, i64)>,
}

/// Disk usage per partition.
pub struct DiskUsage(BTreeMap<TopicPartition, PartitionUsage>);

impl DiskUsage {
    /// `None` if no broker reports the partition.
    pub fn of(&self, topic: &str, partition: i32) -> Option<PartitionUsage> {
        self.0.get(&TopicPartition { topic: topic.into(), partition }).copied()
    }
}

/// An operation on a topic, as its bit in `topic_authorized_operations`.
#[derive(Clone, Copy)]
pub enum Access {
    Read = 1 << 3,
    Write = 1 << 4,
    DescribeConfigs = 1 << 10,
}

impl Access {
    /// False only if the result of `Client::metadata_with_access` shows that the operation is denied.
    pub fn is_granted(self, topic: &MetadataTopic) -> bool {
        if topic.error_code != 0 {
            return topic.error_code != ErrorCode::TopicAuthorizationFailed.number();
        }
        let operations = topic.topic_authorized_operations;
        operations == OPERATIONS_NOT_ASKED || operations & self as i32 != 0
    }
}

impl Client {
    /// A topic's metadata, with what the user may do to it.
    pub async fn metadata_with_access(&self, name: &str) -> Result<MetadataTopic, Failure> {
        let request = MetadataRequest {
            topics: Some(vec![MetadataRequestTopic { name: Some(Str::from(name)), ..Default::default() }]),
            allow_auto_topic_creation: false,
            include_topic_authorized_operations: true,
            ..Default::default()
        };
        Ok(self.request(&request).await?.topics.pop().unwrap_or_default())
    }

    /// Sends CreateTopics. Returns one result per topic.
    pub async fn create_topics(
        &self,
        topics: Vec<CreatableTopic>,
        validate_only: bool,
    ) -> Result<Vec<CreatableTopicResult>, Failure> {
        let request = CreateTopicsRequest { topics, timeout_ms: millis(ADMIN_TIMEOUT), validate_only };
        Ok(self.request_admin(&request).await?.topics)
    }

    /// Creates a topic with the broker's default replication factor and configs.
    pub async fn create_topic(&self, name: &str, partitions: i32) -> Result<(), Failure> {
        let topic = CreatableTopic {
            name: name.into(),
            num_partitions: partitions,
            replication_factor: -1,
            ..Default::default()
        };
        for response in self.create_topics(vec![topic], false).await? {
            if response.error_code != 0 {
                let what = format!("topic '{name}' was not created");
                return Err(kafka_failure(
                    response.error_code,
                    name,
                    &what,
                    response.error_message.as_deref(),
                ));
            }
        }
        Ok(())
    }

    /// Sends DeleteTopics. Returns one result per topic.
    pub async fn delete_topics<'a>(
        &self,
        names: impl IntoIterator<Item = &'a str>,
        is_final: bool,
    ) -> Result<Vec<DeletableTopicResult>, Failure> {
        let request = DeleteTopicsRequest {
            is_final,
            topic_names: names.into_iter().map(Str::from).collect(),
            timeout_ms: millis(ADMIN_TIMEOUT),
            ..Default::default()
        };
        Ok(self.request_admin(&request).await?.responses)
    }

    /// Fetches each topic's configs, including the source of each value.
    pub async fn settings_of(&self, topics: &[Arc<str>]) -> Result<Vec<DescribeConfigsResult>, Failure> {
        let request = DescribeConfigsRequest {
            resources: topics
                .iter()
                .map(|name| DescribeConfigsResource {
                    resource_type: TOPIC,
                    resource_name: Str::from(&**name),
                    configuration_keys: None,
                })
                .collect(),
            include_synonyms: true,
            ..Default::default()
        };
        Ok(self.request(&request).await?.results)
    }

    /// The settings that decide which records a topic accepts. The other fields have their defaults.
    pub async fn produce_config(&self, topic: &str) -> Result<LogConfig, Failure> {
        let what = format!("settings of topic '{topic}'");
        let mut settings = BTreeMap::new();
        for result in self.settings_of(&[topic.into()]).await? {
            if result.error_code != 0 {
                return Err(kafka_failure(result.error_code, topic, &what, result.error_message.as_deref()));
            }
            for setting in result.configs {
                if PRODUCE_SETTINGS.contains(&&*setting.name)
                    && let Some(value) = setting.value
                {
                    settings.insert(setting.name.to_string(), value.to_string());
                }
            }
        }

        LogConfig::from_settings(&settings, &LogConfig::default()).map_err(|error| {
            Failure::local(Exit::Failed, "INVALID_CONFIG", topic, format!("{what}: {error}"))
        })
    }

    /// Reads `delete.topic.enable` from one broker. Assumes true if the broker does not report it.
    pub async fn may_delete_topics(&self) -> Result<bool, Failure> {
        const ENABLE: &str = "delete.topic.enable";
        let Some(broker) = self.metadata(Some(&[])).await?.brokers.into_iter().next() else {
            return Ok(true);
        };
        let request = DescribeConfigsRequest {
            resources: vec![DescribeConfigsResource {
                resource_type: BROKER,
                resource_name: Str::from(broker.node_id.to_string()),
                configuration_keys: Some(vec![Str::from_static(ENABLE)]),
            }],
            ..Default::default()
        };
        let connection = self.node(broker.node_id).await?;
        let response = connection.request(&request).await.map_err(ConnectionError::into_failure)?;
        let settings = response.results.into_iter().flat_map(|result| result.configs);
        let mut enable = settings.filter(|setting| &*setting.name == ENABLE);
        Ok(enable.next().and_then(|setting| setting.value).as_deref() != Some("false"))
    }

    /// Alters topic configs; a `None` value removes the topic's override. Returns one result per topic.
    pub async fn change_settings(
        &self,
        topics: &[Arc<str>],
        changes: &[(&str, Option<&str>)],
        validate_only: bool,
    ) -> Result<Vec<AlterConfigsResourceResponse>, Failure> {
        let change = |(name, value): &(&str, Option<&str>)| AlterableConfig {
            name: Str::from(*name),
            config_operation: if value.is_some() { SET } else { UNSET },
            value: value.map(Str::from),
        };
        let of_topic = |name: &Arc<str>| AlterConfigsResource {
            resource_type: TOPIC,
            resource_name: Str::from(&**name),
            configs: changes.iter().map(change).collect(),
        };
        let request = IncrementalAlterConfigsRequest {
            resources: topics.iter().map(of_topic).collect(),
            validate_only,
        };
        Ok(self.request_admin(&request).await?.responses)
    }

    /// Increases each topic's partition count to the given total. Returns one result per topic.
    pub async fn add_partitions(
        &self,
        topics: &[(Arc<str>, i32)],
        validate_only: bool,
    ) -> Result<Vec<CreatePartitionsTopicResult>, Failure> {
        let topics = topics.iter().map(|(name, count)| CreatePartitionsTopic {
            name: Str::from(&**name),
            count: *count,
            assignments: None,
        });
        let request = CreatePartitionsRequest {
            topics: topics.collect(),
            timeout_ms: millis(ADMIN_TIMEOUT),
            validate_only,
        };
        Ok(self.request_admin(&request).await?.results)
    }

    /// Deletes the records before the given offsets. Returns each partition's new log start offset.
    pub async fn delete_records(
        &self,
        before: &BTreeMap<TopicPartition, i64>,
        is_final: bool,
    ) -> Result<PerPartition<i64>, Failure> {
        let leaders = self.leaders(&before.keys().cloned().collect::<Vec<_>>()).await?;
        let mut by_leader: BTreeMap<i32, BTreeMap<&Arc<str>, Vec<DeleteRecordsPartition>>> = BTreeMap::new();
        for (partition, offset) in before {
            let leader = leaders.get(partition).copied().unwrap_or(-1);
            by_leader
                .entry(leader)
                .or_default()
                .entry(&partition.topic)
                .or_default()
                .push(DeleteRecordsPartition { partition_index: partition.partition, offset: *offset });
        }
        let mut responses = PerPartition::new();
        for (leader, topics) in by_leader {
            let topics = topics
                .into_iter()
                .map(|(name, partitions)| DeleteRecordsTopic { name: Str::from(&**name), partitions });
            let request = DeleteRecordsRequest {
                topics: topics.collect(),
                timeout_ms: millis(ADMIN_TIMEOUT),
                is_final,
            };
            let node = self.node(leader).await?;
            let response = node
                .request_with_wait(&request, ADMIN_TIMEOUT)
                .await
                .map_err(ConnectionError::into_failure)?;
            for topic in response.topics {
                for partition in topic.partitions {
                    let key =
                        TopicPartition { topic: (&*topic.name).into(), partition: partition.partition_index };
                    let result = match partition.error_code {
                        0 => Ok(partition.low_watermark),
                        code => {
                            let what = format!("records of {key} were not deleted");
                            Err(kafka_failure(code, &key.to_string(), &what, None))
                        }
                    };
                    responses.insert(key, result);
                }
            }
        }
        Ok(responses)
    }

    /// The sizes of one broker's replicas of `partitions`; `None` if it does not tell them.
    pub async fn replica_sizes(
        &self,
        broker: i32,
        partitions: &[TopicPartition],
    ) -> Option<Vec<(TopicPartition, i64)>> {
        let topics =
            partitions.chunk_by(|one, next| one.topic == next.topic).map(|all| DescribableLogDirTopic {
                topic: Str::from(&*all[0].topic),
                partitions: all.iter().map(|it| it.partition).collect(),
            });
        let request = DescribeLogDirsRequest { topics: Some(topics.collect()) };
        let response = self.node(broker).await.ok()?.request(&request).await.ok()?;
        let mut sizes = Vec::new();
        for topic in response.results.into_iter().flat_map(|directory| directory.topics) {
            let key = |partition| TopicPartition { topic: (&*topic.name).into(), partition };
            sizes.extend(topic.partitions.iter().map(|it| (key(it.partition_index), it.partition_size)));
        }
        Some(sizes)
    }

    /// Collects per-partition disk usage from all brokers. Skips brokers that do not respond, because sizes are only
    /// supplementary output.
    pub async fn disk_usage(&self) -> DiskUsage {
        let mut used: BTreeMap<_, PartitionUsage> = BTreeMap::new();
        let brokers: Vec<i32> = lock(&self.brokers).keys().copied().collect();
        for broker in brokers {
            let Ok(connection) = self.node(broker).await else { continue };
            let Ok(response) = connection.request(&DescribeLogDirsRequest { topics: None }).await else {
                continue;
            };
            for topic in response.results.into_iter().flat_map(|directory| directory.topics) {
                let name: Arc<str> = (&*topic.name).into();
                for partition in topic.partitions {
                    let key =
                        TopicPartition { topic: Arc::clone(&name), partition: partition.partition_index };
                    let used = used.entry(key).or_default();
                    used.bytes += partition.partition_size;
                    if partition.remote_bytes >= 0 {
                        used.remote_bytes = Some(partition.remote_bytes);
                    }
                    used.behind = partition.bytes_behind.max(used.behind);
                    if partition.bytes_to_compact >= 0 {
                        let (waiting, saved) = used.compacted.get_or_insert_default();
                        *waiting += partition.bytes_to_compact;
                        *saved += partition.bytes_compacted_away;
                    }
                }
            }
        }
        DiskUsage(used)
    }
}
