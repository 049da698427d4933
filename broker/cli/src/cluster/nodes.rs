//! The `maintenance`, `balance`, `reassign`, `moves`, `quorum` and `features` subcommands of `alluvium cluster`.

use std::{collections::BTreeMap, time::Duration};

use alluvium_client::{
    Client,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::{ErrorCode, apis::METADATA_VERSION, messages::alter_partition_reassignments::PIN};
use clap::{Args, ValueEnum};
use replication::metadata::features::FEATURES;
use serde_json::json;
use tokio::time::Instant;

use super::{
    super::{
        Context,
        notice::note,
        output::{Column, Report},
    },
    POLL_INTERVAL,
};
use crate::error::CommandError;

/// How long `--wait` goes without progress before it prints the reason for the stall.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const STATE: &str = "node.state";
pub(super) const MOVES: &str = "replica.moves.enable";
pub(super) const PAUSE: &str = "replica.moves.paused";

#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Switch {
    On,
    Off,
}

#[derive(Args)]
pub(crate) struct MaintenanceArgs {
    /// On: move leadership off the broker, so that stopping it does not affect clients. Off: return it to normal
    /// service
    #[arg(value_name = "on|off")]
    switch: Switch,
    /// Node ID of the broker
    #[arg(value_name = "BROKER")]
    broker: i32,
    /// Wait until the broker leads no partition that has another replica
    #[arg(short, long)]
    wait: bool,
}

#[derive(Args)]
pub(crate) struct BalanceArgs {
    /// Off: start no automatic moves, but continue decommissions. Pause: suspend all moves
    #[arg(value_name = "on|off|pause")]
    switch: Balance,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Balance {
    On,
    Off,
    Pause,
}

#[derive(Args)]
pub(crate) struct ReassignArgs {
    /// Topic name
    #[arg(value_name = "TOPIC")]
    topic: String,
    /// Partitions and their replicas, preferred leader first, such as 0:1,2,3; an empty list (0:) cancels the
    /// reassignment in progress
    #[arg(value_name = "PARTITION:BROKERS", required = true)]
    moves: Vec<String>,
}

#[derive(Args)]
pub(crate) struct FeaturesArgs {
    /// Raise a feature to this level. Brokers that run an older version cannot rejoin afterwards
    #[arg(value_name = "FEATURE=LEVEL")]
    raise: Option<String>,
    /// Only check whether the level can be raised
    #[arg(long, requires = "raise")]
    dry_run: bool,
}

pub(super) async fn maintenance(
    context: &Context,
    arguments: &MaintenanceArgs,
) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let state = match arguments.switch {
        Switch::On => Some("maintenance"),
        Switch::Off => None,
    };
    // To the controller, ending maintenance and cancelling a decommission are the same request.
    if is_in_state(&client, arguments.broker, "decommissioning").await? {
        let item = format!("broker {}", arguments.broker);
        let failure = Failure::kafka(
            ErrorCode::InvalidRequest.number(),
            &item,
            format!("{item} is being decommissioned"),
        );
        return Err(failure
            .hint(format!("to keep it: alluvium cluster decommission {} --cancel", arguments.broker))
            .into());
    }
    client.set_on_broker(Some(arguments.broker), STATE, state).await?;
    let mut last_notice = Instant::now();
    let leads = loop {
        let response = client.metadata(None).await?;
        let led = || super::partitions(&response).filter(|(_, it)| it.leader_id == arguments.broker);
        let alone = led().filter(|(_, it)| it.replica_nodes.len() == 1).count();
        if !arguments.wait || led().count() == alone || state.is_none() {
            if alone > 0 && state.is_some() {
                note(format!(
                    "{alone} partitions have no other replica: they are offline while the broker is down"
                ));
            }
            break led().count();
        }
        if last_notice.elapsed() >= STALL_TIMEOUT {
            last_notice = Instant::now();
            for (name, _) in led().filter(|(_, it)| it.replica_nodes.len() > 1 && it.isr_nodes.len() < 2) {
                note(format!("{name} keeps its leader: no other replica is in sync"));
            }
        }
        tokio::time::sleep(POLL_INTERVAL / 4).await;
    };
    let mut report = Report::new(
        "cluster maintenance",
        &[
            Column::right("BROKER", "broker"),
            Column::left("STATE", "state").labels(&[("serves", "active")]),
            Column::right("LEADERS", "leads").in_csv("leads"),
        ],
    );
    report.row(json!({ "broker": arguments.broker, "state": state.unwrap_or("serves"), "leads": leads }));
    report.print(&context.terminal)
}

/// Whether `cluster info` shows a broker in this state, regardless of whether it is up.
pub(super) async fn is_in_state(client: &Client, broker: i32, state: &str) -> Result<bool, Failure> {
    let mut brokers = client.cluster_health().await?.into_iter().flat_map(|it| it.brokers);
    Ok(brokers.any(|it| it.broker_id == broker && it.state.ends_with(state)))
}

pub(super) async fn balance(context: &Context, arguments: &BalanceArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let moves = arguments.switch == Balance::On;
    if arguments.switch == Balance::Pause {
        client.set_on_broker(None, PAUSE, Some("true")).await?;
    } else {
        // Older brokers do not know the `PAUSE` setting, and reject all other changes while an unknown setting is
        // stored. So unset `PAUSE` first.
        client.set_on_broker(None, PAUSE, None).await?;
        client.set_on_broker(None, MOVES, (!moves).then_some("false")).await?;
    }
    let columns = [
        Column::left("ENABLED", "moves").in_csv("moves"),
        Column::right("IN-PROGRESS", "under_way").in_csv("under-way"),
    ];
    let mut report = Report::new("cluster balance", &columns);
    let in_progress: usize = client.reassignments().await?.iter().map(|topic| topic.partitions.len()).sum();
    report.row(json!({ "moves": moves, "under_way": in_progress }));
    report.print(&context.terminal)
}

pub(super) async fn reassign(context: &Context, arguments: &ReassignArgs) -> Result<Exit, CommandError> {
    let moves = arguments.moves.iter().map(|text| parse(text)).collect::<Result<Vec<_>, _>>()?;
    let client = Client::connect(&context.settings).await?;
    let topic = &arguments.topic;
    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::left("REPLICAS", "replicas"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new("cluster reassign", &columns);
    let wanted: BTreeMap<i32, Option<Vec<i32>>> = moves.iter().cloned().collect();
    for (partition, code, message) in client.reassign(topic, &moves, PIN).await? {
        if code != 0 {
            let item = format!("{topic}-{partition}");
            report.fail(kafka_failure(
                code,
                &item,
                &format!("{item} was not reassigned"),
                message.as_deref(),
            ));
            continue;
        }
        let replicas = wanted.get(&partition).cloned().flatten();
        let result = if replicas.is_some() { "moves" } else { "taken back" };
        report.row(json!({ "topic": topic, "partition": partition, "replicas": replicas, "result": result }));
    }
    report.print(&context.terminal)
}

/// Parses `PARTITION:BROKERS`, such as `0:1,2,3`.
fn parse(text: &str) -> Result<(i32, Option<Vec<i32>>), Failure> {
    let invalid = || {
        Failure::usage(text, format!("'{text}' is not PARTITION:BROKERS"))
            .hint("0:1,2,3, or 0: to cancel a reassignment")
    };
    let (partition, brokers) = text.split_once(':').ok_or_else(invalid)?;
    let partition = partition.trim().parse().map_err(|_| invalid())?;
    if brokers.trim().is_empty() {
        return Ok((partition, None));
    }
    let brokers = brokers.split(',').map(|broker| broker.trim().parse().map_err(|_| invalid()));
    Ok((partition, Some(brokers.collect::<Result<_, _>>()?)))
}

pub(super) async fn moves(context: &Context) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::left("REPLICAS", "replicas"),
        Column::left("ADDING", "adding").in_csv("come"),
        Column::left("REMOVING", "removing").in_csv("go"),
    ];
    let mut report = Report::new("cluster moves", &columns);
    for topic in client.reassignments().await? {
        for partition in topic.partitions {
            report.row(json!({
                "topic": &*topic.name,
                "partition": partition.partition_index,
                "replicas": partition.replicas,
                "adding": partition.adding_replicas,
                "removing": partition.removing_replicas,
            }));
        }
    }
    report.print(&context.terminal)
}

pub(super) async fn quorum(context: &Context) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let quorum = client.quorum().await?;
    let columns = [
        Column::right("BROKER", "broker"),
        Column::left("ROLE", "role"),
        Column::right("LOG-END", "log_end"),
        Column::right("LAG", "behind").in_csv("behind"),
        Column::right("EPOCH", "epoch").wide(),
    ];
    let mut report = Report::new("cluster quorum", &columns);
    let voters = quorum.current_voters.iter().map(|replica| (replica, true));
    for (replica, votes) in voters.chain(quorum.observers.iter().map(|replica| (replica, false))) {
        let role = match (replica.replica_id == quorum.leader_id, votes) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "observer",
        };
        let is_known = replica.log_end_offset >= 0;
        report.row(json!({
            "broker": replica.replica_id,
            "role": role,
            "log_end": is_known.then_some(replica.log_end_offset),
            "behind": is_known.then_some((quorum.high_watermark - replica.log_end_offset).max(0)),
            "epoch": quorum.leader_epoch,
        }));
    }
    report.print(&context.terminal)
}

pub(super) async fn features(context: &Context, arguments: &FeaturesArgs) -> Result<Exit, CommandError> {
    let raise = arguments.raise.as_deref().map(|text| {
        let parsed =
            text.split_once('=').and_then(|(name, level)| Some((name.trim(), level.trim().parse().ok()?)));
        let invalid = || Failure::usage(text, format!("'{text}' is not FEATURE=LEVEL"));
        parsed.ok_or_else(invalid)
    });
    let raise = raise.transpose()?;
    let client = Client::connect(&context.settings).await?;
    if let Some((feature, level)) = raise {
        client.raise_feature(feature, level, arguments.dry_run).await?;
    }
    let known = client.features().await?;
    let columns = [
        Column::left("FEATURE", "feature"),
        Column::right("LEVEL", "level"),
        Column::right("MAX-SUPPORTED", "newest").in_csv("newest"),
        Column::left("DESCRIPTION", "meaning").in_csv("meaning"),
    ];
    let mut report = Report::new("cluster features", &columns);
    for feature in known.supported_features {
        let has = known.finalized_features.iter().find(|other| other.name == feature.name);
        let level = match raise {
            // The broker that responded may not have applied the new level yet.
            Some((name, level)) if name == &*feature.name && !arguments.dry_run => level,
            _ => has.map_or(0, |has| has.max_version_level),
        };
        let meaning = match &*feature.name {
            METADATA_VERSION => Some("the level from which Kafka's tools derive a version"),
            name => FEATURES.iter().find(|known| known.name == name).map(|known| known.meaning),
        };
        report.row(json!({
            "feature": &*feature.name,
            "level": level,
            "newest": feature.max_version,
            "meaning": meaning,
        }));
    }
    report.print(&context.terminal)
}
