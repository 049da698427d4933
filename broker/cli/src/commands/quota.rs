//! `alluvium quota`: manages per-broker quotas for users, client IDs and IP addresses.

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::note,
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    connection::succeeded,
    failure::{Exit, Failure},
};
use alluvium_formats::setting_units::plain_value;
use alluvium_protocol::{
    Str,
    messages::{
        alter_client_quotas::{AlterClientQuotasRequest, OpData, QuotaAlteration},
        describe_client_quotas::{DescribeClientQuotasRequest, EntityData},
    },
};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::commands::acl::lockout;

/// Denotes the default entity, whose quota applies to every name without its own.
const DEFAULT: &str = "*";

const COLUMNS: [Column; 5] = [
    Column::left("USER", "user"),
    Column::left("CLIENT-ID", "client_id"),
    Column::left("IP", "ip"),
    Column::left("QUOTA", "quota"),
    Column::right("VALUE", "value"),
];

#[derive(Subcommand)]
#[command(
    after_help = "For users and client IDs: producer_byte_rate, consumer_byte_rate, request_percentage, controller_mutation_rate.\nFor \
 addresses: connection_creation_rate. All rates are per second and per broker.\n\nalluvium quota set --for-user ann \
 producer_byte_rate=1MiB"
)]
pub(crate) enum QuotaCommand {
    /// Set quotas
    Set {
        #[command(flatten)]
        entity: Entity,
        /// Quotas with their values
        #[arg(required = true, value_name = "QUOTA=NUMBER", value_parser = parse_quota)]
        quotas: Vec<OpData>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Remove quotas
    Unset {
        #[command(flatten)]
        entity: Entity,
        /// Quota names
        #[arg(required = true, value_name = "QUOTA")]
        quotas: Vec<String>,
        #[command(flatten)]
        consent: Consent,
    },
    /// List the quotas
    List,
}

#[derive(Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Entity {
    /// User name, or * for the default user quota
    #[arg(long, value_name = "USER")]
    for_user: Option<String>,
    /// Client ID, or * for the default; with --for-user, only that user's clients with this ID
    #[arg(long, value_name = "ID")]
    for_client: Option<String>,
    /// IP address, or * for the default
    #[arg(long, value_name = "IP", conflicts_with_all = ["for_user", "for_client"])]
    for_ip: Option<String>,
}

impl QuotaCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Set { .. } => "quota set",
            Self::Unset { .. } => "quota unset",
            Self::List => "quota list",
        }
    }
}

impl Entity {
    /// The entity as the protocol has it, where the default has no name.
    fn into_parts(self) -> Vec<EntityData> {
        let mut parts = Vec::new();
        for (entity_type, name) in
            [("user", self.for_user), ("client-id", self.for_client), ("ip", self.for_ip)]
        {
            let Some(name) = name else { continue };
            let entity_name = if name == DEFAULT { None } else { Some(Str::from(name)) };
            parts.push(EntityData { entity_type: entity_type.into(), entity_name });
        }
        parts
    }
}

pub(crate) async fn run(context: &Context, command: QuotaCommand) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(command.name(), &COLUMNS);

    match command {
        QuotaCommand::Set { entity, quotas, consent } => {
            let alteration = QuotaAlteration { entity: entity.into_parts(), ops: quotas };
            alter(context, &client, alteration, &consent, &mut report).await?;
        }
        QuotaCommand::Unset { entity, quotas, consent } => {
            let removals = quotas.into_iter().map(|key| OpData { key: key.into(), value: 0.0, remove: true });
            let alteration = QuotaAlteration { entity: entity.into_parts(), ops: removals.collect() };
            alter(context, &client, alteration, &consent, &mut report).await?;
        }
        QuotaCommand::List => list(&client, &mut report).await?,
    }
    report.print(&context.terminal)
}

async fn list(client: &Client, report: &mut Report) -> Result<(), Failure> {
    let response = client.request(&DescribeClientQuotasRequest::default()).await?;
    succeeded(response.error_code, "quotas", response.error_message.as_deref())?;

    for entry in response.entries.iter().flatten() {
        for quota in &entry.values {
            report.row(row(&entry.entity, &quota.key, Some(quota.value)));
        }
    }
    Ok(())
}

async fn alter(
    context: &Context,
    client: &Client,
    alteration: QuotaAlteration,
    consent: &Consent,
    report: &mut Report,
) -> Result<(), CommandError> {
    for operation in &alteration.ops {
        let value = (!operation.remove).then_some(operation.value);
        report.row(row(&alteration.entity, &operation.key, value));
    }

    // Warn if the quota would lock the administrator out. `accepts_loss` returns false only in a dry run.
    let lockouts = lockout::preview(&context.settings, client, &lockout::quota_changes(&alteration)).await;
    let validate_only = !consent.accepts_loss(&lockouts, lockout::QUESTION).await?;

    let request = AlterClientQuotasRequest { entries: vec![alteration], validate_only };
    for result in client.request_admin(&request).await?.entries {
        succeeded(result.error_code, "quotas", result.error_message.as_deref())?;
    }
    if validate_only {
        note("nothing was changed");
    }
    Ok(())
}

fn row(entity: &[EntityData], quota: &str, value: Option<f64>) -> Value {
    let name_of = |entity_type: &str| {
        let part = entity.iter().find(|part| &*part.entity_type == entity_type)?;
        Some(part.entity_name.as_deref().unwrap_or(DEFAULT))
    };
    json!({
        "user": name_of("user"),
        "client_id": name_of("client-id"),
        "ip": name_of("ip"),
        "quota": quota,
        "value": value.map(json_number),
    })
}

/// Converts a rate to JSON, without a fraction if it is whole.
fn json_number(value: f64) -> Value {
    let whole = value as i64;
    if value == whole as f64 { json!(whole) } else { json!(value) }
}

/// Parses `QUOTA=NUMBER`. The number may have a unit, as in `1MiB/s`.
fn parse_quota(text: &str) -> Result<OpData, String> {
    let (key, value) = text.split_once('=').ok_or("expected QUOTA=NUMBER")?;
    let number = plain_value(key.trim(), value.trim())?;
    let value = number.parse().map_err(|_| format!("'{value}' is not a number"))?;
    Ok(OpData { key: Str::from(key.trim()), value, remove: false })
}
