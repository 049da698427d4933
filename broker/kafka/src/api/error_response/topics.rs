//! Error responses of the topic and record APIs.

use alluvium_protocol::{
    Str,
    messages::{
        create_partitions::{CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopicResult},
        create_topics::{CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse},
        delete_records::{
            DeleteRecordsPartitionResult, DeleteRecordsRequest, DeleteRecordsResponse,
            DeleteRecordsTopicResult,
        },
        delete_topics::{DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse},
        describe_producers::{
            DescribeProducersRequest, DescribeProducersResponse, PartitionResponse as Producers,
            TopicResponse as TopicProducers,
        },
        describe_topic_partitions::{
            DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
            DescribeTopicPartitionsResponseTopic,
        },
        fetch::{FetchRequest, FetchResponse, PartitionRecords, TopicRecords},
        list_offsets::{
            ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopicResponse,
        },
        metadata::{MetadataRequest, MetadataResponse, MetadataTopic},
        offset_for_leader_epoch::{
            EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
            OffsetForLeaderTopicResult,
        },
        produce::{PartitionResponse, ProduceRequest, ProduceResponse, TopicResponse},
    },
};

use super::ErrorResponse;

impl ErrorResponse for ProduceRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let responses = each!(topic in self.topics => TopicResponse {
            name: topic.name.clone(), topic_id: topic.topic_id,
            partitions: each!(partition in topic.partitions => PartitionResponse {
                index: partition.index, error_code
            })
        });
        response!(ProduceResponse { responses })
    }
}

impl ErrorResponse for FetchRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let responses = each!(topic in self.topics => TopicRecords {
            name: topic.name.clone(), topic_id: topic.topic_id,
            partitions: each!(partition in topic.partitions => PartitionRecords {
                partition_index: partition.partition, error_code
            })
        });
        response!(FetchResponse { responses, error_code })
    }
}

impl ErrorResponse for MetadataRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics.as_deref().unwrap_or_default() => MetadataTopic {
            name: topic.name.clone(), topic_id: topic.topic_id, error_code
        });
        response!(MetadataResponse { topics, error_code })
    }
}

impl ErrorResponse for DescribeTopicPartitionsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => DescribeTopicPartitionsResponseTopic {
            name: Some(topic.name.clone()), error_code
        });
        response!(DescribeTopicPartitionsResponse { topics })
    }
}

impl ErrorResponse for ListOffsetsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => ListOffsetsTopicResponse {
            name: topic.name.clone(),
            partitions: each!(partition in topic.partitions => ListOffsetsPartitionResponse {
                partition_index: partition.partition_index, error_code
            })
        });
        response!(ListOffsetsResponse { topics })
    }
}

impl ErrorResponse for OffsetForLeaderEpochRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => OffsetForLeaderTopicResult {
            topic: topic.topic.clone(),
            partitions: each!(partition in topic.partitions => EpochEndOffset {
                partition: partition.partition, error_code
            })
        });
        response!(OffsetForLeaderEpochResponse { topics })
    }
}

impl ErrorResponse for DeleteRecordsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => DeleteRecordsTopicResult {
            name: topic.name.clone(),
            partitions: each!(partition in topic.partitions => DeleteRecordsPartitionResult {
                partition_index: partition.partition_index, error_code, low_watermark: -1
            })
        });
        response!(DeleteRecordsResponse { topics })
    }
}

impl ErrorResponse for DescribeProducersRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => TopicProducers {
            name: topic.name.clone(),
            partitions: each!(index in topic.partition_indexes => Producers {
                partition_index: *index, error_code
            })
        });
        response!(DescribeProducersResponse { topics })
    }
}

impl ErrorResponse for CreateTopicsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => CreatableTopicResult {
            name: topic.name.clone(), error_code, configs: Some(Vec::new())
        });
        response!(CreateTopicsResponse { topics })
    }
}

impl ErrorResponse for CreatePartitionsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let results = each!(topic in self.topics => CreatePartitionsTopicResult {
            name: topic.name.clone(), error_code
        });
        response!(CreatePartitionsResponse { results })
    }
}

impl ErrorResponse for DeleteTopicsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics: Vec<_> = self.topic_names.iter().map(by_name).chain(self.topics.clone()).collect();
        let responses = each!(topic in topics => DeletableTopicResult {
            name: topic.name.clone(), topic_id: topic.topic_id, error_code
        });
        response!(DeleteTopicsResponse { responses })
    }
}

fn by_name(name: &Str) -> DeleteTopicState {
    response!(DeleteTopicState { name: Some(name.clone()) })
}
