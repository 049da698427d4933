//! DescribeConfigs returns Kafka's canonical values, sources and synonyms.

use std::collections::BTreeMap;

use alluvium::protocol::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};

use super::requests::{create, fresh, shared};
use crate::support::{broker::Broker, cluster::Cluster, toolchain, wait::eventually, wire::Wire};

const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const GROUP: i8 = 32;

/// One DescribeConfigs entry: (value, source, type, synonyms). Each synonym is (name, value, source).
type Described = (Option<String>, i8, i8, Vec<(String, Option<String>, i8)>);

fn describe(bootstrap: &str, resource_type: i8, name: &str) -> BTreeMap<String, Described> {
    let resource = DescribeConfigsResource {
        resource_type,
        resource_name: name.into(),
        ..DescribeConfigsResource::default()
    };
    let request = DescribeConfigsRequest {
        resources: vec![resource],
        include_synonyms: true,
        ..DescribeConfigsRequest::default()
    };
    let result = Wire::open(bootstrap).call(&request, 4).results.remove(0);
    assert_eq!(result.error_code, 0, "{result:?}");
    let text = |text: alluvium::protocol::Str| text.to_string();
    let entry = |entry: alluvium::protocol::messages::describe_configs::DescribeConfigsResourceResult| {
        let synonyms = entry.synonyms.into_iter();
        let synonyms =
            synonyms.map(|synonym| (text(synonym.name), synonym.value.map(text), synonym.source)).collect();
        (text(entry.name), (entry.value.map(text), entry.config_source, entry.config_type, synonyms))
    };
    result.configs.into_iter().map(entry).collect()
}

/// The `kafka-configs` tool requests the configs of every group and every client metrics subscription. DescribeConfigs
/// must therefore succeed for both resource types, whatever the name.
#[test]
fn any_group_has_default_settings() {
    assert!(describe(shared(), 16, "some-subscription").is_empty());
    let group = describe(shared(), 32, "some-group");
    assert_eq!(group["share.delivery.count.limit"].0.as_deref(), Some("5"));
    assert!(group.values().all(|(_, source, ..)| *source == 5));
}

/// Values are returned in canonical form. Otherwise, tools that compare desired and actual configs would alter the
/// topic on every run.
#[test]
fn settings_of_a_topic_come_back_in_their_normal_form() {
    let mut wire = Wire::open(shared());
    let topic = fresh("normal");
    let set = [
        ("cleanup.policy", "delete, delete"),
        ("preallocate", "False"),
        ("retention.ms", " +0099"),
        ("min.cleanable.dirty.ratio", ".25"),
    ];
    create(&mut wire, &topic, 1, &set);
    let described = describe(shared(), TOPIC, &topic);
    for (name, value) in [
        ("cleanup.policy", "delete"),
        ("preallocate", "false"),
        ("retention.ms", "99"),
        ("min.cleanable.dirty.ratio", "0.25"),
    ] {
        let (shown, source, _, synonyms) = &described[name];
        assert_eq!((shown.as_deref(), *source), (Some(value), 1), "{name}");
        assert_eq!(synonyms[0].1.as_deref(), Some(value), "{name}");
    }
}

#[test]
fn derived_defaults_are_reported_as_they_are_in_effect() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &["--set=offsets.topic.num.partitions=2"]);
    let find = make!(find_coordinator::FindCoordinatorRequest { key: "group".into() });
    eventually("the offsets topic exists", || Wire::open(&broker.bootstrap).call(&find, 3).error_code == 0);
    broker.kill();
    let broker = Broker::on(data.path(), &[]);
    let described = describe(&broker.bootstrap, BROKER, "1");
    for (name, value) in [
        ("default.replication.factor", "1"),
        ("offsets.topic.replication.factor", "1"),
        ("offsets.topic.num.partitions", "2"),
        ("peer.ssl.required", "false"),
        ("http.listen", broker.http.trim_start_matches("http://")),
    ] {
        assert_eq!((described[name].0.as_deref(), described[name].1), (Some(value), 5), "{name}");
    }
    assert_ne!(described["node.threads"].0.as_deref(), Some("0"));
}

/// Some tools pass this value to CreateTopics.
#[test]
#[ignore = ".ci/run cluster"]
fn three_nodes_report_a_default_replication_factor_of_three() {
    let cluster = Cluster::start(&mut Vec::new);
    eventually("the factor is 3", || {
        describe(&cluster.bootstrap[0], BROKER, "1")["default.replication.factor"].0.as_deref() == Some("3")
    });
}

/// Configs that intentionally differ from Kafka, with the reason.
const INTENDED_DIFFERENCES: &[(&str, &str)] = &[
    ("advertised.listeners", "other addresses"),
    ("broker.id", "it is another name of node.id here, without a default of -1"),
    ("listeners", "other addresses"),
    ("log.cleaner.dedupe.buffer.size", "less memory"),
    ("listener.security.protocol.map", "there is no controller's listener"),
    ("log.dir", "another directory"),
    ("log.dirs", "another directory"),
    ("max.connections", "the file descriptor limit bounds it"),
    ("min.insync.replicas", "Kafka has a dynamic one beside"),
    ("queued.max.request.bytes", "there is always a bound"),
    ("sasl.enabled.mechanisms", "there is no Kerberos"),
    ("ssl.keystore.type", "only PEM is read"),
    ("ssl.truststore.type", "only PEM is read"),
];

/// Compares value, source, type and synonyms of every broker, topic and group config that both Kafka and Alluvium have.
#[test]
#[ignore = ".ci/run interop"]
fn a_real_kafka_describes_its_settings_the_same() {
    let kafka = toolchain::kafka();
    // The same settings as in `tests/peers/kafka-start`.
    let set = [
        "node.id=1",
        "num.partitions=1",
        "default.replication.factor=1",
        "offsets.topic.replication.factor=1",
        "group.initial.rebalance.delay.ms=0",
        "log.segment.delete.delay.ms=100",
    ];
    let arguments: Vec<&str> = set.iter().flat_map(|pair| ["--set", *pair]).collect();
    let broker = Broker::ephemeral_with(&arguments);
    let topic = fresh(&format!("described{}", std::process::id()));
    let mut compared = 0;
    let mut differences = Vec::new();
    for (kind, name) in [(BROKER, "1"), (TOPIC, topic.as_str()), (GROUP, topic.as_str())] {
        if kind == TOPIC {
            for bootstrap in [&kafka.bootstrap, &broker.bootstrap] {
                create(&mut Wire::open(bootstrap), &topic, 1, &[("segment.ms", "5000")]);
                // Kafka responds to CreateTopics before the topic reaches the broker's metadata.
                eventually("the topic is known", || {
                    super::requests::describe(&mut Wire::open(bootstrap), &topic).error_code == 0
                });
            }
        }
        let (theirs, ours) =
            (describe(&kafka.bootstrap, kind, name), describe(&broker.bootstrap, kind, name));
        for (name, theirs) in theirs {
            let Some(ours) = ours.get(&name) else { continue };
            compared += 1;
            if *ours != theirs && !INTENDED_DIFFERENCES.iter().any(|(other, _)| *other == name) {
                differences.push(format!("{name}\n    Kafka: {theirs:?}\n    ours:  {ours:?}"));
            }
        }
    }
    assert!(differences.is_empty(), "{} of {compared}:\n{}", differences.len(), differences.join("\n"));
    assert!(compared > 80, "{compared} settings");
}
