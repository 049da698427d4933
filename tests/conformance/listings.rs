//! APIs that list log directories, topic partitions, config resources, reassignments, producers and quotas.

use std::path::Path;

use alluvium::protocol::{
    Str,
    messages::{
        describe_client_quotas::{ComponentData, DescribeClientQuotasRequest},
        describe_log_dirs::{
            DescribableLogDirTopic, DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResult,
        },
        describe_producers::{DescribeProducersRequest, TopicRequest},
        describe_topic_partitions::{
            Cursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
            TopicRequest as DescribedTopic,
        },
        list_config_resources::ListConfigResourcesRequest,
        list_partition_reassignments::{ListPartitionReassignmentsRequest, ListPartitionReassignmentsTopics},
    },
};

use super::{
    batches::{now, of_producer},
    requests::{batch, create, describe, fresh, produce, shared},
};
use crate::support::{broker::Broker, wire::Wire};

/// DescribeLogDirs returns one directory with its absolute path and the size of each local partition. v4 adds the
/// disk's total and usable bytes.
#[test]
fn log_dirs_report_partition_sizes() {
    let mut wire = Wire::open(shared());
    let (full, empty) = (fresh("full"), fresh("empty"));
    let id = create(&mut wire, &full, 2, &[]);
    create(&mut wire, &empty, 1, &[]);
    let records = batch(&["some", "records"]);
    let size = records.len() as i64;
    assert_eq!(produce(&mut wire, 9, &full, id, 1, records).error_code, 0);
    let named = |topic: &str, partitions: &[i32]| DescribableLogDirTopic {
        topic: topic.into(),
        partitions: partitions.to_vec(),
    };
    let topics = |result: &DescribeLogDirsResult| {
        let rows = result.topics.iter().flat_map(|topic| {
            let row = move |partition: &DescribeLogDirsPartition| {
                assert!(!partition.is_future_key);
                let topic_partition = format!("{}-{}", topic.name, partition.partition_index);
                (topic_partition, partition.partition_size, partition.offset_lag)
            };
            topic.partitions.iter().map(row)
        });
        rows.collect::<Vec<_>>()
    };
    let some = DescribeLogDirsRequest {
        topics: Some(vec![named(&full, &[1, 9]), named(&empty, &[0]), named("no-such-topic", &[0])]),
    };
    for version in 1..=4 {
        let response = wire.call(&some, version);
        let [directory] = &response.results[..] else { panic!("{response:?}") };
        assert_eq!((response.error_code, directory.error_code), (0, 0), "v{version}");
        assert!(Path::new(&*directory.log_dir).is_absolute(), "{}", directory.log_dir);
        assert!(Path::new(&*directory.log_dir).join(format!("{full}-1")).is_dir(), "{}", directory.log_dir);
        let mut expected = [(format!("{full}-1"), size, 0), (format!("{empty}-0"), 0, 0)];
        expected.sort();
        assert_eq!(topics(directory), expected, "v{version}: what is unknown is left out");
        if version < 4 {
            assert_eq!((directory.total_bytes, directory.usable_bytes), (-1, -1));
        } else {
            assert!(directory.total_bytes >= directory.usable_bytes && directory.usable_bytes > 0);
        }
    }
    let all = wire.call(&DescribeLogDirsRequest { topics: None }, 4).results.remove(0);
    assert_eq!(
        topics(&all).iter().filter(|(topic_partition, ..)| topic_partition.starts_with(&full)).count(),
        2
    );
    let none = wire.call(&DescribeLogDirsRequest { topics: Some(Vec::new()) }, 4).results.remove(0);
    assert!(topics(&none).is_empty(), "an empty list does not mean all topics");
}

/// DescribeTopicPartitions pages through topics in name order. The combined pages match Metadata.
#[test]
fn topics_are_described_page_by_page() {
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    for (name, partitions) in [("c", 1), ("a", 3), ("b", 2)] {
        create(&mut wire, name, partitions, &[]);
    }
    let query = |names: &[&str], limit: i32, cursor: Option<Cursor>| DescribeTopicPartitionsRequest {
        topics: names.iter().map(|name| DescribedTopic { name: (*name).into() }).collect(),
        response_partition_limit: limit,
        cursor,
    };
    let at =
        |topic: &str, partition_index: i32| Some(Cursor { topic_name: Str::from(topic), partition_index });
    let rows = |response: &DescribeTopicPartitionsResponse| -> Vec<(String, i16, Vec<i32>)> {
        let topics = response.topics.iter();
        let topics = topics.map(|topic| {
            let partitions = topic.partitions.iter().map(|partition| partition.partition_index);
            (topic.name.as_deref().unwrap_or("null").to_owned(), topic.error_code, partitions.collect())
        });
        topics.collect()
    };
    let row = |name: &str, code: i16, partitions: &[i32]| (name.to_owned(), code, partitions.to_vec());

    let whole = wire.call(&query(&[], 2_000, None), 0);
    assert_eq!(rows(&whole), [row("a", 0, &[0, 1, 2]), row("b", 0, &[0, 1]), row("c", 0, &[0])]);
    assert_eq!(whole.next_cursor, None);
    let described = describe(&mut wire, "a");
    let (topic, partition) = (&whole.topics[0], &whole.topics[0].partitions[1]);
    assert_eq!((topic.topic_id, topic.is_internal), (described.topic_id, false));
    assert_eq!(
        (partition.leader_id, partition.leader_epoch, &partition.replica_nodes, &partition.isr_nodes),
        (1, described.partitions[1].leader_epoch, &vec![1], &vec![1])
    );

    // Follow the cursor with a page size of two.
    let (mut pages, mut cursor) = (Vec::new(), None);
    loop {
        let page = wire.call(&query(&[], 2, cursor), 0);
        pages.push(rows(&page));
        cursor = page.next_cursor;
        if cursor.is_none() {
            break;
        }
    }
    assert_eq!(
        pages,
        [
            vec![row("a", 0, &[0, 1])],
            vec![row("a", 0, &[2]), row("b", 0, &[0])],
            vec![row("b", 0, &[1]), row("c", 0, &[0])]
        ]
    );
    assert_eq!(
        wire.call(&query(&["a", "b"], 3, None), 0).next_cursor,
        at("b", 0),
        "a page that ends with a topic"
    );

    let named = wire.call(&query(&["b", "no-such", "bad name", "b"], 0, None), 0);
    assert_eq!(rows(&named), [row("b", 0, &[0])], "at least one partition");
    assert_eq!(named.next_cursor, at("b", 1));
    let named = wire.call(&query(&["b", "no-such", "bad name", "b"], 9, None), 0);
    assert_eq!(rows(&named), [row("b", 0, &[0, 1]), row("bad name", 17, &[]), row("no-such", 3, &[])]);
    for (names, cursor) in [(&["a", "b"][..], at("c", 0)), (&["a"], at("a", -1))] {
        let rejected = wire.call(&query(names, 9, cursor), 0);
        assert!(
            rejected.topics.len() == names.len()
                && rejected.topics.iter().all(|topic| topic.error_code == 42)
        );
    }
    assert_eq!(
        rows(&wire.call(&query(&["a", "b"], 9, at("a", 2)), 0)),
        [row("a", 0, &[2]), row("b", 0, &[0, 1])]
    );
}

/// With no reassignment in progress, ListPartitionReassignments returns an empty list and no error.
#[test]
fn no_partition_is_being_moved() {
    let mut wire = Wire::open(shared());
    let topic = fresh("still");
    create(&mut wire, &topic, 1, &[]);
    let named =
        |name: &str| ListPartitionReassignmentsTopics { name: name.into(), partition_indexes: vec![0] };
    for topics in [None, Some(vec![]), Some(vec![named(&topic), named("no-such-topic")])] {
        let request = ListPartitionReassignmentsRequest { topics, ..Default::default() };
        let response = wire.call(&request, 0);
        assert_eq!((response.error_code, response.topics.len()), (0, 0));
    }
}

/// ListConfigResources v0 lists only client metrics. v1 filters by resource type and rejects unknown types.
#[test]
fn config_resources_are_listed() {
    let mut wire = Wire::open(shared());
    let topic = fresh("configured");
    create(&mut wire, &topic, 1, &[]);
    let mut list = |types: &[i8], version: i16| {
        let request = ListConfigResourcesRequest { resource_types: types.to_vec() };
        let response = wire.call(&request, version);
        let found: Vec<_> =
            response.config_resources.into_iter().map(|r| (r.resource_type, r.resource_name)).collect();
        (response.error_code, found)
    };
    assert_eq!(list(&[], 0), (0, vec![]));
    let (code, all) = list(&[], 1);
    assert_eq!(code, 0);
    assert!(all.contains(&(2, topic.as_str().into())) && all.contains(&(4, "1".into())), "{all:?}");
    assert_eq!(list(&[4], 1), (0, vec![(4, "1".into())]));
    assert!(list(&[2], 1).1.iter().all(|(kind, _)| *kind == 2));
    assert_eq!(list(&[8], 1), (0, vec![(8, "1".into())]));
    for empty in [16, 32] {
        assert_eq!(list(&[empty], 1), (0, vec![]));
    }
    assert_eq!(list(&[2, 77], 1), (35, vec![]));
}

/// DescribeProducers lists each idempotent producer with its epoch and last sequence number.
#[test]
fn producers_of_a_partition_are_described() {
    let mut wire = Wire::open(shared());
    let topic = fresh("produced");
    let id = create(&mut wire, &topic, 1, &[]);
    let before = now();
    for records in [of_producer(900, 2, 0, 3), of_producer(800, 0, 5, 1), of_producer(900, 2, 3, 1)] {
        assert_eq!(produce(&mut wire, 9, &topic, id, 0, records).error_code, 0);
    }
    let named = |name: &str, partitions: &[i32]| TopicRequest {
        name: name.into(),
        partition_indexes: partitions.to_vec(),
    };
    let request =
        DescribeProducersRequest { topics: vec![named(&topic, &[0, 1]), named("no-such-topic", &[0])] };
    let response = wire.call(&request, 0);
    let codes: Vec<_> =
        response.topics.iter().flat_map(|topic| &topic.partitions).map(|p| p.error_code).collect();
    assert_eq!(codes, [0, 3, 3]);
    let producers = &response.topics[0].partitions[0].active_producers;
    let rows: Vec<_> = producers.iter().map(|p| (p.producer_id, p.producer_epoch, p.last_sequence)).collect();
    assert_eq!(rows, [(800, 0, 5), (900, 2, 3)]);
    for producer in producers {
        assert!((before..=now()).contains(&producer.last_timestamp), "{producer:?}");
        assert_eq!((producer.coordinator_epoch, producer.current_txn_start_offset), (-1, -1));
    }
}

/// With no quotas set, DescribeClientQuotas returns an empty result, which tools rely on. Invalid filters are rejected.
#[test]
fn quotas_are_empty_by_default() {
    let mut wire = Wire::open(shared());
    let part = |entity_type: &str, match_type: i8, name: Option<&str>| ComponentData {
        entity_type: entity_type.into(),
        match_type,
        matched: name.map(Str::from),
    };
    for (components, code) in [
        (vec![], 0),
        (vec![part("user", 0, Some("ann")), part("client-id", 1, None)], 0),
        (vec![part("ip", 2, None)], 0),
        (vec![part("", 2, None)], 42),
        (vec![part("user", 2, None), part("user", 1, None)], 42),
        (vec![part("ip", 2, None), part("user", 2, None)], 42),
        (vec![part("user", 0, None)], 42),
        (vec![part("user", 1, Some("ann"))], 42),
        (vec![part("user", 3, None)], 42),
        (vec![part("team", 2, None)], 35),
    ] {
        for version in 0..=1 {
            let request = DescribeClientQuotasRequest { components: components.clone(), strict: true };
            let response = wire.call(&request, version);
            assert_eq!(response.error_code, code, "{components:?}");
            assert_eq!(response.entries, (code == 0).then(Vec::new));
            assert_eq!(response.error_message.is_some_and(|words| !words.is_empty()), code != 0);
        }
    }
}
