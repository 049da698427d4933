//! `alluvium cluster config`: the settings of running brokers.

use std::collections::BTreeMap;

use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_protocol::messages::{
    describe_cluster::{DescribeClusterRequest, StatedSetting},
    describe_configs::DescribeConfigsResourceResult as Setting,
};
use clap::{Args, Subcommand};
use log_store::config::closest;
use serde_json::json;

use super::definitions::settings::Family;
use crate::{
    Context,
    commands::{
        preview::{self, Change},
        topic::{parse_changes, undo::Undo},
    },
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::note,
        output::{Column, Report},
    },
};

// Kafka's config source codes. The lowest code takes precedence.
const NODE_SOURCE: i8 = 2;
const CLUSTER_SOURCE: i8 = 3;
const STATIC: i8 = 4;

#[derive(Subcommand)]
pub(crate) enum ConfigCommand {
    /// Show each value once, with its source and the brokers whose files differ
    Get(GetArgs),
    /// Change settings without a restart
    Set(SetArgs),
    /// Remove dynamic settings, reverting to the cluster-wide, static or default value
    Unset(UnsetArgs),
}

#[derive(Args)]
pub(crate) struct GetArgs {
    /// Settings [default: those that can be changed without a restart]
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
    /// Only this broker
    #[arg(long, value_name = "ID")]
    node: Option<i32>,
    /// Also show the settings that need a restart
    #[arg(long, conflicts_with = "keys")]
    all: bool,
}

#[derive(Args)]
pub(crate) struct SetArgs {
    /// Settings, such as replica.absence.max.ms=1h
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = crate::terminal::units::plain_pair)]
    settings: Vec<String>,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Args)]
pub(crate) struct UnsetArgs {
    /// Settings, such as replica.absence.max.ms
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Args)]
struct Scope {
    /// Change only this broker's value, of a setting for its disk or its replication rate
    #[arg(long, value_name = "ID")]
    node: Option<i32>,
    #[command(flatten)]
    consent: Consent,
}

impl ConfigCommand {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Get(_) => "cluster config get",
            Self::Set(_) => "cluster config set",
            Self::Unset(_) => "cluster config unset",
        }
    }
}

pub(super) async fn run(context: &Context, command: &ConfigCommand) -> Result<Exit, CommandError> {
    match command {
        ConfigCommand::Get(arguments) => get(context, command.name(), arguments).await,
        ConfigCommand::Set(SetArgs { settings, scope }) => {
            change(context, command.name(), &parse_changes(settings, "log.retention.ms=86400000")?, scope)
                .await
        }
        ConfigCommand::Unset(UnsetArgs { keys, scope }) => {
            let keys: Vec<_> = keys.iter().map(|key| (key.as_str(), None)).collect();
            change(context, command.name(), &keys, scope).await
        }
    }
}

/// Fetches the settings of broker `node`, or of all live brokers if `None`, sorted by node ID.
async fn describe(
    client: &Client,
    node: Option<i32>,
) -> Result<Vec<(i32, Result<Vec<Setting>, Failure>)>, Failure> {
    let brokers = client.metadata(Some(&[])).await?.brokers;
    let mut nodes: Vec<_> =
        node.map_or_else(|| brokers.iter().map(|it| it.node_id).collect(), |node| vec![node]);
    nodes.sort_unstable();
    let mut described = Vec::new();
    for node in nodes {
        described.push((node, client.broker_configs(node).await));
    }
    Ok(described)
}

/// Rejects a config key that none of the brokers in `described` knows. Broker versions differ during a rolling upgrade,
/// so it is enough that one broker knows the key.
fn check_keys<'a>(
    mut keys: impl Iterator<Item = &'a str>,
    described: &[(i32, Result<Vec<Setting>, Failure>)],
) -> Result<(), Failure> {
    let names = || described.iter().flat_map(|(_, settings)| settings.iter().flatten()).map(|it| &*it.name);
    let unknown = keys.find(|key| names().next().is_some() && !names().any(|name| name == *key));
    let Some(key) = unknown else { return Ok(()) };
    let hint = closest(key, names())
        .map_or("alluvium cluster config get".to_owned(), |name| log_store::config::did_you_mean(key, name));
    Err(Failure::usage(key, format!("brokers have no setting '{key}'")).hint(hint))
}

async fn get(context: &Context, command: &'static str, arguments: &GetArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let described = describe(&client, arguments.node).await?;
    check_keys(arguments.keys.iter().map(String::as_str), &described)?;
    let columns = [
        Column::left("NAME", "name"),
        Column::left("BROKER", "brokers").in_csv("broker"),
        Column::left("VALUE", "value"),
        Column::left("SOURCE", "source"),
        Column::left("READ-ONLY", "read_only").wide(),
        Column::left("DIFFERING", "differing").optional(),
    ];
    let mut report = Report::new(command, &columns);

    let mut values: BTreeMap<String, Vec<(Setting, Vec<i32>)>> = BTreeMap::new();
    let asked = described.len();
    for (node, settings) in described {
        for setting in settings.map_err(|failure| report.fail(failure)).unwrap_or_default() {
            let is_shown = match &arguments.keys[..] {
                [] => arguments.all || !setting.read_only,
                keys => keys.iter().any(|key| **key == *setting.name),
            };
            if !is_shown {
                continue;
            }

            let known = values.entry(setting.name.to_string()).or_default();
            let is_same = |other: &Setting| other.value == setting.value && source(other) == source(&setting);
            match known.iter_mut().find(|(other, _)| is_same(other)) {
                Some((_, nodes)) => nodes.push(node),
                None => known.push((setting, vec![node])),
            }
        }
    }

    let differences = differences(&client).await?;
    for (setting, nodes) in values.into_values().flatten() {
        let mut differing = Vec::new();
        for difference in differences.iter().filter(|difference| difference.name == setting.name) {
            if arguments.node.is_none_or(|node| node == difference.broker_id) {
                differing.push(format!("{} states {}", difference.broker_id, difference.stated));
            }
        }

        let brokers = if nodes.len() == asked && asked > 1 { json!("all") } else { json!(nodes) };
        report.row(json!({
            "name": &*setting.name,
            "broker": (nodes.len() == 1).then(|| nodes[0]),
            "brokers": brokers,
            "value": setting.value.as_deref(),
            "source": source(&setting),
            "read_only": setting.read_only,
            "differing": (!differing.is_empty()).then_some(differing),
        }));
    }
    report.print(&context.terminal)
}

fn source(setting: &Setting) -> &'static str {
    match setting.config_source {
        NODE_SOURCE => "node",
        CLUSTER_SOURCE => "cluster",
        STATIC => "static",
        _ => "default",
    }
}

async fn differences(client: &Client) -> Result<Vec<StatedSetting>, Failure> {
    let request = DescribeClusterRequest { include_differences: true, ..Default::default() };
    Ok(client.cluster_health_with(request).await?.unwrap_or_default().differences)
}

/// Predicts a setting's effective value after a change. The change sets the override at config level `source` to
/// `value`. If `value` is `None`, the change removes that override.
fn value_after<'a>(setting: &'a Setting, source: i8, value: Option<&'a str>) -> Option<&'a str> {
    let others = setting.synonyms.iter().filter(|it| it.name == setting.name && it.source != source);
    let values =
        others.map(|it| (it.source, it.value.as_deref())).chain(value.map(|value| (source, Some(value))));
    values.min_by_key(|(source, _)| *source)?.1
}

/// A warning if the changes take a broker out of service, for which there are commands with checks.
fn unchecked_node_state(changes: &[(&str, Option<&str>)]) -> Option<String> {
    let (_, state) = changes.iter().find(|(key, _)| *key == "node.state")?;
    let command = match (*state)? {
        "maintenance" => "cluster maintenance on",
        "leaves" => "cluster decommission",
        _ => return None,
    };
    Some(format!(
        "setting node.state does not check whether the cluster can do without the broker; 'alluvium {command}' does"
    ))
}

/// A line for each change that can delete records on one of the `brokers`.
fn suspected_losses(
    brokers: &[(i32, Result<Vec<Setting>, Failure>)],
    source: i8,
    changes: &[(&str, Option<&str>)],
) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, value) in changes {
        let is_risky = |setting: &Setting| {
            let after = value_after(setting, source, *value);
            after
                .is_some_and(|after| Family::Cluster.can_delete_records(key, setting.value.as_deref(), after))
        };
        let settings = brokers.iter().flat_map(|(_, settings)| settings.iter().flatten());
        if settings.filter(|setting| *setting.name == **key).any(is_risky) {
            lines.push(preview::uncounted("topics without a value of their own", key));
        }
    }
    lines
}

async fn change(
    context: &Context,
    command: &'static str,
    changes: &[(&str, Option<&str>)],
    scope: &Scope,
) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    // An offline broker is not an error: it picks up the change when it returns.
    let before = describe(&client, scope.node).await?;
    check_keys(changes.iter().map(|(key, _)| *key), &before)?;

    let source = if scope.node.is_some() { NODE_SOURCE } else { CLUSTER_SOURCE };
    let planned = [Change::BrokerSettings { node: scope.node, settings: preview::edits_of(changes) }];
    let suspected = suspected_losses(&before, source, changes);
    let is_retention = changes.iter().all(|(key, _)| key.starts_with("log.retention."));
    let purges = false;
    let undo = if is_retention { Undo::before_deletion(context, purges).await? } else { Undo::default() };
    let question = format!("Change the settings? {}", undo.prospect_of_defaults());
    let dry_run = match unchecked_node_state(changes) {
        Some(warning) => {
            preview::show(context, &planned).await;
            !scope.consent.accepts_loss(&[warning], "Change the broker's state without the checks?").await?
        }
        None => !preview::accept(context, &scope.consent, &planned, suspected, &question).await?,
    };
    client.alter_brokers(scope.node, changes, dry_run).await?;

    let columns = [
        Column::left("NAME", "name"),
        Column::right("BROKER", "broker"),
        Column::left("CURRENT", "current"),
        Column::left("NEW", "new"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new(command, &columns);
    for (key, value) in changes {
        let result = match (value.is_some(), dry_run) {
            (true, false) => "set",
            (true, true) => "would be set",
            (false, false) => "unset",
            (false, true) => "would be unset",
        };
        for (node, settings) in &before {
            let setting = settings.iter().flatten().find(|setting| *setting.name == **key);
            if setting.is_some_and(|it| it.config_source < source) {
                note(format!(
                    "broker {node} keeps its own value; to remove it: alluvium cluster config unset {key} --node {node}"
                ));
            }
            report.row(json!({
                "name": key,
                "broker": node,
                "current": setting.and_then(|it| it.value.as_deref()),
                "new": setting.map_or(*value, |it| value_after(it, source, *value)),
                "result": result,
            }));
        }
    }
    report.print(&context.terminal)
}
