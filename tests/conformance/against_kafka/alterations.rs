//! Differential cases for altering existing topics and brokers.

use alluvium::protocol::{
    Str,
    messages::{
        alter_configs::{self, AlterConfigsRequest},
        create_partitions::{CreatePartitionsAssignment, CreatePartitionsRequest, CreatePartitionsTopic},
        describe_configs::{DescribeConfigsRequest, DescribeConfigsResource},
        incremental_alter_configs::{AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest},
    },
};

use super::Prober;

/// Kafka's codes for config resource types and operations.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

impl Prober {
    /// The value and source of a config. Kafka may return the old value just after a change, so this polls until the
    /// response is stable.
    fn value(&mut self, kind: i8, name: &str, key: &str) -> Vec<(Option<Str>, i8)> {
        let request = DescribeConfigsRequest {
            resources: vec![DescribeConfigsResource {
                resource_type: kind,
                resource_name: name.into(),
                configuration_keys: Some(vec![key.into()]),
            }],
            ..DescribeConfigsRequest::default()
        };
        let mut query = || {
            let configs = self.wire.call(&request, 4).results.remove(0).configs;
            configs.into_iter().map(|config| (config.value, config.config_source)).collect::<Vec<_>>()
        };
        let mut last = query();
        let mut same = 0;
        while same < 5 {
            std::thread::sleep(std::time::Duration::from_millis(30));
            let next = query();
            same = if next == last { same + 1 } else { 0 };
            last = next;
        }
        last
    }

    fn change(&mut self, kind: i8, name: &str, changes: &[(&str, i8, Option<&str>)]) -> (i16, bool) {
        let configs = changes.iter().map(|(name, operation, value)| AlterableConfig {
            name: (*name).into(),
            config_operation: *operation,
            value: value.map(Str::from),
        });
        let resource = AlterConfigsResource {
            resource_type: kind,
            resource_name: name.into(),
            configs: configs.collect(),
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false };
        let response = self.wire.call(&request, 1).responses.remove(0);
        assert_eq!((response.resource_type, &*response.resource_name), (kind, name));
        (response.error_code, response.error_code != 0 && response.error_message.is_some())
    }

    pub(super) fn alterations(&mut self) {
        let (name, _) = self.made("altered", 1, &[("retention.ms", "5000")]);
        for (what, key, changes) in [
            ("set", "segment.ms", vec![("segment.ms", SET, Some("7777"))]),
            ("set again", "segment.ms", vec![("segment.ms", SET, Some("7777"))]),
            ("set with spaces", "segment.ms", vec![("segment.ms", SET, Some(" 7778 "))]),
            ("delete", "segment.ms", vec![("segment.ms", DELETE, None)]),
            ("delete what is not set", "segment.ms", vec![("segment.ms", DELETE, Some("x"))]),
            ("delete what does not exist", "segment.ms", vec![("no.such", DELETE, None)]),
            ("append", "cleanup.policy", vec![("cleanup.policy", APPEND, Some("compact"))]),
            ("append what is there", "cleanup.policy", vec![("cleanup.policy", APPEND, Some("compact"))]),
            ("subtract", "cleanup.policy", vec![("cleanup.policy", SUBTRACT, Some("delete"))]),
            (
                "subtract what is not there",
                "cleanup.policy",
                vec![("cleanup.policy", SUBTRACT, Some("delete"))],
            ),
            ("subtract the last", "cleanup.policy", vec![("cleanup.policy", SUBTRACT, Some("compact"))]),
            ("append two", "cleanup.policy", vec![("cleanup.policy", APPEND, Some("delete,compact"))]),
            ("append to a number", "retention.ms", vec![("retention.ms", APPEND, Some("1"))]),
            ("subtract from a number", "retention.ms", vec![("retention.ms", SUBTRACT, Some("5000"))]),
            ("append nonsense", "cleanup.policy", vec![("cleanup.policy", APPEND, Some("shred"))]),
            ("set a bad value", "retention.ms", vec![("retention.ms", SET, Some("soon"))]),
            ("set what does not exist", "retention.ms", vec![("no.such", SET, Some("1"))]),
            ("append to what does not exist", "retention.ms", vec![("no.such", APPEND, Some("1"))]),
            ("set to null", "retention.ms", vec![("retention.ms", SET, None)]),
            ("append null", "cleanup.policy", vec![("cleanup.policy", APPEND, None)]),
            ("a key twice", "segment.ms", vec![("segment.ms", SET, Some("1")), ("segment.ms", DELETE, None)]),
            (
                "good and bad",
                "segment.ms",
                vec![("segment.ms", SET, Some("9")), ("retention.ms", SET, Some("x"))],
            ),
            ("nothing", "segment.ms", vec![]),
        ] {
            let response = self.change(TOPIC, &name, &changes);
            let value = self.value(TOPIC, &name, key);
            self.responses.note(format!("IncrementalAlterConfigs: {what}"), (response, value));
        }
        let one = [("retention.ms", SET, Some("6000"))];
        for (what, kind, name) in [
            ("an unknown topic", TOPIC, "no-such"),
            ("an illegal topic", TOPIC, "a b"),
            ("no topic", TOPIC, ""),
            ("another broker", BROKER, "2"),
            ("a broker without number", BROKER, "two"),
            ("an unknown type", 77, "x"),
            ("type 0", 0, "x"),
        ] {
            let response = self.change(kind, name, &one);
            self.responses.note(format!("IncrementalAlterConfigs of {what}"), response);
        }
        self.alterations_of_brokers(&name);
        self.replacements(&name);
    }

    /// Alters topic defaults per broker and cluster-wide. Restores them afterwards, because other tests may share this
    /// Kafka.
    fn alterations_of_brokers(&mut self, topic: &str) {
        for (what, broker, changes) in [
            ("of all brokers, set", "", vec![("log.segment.bytes", SET, Some("2000000"))]),
            ("of a broker, set", "1", vec![("log.segment.bytes", SET, Some("3000000"))]),
            ("of a broker, a bad value", "1", vec![("log.segment.bytes", SET, Some("many"))]),
            ("of a broker, fixed", "1", vec![("num.partitions", SET, Some("3"))]),
            (
                "of a broker, fixed and bad",
                "1",
                vec![("log.segment.bytes", SET, Some("1")), ("node.id", SET, Some("3"))],
            ),
            ("of all brokers, fixed", "", vec![("node.id", SET, Some("3"))]),
            ("of a broker, hours", "1", vec![("log.retention.hours", SET, Some("3"))]),
            ("of a broker, delete", "1", vec![("log.segment.bytes", DELETE, None)]),
            ("of all brokers, delete", "", vec![("log.segment.bytes", DELETE, None)]),
        ] {
            let response = self.change(BROKER, broker, &changes);
            let seen = self.value(TOPIC, topic, "segment.bytes");
            let own = self.value(BROKER, "1", "log.segment.bytes");
            let default = self.value(BROKER, "", "log.segment.bytes");
            self.responses.note(format!("IncrementalAlterConfigs {what}"), (response, seen, own, default));
        }
    }

    /// Cases for legacy AlterConfigs, which replaces all configs, and for CreatePartitions.
    fn replacements(&mut self, name: &str) {
        for (what, kind, resource, configs) in [
            ("one", TOPIC, name, vec![("segment.ms", Some("8888"))]),
            ("another", TOPIC, name, vec![("retention.ms", Some("9999"))]),
            ("a bad value", TOPIC, name, vec![("retention.ms", Some("soon"))]),
            ("null", TOPIC, name, vec![("retention.ms", None)]),
            ("a key twice", TOPIC, name, vec![("retention.ms", Some("1")), ("retention.ms", Some("2"))]),
            ("nothing", TOPIC, name, vec![]),
            ("an unknown topic", TOPIC, "no-such", vec![("retention.ms", Some("1"))]),
            ("another broker", BROKER, "2", vec![("log.segment.bytes", Some("2000000"))]),
            ("an unknown type", 9, "x", vec![]),
        ] {
            let configs = configs.iter().map(|(name, value)| alter_configs::AlterableConfig {
                name: (*name).into(),
                value: value.map(Str::from),
            });
            let resource = alter_configs::AlterConfigsResource {
                resource_type: kind,
                resource_name: resource.into(),
                configs: configs.collect(),
            };
            let request = AlterConfigsRequest { resources: vec![resource], validate_only: false };
            let response = self.wire.call(&request, 2).responses.remove(0);
            let values = (self.value(TOPIC, name, "segment.ms"), self.value(TOPIC, name, "retention.ms"));
            let explained = response.error_code != 0 && response.error_message.is_some();
            let response = (response.error_code, explained, values);
            self.responses.note(format!("AlterConfigs: {what}"), response);
        }
        let (more, _) = self.made("more", 2, &[]);
        let assigned = |brokers: &[&[i32]]| -> Option<Vec<CreatePartitionsAssignment>> {
            let each = brokers.iter().map(|ids| CreatePartitionsAssignment { broker_ids: ids.to_vec() });
            Some(each.collect())
        };
        for (what, topic, count, assignments) in [
            ("as many", more.as_str(), 2, None),
            ("fewer", &more, 1, None),
            ("none", &more, 0, None),
            ("-1", &more, -1, None),
            ("of an unknown topic", "no-such", 3, None),
            ("of an illegal topic", "a b", 3, None),
            ("assigned too few", &more, 4, assigned(&[&[1]])),
            ("assigned too many", &more, 3, assigned(&[&[1], &[1]])),
            ("assigned elsewhere", &more, 3, assigned(&[&[9]])),
            ("assigned twice", &more, 3, assigned(&[&[1, 1]])),
            ("assigned to nobody", &more, 3, assigned(&[&[]])),
            ("assigned", &more, 3, assigned(&[&[1]])),
            ("more", &more, 5, None),
        ] {
            let topics = vec![CreatePartitionsTopic { name: topic.into(), count, assignments }];
            let request = CreatePartitionsRequest { topics, timeout_ms: 30_000, validate_only: false };
            let response = self.wire.call(&request, 3).results.remove(0);
            // Kafka returns no error message for an unknown topic.
            let explained = response.error_code == 3 || response.error_message.is_some();
            self.responses
                .note(format!("CreatePartitions: {what}"), (response.error_code, explained, response.name));
        }
        let twice = CreatePartitionsTopic { name: more.as_str().into(), count: 7, assignments: None };
        let topics = vec![twice.clone(), twice];
        let request = CreatePartitionsRequest { topics, timeout_ms: 30_000, validate_only: false };
        let codes: Vec<_> =
            self.wire.call(&request, 3).results.iter().map(|topic| topic.error_code).collect();
        self.responses.note("CreatePartitions: a topic twice", codes);
    }
}
