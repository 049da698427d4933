//! `alluvium cluster features`: shows the feature levels, and raises one.

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_protocol::apis::METADATA_VERSION;
use clap::Args;
use metadata::features::FEATURES;
use serde_json::json;

#[derive(Args)]
pub(crate) struct FeaturesArgs {
    /// Raise a feature to this level. Brokers that run an older version cannot rejoin afterwards
    #[arg(value_name = "FEATURE=LEVEL")]
    raise: Option<String>,
    /// Only check whether the level can be raised
    #[arg(long, requires = "raise")]
    dry_run: bool,
}

pub(super) async fn run(context: &Context, arguments: &FeaturesArgs) -> Result<Exit, CommandError> {
    let raise = arguments.raise.as_deref().map(parse_raise).transpose()?;
    let client = Client::connect(&context.settings).await?;
    if let Some((feature, level)) = raise {
        client.raise_feature(feature, level, arguments.dry_run).await?;
    }
    let features = client.features().await?;

    let columns = [
        Column::left("FEATURE", "feature"),
        Column::right("LEVEL", "level"),
        Column::right("MAX-SUPPORTED", "newest").in_csv("newest"),
        Column::left("DESCRIPTION", "meaning").in_csv("meaning"),
    ];
    let mut report = Report::new("cluster features", &columns);
    for feature in features.supported_features {
        let finalized = features.finalized_features.iter().find(|finalized| finalized.name == feature.name);
        let level = match raise {
            // The broker that responded may not have applied the new level yet.
            Some((name, level)) if name == &*feature.name && !arguments.dry_run => level,
            _ => finalized.map_or(0, |finalized| finalized.max_version_level),
        };
        report.row(json!({
            "feature": &*feature.name,
            "level": level,
            "newest": feature.max_version,
            "meaning": description_of(&feature.name),
        }));
    }
    report.print(&context.terminal)
}

/// Parses `FEATURE=LEVEL`.
fn parse_raise(text: &str) -> Result<(&str, i16), Failure> {
    let invalid = || Failure::usage(text, format!("'{text}' is not FEATURE=LEVEL"));
    let (name, level) = text.split_once('=').ok_or_else(invalid)?;
    let level = level.trim().parse().map_err(|_| invalid())?;
    Ok((name.trim(), level))
}

/// What a feature is for, if this version of the CLI knows it.
fn description_of(name: &str) -> Option<&'static str> {
    if name == METADATA_VERSION {
        return Some("the level from which Kafka's tools derive a version");
    }
    FEATURES.iter().find(|feature| feature.name == name).map(|feature| feature.meaning)
}
