//! Plans `cluster apply`, without I/O: compares each entry of the file (`wanted`), such as a topic or a queue, with the
//! cluster (`live`), and lists the changes that make the cluster match.
//!
//! `configure`, `queues`, `access` and `removals` have the methods of `Plan` for settings, queues, ACLs and `--delete`.

use std::collections::BTreeMap;

use alluvium_cli_connection::settings::Settings;
use alluvium_client::failure::{Exit, Failure};
use metadata::Configs;

use super::{
    change::{Action, Change, Phase, Step},
    http_step::HttpStep,
    live::Live,
    model::{BindingEnds, Definitions, Entry},
    sections::Kind,
    settings::Family,
};

/// The fields that are fixed once a queue or an exchange exists.
const IMMUTABLE_FIELDS: [&str; 6] = ["jobs", "type", "durable", "auto_delete", "internal", "arguments"];

pub(super) struct Plan<'a> {
    /// The file's entries. Its `complete` has the sections in which all else is deleted, and is empty without `--delete`.
    pub(super) wanted: &'a Definitions,
    pub(super) live: &'a Live,
    pub(super) changes: Vec<Change>,
    pub(super) warnings: Vec<String>,
    /// Any of these prevents all changes.
    pub(super) failures: Vec<Failure>,
    /// The settings that the whole file gives each topic and group, by name.
    pub(super) given: BTreeMap<(Family, String), Configs>,
}

impl<'a> Plan<'a> {
    /// `client` has the user who runs the command, and who must not be deleted or locked out.
    pub(super) fn new(wanted: &'a Definitions, live: &'a Live, client: &Settings) -> Self {
        let mut plan = Self {
            wanted,
            live,
            changes: Vec::new(),
            warnings: Vec::new(),
            failures: Vec::new(),
            given: BTreeMap::new(),
        };

        plan.check_gaps();
        if !plan.failures.is_empty() {
            return plan;
        }

        for entry in wanted.entries.values() {
            plan.collect_settings(entry);
        }
        for entry in wanted.entries.values() {
            plan.converge(entry);
        }
        plan.remove_others(client);
        plan.converge_acls();

        plan.check_lockouts(client);
        plan.mark_changes_that_await_overrides();
        plan
    }

    /// Records that the cluster cannot be made to match `entry`.
    pub(super) fn conflict(&mut self, entry: &Entry, reason: &str) {
        let message = format!("{}: {reason}", entry.title());
        self.failures.push(Failure::local(Exit::Failed, "CONFLICT", entry.label(), message));
    }

    /// The name of the entry's topic or group. For a new AMQP queue, this is a guess at what the broker will choose.
    pub(super) fn resource_of(&self, entry: &Entry) -> String {
        if let Some(topic) = self.live.queue_topics.get(&entry.key()) {
            return topic.clone();
        }
        match entry.text("vhost") {
            "" | "/" => entry.text("name").to_owned(),
            vhost => format!("{vhost}.{}", entry.text("name")),
        }
    }

    /// Plans the change that makes the cluster match `entry`, if one is needed. `converge_acls` plans the ACLs.
    pub(super) fn converge(&mut self, entry: &Entry) {
        let current = self.live.definitions.entries.get(&entry.key());
        if let Some(current) = current {
            self.check_immutable_fields(entry, current);
        }

        let mut change = Change::new(entry, if current.is_some() { Action::Update } else { Action::Create });
        change.resource = self.resource_of(entry);
        match entry.kind {
            Kind::Topic if !self.live.topics.contains_key(&change.resource) => {
                self.create_topic(entry, &mut change)
            }
            Kind::Cluster | Kind::Topic | Kind::Group => {
                change.action = Action::Update;
                self.configure(entry, current, &mut change);
            }
            Kind::Queue | Kind::AmqpQueue | Kind::SqsQueue => {
                self.declare_queue(entry, current, &mut change);
                self.configure(entry, current, &mut change);
            }
            Kind::Quota => self.converge_quota(entry, current, &mut change),
            Kind::Exchange if current.is_none() => {
                change.details.push(format!("type={}", entry.text("type")));
                change.add_step(Phase::Declare, HttpStep::declare_exchange(entry));
            }
            Kind::Binding if current.is_none() => self.bind(entry, &mut change),
            Kind::User if current.is_none() => {
                self.warnings.push(format!("{} needs a password: run 'alluvium user create'", entry.title()));
            }
            Kind::Exchange | Kind::Binding | Kind::User | Kind::Acl => {}
        }

        if !change.steps.is_empty() {
            self.changes.push(change);
        }
    }

    /// Adds a failure for each part of the cluster that the file concerns, and that could not be read.
    fn check_gaps(&mut self) {
        let wanted = self.wanted;
        for gap in &self.live.gaps {
            // Deleting needs the whole section. The file's own entries need only that it could be read at all.
            let is_needed = |kind: &Kind| {
                let has_entries = wanted.of(*kind).next().is_some();
                wanted.complete.contains(kind) || (has_entries && !gap.is_partial)
            };
            if gap.kinds.iter().any(is_needed) {
                self.failures.push(gap.failure.clone());
            }
        }
    }

    fn check_immutable_fields(&mut self, entry: &Entry, current: &Entry) {
        for field in IMMUTABLE_FIELDS {
            let value = &current.fields[field];
            if *value != entry.fields[field] {
                self.conflict(entry, &format!("it exists with {field} = {value}, which cannot be changed"));
            }
        }
    }

    fn bind(&mut self, entry: &Entry, change: &mut Change) {
        let BindingEnds { source, destination } = entry.binding_ends();
        for (field, key) in [("source", source), ("destination", destination)] {
            let is_known =
                self.wanted.entries.contains_key(&key) || self.live.definitions.entries.contains_key(&key);
            // The exchanges named `amq.*` are built in.
            if !is_known && !entry.text(field).starts_with("amq.") {
                self.conflict(entry, &format!("its {field} is neither in the file nor in the cluster"));
            }
        }
        change.add_step(Phase::Connect, HttpStep::bind(entry));
    }

    /// Marks a change of the cluster's defaults if topics get overrides before it. Validating it without those can fail
    /// for a protected topic that they would exempt.
    fn mark_changes_that_await_overrides(&mut self) {
        let sets_overrides =
            |change: &Change| change.steps_in(Phase::Topics).any(|step| matches!(step, Step::Alter(..)));
        let has_overrides = self.changes.iter().any(sets_overrides);

        for change in &mut self.changes {
            change.awaits_overrides = has_overrides && change.kind == Kind::Cluster;
        }
    }
}
