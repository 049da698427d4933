//! The `balance`, `quorum` and `features` subcommands of `alluvium cluster`.

use std::time::Duration;

use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_protocol::apis::METADATA_VERSION;
use clap::{Args, ValueEnum};
use replication::metadata::features::FEATURES;
use serde_json::json;

use crate::{
    Context,
    terminal::{
        error::CommandError,
        output::{Column, Report},
    },
};

/// How long `--wait` goes without progress before it prints the reason for the stall.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const STATE: &str = "node.state";
pub(super) const MOVES: &str = "replica.moves.enable";
pub(super) const PAUSE: &str = "replica.moves.paused";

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
pub(crate) struct FeaturesArgs {
    /// Raise a feature to this level. Brokers that run an older version cannot rejoin afterwards
    #[arg(value_name = "FEATURE=LEVEL")]
    raise: Option<String>,
    /// Only check whether the level can be raised
    #[arg(long, requires = "raise")]
    dry_run: bool,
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
