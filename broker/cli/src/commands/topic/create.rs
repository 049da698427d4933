//! `alluvium topic create`.

use std::collections::BTreeMap;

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
use alluvium_config::write_caching::caching_note;
use alluvium_formats::setting_units::{plain_pair, tiny_retention_loss};
use alluvium_protocol::{
    ErrorCode,
    messages::create_topics::{CreatableTopic, CreatableTopicConfig, CreatableTopicResult},
};
use clap::Args;
use serde_json::json;

use super::{config::warn_if_discarded, replication::warn_if_two_replicas};

/// As a number of partitions or replicas: the broker's default.
const BROKER_DEFAULT: i16 = -1;

const COLUMNS: [Column; 5] = [
    Column::left("NAME", "name"),
    Column::right("PARTITIONS", "partitions"),
    Column::right("REPLICAS", "replicas"),
    Column::left("RESULT", "result"),
    Column::left("TOPIC-ID", "topic_id").wide(),
];

#[derive(Args)]
pub(crate) struct CreateArgs {
    /// Topics
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Number of partitions [default: the broker's num.partitions]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// Number of replicas of each partition [default: the broker's default.replication.factor]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(i16).range(1..))]
    replication_factor: Option<i16>,
    /// A setting of the topic, such as -c retention.ms=30d; may be repeated
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = plain_pair)]
    config: Vec<String>,
    /// Succeed if the topic already exists
    #[arg(long)]
    if_not_exists: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn run(context: &Context, arguments: &CreateArgs) -> Result<Exit, CommandError> {
    let configs = parse_configs(&arguments.config)?;
    let client = Client::connect(&context.settings).await?;

    let losses: Vec<String> = configs
        .iter()
        .filter_map(|setting| tiny_retention_loss(&setting.name, setting.value.as_deref()?))
        .collect();
    let is_dry_run = !arguments.consent.accepts_loss(&losses, "Create the topics?").await?;

    let topics = arguments.topics.iter().map(|name| CreatableTopic {
        name: name.as_str().into(),
        num_partitions: arguments.partitions.unwrap_or(BROKER_DEFAULT.into()),
        replication_factor: arguments.replication_factor.unwrap_or(BROKER_DEFAULT),
        configs: configs.clone(),
        ..Default::default()
    });
    let responses = client.create_topics(topics.collect(), is_dry_run).await?;

    let mut report = Report::new("topic create", &COLUMNS);
    for topic in &responses {
        let result = match ErrorCode::from_number(topic.error_code) {
            Some(ErrorCode::None) => {
                warn_of_settings(context, topic, &configs);
                if is_dry_run { "would be created" } else { "created" }
            }
            Some(ErrorCode::TopicAlreadyExists) if arguments.if_not_exists => "exists",
            _ => {
                report.fail(not_created(topic));
                continue;
            }
        };

        report.row(json!({
            "name": &*topic.name,
            "partitions": (topic.num_partitions >= 0).then_some(topic.num_partitions),
            "replicas": (topic.replication_factor >= 0).then_some(topic.replication_factor),
            "result": result,
            "topic_id": topic.topic_id.to_string(),
        }));
    }
    report.print(&context.terminal)
}

fn parse_configs(pairs: &[String]) -> Result<Vec<CreatableTopicConfig>, Failure> {
    let mut configs = Vec::new();
    for pair in pairs {
        let Some((name, value)) = pair.split_once('=') else {
            return Err(Failure::usage("--config", format!("--config {pair}: not KEY=VALUE"))
                .hint("-c retention.ms=-1"));
        };
        configs.push(CreatableTopicConfig { name: name.into(), value: Some(value.into()) });
    }
    Ok(configs)
}

fn not_created(topic: &CreatableTopicResult) -> Failure {
    let what = format!("topic '{}' was not created", topic.name);
    let failure = kafka_failure(topic.error_code, &topic.name, &what, topic.error_message.as_deref());
    if topic.error_code == ErrorCode::TopicAlreadyExists.number() {
        return failure.hint("--if-not-exists accepts an existing topic");
    }
    failure
}

/// Warns of a new topic's settings that are risky or have no effect.
fn warn_of_settings(context: &Context, topic: &CreatableTopicResult, requested: &[CreatableTopicConfig]) {
    // Without an error code, the message is the broker's warning.
    if let Some(notice) = topic.error_message.as_deref() {
        context.terminal.warn(&format!("topic '{}': {notice}", topic.name));
    }

    warn_if_two_replicas(context, &topic.name, topic.replication_factor);
    warn_if_caching(context, topic, requested);
    for setting in requested {
        warn_if_discarded(context, &topic.name, &setting.name);
    }
}

/// Says what a power cut can take from a new topic with `write.caching`.
fn warn_if_caching(context: &Context, topic: &CreatableTopicResult, requested: &[CreatableTopicConfig]) {
    let mut settings: BTreeMap<&str, Option<&str>> = BTreeMap::new();
    for setting in requested {
        settings.insert(&setting.name, setting.value.as_deref());
    }
    // The response adds the inherited settings, if the user may describe them.
    for setting in topic.configs.iter().flatten() {
        settings.insert(&setting.name, setting.value.as_deref());
    }

    if let Some(note) = caching_note(&topic.name, |name| settings.get(name).copied().flatten()) {
        context.terminal.warn(&note);
    }
}
