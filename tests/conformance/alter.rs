//! Altering topic configs, broker configs and partition counts.

use std::time::Instant;

use alluvium::protocol::{
    Str,
    messages::{
        alter_configs::{self, AlterConfigsRequest},
        create_partitions::{CreatePartitionsAssignment, CreatePartitionsRequest, CreatePartitionsTopic},
        describe_log_dirs::DescribeLogDirsRequest,
        fetch::FetchRequest,
        incremental_alter_configs::{AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest},
    },
};
use log_store::RecordBatch;

use super::{
    admin::configs_of,
    batches::{batches, now, of_size, records},
    groups::find_coordinator,
    requests::{batch, batch_at, create, describe, fetch_all, fetch_from, fresh, produce, shared},
};
use crate::support::{broker::Broker, wait::DEADLINE, wire::Wire};

/// Kafka's codes for config resource types and operations.
pub(crate) const TOPIC: i8 = 2;
pub(crate) const BROKER: i8 = 4;
pub(crate) const SET: i8 = 0;
pub(super) const DELETE: i8 = 1;
pub(super) const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

pub(crate) type Change<'a> = (&'a str, i8, Option<&'a str>);

pub(super) fn resource(kind: i8, name: &str, changes: &[Change<'_>]) -> AlterConfigsResource {
    let configs = changes.iter().map(|(name, operation, value)| AlterableConfig {
        name: (*name).into(),
        config_operation: *operation,
        value: value.map(Str::from),
    });
    AlterConfigsResource { resource_type: kind, resource_name: name.into(), configs: configs.collect() }
}

pub(crate) fn alter(wire: &mut Wire, kind: i8, name: &str, changes: &[Change<'_>]) -> i16 {
    let resources = vec![resource(kind, name, changes)];
    let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
    let response = wire.call(&request, 1).responses.remove(0);
    assert!(response.error_code == 0 || response.error_message.is_some_and(|message| !message.is_empty()));
    response.error_code
}

/// The value and `config_source` that DescribeConfigs reports for `key`.
fn setting(wire: &mut Wire, kind: i8, name: &str, key: &str) -> Option<(String, i8)> {
    let entry = configs_of(wire, kind, name, Some(&[key]), 4).configs.pop()?;
    Some((entry.value.as_deref().unwrap_or("null").to_owned(), entry.config_source))
}

fn is(value: &str, source: i8) -> Option<(String, i8)> {
    Some((value.to_owned(), source))
}

/// IncrementalAlterConfigs supports SET, DELETE, APPEND and SUBTRACT. If one change is invalid, none is applied.
#[test]
fn topic_configs_change_incrementally() {
    let mut wire = Wire::open(shared());
    let topic = fresh("altered");
    create(&mut wire, &topic, 1, &[("retention.ms", "5000")]);
    assert_eq!(alter(&mut wire, TOPIC, &topic, &[("segment.ms", SET, Some("7000"))]), 0);
    assert_eq!(setting(&mut wire, TOPIC, &topic, "segment.ms"), is("7000", 1));
    assert_eq!(
        setting(&mut wire, TOPIC, &topic, "retention.ms"),
        is("5000", 1),
        "other configs are unchanged"
    );
    assert_eq!(alter(&mut wire, TOPIC, &topic, &[("retention.ms", DELETE, None)]), 0);
    assert_eq!(setting(&mut wire, TOPIC, &topic, "retention.ms"), is("604800000", 5));

    for (operation, entry, policy) in [
        (APPEND, "compact", "delete,compact"),
        (APPEND, "compact", "delete,compact"),
        (SUBTRACT, "delete", "compact"),
        (SUBTRACT, "delete", "compact"),
    ] {
        assert_eq!(alter(&mut wire, TOPIC, &topic, &[("cleanup.policy", operation, Some(entry))]), 0);
        assert_eq!(setting(&mut wire, TOPIC, &topic, "cleanup.policy"), is(policy, 1));
    }
    let good = ("segment.ms", SET, Some("8000"));
    for (bad, code) in [
        (("retention.ms", SET, Some("soon")), 40),
        (("no.such.setting", SET, Some("1")), 40),
        (("retention.ms", APPEND, Some("1")), 40),
        (("retention.ms", SET, None), 42),
        (("retention.ms", 9, Some("1")), 42),
        (("segment.ms", DELETE, None), 42),
    ] {
        assert_eq!(alter(&mut wire, TOPIC, &topic, &[good, bad]), code, "{bad:?}");
        assert_eq!(setting(&mut wire, TOPIC, &topic, "segment.ms"), is("7000", 1), "{bad:?}");
    }
    assert_eq!(alter(&mut wire, TOPIC, "no-such-topic", &[good]), 3);
    assert_eq!(alter(&mut wire, TOPIC, "bad name", &[good]), 17);
    assert_eq!(alter(&mut wire, 77, "x", &[good]), 42);

    let resources = vec![
        resource(TOPIC, "no-such-topic", &[good]),
        resource(TOPIC, &topic, &[good]),
        resource(BROKER, "1", &[]),
        resource(BROKER, "1", &[]),
    ];
    for (validate_only, value) in [(true, "7000"), (false, "8000")] {
        let request = IncrementalAlterConfigsRequest { resources: resources.clone(), validate_only };
        let codes: Vec<_> = wire.call(&request, 0).responses.iter().map(|one| one.error_code).collect();
        assert_eq!(codes, [3, 0, 42, 42]);
        assert_eq!(setting(&mut wire, TOPIC, &topic, "segment.ms"), is(value, 1));
    }
}

/// The topic settings that Kafka 4.4 added, with their defaults.
pub(super) const KAFKA_4_4_SETTINGS: [(&str, &str); 3] = [
    ("max.decompressed.message.bytes", "2147483639"),
    ("remote.copy.lag.bytes", "-1"),
    ("remote.copy.lag.ms", "0"),
];

/// An earlier release that found one of them in the metadata would ignore the topic's retention.
#[test]
fn settings_of_kafka_4_4_are_validated_but_not_stored() {
    let mut wire = Wire::open(shared());
    for (name, default) in KAFKA_4_4_SETTINGS {
        let topic = fresh("newer");
        create(&mut wire, &topic, 1, &[(name, "5000"), ("retention.ms", "-1")]);
        assert_eq!(setting(&mut wire, TOPIC, &topic, name), is(default, 5));

        assert_eq!(alter(&mut wire, TOPIC, &topic, &[(name, SET, Some("-2"))]), 40, "{name}");
        assert_eq!(alter(&mut wire, TOPIC, &topic, &[(name, SET, Some("6000"))]), 0, "{name}");
        assert_eq!(setting(&mut wire, TOPIC, &topic, name), is(default, 5));
        assert_eq!(setting(&mut wire, TOPIC, &topic, "retention.ms"), is("-1", 1));
    }
}

/// The message with which a change is rejected.
fn rejection(wire: &mut Wire, kind: i8, name: &str, key: &str) -> String {
    let resources = vec![resource(kind, name, &[(key, SET, Some("8"))])];
    let request = IncrementalAlterConfigsRequest { resources, validate_only: false };
    let response = wire.call(&request, 1).responses.remove(0);
    assert_eq!(response.error_code, 42, "{key}");
    response.error_message.expect("a message").to_string()
}

#[test]
fn a_subscription_to_client_metrics_is_rejected_with_the_reason() {
    let message = rejection(&mut Wire::open(shared()), 16, "subscription", "interval.ms");
    assert!(message.contains("does not collect the metrics of clients"), "{message}");
}

#[test]
fn a_restart_is_advised_only_where_it_helps() {
    let mut wire = Wire::open(shared());
    for (key, advice) in [
        ("node.threads", "restart the broker"),
        ("num.partitions", "cluster-wide"),
        ("listener.name.external.ssl.keystore.location", "restart the broker"),
        ("num.io.threads", "a setting of Kafka that Alluvium does not have"),
        ("num.partition", "the closest is 'num.partitions'"),
    ] {
        let message = rejection(&mut wire, BROKER, "1", key);
        assert!(message.contains(advice), "{message}");
        assert_eq!(message.contains("restart"), advice.contains("restart"), "{message}");
    }
}

/// Legacy AlterConfigs replaces all existing overrides.
#[test]
fn all_settings_of_a_topic_are_replaced() {
    let mut wire = Wire::open(shared());
    let topic = fresh("replaced");
    create(&mut wire, &topic, 1, &[("retention.ms", "5000")]);
    for version in 0..=2 {
        let value = format!("{}", 7_000 + version);
        let configs = vec![alter_configs::AlterableConfig {
            name: "segment.ms".into(),
            value: Some(value.as_str().into()),
        }];
        let resource = alter_configs::AlterConfigsResource {
            resource_type: TOPIC,
            resource_name: topic.as_str().into(),
            configs,
        };
        let request = AlterConfigsRequest { resources: vec![resource], validate_only: false };
        assert_eq!(wire.call(&request, version).responses[0].error_code, 0);
        assert_eq!(setting(&mut wire, TOPIC, &topic, "segment.ms"), is(&value, 1));
        assert_eq!(setting(&mut wire, TOPIC, &topic, "retention.ms"), is("604800000", 5));
    }
}

/// A change to the batch size limit applies immediately and survives a kill. Topic, per-broker and cluster-wide values
/// have Kafka's precedence.
#[test]
fn settings_work_at_once_and_survive_a_kill() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &[]);
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "limited", 1, &[]);
    let code = |wire: &mut Wire| {
        produce(wire, 9, "limited", id, 0, batch(&["more than a hundred bytes"; 9])).error_code
    };
    let size = "message.max.bytes";
    assert_eq!(code(&mut wire), 0);
    assert_eq!(alter(&mut wire, BROKER, "", &[(size, SET, Some("100"))]), 0);
    assert_eq!(setting(&mut wire, TOPIC, "limited", "max.message.bytes"), is("100", 3));
    assert_eq!(setting(&mut wire, BROKER, "", size), is("100", 3));
    assert_eq!(code(&mut wire), 10);
    assert_eq!(alter(&mut wire, BROKER, "1", &[(size, SET, Some("5000"))]), 0);
    assert_eq!(setting(&mut wire, TOPIC, "limited", "max.message.bytes"), is("5000", 2));
    assert_eq!(setting(&mut wire, BROKER, "1", size), is("5000", 2));
    assert_eq!(code(&mut wire), 0);
    assert_eq!(alter(&mut wire, TOPIC, "limited", &[("max.message.bytes", SET, Some("101"))]), 0);
    assert_eq!(code(&mut wire), 10);
    broker.kill();

    let broker = Broker::on(data.path(), &[]);
    let mut wire = Wire::open(&broker.bootstrap);
    assert_eq!(code(&mut wire), 10);
    assert_eq!(alter(&mut wire, TOPIC, "limited", &[("max.message.bytes", DELETE, None)]), 0);
    assert_eq!(setting(&mut wire, TOPIC, "limited", "max.message.bytes"), is("5000", 2));
    assert_eq!(code(&mut wire), 0);
    assert_eq!(alter(&mut wire, BROKER, "1", &[(size, DELETE, None)]), 0);
    assert_eq!(code(&mut wire), 10);
    for fixed in ["node.threads", "log.retention.hours", "no.such.setting"] {
        for name in ["", "1"] {
            assert_eq!(alter(&mut wire, BROKER, name, &[(fixed, SET, Some("3"))]), 42, "{fixed}");
        }
    }
    assert_eq!(alter(&mut wire, BROKER, "2", &[(size, SET, Some("100"))]), 42, "another broker's");
}

/// Shortening retention deletes old segments at the next check, but a fetch response that is already being sent from
/// them still completes.
#[test]
fn a_running_read_outlives_its_segments() {
    const BATCHES: i64 = 24;
    let broker = Broker::ephemeral_with(&["--set", "log.retention.check.interval.ms=100"]);
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "expiring", 1, &[("retention.ms", "-1"), ("segment.bytes", "4194304")]);
    for _ in 0..BATCHES {
        assert_eq!(produce(&mut wire, 9, "expiring", id, 0, of_size(1_000_000)).error_code, 0);
    }
    let mut reader = Wire::open(&broker.bootstrap);
    let mut request = fetch_from(id, 0, 0, 0);
    (request.max_bytes, request.topics[0].partitions[0].partition_max_bytes) = (64 << 20, 64 << 20);
    let correlation = reader.send(&request, 13);
    while !reader.is_readable() {}
    assert_eq!(alter(&mut wire, TOPIC, "expiring", &[("retention.ms", SET, Some("1"))]), 0);
    let deadline = Instant::now() + DEADLINE;
    let mut left = i64::MAX;
    while left > 0 {
        assert!(Instant::now() < deadline, "{left} bytes are still there");
        let directory = wire.call(&DescribeLogDirsRequest::default(), 4).results.remove(0);
        left = directory.topics[0].partitions[0].partition_size;
    }
    let response = reader.receive::<FetchRequest>(13, correlation).responses.remove(0).partitions.remove(0);
    let read = batches(&response);
    assert!(
        read.len() as i64 == BATCHES && read.iter().all(RecordBatch::is_crc_valid),
        "{} batches",
        read.len()
    );
    let late = wire.call(&fetch_from(id, 0, 0, 0), 13).responses.remove(0).partitions.remove(0);
    assert_eq!(late.error_code, 1);
}

/// Each batch keeps its timestamp type (CreateTime or LogAppendTime) when the topic's config changes later.
#[test]
fn timestamp_type_is_stored_per_batch() {
    let mut wire = Wire::open(shared());
    let topic = fresh("typed");
    let id = create(&mut wire, &topic, 1, &[]);
    let old = now() - 1_000_000;
    for kind in ["LogAppendTime", "CreateTime"] {
        assert_eq!(produce(&mut wire, 9, &topic, id, 0, batch_at(&["a", "b"], old)).error_code, 0);
        assert_eq!(alter(&mut wire, TOPIC, &topic, &[("message.timestamp.type", SET, Some(kind))]), 0);
    }
    assert_eq!(produce(&mut wire, 9, &topic, id, 0, batch_at(&["a", "b"], old)).error_code, 0);
    let times: Vec<_> = records(&fetch_all(&mut wire, id, 0)).iter().map(|record| record.timestamp).collect();
    assert_eq!((times[..2].to_vec(), times[4..].to_vec()), (vec![old, old + 1], vec![old, old + 1]));
    assert!(times[2] == times[3] && times[2] > old + 1, "the time of the append: {times:?}");
}

/// New partitions are usable as soon as CreatePartitions returns. Existing ones keep their records, and the count
/// cannot decrease.
#[test]
fn topics_get_more_partitions() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &[]);
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "more", 1, &[]);
    assert_eq!(produce(&mut wire, 9, "more", id, 0, batch(&["old"])).error_code, 0);
    for (version, count) in (0..=3).zip([2, 5, 6, 9]) {
        assert_eq!(add(&mut wire, version, "more", count, None), 0, "v{version}");
        let described = describe(&mut wire, "more");
        assert_eq!((described.topic_id, described.partitions.len()), (id, count as usize));
        assert_eq!(produce(&mut wire, 9, "more", id, count - 1, batch(&["new"])).error_code, 0);
    }
    for (count, code) in [(9, 37), (8, 37), (0, 37), (-1, 37), (i32::MAX, 44)] {
        assert_eq!(add(&mut wire, 3, "more", count, None), code, "{count}");
    }
    for (brokers, code) in
        [(&[][..], 39), (&[&[1][..], &[1]], 39), (&[&[7]], 39), (&[&[1, 1]], 39), (&[&[]], 39), (&[&[1]], 0)]
    {
        assert_eq!(add(&mut wire, 3, "more", 10, Some(brokers)), code, "{brokers:?}");
    }
    assert_eq!(add(&mut wire, 3, "no-such-topic", 2, None), 3);
    find_coordinator(&mut wire, "makes the offsets topic");
    assert_eq!(
        add(&mut wire, 3, "__consumer_offsets", 99, None),
        17,
        "the partition count determines group coordinators"
    );
    let same = CreatePartitionsTopic { name: "more".into(), count: 20, assignments: None };
    let request = CreatePartitionsRequest {
        topics: vec![same.clone(), same],
        timeout_ms: 30_000,
        validate_only: false,
    };
    assert_eq!(wire.call(&request, 3).results.iter().map(|one| one.error_code).collect::<Vec<_>>(), [42]);
    let validated = CreatePartitionsRequest {
        topics: vec![CreatePartitionsTopic { name: "more".into(), count: 20, assignments: None }],
        timeout_ms: 30_000,
        validate_only: true,
    };
    assert_eq!(wire.call(&validated, 3).results[0].error_code, 0);
    broker.kill();

    let broker = Broker::on(data.path(), &[]);
    let mut wire = Wire::open(&broker.bootstrap);
    assert_eq!(describe(&mut wire, "more").partitions.len(), 10);
    for partition in [0, 1, 4, 5, 8] {
        assert_eq!(fetch_all(&mut wire, id, partition).high_watermark, 1, "partition {partition}");
    }
}

fn add(wire: &mut Wire, version: i16, name: &str, count: i32, brokers: Option<&[&[i32]]>) -> i16 {
    let assignments = brokers.map(|brokers| {
        brokers.iter().map(|ids| CreatePartitionsAssignment { broker_ids: ids.to_vec() }).collect()
    });
    let topics = vec![CreatePartitionsTopic { name: name.into(), count, assignments }];
    let request = CreatePartitionsRequest { topics, timeout_ms: 30_000, validate_only: false };
    wire.call(&request, version).results.remove(0).error_code
}
