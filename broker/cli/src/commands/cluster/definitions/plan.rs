//! Turns the difference between a file and a cluster into changes, without I/O.

use std::collections::BTreeMap;

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::printable;
use alluvium_protocol::messages::create_topics::{CreatableTopic, CreatableTopicConfig};
use alluvium_service::operations::{queues::DEAD_LETTERS, sqs::attributes};
use hyper::Method;
use log_store::config::TOPIC_SETTINGS;
use replication::metadata::Configs;
use serde_json::{Value, json};

use super::{
    execute::{Edits, Phase, Step},
    live::Live,
    live_queues::amqp_key,
    model::{Definitions, Entry, Key, Kind},
    settings::{DELIVERY_LIMIT, Family, PROTECTION, REDRIVE, SQS_RETENTION, TIME_TO_LIVE},
};
use crate::{
    connection::{http::encoded, settings::Settings},
    terminal::output::count_of,
};

/// A queue sets these on its topic, and relies on them.
const QUEUE_STORAGE: [&str; 3] = ["max.message.bytes", "segment.bytes", "segment.ms"];

pub(super) struct Change {
    pub(super) kind: Kind,
    pub(super) name: String,
    /// The topic or group that the steps concern.
    pub(super) resource: String,
    /// `create`, `update` or `delete`.
    pub(super) action: &'static str,
    pub(super) details: Vec<String>,
    pub(super) deletes_records: bool,
    /// Whether it changes defaults from which other changes may exempt topics first.
    pub(super) awaits_overrides: bool,
    pub(super) steps: Vec<(Phase, Step)>,
    pub(super) result: Option<&'static str>,
}

impl Change {
    pub(super) fn new(entry: &Entry, action: &'static str) -> Self {
        Self {
            kind: entry.kind,
            name: entry.label(),
            resource: entry.text("name").to_owned(),
            action,
            details: Vec::new(),
            deletes_records: false,
            awaits_overrides: false,
            steps: Vec::new(),
            result: None,
        }
    }

    pub(super) fn preview(&self) -> String {
        let risk = if self.deletes_records { " (CAN DELETE RECORDS)" } else { "" };
        let line =
            format!("{} {} {}{risk}  {}", self.action, self.kind.name(), self.name, self.details.join(", "));
        printable::line(line.trim_end()).into_owned()
    }

    pub(super) fn http(&mut self, phase: Phase, method: Method, path: &str, body: Value) {
        self.steps.push((phase, Step::Http(method, path.to_owned(), body)));
    }

    fn defer_protection(&mut self, edits: &mut Edits) {
        if edits.get(PROTECTION).is_some_and(|it| it.as_deref() == Some("true")) {
            self.steps.push((
                Phase::Protect,
                Step::Alter(Family::Topic, edits.remove_entry(PROTECTION).into_iter().collect()),
            ));
        }
    }

    /// Describes and returns what differs. `in_effect` is `None` where there are no records yet.
    pub(super) fn edits(
        &mut self,
        family: Family,
        before: &Configs,
        after: &Configs,
        in_effect: Option<&Configs>,
    ) -> Edits {
        let mut edits = Edits::new();
        for (name, value) in after.iter().filter(|(name, value)| before.get(*name) != Some(value)) {
            let old = before.get(name).or_else(|| in_effect?.get(name)).map(String::as_str);
            self.deletes_records |= in_effect.is_some() && family.can_delete_records(name, old, value);
            let was = old.filter(|it| !it.is_empty()).map(|it| format!(" (was {it})")).unwrap_or_default();
            self.details.push(format!("{name}={value}{was}"));
            edits.insert(name.clone(), Some(value.clone()));
        }
        for (name, old) in before.iter().filter(|it| !after.contains_key(it.0)) {
            self.details.push(format!("unset {name} (was {old})"));
            edits.insert(name.clone(), None);
        }
        edits
    }
}

pub(super) struct Plan<'a> {
    /// Its sections are complete only with `--delete`.
    pub(super) wanted: &'a Definitions,
    pub(super) live: &'a Live,
    pub(super) changes: Vec<Change>,
    pub(super) warnings: Vec<String>,
    /// Any of these prevents all changes.
    pub(super) failures: Vec<Failure>,
    /// What all entries together set on each topic and group.
    pub(super) given: BTreeMap<(Family, String), Configs>,
}

/// The fields of a kind that hold Kafka's configs.
fn config_fields(kind: Kind) -> &'static [(&'static str, Family)] {
    match kind {
        Kind::Cluster => &[("settings", Family::Cluster)],
        Kind::Topic => &[("settings", Family::Topic)],
        Kind::Group => &[("settings", Family::Group)],
        _ if kind.is_queue() => &[("topic_settings", Family::Topic), ("settings", Family::Group)],
        _ => &[],
    }
}

/// A binding's source and destination.
pub(super) fn ends_of(Entry { fields, .. }: &Entry) -> [Key; 2] {
    let kind = if fields["destination_type"] == "queue" { Kind::AmqpQueue } else { Kind::Exchange };
    [
        amqp_key(Kind::Exchange, &fields["vhost"], &fields["source"]),
        amqp_key(kind, &fields["vhost"], &fields["destination"]),
    ]
}

impl<'a> Plan<'a> {
    pub(super) fn new(wanted: &'a Definitions, live: &'a Live, client: &Settings) -> Self {
        let mut plan = Self {
            wanted,
            live,
            changes: Vec::new(),
            warnings: Vec::new(),
            failures: Vec::new(),
            given: BTreeMap::new(),
        };
        for gap in &live.gaps {
            let is_needed = |kind: &Kind| {
                wanted.complete.contains(kind) || !gap.is_partial && wanted.of(*kind).next().is_some()
            };
            plan.failures.extend(gap.kinds.iter().any(is_needed).then(|| gap.failure.clone()));
        }
        if plan.failures.is_empty() {
            for entry in wanted.entries.values() {
                plan.collect_settings(entry);
            }
            for entry in wanted.entries.values() {
                plan.converge(entry);
            }
            plan.remove_others(client);
            plan.converge_acls();
            plan.check_lockouts(client);
            let has_overrides = plan
                .changes
                .iter()
                .flat_map(|it| &it.steps)
                .any(|it| matches!(it, (Phase::Topics, Step::Alter(..))));
            for change in &mut plan.changes {
                change.awaits_overrides = has_overrides && change.kind == Kind::Cluster;
            }
        }
        plan
    }

    pub(super) fn conflict(&mut self, entry: &Entry, reason: &str) {
        self.failures.push(Failure::local(
            Exit::Failed,
            "CONFLICT",
            entry.label(),
            format!("{}: {reason}", entry.title()),
        ));
    }

    /// The topic or group that an entry has, or will most likely get.
    pub(super) fn resource_of(&self, entry: &Entry) -> String {
        self.live.queue_topics.get(&entry.key()).cloned().unwrap_or_else(|| match entry.text("vhost") {
            "" | "/" => entry.text("name").to_owned(),
            vhost => format!("{vhost}.{}", entry.text("name")),
        })
    }

    fn collect_settings(&mut self, entry: &Entry) {
        for &(field, family) in config_fields(entry.kind) {
            let key = (family, self.resource_of(entry));
            for (name, value) in entry.configs(field) {
                let other = self.given.entry(key.clone()).or_default().insert(name.clone(), value.clone());
                if other.is_some_and(|it| it != value) {
                    self.conflict(entry, &format!("another entry gives its '{name}' a different value"));
                }
            }
        }
    }

    pub(super) fn converge(&mut self, entry: &Entry) {
        let current = self.live.definitions.entries.get(&entry.key());
        let mut change = Change::new(entry, if current.is_some() { "update" } else { "create" });
        change.resource = self.resource_of(entry);
        for field in ["jobs", "type", "durable", "auto_delete", "internal", "arguments"] {
            if let Some(value) = current.map(|it| &it.fields[field]).filter(|it| **it != entry.fields[field])
            {
                self.conflict(entry, &format!("it exists with {field} = {value}, which cannot be changed"));
            }
        }
        match entry.kind {
            Kind::Topic if !self.live.topics.contains_key(&change.resource) => {
                self.create_topic(entry, &mut change)
            }
            Kind::Cluster | Kind::Topic | Kind::Group => {
                change.action = "update";
                self.configure(entry, current, &mut change);
            }
            Kind::Queue | Kind::AmqpQueue | Kind::SqsQueue => {
                self.declare_queue(entry, current, &mut change);
                self.configure(entry, current, &mut change);
            }
            Kind::Quota => self.converge_quota(entry, current, &mut change),
            Kind::Exchange if current.is_none() => {
                change.details.push(format!("type={}", entry.text("type")));
                change.http(Phase::Declare, Method::POST, "amqp/exchanges", entry.fields.clone());
            }
            Kind::Binding if current.is_none() => self.bind(entry, &mut change),
            Kind::User if current.is_none() => {
                self.warnings.push(format!("{} needs a password: run 'alluvium user create'", entry.title()))
            }
            Kind::Exchange | Kind::Binding | Kind::User | Kind::Acl => {}
        }
        if !change.steps.is_empty() {
            self.changes.push(change);
        }
    }

    fn bind(&mut self, entry: &Entry, change: &mut Change) {
        for (field, key) in ["source", "destination"].into_iter().zip(ends_of(entry)) {
            let is_known =
                [self.wanted, &self.live.definitions].iter().any(|it| it.entries.contains_key(&key));
            if !is_known && !entry.text(field).starts_with("amq.") {
                self.conflict(entry, &format!("its {field} is neither in the file nor in the cluster"));
            }
        }
        change.http(Phase::Connect, Method::POST, "amqp/bindings", entry.fields.clone());
    }

    fn possible_factor(&self, entry: &Entry) -> Option<i32> {
        entry.count("replication_factor").map(|it| it.min(self.live.brokers as i32))
    }

    fn create_topic(&mut self, entry: &Entry, change: &mut Change) {
        let factor = self.possible_factor(entry);
        if factor != entry.count("replication_factor") {
            let brokers = count_of(self.live.brokers, "broker");
            self.warnings.push(format!(
                "{} gets fewer replicas than in the file: the cluster has {brokers}",
                entry.title()
            ));
        } else if factor.is_some_and(|it| it < 3) && self.live.brokers > 1 {
            self.warnings.push(format!("{} tolerates no failure with fewer than 3 replicas", entry.title()));
        }
        change.details.extend(entry.count("partitions").map(|it| format!("partitions={it}")));
        change.details.extend(factor.map(|it| format!("replication_factor={it}")));
        let mut settings = change.edits(Family::Topic, &Configs::new(), &entry.configs("settings"), None);
        change.defer_protection(&mut settings);
        self.warn_of_defaults(entry);
        let topic = CreatableTopic {
            name: entry.text("name").into(),
            num_partitions: entry.count("partitions").unwrap_or(-1),
            replication_factor: factor.unwrap_or(-1) as i16,
            configs: settings
                .into_iter()
                .map(|(name, value)| CreatableTopicConfig { name: name.into(), value: value.map(Into::into) })
                .collect(),
            ..Default::default()
        };
        change.steps.push((Phase::Topics, Step::CreateTopic(topic)));
    }

    /// An export omits the standard defaults, and this cluster's may keep less.
    fn warn_of_defaults(&mut self, topic: &Entry) {
        let defaults = self.given.get(&(Family::Cluster, String::new()));
        for setting in TOPIC_SETTINGS.iter().filter(|it| topic.fields["settings"][it.name].is_null()) {
            let Some((name, _)) = setting.synonyms.first() else { continue };
            let value = self.live.setting(Family::Cluster, "", name);
            if defaults.is_none_or(|it| !it.contains_key(*name))
                && Family::Topic.can_delete_records(setting.name, Some(setting.default), value)
            {
                self.warnings.push(format!(
                    "{} inherits this cluster's {name}={value}, which keeps less than the standard {}",
                    topic.title(),
                    setting.default
                ));
            }
        }
    }

    /// Returns `before` with the entry's values, and with `--delete` without the exported ones that may go.
    pub(super) fn merged(
        &mut self,
        entry: &Entry,
        (field, family): (&str, Family),
        before: &Configs,
    ) -> Configs {
        let own = entry.configs(field);
        let resource = self.resource_of(entry);
        let is_storage = family == Family::Topic && entry.kind.is_queue();
        let given = self.given.get(&(family, resource)).unwrap_or(&own);
        let current = self
            .live
            .definitions
            .entries
            .get(&entry.key())
            .filter(|it| self.wanted.complete.contains(&it.kind));
        let mut after = before.clone();
        for (name, value) in current.map(|it| it.configs(field)).unwrap_or_default() {
            if given.contains_key(&name) || is_storage && QUEUE_STORAGE.contains(&&*name) {
                continue;
            }
            if !family.guards_records(&name) {
                after.remove(&name);
            } else if before.contains_key(&name) {
                self.warnings.push(format!(
                    "{} keeps {name}={value}, which changes only if the file gives a value",
                    entry.title()
                ));
            }
        }
        after.extend(own);
        after
    }

    /// Plans the partitions and configs of something that exists, or that `change` declares.
    fn configure(&mut self, entry: &Entry, current: Option<&Entry>, change: &mut Change) {
        let live = self.live;
        let topic = live.topics.get(&change.resource);
        let is_declared = !change.steps.is_empty();
        let none = Configs::new();
        for &(field, family) in config_fields(entry.kind) {
            let resource = live.resource(family, &change.resource);
            if family == Family::Topic && topic.is_some() && resource.is_none() {
                self.conflict(entry, "the user may not describe its settings");
            }
            let before = resource.map_or(&none, |it| &it.own);
            let mut after = self.merged(entry, (field, family), before);
            if family == Family::Cluster
                && let Some(current) = current
            {
                // The brokers' files have the others.
                after.retain(|name, value| {
                    before.contains_key(name) || current.fields[field][name] != **value
                });
            }
            let has_records = if entry.kind.is_queue() { topic.is_some() } else { !live.topics.is_empty() };
            let in_effect = has_records.then(|| resource.map_or(&none, |it| &it.in_effect));
            let mut edits = change.edits(family, before, &after, in_effect);
            if is_declared {
                // A declaration can reset settings.
                edits.extend(entry.configs(field).into_iter().map(|(name, value)| (name, Some(value))));
            }
            if entry.kind == Kind::Queue
                && topic.is_none()
                && after.get(DEAD_LETTERS).is_some_and(|it| !it.is_empty())
            {
                // A queue that is created without `NAME.dead` stores its limit.
                edits.entry(DELIVERY_LIMIT.to_owned()).or_default();
            }
            change.defer_protection(&mut edits);
            let phase = match family {
                Family::Cluster => Phase::Defaults,
                Family::Topic if !is_declared => Phase::Topics,
                Family::Topic => Phase::QueueTopics,
                _ => Phase::Configure,
            };
            change.steps.extend((!edits.is_empty()).then_some((phase, Step::Alter(family, edits))));
        }
        self.resize(entry, topic.copied(), change);
    }

    fn resize(&mut self, entry: &Entry, topic: Option<(i32, i32)>, change: &mut Change) {
        let (partitions, factor) = topic.unwrap_or((1, 0));
        match entry.count("partitions").filter(|it| *it != partitions) {
            Some(count) if count < partitions => {
                self.conflict(entry, &format!("it has {partitions} partitions, and none can be removed"))
            }
            Some(count) if topic.is_some() => {
                change.details.push(format!("partitions={count} (was {partitions})"));
                change.steps.push((Phase::Topics, Step::AddPartitions(count)));
            }
            Some(count) => {
                change.details.push(format!("partitions={count}"));
                change.steps.extend(
                    (entry.kind != Kind::Queue).then_some((Phase::Connect, Step::AddPartitions(count))),
                );
            }
            None => {}
        }
        if let Some(wanted) = self.possible_factor(entry).filter(|it| *it != factor) {
            let command = format!("alluvium topic set-replication {} -r {wanted}", change.resource);
            self.warnings
                .push(format!("{} keeps its replication factor of {factor}: run '{command}'", entry.title()));
        }
    }

    fn declare_queue(&mut self, entry: &Entry, current: Option<&Entry>, change: &mut Change) {
        // Of several declarations of one queue, the one with the partition count creates the topic.
        let phase = match entry.kind {
            kind if kind == Kind::Queue || entry.count("partitions").is_some() => Phase::Declare,
            Kind::SqsQueue => Phase::AdoptForSqs,
            _ => Phase::AdoptForAmqp,
        };
        let adopts = current.is_none() && self.live.topics.contains_key(&change.resource);
        change.details.extend(adopts.then(|| "uses the existing topic".to_owned()));
        match entry.kind {
            Kind::SqsQueue => self.declare_sqs_queue(entry, current, phase, change),
            _ if current.is_some() => {}
            Kind::Queue if self.live.queues.get(&change.resource).is_some_and(|it| it.owns_topic) => {
                self.conflict(entry, "it exists as an amqp_queue or sqs_queue");
            }
            Kind::AmqpQueue => {
                let arguments = entry.configs("arguments");
                let limits = ["x-message-ttl", "x-max-length", "x-max-length-bytes", "x-delivery-limit"];
                change.deletes_records = adopts && limits.iter().any(|it| arguments.contains_key(*it));
                change.details.extend(arguments.iter().map(|(name, value)| format!("{name}={value}")));
                change.http(
                    phase,
                    Method::POST,
                    "amqp/queues",
                    entry.select(&["vhost", "name", "durable", "auto_delete", "arguments"]),
                );
            }
            _ => {
                let mut body = entry.select(&["jobs", "partitions", "dead_letters"]);
                if entry
                    .configs("settings")
                    .get(DEAD_LETTERS)
                    .is_some_and(|it| *it != format!("{}.dead", change.resource))
                {
                    body["dead_letters"] = false.into();
                }
                change.http(phase, Method::PUT, &format!("queues/{}", encoded(entry.text("name"))), body);
            }
        }
    }

    fn declare_sqs_queue(
        &mut self,
        entry: &Entry,
        current: Option<&Entry>,
        phase: Phase,
        change: &mut Change,
    ) {
        let name = entry.text("name");
        let before =
            current.map_or_else(|| attributes::declared(&Default::default()), |it| it.configs("attributes"));
        let old_tags = current.map(|it| it.configs("tags")).unwrap_or_default();
        let tags = self.merged(entry, ("tags", Family::Tags), &old_tags);
        let mut after =
            match attributes::parse(name, &self.merged(entry, ("attributes", Family::Sqs), &before), &tags) {
                Ok(parsed) => attributes::declared(&parsed),
                Err(reason) => return self.conflict(entry, &reason),
            };
        let edits = change.edits(Family::Sqs, &before, &after, self.live.topics.get(name).map(|_| &before));
        // The attribute replaces an operator's setting, which may have been longer.
        change.deletes_records |= edits.contains_key(SQS_RETENTION)
            && !self.live.setting(Family::Group, name, TIME_TO_LIVE).is_empty();
        let has_new_tags = !change.edits(Family::Tags, &old_tags, &tags, None).is_empty();
        let path = format!("sqs/queues/{}", encoded(name));
        let body = json!({"attributes": after, "tags": tags});
        // The dead-letter queue may not exist yet.
        let has_redrive = after.remove(REDRIVE).is_some();
        if current.is_none() {
            change.http(phase, Method::PUT, &path, json!({"attributes": after, "tags": tags}));
        }
        if current.map_or(has_redrive, |_| has_new_tags || !edits.is_empty()) {
            change.http(Phase::Connect, Method::PUT, &path, body);
        }
    }
}
