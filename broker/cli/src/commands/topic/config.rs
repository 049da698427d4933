//! `alluvium topic config`: shows and changes topic configs.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_client::{
    Client,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::messages::describe_configs::{DescribeConfigsResourceResult, DescribeConfigsResult};
use alluvium_service::operations::configs::Source;
use clap::{Args, Subcommand};
use log_store::config::{SettingError, TopicSetting, WRITE_CACHING, closest, extra_settings};
use replication::metadata::features;
use serde_json::json;

use super::{
    DescribeArgs,
    freed::{self, SpaceWatch},
    named::resolve_topics,
    purge,
    undo::Undo,
};
use crate::{
    Context,
    commands::{
        hazards,
        preview::{self, Change},
    },
    terminal::{
        confirmation::Consent,
        error::CommandError,
        output::{Column, Report},
    },
};

#[derive(Subcommand)]
pub(crate) enum ConfigCommand {
    /// Show topic settings
    Get(GetArgs),
    /// Set topic-level overrides
    Set(SetArgs),
    /// Remove topic-level overrides, reverting to the broker defaults
    Unset(UnsetArgs),
}

#[derive(Args)]
pub(crate) struct GetArgs {
    /// A topic, or a pattern such as 'orders.*'
    #[arg(value_name = "TOPIC")]
    topic: String,
    /// Settings [default: all]
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
}

#[derive(Args)]
pub(crate) struct SetArgs {
    /// A topic, or a pattern such as 'orders.*'
    #[arg(value_name = "TOPIC")]
    topic: String,
    /// Settings, such as retention.ms=30d or retention.bytes=5GiB
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = crate::terminal::units::plain_pair)]
    settings: Vec<String>,
    #[command(flatten)]
    consent: Consent,
    /// Also erase all deleted records of the topics from the bucket now, so that they cannot be undeleted
    #[arg(long)]
    purge: bool,
}

#[derive(Args)]
pub(crate) struct UnsetArgs {
    /// A topic, or a pattern such as 'orders.*'
    #[arg(value_name = "TOPIC")]
    topic: String,
    /// Settings, such as retention.ms
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
    #[command(flatten)]
    consent: Consent,
}

impl ConfigCommand {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Get(_) => "topic config get",
            Self::Set(_) => "topic config set",
            Self::Unset(_) => "topic config unset",
        }
    }
}

pub(super) async fn run(context: &Context, command: &ConfigCommand) -> Result<Exit, CommandError> {
    let name = command.name();
    match command {
        ConfigCommand::Get(arguments) => {
            show(context, name, std::slice::from_ref(&arguments.topic), &arguments.keys).await
        }
        ConfigCommand::Set(arguments) => {
            let pairs = parse_changes(&arguments.settings, "retention.ms=-1")?;
            change(context, name, &arguments.topic, &pairs, &arguments.consent, arguments.purge).await
        }
        ConfigCommand::Unset(arguments) => {
            let keys: Vec<_> = arguments.keys.iter().map(|key| (key.as_str(), None)).collect();
            let purges = false;
            change(context, name, &arguments.topic, &keys, &arguments.consent, purges).await
        }
    }
}

/// Parses `KEY=VALUE` arguments. `example` is used as the hint in errors.
pub(crate) fn parse_changes<'a>(
    pairs: &'a [String],
    example: &str,
) -> Result<Vec<(&'a str, Option<&'a str>)>, Failure> {
    let changes = pairs.iter().map(|pair| match pair.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key, Some(value))),
        _ => Err(Failure::usage(pair, format!("'{pair}' is not KEY=VALUE")).hint(example)),
    });
    changes.collect()
}

/// `alluvium topic describe --configs`
pub(super) async fn describe(context: &Context, arguments: &DescribeArgs) -> Result<Exit, CommandError> {
    show(context, "topic describe", &arguments.topics, &[]).await
}

async fn show(
    context: &Context,
    command: &'static str,
    topics: &[String],
    keys: &[String],
) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(
        command,
        &[
            Column::left("TOPIC", "topic"),
            Column::left("NAME", "name"),
            Column::left("VALUE", "value"),
            Column::left("SOURCE", "source"),
        ],
    );
    let names: Vec<_> = keys.iter().map(String::as_str).collect();
    for (topic, settings) in settings_of(&client, topics, &names, &mut report).await? {
        for key in keys {
            if !settings.iter().any(|setting| *setting.name == **key) {
                report.fail(unknown(&topic, key, &settings));
            }
        }
        for setting in &settings {
            if !keys.is_empty() && !keys.iter().any(|key| **key == *setting.name) {
                continue;
            }
            report.row(json!({
                "topic": &*topic,
                "name": &*setting.name,
                "value": setting.value.as_deref(),
                "source": source(setting.config_source),
            }));
        }
    }
    report.print(&context.terminal)
}

/// The topics that have `write.caching=true`, as far as the user may see their settings.
pub(super) async fn caching_topics(client: &Client, topics: &[Arc<str>]) -> BTreeSet<String> {
    let mut caching = BTreeSet::new();
    if !client.has_feature(features::WRITE_CACHING).await.unwrap_or(false) {
        return caching;
    }

    for topic in client.settings_of(topics).await.unwrap_or_default() {
        let setting = topic.configs.iter().find(|setting| *setting.name == *WRITE_CACHING);
        if setting.is_some_and(|setting| setting.value.as_deref() == Some("true")) {
            caching.insert(topic.resource_name.to_string());
        }
    }
    caching
}

/// Fetches the configs of the matching topics, sorted by config name. Per-topic errors are added to `report`.
async fn settings_of(
    client: &Client,
    topics: &[String],
    keys: &[&str],
    report: &mut Report,
) -> Result<Vec<(Arc<str>, Vec<DescribeConfigsResourceResult>)>, Failure> {
    let (topics, missing) = resolve_topics(client, topics).await?;
    for failure in missing {
        report.fail(failure);
    }
    let mut found = Vec::new();
    for DescribeConfigsResult { error_code, error_message, resource_name: topic, mut configs, .. } in
        client.settings_of(&topics).await?
    {
        if error_code != 0 {
            let what = format!("settings of topic '{topic}'");
            report.fail(kafka_failure(error_code, &topic, &what, error_message.as_deref()));
            continue;
        }
        // A broker lists Alluvium's own settings only where they are set.
        for setting in extra_settings().filter(|it| keys.contains(&it.name)) {
            if configs.iter().all(|it| *it.name != *setting.name) {
                let (name, value) = (setting.name.into(), Some(setting.default.into()));
                configs.push(DescribeConfigsResourceResult {
                    name,
                    value,
                    config_source: Source::Default as i8,
                    ..Default::default()
                });
            }
        }
        configs.sort_by(|left, right| left.name.cmp(&right.name));
        found.push((Arc::from(&*topic), configs));
    }
    Ok(found)
}

fn unknown(topic: &str, key: &str, settings: &[DescribeConfigsResourceResult]) -> Failure {
    let failure = Failure::usage(key, format!("topic '{topic}' has no setting '{key}'"));
    // If `key` is a broker config, suggest its topic-level equivalent instead of the closest spelling.
    if let Err(of_broker @ SettingError::BrokerSetting { .. }) = TopicSetting::find(key) {
        return failure.hint(of_broker.to_string());
    }
    match closest(key.trim_start_matches("log."), settings.iter().map(|setting| &*setting.name)) {
        Some(name) => failure.hint(log_store::config::did_you_mean(key, name)),
        None => failure.hint(format!("alluvium topic config get {topic}")),
    }
}

/// Warns of a setting that the brokers accept, but do not store.
pub(super) fn warn_if_discarded(context: &Context, topic: &str, key: &str) {
    if TopicSetting::find(key).is_ok_and(|setting| !setting.is_stored()) {
        context
            .terminal
            .warn(&format!("topic '{topic}': '{key}' has no effect in Alluvium, and keeps its default"));
    }
}

/// The display name of a Kafka config source code.
fn source(number: i8) -> &'static str {
    match number {
        DYNAMIC_TOPIC_CONFIG => "topic",
        // DYNAMIC_BROKER_CONFIG, DYNAMIC_DEFAULT_BROKER_CONFIG, STATIC_BROKER_CONFIG
        2..=4 => "broker",
        5 => "default",
        _ => "unknown",
    }
}

const DYNAMIC_TOPIC_CONFIG: i8 = 1;

/// The value that would apply without a topic-level override. Returns `None` if the broker does not report that value.
/// This happens when the broker default uses another unit, such as `log.retention.hours` for `retention.ms`.
fn inherited(setting: &DescribeConfigsResourceResult) -> Option<&str> {
    match setting.config_source {
        DYNAMIC_TOPIC_CONFIG => {
            setting.synonyms.iter().find(|other| other.source != DYNAMIC_TOPIC_CONFIG)?.value.as_deref()
        }
        _ => setting.value.as_deref(),
    }
}

/// Whether a change may lower a retention limit. A negative value means no limit.
fn lowers_retention(setting: &DescribeConfigsResourceResult, (key, value): (&str, Option<&str>)) -> bool {
    let limit = |text: &str| text.trim().parse().unwrap_or(u64::MAX);
    *setting.name == *key
        && matches!(key, "retention.ms" | "retention.bytes")
        && value.or_else(|| inherited(setting)).map(limit) < setting.value.as_deref().map(limit)
}

/// Shows what the changes delete from `topics`, which come with their current settings. Returns whether to go ahead.
async fn accept_losses(
    context: &Context,
    consent: &Consent,
    topics: &[(Arc<str>, Vec<DescribeConfigsResourceResult>)],
    changes: &[(&str, Option<&str>)],
    undo: &Undo,
    purges: bool,
) -> Result<bool, Failure> {
    let mut planned = Vec::new();
    let mut suspected = Vec::new();
    for (topic, settings) in topics {
        planned
            .push(Change::TopicSettings { topic: topic.to_string(), settings: preview::edits_of(changes) });

        for (key, value) in changes {
            let Some(setting) = settings.iter().find(|setting| *setting.name == **key) else { continue };
            let Some(after) = value.or_else(|| inherited(setting)) else { continue };
            if hazards::can_delete_records(key, setting.value.as_deref(), after) {
                suspected.push(preview::uncounted(&format!("topic '{topic}'"), key));
            }
        }
    }

    let mut lines = preview::losses(context, &planned).await.unwrap_or(suspected);
    if purges && undo.has_bucket() && !topics.is_empty() {
        lines.push("--purge also erases the records of earlier deletions from the bucket.".to_owned());
    }

    // The bucket keeps only what a lower retention deletes.
    let is_retention = changes.iter().all(|(key, _)| matches!(*key, "retention.ms" | "retention.bytes"));
    let names: Vec<_> = topics.iter().map(|(topic, _)| topic.to_string()).collect();
    let prospect = undo.prospect("Deleted records", &names, purges || !is_retention);
    consent.accepts_loss(&lines, &format!("Change the settings? {prospect}")).await
}

/// Applies `changes` to the matching topics. A `None` value removes the topic-level override.
async fn change(
    context: &Context,
    command: &'static str,
    topic: &String,
    changes: &[(&str, Option<&str>)],
    consent: &Consent,
    purges: bool,
) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(
        command,
        &[
            Column::left("TOPIC", "topic"),
            Column::left("NAME", "name"),
            Column::left("CURRENT", "now").in_csv("now"),
            Column::left("NEW", "then").in_csv("then"),
            Column::left("RESULT", "result"),
            freed::COLUMN,
        ],
    );
    let keys: Vec<_> = changes.iter().map(|(key, _)| &**key).collect();
    let mut before = settings_of(&client, std::slice::from_ref(topic), &keys, &mut report).await?;
    // Reject unknown settings here: they are probably typos, and a broker may accept them silently.
    before.retain(|(topic, settings)| {
        let invalid = changes.iter().find(|(key, _)| !settings.iter().any(|setting| *setting.name == **key));
        if let Some((key, _)) = invalid {
            report.fail(unknown(topic, key, settings));
        }
        invalid.is_none()
    });
    let undo = Undo::before_deletion(context, purges).await?;
    let dry_run = !accept_losses(context, consent, &before, changes, &undo, purges).await?;

    let topics: Vec<Arc<str>> = before.iter().map(|(topic, _)| Arc::clone(topic)).collect();
    let lowered = before.iter().filter(|(_, settings)| {
        !dry_run
            && settings.iter().any(|setting| changes.iter().any(|change| lowers_retention(setting, *change)))
    });
    let lowered: Vec<_> = lowered.map(|(topic, _)| Arc::clone(topic)).collect();
    let watch = SpaceWatch::begin(&client, &lowered).await;
    let responses = if topics.is_empty() {
        Vec::new()
    } else {
        client.change_settings(&topics, changes, dry_run).await?
    };
    let is_changed =
        |topic: &str| responses.iter().any(|it| *it.resource_name == *topic && it.error_code == 0);
    let freed = watch.finish(&|it| is_changed(&it.topic)).await;

    if !purges {
        let lowered = lowered.iter().filter(|topic| is_changed(topic));
        undo.report_lowered_retention(lowered.map(ToString::to_string).collect()).await;
    } else if !dry_run {
        let changed: Vec<_> = topics.iter().filter(|topic| is_changed(topic)).cloned().collect();
        if let Err(failure) = purge::erase_removed(&client, &undo, &changed).await {
            report.fail(failure);
        }
    }

    let after = if dry_run || changes.iter().all(|(_, value)| value.is_some()) {
        Vec::new()
    } else {
        client.settings_of(&topics).await?
    };
    let effective = |topic: &str, key: &str| {
        let settings = &after.iter().find(|result| *result.resource_name == *topic)?.configs;
        settings.iter().find(|setting| *setting.name == *key).and_then(inherited)
    };
    let result = match (changes.iter().all(|(_, value)| value.is_some()), dry_run) {
        (true, false) => "set",
        (true, true) => "would be set",
        (false, false) => "unset",
        (false, true) => "would be unset",
    };
    for (topic, settings) in before {
        let response = responses.iter().find(|response| *response.resource_name == *topic);
        if let Some(response) = response.filter(|response| response.error_code != 0) {
            let what = format!("settings of topic '{topic}' were not changed");
            report.fail(kafka_failure(response.error_code, &topic, &what, response.error_message.as_deref()));
            continue;
        }
        if let Some(notice) = response.and_then(|response| response.error_message.as_deref()) {
            context.terminal.warn(&format!("topic '{topic}': {notice}"));
        }
        let mut bytes =
            freed.iter().filter(|(it, _)| it.topic == topic).map(|(_, bytes)| *bytes).reduce(|a, b| a + b);
        for (key, value) in changes {
            let Some(setting) = settings.iter().find(|setting| *setting.name == **key) else { continue };
            if value.is_some() {
                warn_if_discarded(context, &topic, key);
            }
            let mut row = json!({
                "topic": &*topic,
                "name": key,
                "now": setting.value.as_deref(),
                "then": value.or_else(|| effective(&topic, key)).or_else(|| inherited(setting)),
                "result": result,
            });
            if let Some(bytes) = bytes.take_if(|_| lowers_retention(setting, (key, *value))) {
                row[freed::FIELD] = json!(bytes);
            }
            report.row(row);
        }
    }
    report.print(&context.terminal)
}
