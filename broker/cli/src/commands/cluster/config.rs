//! `alluvium cluster config`: shows and changes the settings of running brokers, for all of them or for one node.

use std::collections::BTreeMap;

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::note,
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_protocol::messages::{
    describe_cluster::{DescribeClusterRequest, StatedSetting},
    describe_configs::DescribeConfigsResourceResult as Setting,
};
use clap::{Args, Subcommand};
use log_store::config::{closest, did_you_mean};
use serde_json::json;

use super::{
    definitions::settings::Family,
    node_state::{NODE_STATE, NodeState},
};
use crate::commands::{
    preview::{self, Change},
    topic::{parse_changes, undo::Undo},
};

// Kafka's config source codes. The lowest code takes precedence.
const NODE_SOURCE: i8 = 2;
const CLUSTER_SOURCE: i8 = 3;
const STATIC_SOURCE: i8 = 4;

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
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = alluvium_formats::setting_units::plain_pair)]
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

impl GetArgs {
    fn selects(&self, setting: &Setting) -> bool {
        if self.keys.is_empty() {
            return self.all || !setting.read_only;
        }
        self.keys.iter().any(|key| **key == *setting.name)
    }
}

impl Scope {
    /// The config source that a change writes to.
    fn source(&self) -> i8 {
        if self.node.is_some() { NODE_SOURCE } else { CLUSTER_SOURCE }
    }
}

pub(super) async fn run(context: &Context, command: &ConfigCommand) -> Result<Exit, CommandError> {
    match command {
        ConfigCommand::Get(arguments) => get(context, command.name(), arguments).await,
        ConfigCommand::Set(SetArgs { settings, scope }) => {
            let changes = parse_changes(settings, "log.retention.ms=86400000")?;
            change(context, command.name(), &changes, scope).await
        }
        ConfigCommand::Unset(UnsetArgs { keys, scope }) => {
            let changes: Vec<_> = keys.iter().map(|key| (key.as_str(), None)).collect();
            change(context, command.name(), &changes, scope).await
        }
    }
}

/// A setting's name and its new value. `None` unsets it.
type SettingChange<'a> = (&'a str, Option<&'a str>);

/// The settings of one broker, or the reason that they could not be read.
struct BrokerSettings {
    node: i32,
    settings: Result<Vec<Setting>, Failure>,
}

impl BrokerSettings {
    fn iter(&self) -> impl Iterator<Item = &Setting> {
        self.settings.iter().flatten()
    }
}

/// A value of a setting, and the brokers that have it from the same source.
struct SharedValue {
    setting: Setting,
    nodes: Vec<i32>,
}

async fn get(context: &Context, command: &'static str, arguments: &GetArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let brokers = describe_brokers(&client, arguments.node).await?;
    check_keys(arguments.keys.iter().map(String::as_str), &brokers)?;

    let columns = [
        Column::left("NAME", "name"),
        Column::left("BROKER", "brokers").in_csv("broker"),
        Column::left("VALUE", "value"),
        Column::left("SOURCE", "source"),
        Column::left("READ-ONLY", "read_only").wide(),
        Column::left("DIFFERING", "differing").optional(),
    ];
    let mut report = Report::new(command, &columns);

    let broker_count = brokers.len();
    let values = group_by_value(brokers, arguments, &mut report);
    let differences = differing_files(&client).await?;
    for SharedValue { setting, nodes } in values {
        let mut differing = Vec::new();
        for difference in differences.iter().filter(|difference| difference.name == setting.name) {
            if arguments.node.is_none_or(|node| node == difference.broker_id) {
                differing.push(format!("{} states {}", difference.broker_id, difference.stated));
            }
        }

        let is_on_all = nodes.len() == broker_count && broker_count > 1;
        report.row(json!({
            "name": &*setting.name,
            "broker": (nodes.len() == 1).then(|| nodes[0]),
            "brokers": if is_on_all { json!("all") } else { json!(nodes) },
            "value": setting.value.as_deref(),
            "source": source_name(&setting),
            "read_only": setting.read_only,
            "differing": (!differing.is_empty()).then_some(differing),
        }));
    }
    report.print(&context.terminal)
}

/// The distinct values of the requested settings, sorted by name. A broker that could not be read is a failure in
/// `report`.
fn group_by_value(
    brokers: Vec<BrokerSettings>,
    arguments: &GetArgs,
    report: &mut Report,
) -> Vec<SharedValue> {
    let mut by_name: BTreeMap<String, Vec<SharedValue>> = BTreeMap::new();
    for BrokerSettings { node, settings } in brokers {
        let settings = match settings {
            Ok(settings) => settings,
            Err(failure) => {
                report.fail(failure);
                continue;
            }
        };

        for setting in settings.into_iter().filter(|setting| arguments.selects(setting)) {
            let values = by_name.entry(setting.name.to_string()).or_default();
            let same = values.iter_mut().find(|shared| {
                shared.setting.value == setting.value && source_name(&shared.setting) == source_name(&setting)
            });
            match same {
                Some(shared) => shared.nodes.push(node),
                None => values.push(SharedValue { setting, nodes: vec![node] }),
            }
        }
    }
    by_name.into_values().flatten().collect()
}

fn source_name(setting: &Setting) -> &'static str {
    match setting.config_source {
        NODE_SOURCE => "node",
        CLUSTER_SOURCE => "cluster",
        STATIC_SOURCE => "static",
        _ => "default",
    }
}

/// The settings whose value in a broker's configuration file differs from the cluster-wide one.
async fn differing_files(client: &Client) -> Result<Vec<StatedSetting>, Failure> {
    let request = DescribeClusterRequest { include_differences: true, ..Default::default() };
    Ok(client.cluster_health_with(request).await?.unwrap_or_default().differences)
}

async fn change(
    context: &Context,
    command: &'static str,
    changes: &[SettingChange<'_>],
    scope: &Scope,
) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;

    // An offline broker is not an error: it picks up the change when it returns.
    let brokers = describe_brokers(&client, scope.node).await?;
    check_keys(changes.iter().map(|(key, _)| *key), &brokers)?;

    let dry_run = !confirm(context, changes, scope, &brokers).await?;
    client.alter_brokers(scope.node, changes, dry_run).await?;

    let columns = [
        Column::left("NAME", "name"),
        Column::right("BROKER", "broker"),
        Column::left("CURRENT", "current"),
        Column::left("NEW", "new"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new(command, &columns);
    for &(key, value) in changes {
        let action = if value.is_some() { "set" } else { "unset" };
        let result = if dry_run { format!("would be {action}") } else { action.to_owned() };

        for broker in &brokers {
            let node = broker.node;
            let setting = broker.iter().find(|setting| *setting.name == *key);
            if setting.is_some_and(|setting| setting.config_source < scope.source()) {
                note(format!(
                    "broker {node} keeps its own value; to remove it: alluvium cluster config unset {key} --node {node}"
                ));
            }

            report.row(json!({
                "name": key,
                "broker": node,
                "current": setting.and_then(|setting| setting.value.as_deref()),
                "new": setting.map_or(value, |setting| value_after(setting, scope.source(), value)),
                "result": result,
            }));
        }
    }
    report.print(&context.terminal)
}

/// Previews the changes, and returns whether to make them.
async fn confirm(
    context: &Context,
    changes: &[SettingChange<'_>],
    scope: &Scope,
    brokers: &[BrokerSettings],
) -> Result<bool, CommandError> {
    let planned = [Change::BrokerSettings { node: scope.node, settings: preview::edits_of(changes) }];
    let suspected = suspected_losses(brokers, scope.source(), changes);

    let is_accepted = if let Some(warning) = unchecked_node_state(changes) {
        preview::show(context, &planned).await;
        scope.consent.accepts_loss(&[warning], "Change the broker's state without the checks?").await?
    } else {
        let purges = false;
        let undo = Undo::before_deletion(context, purges).await?;
        let preview = preview::of(context, &planned).await;
        let question = format!("Change the settings? {}", undo.prospect(&preview.undo, purges));
        scope.consent.accepts_loss(&preview.lines.unwrap_or(suspected), &question).await?
    };
    Ok(is_accepted)
}

/// A warning if the changes take a broker out of service, for which there are commands with checks.
fn unchecked_node_state(changes: &[SettingChange<'_>]) -> Option<String> {
    let &(_, state) = changes.iter().find(|(key, _)| *key == NODE_STATE)?;
    let command = if state == Some(NodeState::Maintenance.setting()) {
        "cluster maintenance on"
    } else if state == Some(NodeState::Decommissioning.setting()) {
        "cluster decommission"
    } else {
        return None;
    };
    Some(format!(
        "setting node.state does not check whether the cluster can do without the broker; 'alluvium {command}' does"
    ))
}

/// A line for each change that can delete records on one of the `brokers`, judging by the values alone. It is shown if
/// the broker cannot preview the real loss.
fn suspected_losses(brokers: &[BrokerSettings], source: i8, changes: &[SettingChange<'_>]) -> Vec<String> {
    let mut lines = Vec::new();
    for &(key, value) in changes {
        let can_delete_records = |setting: &Setting| {
            let Some(after) = value_after(setting, source, value) else { return false };
            Family::Cluster.can_delete_records(key, setting.value.as_deref(), after)
        };

        let settings = brokers.iter().flat_map(BrokerSettings::iter);
        if settings.filter(|setting| *setting.name == *key).any(can_delete_records) {
            lines.push(preview::uncounted("topics without a value of their own", key));
        }
    }
    lines
}

/// Predicts a setting's effective value after a change. The change sets the override at config level `source` to
/// `value`. If `value` is `None`, the change removes that override.
fn value_after<'a>(setting: &'a Setting, source: i8, value: Option<&'a str>) -> Option<&'a str> {
    let unchanged = setting
        .synonyms
        .iter()
        .filter(|synonym| synonym.name == setting.name && synonym.source != source)
        .map(|synonym| (synonym.source, synonym.value.as_deref()));
    let changed = value.map(|value| (source, Some(value)));

    let (_, effective) = unchanged.chain(changed).min_by_key(|(source, _)| *source)?;
    effective
}

/// Fetches the settings of broker `node`, or of all live brokers if `None`, sorted by node ID.
async fn describe_brokers(client: &Client, node: Option<i32>) -> Result<Vec<BrokerSettings>, Failure> {
    let live_brokers = client.metadata(Some(&[])).await?.brokers;
    let mut nodes = match node {
        Some(node) => vec![node],
        None => live_brokers.iter().map(|broker| broker.node_id).collect(),
    };
    nodes.sort_unstable();

    let mut brokers = Vec::new();
    for node in nodes {
        brokers.push(BrokerSettings { node, settings: client.broker_configs(node).await });
    }
    Ok(brokers)
}

/// Rejects a config key that none of the `brokers` knows. Broker versions differ during a rolling upgrade, so it is
/// enough that one broker knows the key. If no broker could be read, every key passes.
fn check_keys<'a>(
    mut keys: impl Iterator<Item = &'a str>,
    brokers: &[BrokerSettings],
) -> Result<(), Failure> {
    let known: Vec<&str> =
        brokers.iter().flat_map(BrokerSettings::iter).map(|setting| &*setting.name).collect();
    if known.is_empty() {
        return Ok(());
    }
    let Some(key) = keys.find(|key| !known.contains(key)) else { return Ok(()) };

    let hint = match closest(key, known.iter().copied()) {
        Some(similar) => did_you_mean(key, similar),
        None => "alluvium cluster config get".to_owned(),
    };
    Err(Failure::usage(key, format!("brokers have no setting '{key}'")).hint(hint))
}
