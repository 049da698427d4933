//! `alluvium topic config`: shows the settings of topics, and dispatches their changes to `change`.

mod change;

use std::{collections::BTreeSet, sync::Arc};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::messages::describe_configs::DescribeConfigsResourceResult;
use clap::{Args, Subcommand};
use log_store::config::{SettingError, TopicSetting, WRITE_CACHING, closest, did_you_mean, extra_settings};
use metadata::features;
use serde_json::json;

use self::change::Alteration;
use super::named::resolve_or_report;

// Kafka's codes for the source of a setting's value.
const DYNAMIC_TOPIC_CONFIG: i8 = 1;
const DYNAMIC_BROKER_CONFIG: i8 = 2;
const DYNAMIC_DEFAULT_BROKER_CONFIG: i8 = 3;
const STATIC_BROKER_CONFIG: i8 = 4;
const DEFAULT_CONFIG: i8 = 5;

const COLUMNS: [Column; 4] = [
    Column::left("TOPIC", "topic"),
    Column::left("NAME", "name"),
    Column::left("VALUE", "value"),
    Column::left("SOURCE", "source"),
];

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
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = alluvium_formats::setting_units::plain_pair)]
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
        ConfigCommand::Set(SetArgs { topic, settings, consent, purge }) => {
            let changes = parse_changes(settings, "retention.ms=-1")?;
            Alteration { context, changes: &changes, consent, purges: *purge }.run(name, topic).await
        }
        ConfigCommand::Unset(UnsetArgs { topic, keys, consent }) => {
            let changes: Vec<_> = keys.iter().map(|key| (key.as_str(), None)).collect();
            Alteration { context, changes: &changes, consent, purges: false }.run(name, topic).await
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

/// Prints the settings `keys` of the matching topics, or all settings if there are no keys.
pub(super) async fn show(
    context: &Context,
    command: &'static str,
    topics: &[String],
    keys: &[String],
) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(command, &COLUMNS);
    let keys: Vec<_> = keys.iter().map(String::as_str).collect();

    for topic in fetch_settings(&client, topics, &keys, &mut report).await? {
        for key in &keys {
            if topic.find(key).is_none() {
                report.fail(topic.unknown_setting(key));
            }
        }

        for setting in &topic.settings {
            if !keys.is_empty() && !keys.contains(&&*setting.name) {
                continue;
            }
            report.row(json!({
                "topic": &*topic.name,
                "name": &*setting.name,
                "value": setting.value.as_deref(),
                "source": source_name(setting.config_source),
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

/// Warns of a setting that the brokers accept, but do not store.
pub(super) fn warn_if_discarded(context: &Context, topic: &str, key: &str) {
    if TopicSetting::find(key).is_ok_and(|setting| !setting.is_stored()) {
        context
            .terminal
            .warn(&format!("topic '{topic}': '{key}' has no effect in Alluvium, and keeps its default"));
    }
}

type Setting = DescribeConfigsResourceResult;

struct TopicSettings {
    name: Arc<str>,
    /// Sorted by name.
    settings: Vec<Setting>,
}

impl TopicSettings {
    fn find(&self, key: &str) -> Option<&Setting> {
        self.settings.iter().find(|setting| *setting.name == *key)
    }

    /// The error for a setting that the topic does not have.
    fn unknown_setting(&self, key: &str) -> Failure {
        let topic = &self.name;
        let failure = Failure::usage(key, format!("topic '{topic}' has no setting '{key}'"));

        // If `key` is a broker config, suggest its topic-level equivalent instead of the closest spelling.
        if let Err(of_broker @ SettingError::BrokerSetting { .. }) = TopicSetting::find(key) {
            return failure.hint(of_broker.to_string());
        }

        let names = self.settings.iter().map(|setting| &*setting.name);
        match closest(key.trim_start_matches("log."), names) {
            Some(name) => failure.hint(did_you_mean(key, name)),
            None => failure.hint(format!("alluvium topic config get {topic}")),
        }
    }
}

/// Fetches the settings of the matching topics. A topic that fails is added to `report`.
///
/// A broker lists Alluvium's own settings only where they are set, so those among `keys` are added with their defaults.
async fn fetch_settings(
    client: &Client,
    topics: &[String],
    keys: &[&str],
    report: &mut Report,
) -> Result<Vec<TopicSettings>, Failure> {
    let topics = resolve_or_report(client, topics, report).await?;

    let mut found = Vec::new();
    for response in client.settings_of(&topics).await? {
        let name: Arc<str> = Arc::from(&*response.resource_name);
        if response.error_code != 0 {
            let what = format!("settings of topic '{name}'");
            report.fail(kafka_failure(response.error_code, &name, &what, response.error_message.as_deref()));
            continue;
        }

        let mut topic = TopicSettings { name, settings: response.configs };
        for extra in extra_settings() {
            if keys.contains(&extra.name) && topic.find(extra.name).is_none() {
                topic.settings.push(Setting {
                    name: extra.name.into(),
                    value: Some(extra.default.into()),
                    config_source: DEFAULT_CONFIG,
                    ..Default::default()
                });
            }
        }
        topic.settings.sort_by(|left, right| left.name.cmp(&right.name));
        found.push(topic);
    }
    Ok(found)
}

fn source_name(source: i8) -> &'static str {
    match source {
        DYNAMIC_TOPIC_CONFIG => "topic",
        DYNAMIC_BROKER_CONFIG | DYNAMIC_DEFAULT_BROKER_CONFIG | STATIC_BROKER_CONFIG => "broker",
        DEFAULT_CONFIG => "default",
        _ => "unknown",
    }
}
