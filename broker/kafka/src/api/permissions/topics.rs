//! Authorization rules for the topic and record APIs. Requests that create or delete partitions also count against
//! `controller_mutation_rate`.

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
use alluvium_service::{access::AccessCheck, error::HasErrorCode};
use replication::access::acl::{
    Operation::{Alter, ClusterAction, Delete, Describe, DescribeConfigs, Read, Write},
    ResourceType::{Topic, TransactionalId},
};

use super::{Guarded, Screened, response_unchanged, screen_items};
use crate::api::create_topics::requested_partitions;

impl Guarded for ProduceRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        if let Some(id) = &self.transactional_id {
            access.needs(Write, (TransactionalId, id))?;
        }
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let responses = each!(topic in self.topics => TopicResponse {
            name: topic.name.clone(), topic_id: topic.topic_id,
            partitions: each!(it in topic.partitions => PartitionResponse {
                index: it.index, error_code
            })
        });
        answer!(ProduceResponse { responses })
    }
}

impl Guarded for FetchRequest {
    fn screen<'a>(&mut self, _: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let responses = each!(topic in self.topics => TopicRecords {
            name: topic.name.clone(), topic_id: topic.topic_id,
            partitions: each!(it in topic.partitions => PartitionRecords {
                partition_index: it.partition, error_code
            })
        });
        answer!(FetchResponse { responses, error_code })
    }
}

impl Guarded for MetadataRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        Ok(Box::new(|response| {
            access.narrow_cluster(&mut response.cluster_authorized_operations);
            for topic in &mut response.topics {
                access.narrow(
                    &mut topic.topic_authorized_operations,
                    (Topic, topic.name.as_deref().unwrap_or_default()),
                );
            }
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics = each!(it in self.topics.as_deref().unwrap_or_default() => MetadataTopic {
            name: it.name.clone(), topic_id: it.topic_id, error_code
        });
        answer!(MetadataResponse { topics, error_code })
    }
}

impl Guarded for DescribeTopicPartitionsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        Ok(Box::new(|response| {
            for topic in &mut response.topics {
                access.narrow(
                    &mut topic.topic_authorized_operations,
                    (Topic, topic.name.as_deref().unwrap_or_default()),
                );
            }
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics = each!(it in self.topics => DescribeTopicPartitionsResponseTopic {
            name: Some(it.name.clone()), error_code
        });
        answer!(DescribeTopicPartitionsResponse { topics })
    }
}

impl Guarded for ListOffsetsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        screen_items(self, (|it| &mut it.topics, |it| &mut it.topics), |it| {
            access.needs(Describe, (Topic, &it.name))
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => ListOffsetsTopicResponse {
            name: topic.name.clone(),
            partitions: each!(it in topic.partitions => ListOffsetsPartitionResponse {
                partition_index: it.partition_index, error_code
            })
        });
        answer!(ListOffsetsResponse { topics })
    }
}

impl Guarded for OffsetForLeaderEpochRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        screen_items(self, (|it| &mut it.topics, |it| &mut it.topics), |it| {
            access.needs_or(Describe, (Topic, &it.topic), ClusterAction)
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => OffsetForLeaderTopicResult {
            topic: topic.topic.clone(),
            partitions: each!(it in topic.partitions => EpochEndOffset {
                partition: it.partition, error_code
            })
        });
        answer!(OffsetForLeaderEpochResponse { topics })
    }
}

impl Guarded for DeleteRecordsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        screen_items(self, (|it| &mut it.topics, |it| &mut it.topics), |it| {
            access.needs(Delete, (Topic, &it.name))
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => DeleteRecordsTopicResult {
            name: topic.name.clone(),
            partitions: each!(it in topic.partitions => DeleteRecordsPartitionResult {
                partition_index: it.partition_index, error_code, low_watermark: -1
            })
        });
        answer!(DeleteRecordsResponse { topics })
    }
}

impl Guarded for DescribeProducersRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        screen_items(self, (|it| &mut it.topics, |it| &mut it.topics), |it| {
            access.needs(Read, (Topic, &it.name))
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => TopicProducers {
            name: topic.name.clone(),
            partitions: each!(it in topic.partition_indexes => Producers {
                partition_index: *it, error_code
            })
        });
        answer!(DescribeProducersResponse { topics })
    }
}

impl Guarded for CreateTopicsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        let is_real = !self.validate_only;
        let add_errors = screen_items(self, (|it| &mut it.topics, |it| &mut it.topics), |it| {
            access.creates(&it.name)?;
            let is_new = is_real && access.partitions_of(&it.name).is_none();
            access.charge_mutations(is_new.then(|| requested_partitions(access.broker, it)), 6)
        })?;
        Ok(Box::new(|response| {
            for topic in &mut response.topics {
                if topic.error_code == 0 && !access.may(DescribeConfigs, (Topic, &topic.name)) {
                    topic.topic_config_error_code = Topic.code().number();
                    (topic.configs, topic.num_partitions, topic.replication_factor) =
                        (Some(Vec::new()), -1, -1);
                }
            }
            add_errors(response);
            response.throttle_time_ms = access.mutation_throttle_ms();
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics = each!(it in self.topics => CreatableTopicResult {
            name: it.name.clone(), error_code, configs: Some(Vec::new())
        });
        answer!(CreateTopicsResponse { topics })
    }
}

impl Guarded for CreatePartitionsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        let is_real = !self.validate_only;
        let add_errors = screen_items(self, (|it| &mut it.topics, |it| &mut it.results), |it| {
            access.needs(Alter, (Topic, &it.name))?;
            let now = access.partitions_of(&it.name).filter(|_| is_real);
            access.charge_mutations(now.map(|now| i64::from(it.count) - now), 3)
        })?;
        Ok(Box::new(|response| {
            add_errors(response);
            response.throttle_time_ms = access.mutation_throttle_ms();
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let results = each!(it in self.topics => CreatePartitionsTopicResult {
            name: it.name.clone(), error_code
        });
        answer!(CreatePartitionsResponse { results })
    }
}

impl Guarded for DeleteTopicsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        let add_errors = match access.context.version {
            ..=5 => screen_items(self, (|it| &mut it.topic_names, |it| &mut it.responses), |it| {
                access.deletes(&by_name(it))
            }),
            _ => screen_items(self, (|it| &mut it.topics, |it| &mut it.responses), |it| access.deletes(it)),
        }?;
        Ok(Box::new(|response| {
            add_errors(response);
            response.throttle_time_ms = access.mutation_throttle_ms();
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics: Vec<_> = self.topic_names.iter().map(by_name).chain(self.topics.clone()).collect();
        let responses = each!(it in topics => DeletableTopicResult {
            name: it.name.clone(), topic_id: it.topic_id, error_code
        });
        answer!(DeleteTopicsResponse { responses })
    }
}

fn by_name(name: &Str) -> DeleteTopicState {
    answer!(DeleteTopicState { name: Some(name.clone()) })
}
