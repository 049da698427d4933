//! Differential cases for admin APIs other than topic creation and deletion.

use alluvium::protocol::{
    Str,
    messages::{
        delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic},
        describe_client_quotas::{ComponentData, DescribeClientQuotasRequest},
        describe_log_dirs::{DescribableLogDirTopic, DescribeLogDirsRequest},
        describe_producers::{DescribeProducersRequest, TopicRequest},
        describe_topic_partitions::{Cursor, DescribeTopicPartitionsRequest, TopicRequest as DescribedTopic},
        list_config_resources::ListConfigResourcesRequest,
        list_partition_reassignments::{ListPartitionReassignmentsRequest, ListPartitionReassignmentsTopics},
    },
};

use super::Prober;
use crate::conformance::{
    batches::of_producer,
    requests::{batch, new_topic, produce},
};

impl Prober {
    /// Creates a topic and returns its name and ID.
    pub(super) fn made(
        &mut self,
        what: &str,
        partitions: i32,
        configs: &[(&str, &str)],
    ) -> (String, uuid::Uuid) {
        let name = self.name(what);
        assert_eq!(self.create(new_topic(&name, partitions, configs), 7).0, 0, "{name}");
        let id = self.settled(&name);
        (name, id)
    }

    pub(super) fn deletion_of_records(&mut self) {
        let (name, id) = self.made("trimmed", 2, &[]);
        let (compacted, _) = self.made("trimmed-compacted", 1, &[("cleanup.policy", "compact")]);
        let (both, _) = self.made("trimmed-both", 1, &[("cleanup.policy", "compact,delete")]);
        let (neither, _) = self.made("trimmed-neither", 1, &[("cleanup.policy", "")]);
        for values in [["a", "b", "c"], ["d", "e", "f"]] {
            assert_eq!(produce(&mut self.wire, 9, &name, id, 0, batch(&values)).error_code, 0);
        }
        for version in 0..=2 {
            for (what, topic, partition_index, offset) in [
                ("inside a batch", name.as_str(), 0, 2),
                ("below the start", &name, 0, 1),
                ("above the end", &name, 0, 7),
                ("-2", &name, 0, -2),
                ("an empty partition", &name, 1, -1),
                ("an unknown partition", &name, 9, 0),
                ("a negative partition", &name, -1, 0),
                ("an unknown topic", "no-such", 0, 0),
                ("an illegal topic", "a b", 0, 0),
                ("a compacted topic", &compacted, 0, -1),
                ("a topic of both policies", &both, 0, -1),
                ("a topic without policy", &neither, 0, -1),
                ("the offsets topic", "__consumer_offsets", 0, -1),
            ] {
                let partitions = vec![DeleteRecordsPartition { partition_index, offset }];
                let topics = vec![DeleteRecordsTopic { name: topic.into(), partitions }];
                let response = self
                    .wire
                    .call(&DeleteRecordsRequest { is_final: false, topics, timeout_ms: 30_000 }, version);
                let rows: Vec<_> = response.topics.iter().flat_map(|topic| &topic.partitions).collect();
                self.responses.note(format!("DeleteRecords v{version} of {what}"), rows);
            }
        }
        let partitions =
            [1, 3, 2].map(|offset| DeleteRecordsPartition { partition_index: 0, offset }).to_vec();
        let topics = vec![DeleteRecordsTopic { name: name.as_str().into(), partitions }];
        let response =
            self.wire.call(&DeleteRecordsRequest { is_final: false, topics, timeout_ms: 30_000 }, 2);
        let codes: Vec<_> =
            response.topics.iter().flat_map(|topic| &topic.partitions).map(|p| p.error_code).collect();
        self.responses.note("DeleteRecords of a partition twice", codes.iter().all(|code| *code == 0));
    }

    pub(super) fn listings(&mut self) {
        let (name, id) = self.made("listed", 3, &[]);
        let (other, _) = self.made("listed-too", 2, &[]);
        assert_eq!(produce(&mut self.wire, 9, &name, id, 1, of_producer(7_000, 2, 0, 4)).error_code, 0);
        let named = |topic: &str, partitions: &[i32]| DescribableLogDirTopic {
            topic: topic.into(),
            partitions: partitions.to_vec(),
        };
        for version in 1..=4 {
            for (what, topics) in [
                ("some", vec![named(&name, &[0, 1, 9]), named("no-such", &[0])]),
                ("none", vec![]),
                ("unknown ones", vec![named("no-such", &[0])]),
            ] {
                let response = self.wire.call(&DescribeLogDirsRequest { topics: Some(topics) }, version);
                let rows: Vec<_> = response
                    .results
                    .iter()
                    .map(|result| {
                        let mut topics = result.topics.clone();
                        for t in topics.iter_mut() {
                            t.partitions.sort_by_key(|p| p.partition_index);
                        }
                        topics.retain(|topic| !topic.partitions.is_empty());
                        let disk = (result.total_bytes > result.usable_bytes, result.usable_bytes > 0);
                        (result.error_code, result.log_dir.starts_with('/'), topics, disk)
                    })
                    .collect();
                self.responses
                    .note(format!("DescribeLogDirs v{version} of {what}"), (response.error_code, rows));
            }
        }
        for (what, partitions) in [("known", &[0, 1][..]), ("unknown", &[3])] {
            let topics =
                vec![TopicRequest { name: name.as_str().into(), partition_indexes: partitions.to_vec() }];
            let response = self.wire.call(&DescribeProducersRequest { topics }, 0);
            let rows: Vec<_> = response
                .topics
                .iter()
                .flat_map(|topic| &topic.partitions)
                .map(|partition| {
                    let mut producers = partition.active_producers.clone();
                    for producer in producers.iter_mut() {
                        producer.last_timestamp = producer.last_timestamp.signum();
                    }
                    (partition.partition_index, partition.error_code, producers)
                })
                .collect();
            self.responses.note(format!("DescribeProducers of partitions that are {what}"), rows);
        }
        for name in ["no-such", "a b"] {
            let topics = vec![TopicRequest { name: name.into(), partition_indexes: vec![0] }];
            let response = self.wire.call(&DescribeProducersRequest { topics }, 0);
            let codes: Vec<_> =
                response.topics.iter().flat_map(|t| &t.partitions).map(|p| p.error_code).collect();
            self.responses.note(format!("DescribeProducers of {name}"), codes);
        }
        let cursor =
            |topic: &str, partition_index| Some(Cursor { topic_name: topic.into(), partition_index });
        for (what, names, limit, cursor) in [
            ("both", vec![&*other, &name], 2_000, None),
            ("one twice", vec![&*name, &name], 2_000, None),
            ("unknown ones", vec![&*name, "no-such", "a b"], 2_000, None),
            ("a page that ends inside", vec![&*name, &other], 2, None),
            ("a page that ends between", vec![&*name, &other], 3, None),
            ("a page that ends at the end", vec![&*name, &other], 5, None),
            ("a page of 0", vec![&*name, &other], 0, None),
            ("a page of -5", vec![&*name, &other], -5, None),
            ("the second page", vec![&*name, &other], 2, cursor(&name, 2)),
            ("a page behind the end", vec![&*name, &other], 2, cursor(&name, 5)),
            ("a negative cursor", vec![&*name, &other], 2, cursor(&name, -1)),
            ("a cursor elsewhere", vec![&*name], 2, cursor(&other, 0)),
            ("a cursor before them", vec![&*name], 2, cursor("a", 0)),
            ("a cursor at nothing", vec![&*name], 2, cursor("", 0)),
            ("an unknown cursor that is asked for", vec![&*name, "a"], 2, cursor("a", 1)),
            ("all from a cursor", vec![], 1, cursor(&name, 1)),
            ("all from a negative cursor", vec![], 1, cursor(&name, -1)),
        ] {
            let request = DescribeTopicPartitionsRequest {
                topics: names.iter().map(|name| DescribedTopic { name: (*name).into() }).collect(),
                response_partition_limit: limit,
                cursor,
            };
            let response = self.wire.call(&request, 0);
            let rows: Vec<_> = response
                .topics
                .iter()
                .map(|topic| {
                    let mut partitions = topic.partitions.clone();
                    for partition in partitions.iter_mut() {
                        partition.leader_epoch = 0;
                    }
                    (
                        topic.error_code,
                        topic.name.clone(),
                        topic.topic_id.is_nil(),
                        topic.is_internal,
                        partitions,
                        topic.topic_authorized_operations,
                    )
                })
                .collect();
            self.responses.note(format!("DescribeTopicPartitions: {what}"), (rows, response.next_cursor));
        }
        let named = |name: &str| ListPartitionReassignmentsTopics {
            name: name.into(),
            partition_indexes: vec![0, 9],
        };
        for (what, topics) in [
            ("all", None),
            ("none", Some(vec![])),
            ("some", Some(vec![named(&name), named("no-such"), named("a b")])),
        ] {
            let request = ListPartitionReassignmentsRequest { topics, ..Default::default() };
            let response = self.wire.call(&request, 0);
            self.responses.note(format!("ListPartitionReassignments of {what}"), response);
        }
        for (version, types) in [
            (0, vec![]),
            (1, vec![2]),
            (1, vec![4]),
            (1, vec![16]),
            (1, vec![32]),
            (1, vec![2, 2, 4]),
            (1, vec![77]),
            (1, vec![0]),
        ] {
            let request = ListConfigResourcesRequest { resource_types: types.clone() };
            let response = self.wire.call(&request, version);
            let mut found: Vec<(i8, Str)> = response
                .config_resources
                .iter()
                .map(|r| (r.resource_type, r.resource_name.clone()))
                .collect();
            found.retain(|(kind, found)| *kind != 2 || **found == *name || **found == *other);
            found.sort();
            self.responses
                .note(format!("ListConfigResources v{version} of {types:?}"), (response.error_code, found));
        }
        let part = |entity_type: &str, match_type: i8, name: Option<&str>| ComponentData {
            entity_type: entity_type.into(),
            match_type,
            matched: name.map(Str::from),
        };
        for (number, components) in [
            vec![],
            vec![part("user", 0, Some("ann")), part("client-id", 1, None)],
            vec![part("ip", 2, None)],
            vec![part("", 2, None)],
            vec![part("user", 2, None), part("user", 1, None)],
            vec![part("ip", 2, None), part("user", 2, None)],
            vec![part("user", 0, None)],
            vec![part("user", 1, Some("ann"))],
            vec![part("user", 3, None)],
            vec![part("team", 2, None)],
            vec![part("team", 7, None)],
        ]
        .into_iter()
        .enumerate()
        {
            let response = self.wire.call(&DescribeClientQuotasRequest { components, strict: false }, 1);
            let response = (response.error_code, response.error_message.is_some(), response.entries);
            self.responses.note(format!("DescribeClientQuotas {number}"), response);
        }
    }
}
