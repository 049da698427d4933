//! `alluvium topic config set` and `unset`: previews what a change of settings deletes, applies it, and reports the
//! values before and after.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::messages::{
    describe_configs::DescribeConfigsResult, incremental_alter_configs::AlterConfigsResourceResponse,
};
use serde_json::json;

use super::{DYNAMIC_TOPIC_CONFIG, Setting, TopicSettings, fetch_settings, warn_if_discarded};
use crate::commands::{
    hazards,
    preview::{self, Change},
    topic::{
        freed::{self, SpaceWatch},
        purge,
        undo::Undo,
    },
};

const COLUMNS: [Column; 6] = [
    Column::left("TOPIC", "topic"),
    Column::left("NAME", "name"),
    Column::left("CURRENT", "now").in_csv("now"),
    Column::left("NEW", "then").in_csv("then"),
    Column::left("RESULT", "result"),
    freed::COLUMN,
];

/// The changes that a command makes to each of its topics.
pub(super) struct Alteration<'a> {
    pub(super) context: &'a Context,
    /// New values by name. `None` removes the topic-level override.
    pub(super) changes: &'a [(&'a str, Option<&'a str>)],
    pub(super) consent: &'a Consent,
    /// `--purge`: also erase the deleted records from the bucket, from which they could otherwise be undeleted.
    pub(super) purges: bool,
}

/// What the brokers have done with an `Alteration`.
struct Outcome {
    is_dry_run: bool,
    responses: Vec<AlterConfigsResourceResponse>,
    freed_bytes: BTreeMap<TopicPartition, i64>,
    /// The topics' new settings. They are fetched only after an override was removed, to show the value that replaces it.
    settings_after: Vec<DescribeConfigsResult>,
}

impl Alteration<'_> {
    /// Applies the changes to the topics that match `pattern`.
    pub(super) async fn run(&self, command: &'static str, pattern: &String) -> Result<Exit, CommandError> {
        let client = Client::connect(&self.context.settings).await?;
        let mut report = Report::new(command, &COLUMNS);
        let topics = self.select_topics(&client, pattern, &mut report).await?;

        let undo = Undo::before_deletion(self.context, self.purges).await?;
        let is_dry_run = !self.accept_losses(&topics, &undo).await?;
        let outcome = self.apply(&client, &topics, &undo, is_dry_run, &mut report).await?;

        for topic in &topics {
            self.report_topic(topic, &outcome, &mut report);
        }
        report.print(&self.context.terminal)
    }

    /// The matching topics with their current settings. A topic that lacks one of the settings is reported and left
    /// out: the name is probably a typo, and a broker may accept it silently.
    async fn select_topics(
        &self,
        client: &Client,
        pattern: &String,
        report: &mut Report,
    ) -> Result<Vec<TopicSettings>, Failure> {
        let keys: Vec<&str> = self.changes.iter().map(|(key, _)| *key).collect();

        let mut selected = Vec::new();
        for topic in fetch_settings(client, std::slice::from_ref(pattern), &keys, report).await? {
            match keys.iter().find(|key| topic.find(key).is_none()) {
                Some(key) => report.fail(topic.unknown_setting(key)),
                None => selected.push(topic),
            }
        }
        Ok(selected)
    }

    /// Shows what the changes delete from `topics`. Returns whether to go ahead.
    async fn accept_losses(&self, topics: &[TopicSettings], undo: &Undo) -> Result<bool, Failure> {
        let mut planned = Vec::new();
        // Guesses from the values alone, which are shown if the broker cannot preview the real loss.
        let mut suspected = Vec::new();
        for topic in topics {
            let settings = preview::edits_of(self.changes);
            planned.push(Change::TopicSettings { topic: topic.name.to_string(), settings });

            for (key, value) in self.changes {
                let Some(setting) = topic.find(key) else { continue };
                let Some(after) = value.or_else(|| inherited(setting)) else { continue };
                if hazards::can_delete_records(key, setting.value.as_deref(), after) {
                    suspected.push(preview::uncounted(&format!("topic '{}'", topic.name), key));
                }
            }
        }

        let preview = preview::of(self.context, &planned).await;
        let mut lines = preview.lines.unwrap_or(suspected);
        if self.purges && undo.has_bucket() && !topics.is_empty() {
            lines.push("--purge also erases the records of earlier deletions from the bucket.".to_owned());
        }

        let undo_notice = undo.prospect(&preview.undo, self.purges);
        self.consent.accepts_loss(&lines, &format!("Change the settings? {undo_notice}")).await
    }

    /// Sends the changes, measures the space that they free, and purges the deleted records or says how to undelete them.
    async fn apply(
        &self,
        client: &Client,
        topics: &[TopicSettings],
        undo: &Undo,
        is_dry_run: bool,
        report: &mut Report,
    ) -> Result<Outcome, Failure> {
        let mut names = Vec::new();
        let mut shrinking = Vec::new();
        for topic in topics {
            names.push(Arc::clone(&topic.name));
            if !is_dry_run && self.lowers_retention_of(topic) {
                shrinking.push(Arc::clone(&topic.name));
            }
        }

        let watch = SpaceWatch::begin(client, &shrinking).await;
        let mut responses = Vec::new();
        if !names.is_empty() {
            responses = client.change_settings(&names, self.changes, is_dry_run).await?;
        }
        let is_changed = |topic: &str| {
            responses.iter().any(|response| *response.resource_name == *topic && response.error_code == 0)
        };
        let freed_bytes = watch.finish(&|partition| is_changed(&partition.topic)).await;

        if !self.purges {
            let shrunk = shrinking.iter().filter(|topic| is_changed(topic));
            undo.report_lowered_retention(shrunk.map(ToString::to_string).collect()).await;
        } else if !is_dry_run {
            let changed: Vec<_> = names.iter().filter(|topic| is_changed(topic)).cloned().collect();
            if let Err(failure) = purge::erase_removed(client, undo, &changed).await {
                report.fail(failure);
            }
        }

        let mut settings_after = Vec::new();
        if !is_dry_run && self.removes_overrides() {
            settings_after = client.settings_of(&names).await?;
        }
        Ok(Outcome { is_dry_run, responses, freed_bytes, settings_after })
    }

    /// Adds a row for each changed setting of the topic, or the reason why it was not changed.
    fn report_topic(&self, topic: &TopicSettings, outcome: &Outcome, report: &mut Report) {
        let name = &*topic.name;
        if let Some(response) = outcome.responses.iter().find(|response| *response.resource_name == *name) {
            let message = response.error_message.as_deref();
            if response.error_code != 0 {
                let what = format!("settings of topic '{name}' were not changed");
                report.fail(kafka_failure(response.error_code, name, &what, message));
                return;
            }
            if let Some(notice) = message {
                self.context.terminal.warn(&format!("topic '{name}': {notice}"));
            }
        }

        let verb = if self.removes_overrides() { "unset" } else { "set" };
        let result = if outcome.is_dry_run { format!("would be {verb}") } else { verb.to_owned() };
        let mut freed_bytes = outcome.bytes_freed_in(name);

        for &(key, value) in self.changes {
            let Some(setting) = topic.find(key) else { continue };
            if value.is_some() {
                warn_if_discarded(self.context, name, key);
            }

            let mut row = json!({
                "topic": name,
                "name": key,
                "now": setting.value.as_deref(),
                "then": value.or_else(|| outcome.inherited_after(name, key)).or_else(|| inherited(setting)),
                "result": result,
            });
            // The topic's freed space is shown once, with the first limit that was lowered.
            if lowers_retention(setting, value)
                && let Some(bytes) = freed_bytes.take()
            {
                row[freed::FIELD] = json!(bytes);
            }
            report.row(row);
        }
    }

    fn removes_overrides(&self) -> bool {
        self.changes.iter().any(|(_, value)| value.is_none())
    }

    fn lowers_retention_of(&self, topic: &TopicSettings) -> bool {
        self.changes
            .iter()
            .any(|&(key, value)| topic.find(key).is_some_and(|setting| lowers_retention(setting, value)))
    }
}

impl Outcome {
    /// `None` if nothing was measured.
    fn bytes_freed_in(&self, topic: &str) -> Option<i64> {
        let partitions = self.freed_bytes.iter().filter(|(partition, _)| *partition.topic == *topic);
        partitions.map(|(_, bytes)| *bytes).reduce(|sum, bytes| sum + bytes)
    }

    fn inherited_after(&self, topic: &str, key: &str) -> Option<&str> {
        let settings = &self.settings_after.iter().find(|result| *result.resource_name == *topic)?.configs;
        settings.iter().find(|setting| *setting.name == *key).and_then(inherited)
    }
}

/// The value that would apply without a topic-level override. Returns `None` if the broker does not report that value.
/// This happens when the broker default uses another unit, such as `log.retention.hours` for `retention.ms`.
fn inherited(setting: &Setting) -> Option<&str> {
    if setting.config_source != DYNAMIC_TOPIC_CONFIG {
        return setting.value.as_deref();
    }
    setting.synonyms.iter().find(|synonym| synonym.source != DYNAMIC_TOPIC_CONFIG)?.value.as_deref()
}

/// Whether `setting` is a retention limit that `new_value` may lower. A negative value means no limit.
fn lowers_retention(setting: &Setting, new_value: Option<&str>) -> bool {
    let limit = |text: &str| text.trim().parse().unwrap_or(u64::MAX);
    let before = setting.value.as_deref().map(limit);
    let after = new_value.or_else(|| inherited(setting)).map(limit);

    is_retention_limit(&setting.name) && after < before
}

fn is_retention_limit(key: &str) -> bool {
    matches!(key, "retention.ms" | "retention.bytes")
}
