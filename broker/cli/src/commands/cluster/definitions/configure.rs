//! The part of the plan of `cluster apply` that creates topics, and changes the settings and partitions of topics, groups,
//! queues and the cluster.
//!
//! An `entry` is a table of the file, and `current` is its counterpart in the cluster, which `self.live` describes. A queue
//! is a topic and a share group, so its entry has settings for both.

use alluvium_cli_terminal::output::count_of;
use alluvium_config::group::DEAD_LETTERS;
use alluvium_protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig};
use log_store::config::TOPIC_SETTINGS;
use metadata::Configs;

use super::{
    change::{Change, Phase, Step},
    live::TopicShape,
    model::Entry,
    plan::Plan,
    sections::Kind,
    settings::{DELIVERY_LIMIT, Family},
};

/// A queue sets these on its topic, and relies on them.
const QUEUE_STORAGE: [&str; 3] = ["max.message.bytes", "segment.bytes", "segment.ms"];
/// The fewest replicas of which a majority survives a failure.
const TOLERANT_FACTOR: i32 = 3;
/// In CreateTopics, this count leaves the choice to the broker.
const BROKER_DEFAULT: i32 = -1;

impl Plan<'_> {
    /// Adds the entry's settings to `given`, which has all that the file sets on each topic and group. Two entries may
    /// concern the same one, but must agree.
    pub(super) fn collect_settings(&mut self, entry: &Entry) {
        for &(field, family) in config_fields(entry.kind) {
            let key = (family, self.resource_of(entry));
            for (name, value) in entry.configs(field) {
                let earlier = self.given.entry(key.clone()).or_default().insert(name.clone(), value.clone());
                if earlier.is_some_and(|earlier| earlier != value) {
                    self.conflict(entry, &format!("another entry gives its '{name}' a different value"));
                }
            }
        }
    }

    pub(super) fn create_topic(&mut self, entry: &Entry, change: &mut Change) {
        let partitions = entry.count("partitions");
        let factor = self.possible_factor(entry);
        self.warn_of_factor(entry, factor);
        self.warn_of_defaults(entry);

        change.details.extend(partitions.map(|count| format!("partitions={count}")));
        change.details.extend(factor.map(|factor| format!("replication_factor={factor}")));
        let mut settings = change.edits(Family::Topic, &Configs::new(), &entry.configs("settings"), None);
        change.defer_protection(&mut settings);

        let configs = settings
            .into_iter()
            .map(|(name, value)| CreatableTopicConfig { name: name.into(), value: value.map(Into::into) });
        let topic = CreatableTopic {
            name: entry.text("name").into(),
            num_partitions: partitions.unwrap_or(BROKER_DEFAULT),
            replication_factor: factor.unwrap_or(BROKER_DEFAULT) as i16,
            configs: configs.collect(),
            ..Default::default()
        };
        change.add_step(Phase::Topics, Step::CreateTopic(topic));
    }

    /// Plans the partitions and configs of something that exists, or of a queue that `change` declares.
    pub(super) fn configure(&mut self, entry: &Entry, current: Option<&Entry>, change: &mut Change) {
        let live = self.live;
        let topic = live.topics.get(&change.resource).copied();
        let has_records = if entry.kind.is_queue() { topic.is_some() } else { !live.topics.is_empty() };
        let is_declared = !change.steps.is_empty();
        let no_settings = Configs::new();

        for &(field, family) in config_fields(entry.kind) {
            let resource = live.resource(family, &change.resource);
            if family == Family::Topic && topic.is_some() && resource.is_none() {
                self.conflict(entry, "the user may not describe its settings");
            }

            let before = resource.map_or(&no_settings, |resource| &resource.own);
            let mut after = self.merged(entry, field, family, before);
            if family == Family::Cluster
                && let Some(current) = current
            {
                // A value that the brokers' configuration files already give needs no dynamic setting.
                after.retain(|name, value| {
                    before.contains_key(name) || current.fields[field][name] != **value
                });
            }

            let in_effect = resource.map_or(&no_settings, |resource| &resource.in_effect);
            let mut edits = change.edits(family, before, &after, has_records.then_some(in_effect));
            if is_declared {
                // Declaring a queue can reset its settings, so even the unchanged ones are set again.
                edits.extend(entry.configs(field).into_iter().map(|(name, value)| (name, Some(value))));
            }

            let has_dead_letter_topic = after.get(DEAD_LETTERS).is_some_and(|name| !name.is_empty());
            if entry.kind == Kind::Queue && topic.is_none() && has_dead_letter_topic {
                // A queue that is created without the usual dead-letter topic, `NAME.dead`, gets a delivery limit of its
                // own. Unless the file gives one, this removes it again.
                edits.entry(DELIVERY_LIMIT.to_owned()).or_default();
            }

            change.defer_protection(&mut edits);
            if !edits.is_empty() {
                change.add_step(phase_of_edits(family, is_declared), Step::Alter(family, edits));
            }
        }
        self.resize(entry, topic, change);
    }

    /// Returns the settings to end up with: `before`, overwritten by those in the entry's `field`.
    ///
    /// With `--delete`, a setting that the file lacks is removed, unless it decides which records are kept.
    pub(super) fn merged(&mut self, entry: &Entry, field: &str, family: Family, before: &Configs) -> Configs {
        let own = entry.configs(field);
        let given = self.given.get(&(family, self.resource_of(entry))).unwrap_or(&own);
        let is_queue_storage = family == Family::Topic && entry.kind.is_queue();

        let mut after = before.clone();
        if self.wanted.complete.contains(&entry.kind)
            && let Some(current) = self.live.definitions.entries.get(&entry.key())
        {
            for (name, value) in current.configs(field) {
                if given.contains_key(&name) || (is_queue_storage && QUEUE_STORAGE.contains(&&*name)) {
                    continue;
                }

                if !family.guards_records(&name) {
                    after.remove(&name);
                } else if before.contains_key(&name) {
                    let title = entry.title();
                    self.warnings.push(format!(
                        "{title} keeps {name}={value}, which changes only if the file gives a value"
                    ));
                }
            }
        }
        after.extend(own);
        after
    }

    /// Plans more partitions, and warns if the replication factor differs. `topic` is `None` for a new queue.
    fn resize(&mut self, entry: &Entry, topic: Option<TopicShape>, change: &mut Change) {
        // A new queue starts with one partition. Its entry has no replication factor, so the 0 is never compared.
        let TopicShape { partitions, replication_factor } =
            topic.unwrap_or(TopicShape { partitions: 1, replication_factor: 0 });

        if let Some(count) = entry.count("partitions")
            && count != partitions
        {
            if count < partitions {
                self.conflict(entry, &format!("it has {partitions} partitions, and none can be removed"));
            } else if topic.is_some() {
                change.details.push(format!("partitions={count} (was {partitions})"));
                change.add_step(Phase::Topics, Step::AddPartitions(count));
            } else {
                change.details.push(format!("partitions={count}"));
                // The request that declares a `[[queue]]` has the partition count, but those of AMQP and SQS do not.
                if entry.kind != Kind::Queue {
                    change.add_step(Phase::Connect, Step::AddPartitions(count));
                }
            }
        }

        if let Some(wanted) = self.possible_factor(entry)
            && wanted != replication_factor
        {
            let title = entry.title();
            let command = format!("alluvium topic set-replication {} -r {wanted}", change.resource);
            self.warnings.push(format!(
                "{title} keeps its replication factor of {replication_factor}: run '{command}'"
            ));
        }
    }

    /// The entry's replication factor, limited to the number of brokers.
    fn possible_factor(&self, entry: &Entry) -> Option<i32> {
        entry.count("replication_factor").map(|factor| factor.min(self.live.brokers as i32))
    }

    fn warn_of_factor(&mut self, topic: &Entry, possible_factor: Option<i32>) {
        let title = topic.title();
        if possible_factor != topic.count("replication_factor") {
            let brokers = count_of(self.live.brokers, "broker");
            self.warnings
                .push(format!("{title} gets fewer replicas than in the file: the cluster has {brokers}"));
        } else if possible_factor.is_some_and(|factor| factor < TOLERANT_FACTOR) && self.live.brokers > 1 {
            self.warnings
                .push(format!("{title} tolerates no failure with fewer than {TOLERANT_FACTOR} replicas"));
        }
    }

    /// Warns of each default of this cluster that keeps fewer records than the built-in one. An export omits built-in
    /// defaults, so the topic may have relied on one.
    fn warn_of_defaults(&mut self, topic: &Entry) {
        let given_defaults = self.given.get(&(Family::Cluster, String::new()));
        for setting in TOPIC_SETTINGS.iter() {
            let Some((name, _)) = setting.synonyms.first() else { continue };
            let is_overridden = !topic.fields["settings"][setting.name].is_null();
            if is_overridden || given_defaults.is_some_and(|defaults| defaults.contains_key(*name)) {
                continue;
            }

            let value = self.live.setting(Family::Cluster, "", name);
            if Family::Topic.can_delete_records(setting.name, Some(setting.default), value) {
                self.warnings.push(format!(
                    "{} inherits this cluster's {name}={value}, which keeps less than the standard {}",
                    topic.title(),
                    setting.default
                ));
            }
        }
    }
}

/// The fields of such an entry that hold Kafka's configs, each with what those are set on.
fn config_fields(kind: Kind) -> &'static [(&'static str, Family)] {
    match kind {
        Kind::Cluster => &[("settings", Family::Cluster)],
        Kind::Topic => &[("settings", Family::Topic)],
        Kind::Group => &[("settings", Family::Group)],
        _ if kind.is_queue() => &[("topic_settings", Family::Topic), ("settings", Family::Group)],
        _ => &[],
    }
}

/// `is_declared` says whether the same change declares a queue, which must come first.
fn phase_of_edits(family: Family, is_declared: bool) -> Phase {
    match family {
        Family::Cluster => Phase::Defaults,
        Family::Topic if is_declared => Phase::QueueTopics,
        Family::Topic => Phase::Topics,
        _ => Phase::Configure,
    }
}
