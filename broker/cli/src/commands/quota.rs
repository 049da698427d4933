//! `alluvium quota`: manages per-broker quotas for users, client IDs and IP addresses.

use alluvium_client::{Client, connection::succeeded, failure::Exit};
use alluvium_protocol::{
    Str,
    messages::{
        alter_client_quotas::{AlterClientQuotasRequest, OpData, QuotaAlteration},
        describe_client_quotas::{DescribeClientQuotasRequest, EntityData},
    },
};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::{
    Context,
    commands::acl::lockout,
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::note,
        output::{Column, Report},
    },
};

/// Denotes the default entity, whose quota applies to every name without its own.
const DEFAULT: &str = "*";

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
        #[arg(required = true, value_name = "QUOTA=NUMBER", value_parser = with_value)]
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

fn with_value(text: &str) -> Result<OpData, String> {
    let (key, value) = text.split_once('=').ok_or("expected QUOTA=NUMBER")?;
    let number = crate::terminal::units::plain_value(key.trim(), value.trim().trim_end_matches("/s"))?;
    let value = number.parse().map_err(|_| format!("'{value}' is not a number"))?;
    Ok(OpData { key: Str::from(key.trim()), value, remove: false })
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

fn row(entity: &[EntityData], quota: &str, value: Option<f64>) -> Value {
    let name = |kind: &str| {
        Some(entity.iter().find(|part| &*part.entity_type == kind)?.entity_name.as_deref().unwrap_or(DEFAULT))
    };
    let value =
        value.map(|value| if value == value as i64 as f64 { json!(value as i64) } else { json!(value) });
    json!({"user": name("user"), "client_id": name("client-id"), "ip": name("ip"), "quota": quota, "value": value})
}

pub(crate) async fn run(context: &Context, command: QuotaCommand) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let columns = [
        Column::left("USER", "user"),
        Column::left("CLIENT-ID", "client_id"),
        Column::left("IP", "ip"),
        Column::left("QUOTA", "quota"),
        Column::right("VALUE", "value"),
    ];
    let mut report = Report::new(command.name(), &columns);
    let (Entity { for_user, for_client, for_ip }, ops, consent) = match command {
        QuotaCommand::Set { entity, quotas, consent } => (entity, quotas, consent),
        QuotaCommand::Unset { entity, quotas, consent } => (
            entity,
            quotas.into_iter().map(|key| OpData { key: key.into(), value: 0.0, remove: true }).collect(),
            consent,
        ),
        QuotaCommand::List => {
            let response = client.request(&DescribeClientQuotasRequest::default()).await?;
            succeeded(response.error_code, "quotas", response.error_message.as_deref())?;
            for entry in response.entries.iter().flatten() {
                for quota in &entry.values {
                    report.row(row(&entry.entity, &quota.key, Some(quota.value)));
                }
            }
            return report.print(&context.terminal);
        }
    };
    let parts = [("user", for_user), ("client-id", for_client), ("ip", for_ip)].into_iter().filter_map(
        |(kind, name)| {
            Some(EntityData {
                entity_type: kind.into(),
                entity_name: Some(name?).filter(|name| name != DEFAULT).map(Str::from),
            })
        },
    );
    let entity: Vec<_> = parts.collect();
    for op in &ops {
        report.row(row(&entity, &op.key, (!op.remove).then_some(op.value)));
    }

    let alteration = QuotaAlteration { entity, ops };
    let lockouts = lockout::preview(&context.settings, &client, &lockout::quota_changes(&alteration)).await;
    let validate_only = !consent.accepts_loss(&lockouts, lockout::QUESTION).await?;

    let request = AlterClientQuotasRequest { entries: vec![alteration], validate_only };
    for result in client.request_admin(&request).await?.entries {
        succeeded(result.error_code, "quotas", result.error_message.as_deref())?;
    }
    if validate_only {
        note("nothing was changed");
    }
    report.print(&context.terminal)
}
