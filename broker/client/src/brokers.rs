//! Client requests for broker configs, partition reassignments, features and the metadata quorum.

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        alter_partition_reassignments::{
            AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
        },
        api_versions::ApiVersionsResponse,
        describe_cluster::{DescribeClusterRequest, DescribeClusterResponse},
        describe_configs::{DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult},
        describe_log_dirs::DescribeLogDirsRequest,
        describe_quorum::{DescribeQuorumRequest, PartitionRequest, QuorumPartition, TopicRequest},
        incremental_alter_configs::{AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest},
        list_partition_reassignments::{ListPartitionReassignmentsRequest, OngoingTopicReassignment},
        update_features::{FeatureUpdate, UpdateFeaturesRequest},
    },
};

use super::{ADMIN_TIMEOUT, Client, millis};
use crate::{
    connection::{ConnectionError, kafka_failure, succeeded, versions_request},
    failure::{Exit, Failure},
};

const BROKER: i8 = 4;
const SET: i8 = 0;
const UNSET: i8 = 1;

impl Client {
    /// Fetches a broker's configs and their synonyms from that broker. Sensitive values are null.
    pub async fn broker_configs(&self, node: i32) -> Result<Vec<DescribeConfigsResourceResult>, Failure> {
        let resource = DescribeConfigsResource {
            resource_type: BROKER,
            resource_name: Str::from(node.to_string()),
            configuration_keys: None,
        };
        let request = DescribeConfigsRequest {
            resources: vec![resource],
            include_synonyms: true,
            ..Default::default()
        };
        let results =
            self.node(node).await?.request(&request).await.map_err(ConnectionError::into_failure)?.results;
        for result in &results {
            succeeded(
                result.error_code,
                &format!("settings of broker {node}"),
                result.error_message.as_deref(),
            )?;
        }
        Ok(results.into_iter().flat_map(|result| result.configs).collect())
    }

    /// [`Client::broker_configs`] as lines of `NAME=VALUE`.
    pub async fn settings_of_broker(&self, node: i32) -> Result<String, Failure> {
        let settings = self.broker_configs(node).await?.into_iter();
        Ok(settings.map(|it| format!("{}={}\n", it.name, it.value.as_deref().unwrap_or_default())).collect())
    }

    /// Sets a config on one broker, or on all if `broker` is `None`. A `None` value deletes the config.
    pub async fn set_on_broker(
        &self,
        broker: Option<i32>,
        name: &str,
        value: Option<&str>,
    ) -> Result<(), Failure> {
        self.alter_brokers(broker, &[(name, value)], false).await
    }

    /// Like `set_on_broker`, but changes several configs atomically.
    pub async fn alter_brokers(
        &self,
        broker: Option<i32>,
        changes: &[(&str, Option<&str>)],
        validate_only: bool,
    ) -> Result<(), Failure> {
        let configs = changes.iter().map(|(name, value)| AlterableConfig {
            name: Str::from(*name),
            config_operation: if value.is_some() { SET } else { UNSET },
            value: value.map(Str::from),
        });
        let resource = AlterConfigsResource {
            resource_type: BROKER,
            resource_name: Str::from(broker.map(|broker| broker.to_string()).unwrap_or_default()),
            configs: configs.collect(),
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only };
        let responses = self.request_admin(&request).await?.responses;
        match responses.iter().find(|response| response.error_code != 0) {
            Some(rejected) => {
                let item = broker.map_or("all brokers".to_owned(), |broker| format!("broker {broker}"));
                let message = rejected.error_message.as_deref();
                Err(kafka_failure(
                    rejected.error_code,
                    &item,
                    &format!("nothing was changed on {item}"),
                    message,
                ))
            }
            None => Ok(()),
        }
    }

    /// Reassigns partitions to the given replicas; `None` cancels the reassignment in progress. Returns (partition,
    /// error code, error message) for each partition.
    pub async fn reassign(
        &self,
        topic: &str,
        moves: &[(i32, Option<Vec<i32>>)],
        pinning: i8,
    ) -> Result<Vec<(i32, i16, Option<String>)>, Failure> {
        let partitions = moves.iter().map(|(partition, replicas)| ReassignablePartition {
            partition_index: *partition,
            replicas: replicas.clone(),
        });
        let topics = vec![ReassignableTopic { name: Str::from(topic), partitions: partitions.collect() }];
        let timeout_ms = millis(ADMIN_TIMEOUT);
        let request =
            AlterPartitionReassignmentsRequest { timeout_ms, topics, pinning, ..Default::default() };
        let response = self.request_admin(&request).await?;
        let partitions = response.responses.into_iter().flat_map(|topic| topic.partitions);
        let outcomes = partitions.map(|partition| {
            let message = partition.error_message.map(|message| message.to_string());
            (partition.partition_index, partition.error_code, message)
        });
        Ok(outcomes.collect())
    }

    /// Total size in bytes of the replicas on a broker; `None` if the broker does not respond.
    pub async fn disk_usage_of(&self, broker: i32) -> Option<i64> {
        let response =
            self.node(broker).await.ok()?.request(&DescribeLogDirsRequest { topics: None }).await.ok()?;
        let topics = response.results.into_iter().flat_map(|directory| directory.topics);
        Some(topics.flat_map(|topic| topic.partitions).map(|partition| partition.partition_size).sum())
    }

    /// Lists the partition reassignments in progress.
    pub async fn reassignments(&self) -> Result<Vec<OngoingTopicReassignment>, Failure> {
        Ok(self.request(&ListPartitionReassignmentsRequest::default()).await?.topics)
    }

    /// Fetches the supported and finalized feature levels.
    pub async fn features(&self) -> Result<ApiVersionsResponse, Failure> {
        self.request(&versions_request()).await
    }

    /// Whether the cluster has tiered storage. This needs no permission.
    pub async fn has_bucket(&self) -> Result<bool, Failure> {
        self.has_feature(metadata::features::TIER).await
    }

    /// Whether a feature's level is above 0. This needs no permission.
    pub async fn has_feature(&self, name: &str) -> Result<bool, Failure> {
        let finalized = self.features().await?.finalized_features;
        Ok(finalized.iter().any(|feature| &*feature.name == name && feature.max_version_level > 0))
    }

    pub async fn raise_feature(&self, feature: &str, level: i16, validate_only: bool) -> Result<(), Failure> {
        let update =
            FeatureUpdate { feature: Str::from(feature), max_version_level: level, ..Default::default() };
        let request =
            UpdateFeaturesRequest { feature_updates: vec![update], validate_only, ..Default::default() };
        let response = self.request_admin(&request).await?;
        let code = response.error_code;
        let rejected = || {
            kafka_failure(
                code,
                feature,
                "the feature level was not changed",
                response.error_message.as_deref(),
            )
        };
        if code == 0 { Ok(()) } else { Err(rejected()) }
    }

    /// Fetches broker states and cluster health. Returns `None` from Apache Kafka, which does not report health.
    pub async fn cluster_health(&self) -> Result<Option<DescribeClusterResponse>, Failure> {
        self.cluster_health_with(DescribeClusterRequest::default()).await
    }

    /// Like `cluster_health`, and also fetches what `details` requests. Version 0.3.0 leaves the newer fields empty.
    pub async fn cluster_health_with(
        &self,
        details: DescribeClusterRequest,
    ) -> Result<Option<DescribeClusterResponse>, Failure> {
        let request =
            DescribeClusterRequest { include_fenced_brokers: true, include_health: true, ..details };
        match self.request(&request).await {
            Ok(response) if response.error_code == ErrorCode::ClusterAuthorizationFailed.number() => {
                Err(kafka_failure(response.error_code, "cluster", "the cluster was not described", None))
            }
            Ok(response) => Ok((!response.health.is_empty()).then_some(response)),
            Err(failure) if failure.exit() == Exit::Unreachable => Err(failure),
            Err(_) => Ok(None),
        }
    }

    /// Describes the metadata quorum.
    ///
    /// Fails if no broker responds or the quorum has no leader.
    pub async fn quorum(&self) -> Result<QuorumPartition, Failure> {
        const TOPIC: &str = "__cluster_metadata";
        let partitions = vec![PartitionRequest { partition_index: 0 }];
        let topics = vec![TopicRequest { topic_name: Str::from_static(TOPIC), partitions }];
        let response = self.request_admin(&DescribeQuorumRequest { topics }).await?;
        let partition = response.topics.into_iter().flat_map(|topic| topic.partitions).next();
        let code = if response.error_code != 0 {
            response.error_code
        } else {
            ErrorCode::NotLeaderOrFollower.number()
        };
        partition.ok_or_else(|| kafka_failure(code, TOPIC, "cannot describe the metadata quorum", None))
    }
}
