//! `alluvium mirror set`, and the parsers for a mirror's settings on the command line.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use alluvium_api::mirrors::MirrorSettings;
use alluvium_cli_connection::{context::Context, properties, settings::parse_brokers};
use alluvium_cli_terminal::output::{Column, Report, count_of};
use alluvium_client::failure::Failure;
use alluvium_formats::setting_units::plain_value;
use hyper::Method;
use serde_json::json;

use super::{Mirror, Target};

/// Values by setting name.
pub(super) type Values = BTreeMap<String, String>;
/// New values by setting name. `None` restores a default.
type Changes = BTreeMap<String, Option<String>>;

/// Applies the changes, if there are any, and lists the mirror's settings.
pub(super) async fn set(context: &Context, target: Target, changes: Changes) -> Result<Report, Failure> {
    let mirror = Mirror::connect(context, target).await?;
    if !changes.is_empty() {
        mirror.change(mirror.request_with(Method::PATCH, "", &MirrorSettings::new(changes))).await?;
    }

    let mut report =
        Report::new("mirror set", &[Column::left("SETTING", "setting"), Column::left("VALUE", "value")]);
    for (name, mut value) in mirror.status().await?.settings {
        let certificates = value.matches("-----BEGIN CERTIFICATE").count();
        if certificates > 0 && context.terminal.is_table() {
            value = count_of(certificates, "certificate");
        }
        report.row(json!({"setting": name, "value": value}));
    }
    Ok(report)
}

/// The changes that the arguments of `mirror set` ask for. The pairs override `unset`, which overrides the file.
pub(super) fn changes(
    file: Option<PathBuf>,
    unset: Vec<String>,
    pairs: &[String],
) -> Result<Changes, Failure> {
    let mut from_file = read_source_config(file.as_deref())?;
    // The brokers may be unable to reach the file's address, so the one from `mirror create --from` stays.
    from_file.remove("bootstrap.servers");

    let mut changes = Changes::new();
    // The file's TLS and SASL settings replace the old ones as a whole.
    if from_file.contains_key("security.protocol") {
        changes.extend(properties::security_settings().map(|name| (name.to_owned(), None)));
    }
    changes.extend(from_file.into_iter().map(|(name, value)| (name, Some(value))));
    changes.extend(unset.into_iter().map(|name| (name, None)));
    changes.extend(parse_pairs(pairs)?.into_iter().map(|(name, value)| (name, Some(value))));
    Ok(changes)
}

/// The body of a request that creates a mirror.
pub(super) fn initial_settings(values: &Values) -> MirrorSettings {
    MirrorSettings::new(values.iter().map(|(name, value)| (name.clone(), Some(value.clone()))))
}

/// The settings in the file of `--source-config`, if there is one.
pub(super) fn read_source_config(file: Option<&Path>) -> Result<Values, Failure> {
    match file {
        Some(path) => properties::read_for_mirror(path),
        None => Ok(Values::new()),
    }
}

/// Parses `KEY=VALUE` arguments.
///
/// This is not a parser for clap, whose errors quote the argument: it may be a password.
pub(super) fn parse_pairs(pairs: &[String]) -> Result<Values, Failure> {
    let mut settings = Values::new();
    for (index, pair) in pairs.iter().enumerate() {
        let Some((key, value)) = pair.split_once('=') else {
            let message = format!("setting number {} is not KEY=VALUE", index + 1);
            return Err(Failure::usage("KEY=VALUE", message));
        };

        let value = plain_value(key.trim(), value).map_err(|reason| Failure::usage(key, reason))?;
        properties::insert(&mut settings, key.trim(), &value)
            .map_err(|reason| Failure::usage(key, format!("{key}: {reason}")))?;
    }
    Ok(settings)
}

/// Parses a list of brokers, and drops prefixes such as `SASL_SSL://`.
pub(super) fn addresses(text: &str) -> Result<String, String> {
    let bare: Vec<_> =
        text.split(',').map(|address| address.rsplit("://").next().unwrap_or(address)).collect();
    Ok(parse_brokers(&bare.join(","))?.join(","))
}
