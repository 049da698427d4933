//! What `cluster apply` does to the cluster for one entry of its file, such as a topic or a queue: a `Change`.
//!
//! A change consists of steps, each of which is one request. Each step belongs to a `Phase`, which orders it among the steps
//! of all changes.

use std::collections::BTreeMap;

use alluvium_formats::printable;
use alluvium_protocol::messages::{
    alter_client_quotas::QuotaAlteration, create_topics::CreatableTopic,
    describe_user_scram_credentials::DescribeUserScramCredentialsResult,
};
use metadata::{Configs, access::acl::Acl};

use super::{
    http_step::HttpStep,
    model::Entry,
    sections::Kind,
    settings::{Family, PROTECTION, SQS_RETENTION, TIME_TO_LIVE},
};
use crate::commands::preview;

pub(super) struct Change {
    pub(super) kind: Kind,
    /// Names the entry for the user.
    pub(super) name: String,
    /// The topic or group that the steps concern.
    pub(super) resource: String,
    pub(super) action: Action,
    pub(super) details: Vec<String>,
    pub(super) deletes_records: bool,
    /// Whether it changes the cluster's defaults while other changes set overrides on topics. Its validation may then fail
    /// for a protected topic, although it succeeds once that topic has its override.
    pub(super) awaits_overrides: bool,
    pub(super) steps: Vec<(Phase, Step)>,
    /// `None` until a step has run, or has failed its validation.
    pub(super) status: Option<Status>,
}

impl Change {
    pub(super) fn new(entry: &Entry, action: Action) -> Self {
        Self {
            kind: entry.kind,
            name: entry.label(),
            resource: entry.text("name").to_owned(),
            action,
            details: Vec::new(),
            deletes_records: false,
            awaits_overrides: false,
            steps: Vec::new(),
            status: None,
        }
    }

    /// The change's line in the request for confirmation.
    pub(super) fn preview(&self) -> String {
        let risk = if self.deletes_records { " (CAN DELETE RECORDS)" } else { "" };
        let details = self.details.join(", ");
        let line = format!("{} {} {}{risk}  {details}", self.action.name(), self.kind.name(), self.name);
        printable::line(line.trim_end()).into_owned()
    }

    pub(super) fn add_step(&mut self, phase: Phase, step: impl Into<Step>) {
        self.steps.push((phase, step.into()));
    }

    pub(super) fn steps_in(&self, phase: Phase) -> impl Iterator<Item = &Step> {
        self.steps.iter().filter(move |(step_phase, _)| *step_phase == phase).map(|(_, step)| step)
    }

    pub(super) fn needs_http(&self) -> bool {
        self.steps.iter().any(|(_, step)| matches!(step, Step::Http(_)))
    }

    /// Moves `deletion.protection=true` into a later step of its own, because it can make the broker reject other edits.
    pub(super) fn defer_protection(&mut self, edits: &mut Edits) {
        if edits.get(PROTECTION).is_some_and(|value| value.as_deref() == Some("true")) {
            let protection = edits.remove_entry(PROTECTION).into_iter().collect();
            self.add_step(Phase::Protect, Step::Alter(Family::Topic, protection));
        }
    }

    /// Returns the edits that turn `before` into `after`, and updates `details` and `deletes_records`.
    ///
    /// `in_effect` has the current values, including inherited ones. It is `None` if there are no records to lose yet.
    pub(super) fn edits(
        &mut self,
        family: Family,
        before: &Configs,
        after: &Configs,
        in_effect: Option<&Configs>,
    ) -> Edits {
        let mut edits = Edits::new();
        for (name, value) in after {
            if before.get(name) == Some(value) {
                continue;
            }

            let old = before.get(name).or_else(|| in_effect?.get(name)).map(String::as_str);
            self.deletes_records |= in_effect.is_some() && family.can_delete_records(name, old, value);
            self.details.push(match old {
                None | Some("") => format!("{name}={value}"),
                Some(old) => format!("{name}={value} (was {old})"),
            });
            edits.insert(name.clone(), Some(value.clone()));
        }

        for (name, old) in before {
            if !after.contains_key(name) {
                self.details.push(format!("unset {name} (was {old})"));
                edits.insert(name.clone(), None);
            }
        }
        edits
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    Update,
    Delete,
}

impl Action {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update => "update",
            Self::Delete => "delete",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    PartlyApplied,
    Applied,
    Failed,
}

impl Status {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::PartlyApplied => "partly applied",
            Self::Applied => "applied",
            Self::Failed => "failed",
        }
    }
}

/// New values by setting. `None` removes a setting.
pub(super) type Edits = BTreeMap<String, Option<String>>;

/// The steps of all changes run phase by phase, in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Creates topics, and changes the settings and partitions of existing ones.
    Topics,
    /// Declares exchanges, and the queues that decide their topic's partition count.
    Declare,
    /// Declares the other SQS queues, whose topics may have been created by now.
    AdoptForSqs,
    /// The same for AMQP queues.
    AdoptForAmqp,
    /// Sets the topic settings of the declared queues, before other queues use these topics for dead letters.
    QueueTopics,
    /// What needs the queues to exist: bindings, SQS attributes such as the redrive policy, and more partitions.
    Connect,
    /// Changes the settings of groups and queues.
    Configure,
    /// Changes the cluster's defaults, after the overrides that exempt topics from them.
    Defaults,
    /// Sets `deletion.protection`, after the defaults, which a protected topic may not let change.
    Protect,
    Unbind,
    DeleteQueues,
    /// Deletes topics, exchanges and users.
    DeleteRest,
    /// Quotas and ACLs come last, because they also apply to this client.
    Quotas,
    Grant,
    Revoke,
}

impl Phase {
    pub(super) fn has_acls(self) -> bool {
        matches!(self, Self::Grant | Self::Revoke)
    }
}

/// One request to the cluster.
pub(super) enum Step {
    CreateTopic(CreatableTopic),
    /// The new total.
    AddPartitions(i32),
    Alter(Family, Edits),
    DeleteTopic,
    Http(HttpStep),
    Quota(QuotaAlteration),
    DeleteUser(DescribeUserScramCredentialsResult),
    /// The phase decides whether it is created or deleted.
    Acl(Acl),
}

impl From<HttpStep> for Step {
    fn from(step: HttpStep) -> Self {
        Self::Http(step)
    }
}

/// The steps that can lose records.
pub(super) fn risky_steps(changes: &[Change]) -> Vec<preview::Change> {
    let mut risky = Vec::new();
    for change in changes.iter().filter(|change| change.action != Action::Create) {
        risky.extend(change.steps.iter().filter_map(|(_, step)| risk_of(step, change.resource.clone())));
    }
    risky
}

/// The step as a change that the broker can preview, if it can lose records of the topic or group `name`.
fn risk_of(step: &Step, name: String) -> Option<preview::Change> {
    let risk = match step {
        Step::DeleteTopic => preview::Change::DeleteTopic { topic: name },
        Step::Http(HttpStep::DeleteQueue { .. }) => preview::Change::DeleteQueue { queue: name },
        Step::Http(HttpStep::DeclareSqsQueue { attributes, .. }) => {
            preview::Change::GroupSettings { group: name, settings: time_to_live_of(attributes)? }
        }
        Step::Alter(Family::Topic, edits) => {
            preview::Change::TopicSettings { topic: name, settings: edits.clone() }
        }
        Step::Alter(Family::Group, edits) => {
            preview::Change::GroupSettings { group: name, settings: edits.clone() }
        }
        Step::Alter(Family::Cluster, edits) => {
            preview::Change::BrokerSettings { node: None, settings: edits.clone() }
        }
        _ => return None,
    };
    Some(risk)
}

/// Converts an SQS queue's `MessageRetentionPeriod` to the group setting that implements it.
fn time_to_live_of(attributes: &Configs) -> Option<Edits> {
    let seconds: u64 = attributes.get(SQS_RETENTION)?.parse().ok()?;
    Some(Edits::from([(TIME_TO_LIVE.to_owned(), Some(seconds.saturating_mul(1000).to_string()))]))
}
