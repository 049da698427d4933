//! `alluvium group config`: manages a group's settings. The group does not have to exist yet.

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
use alluvium_protocol::messages::{
    describe_configs::{DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult},
    incremental_alter_configs::{AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest},
};
use clap::Args;
use serde_json::json;

use crate::commands::{
    hazards,
    preview::{self, Change, Edits},
};

/// Kafka's codes for the GROUP resource type and the DYNAMIC_GROUP_CONFIG source.
const GROUP: i8 = 32;
const SET_ON_GROUP: i8 = 8;
/// The operations of IncrementalAlterConfigs.
const SET: i8 = 0;
const DELETE: i8 = 1;

#[derive(Args)]
pub(crate) struct ConfigArgs {
    /// The group
    pub(crate) group: String,
    /// Settings to change; NAME= resets a setting to its default
    #[arg(value_name = "NAME=VALUE", value_parser = parse_change)]
    changes: Vec<AlterableConfig>,
    /// Set this setting to an empty value, such as a declared dead-letter exchange
    #[arg(long, value_name = "NAME")]
    empty: Vec<String>,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) async fn run(
    context: &Context,
    command: &'static str,
    ConfigArgs { group, mut changes, empty, consent }: ConfigArgs,
) -> Result<Exit, CommandError> {
    for name in empty {
        changes.push(AlterableConfig { name: name.into(), config_operation: SET, value: Some("".into()) });
    }

    let client = Client::connect(&context.settings).await?;
    let mut settings = settings_of(&client, &group).await?;
    if !changes.is_empty() {
        check_resets(&settings, &changes)?;
        let dry_run = !accept_losses(context, &consent, &group, &settings, &changes).await?;

        alter(&client, &group, changes.clone(), dry_run).await?;
        if dry_run {
            note("nothing was changed; these are the current values");
        }

        settings = settings_of(&client, &group).await?;
        settings.retain(|setting| changes.iter().any(|change| change.name == setting.name));
    }

    let columns = [
        Column::left("SETTING", "setting"),
        Column::left("VALUE", "value"),
        Column::left("SOURCE", "source").in_csv("from"),
        Column::left("DESCRIPTION", "meaning").in_csv("meaning").wide(),
    ];
    let mut report = Report::new(command, &columns);
    for setting in settings {
        report.row(json!({
            "setting": *setting.name,
            "value": setting.value.as_deref(),
            "source": if setting.config_source == SET_ON_GROUP { "group" } else { "default" },
            "meaning": setting.documentation.as_deref(),
        }));
    }
    report.print(&context.terminal)
}

/// All settings of a group, including those that have their default.
pub(crate) async fn settings_of(
    client: &Client,
    group: &str,
) -> Result<Vec<DescribeConfigsResourceResult>, Failure> {
    let resources = vec![DescribeConfigsResource {
        resource_type: GROUP,
        resource_name: group.into(),
        configuration_keys: None,
    }];
    let request = DescribeConfigsRequest { resources, include_documentation: true, include_synonyms: false };

    let result = client.request(&request).await?.results.pop().unwrap_or_default();
    succeeded(result.error_code, &format!("group '{group}'"), result.error_message.as_deref())?;
    Ok(result.configs)
}

pub(crate) async fn alter(
    client: &Client,
    group: &str,
    configs: Vec<AlterableConfig>,
    validate_only: bool,
) -> Result<(), Failure> {
    let resources = vec![AlterConfigsResource { resource_type: GROUP, resource_name: group.into(), configs }];
    let request = IncrementalAlterConfigsRequest { resources, validate_only };

    for result in client.request_admin(&request).await?.responses {
        succeeded(result.error_code, &format!("group '{group}'"), result.error_message.as_deref())?;
    }
    Ok(())
}

fn parse_change(text: &str) -> Result<AlterableConfig, String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok(AlterableConfig {
        name: name.into(),
        config_operation: if value.is_empty() { DELETE } else { SET },
        value: Some(plain_value(name, value)?.into()),
    })
}

/// Rejects the reset of an unknown setting, which brokers silently ignore.
fn check_resets(
    settings: &[DescribeConfigsResourceResult],
    changes: &[AlterableConfig],
) -> Result<(), Failure> {
    for change in changes {
        let is_known = settings.iter().any(|setting| setting.name == change.name);
        if change.config_operation == DELETE && !is_known {
            return Err(Failure::usage(&*change.name, format!("groups have no setting '{}'", change.name)));
        }
    }
    Ok(())
}

/// Shows which records the changes would make a queue lose. Returns whether to go ahead.
async fn accept_losses(
    context: &Context,
    consent: &Consent,
    group: &str,
    current: &[DescribeConfigsResourceResult],
    changes: &[AlterableConfig],
) -> Result<bool, Failure> {
    let mut settings = Edits::new();
    // The warnings to show instead if the broker cannot count the losses.
    let mut suspected = Vec::new();
    for change in changes {
        let is_reset = change.config_operation == DELETE;
        let value = if is_reset { None } else { change.value.as_deref() };
        settings.insert(change.name.to_string(), value.map(str::to_owned));

        let before = current.iter().find(|setting| setting.name == change.name);
        let before = before.and_then(|setting| setting.value.as_deref());
        if value.is_some_and(|after| hazards::can_delete_records(&change.name, before, after)) {
            suspected.push(preview::uncounted(&format!("group '{group}'"), &change.name));
        }
    }

    let planned = [Change::GroupSettings { group: group.to_owned(), settings }];
    preview::accept(context, consent, &planned, suspected, "Change the settings?").await
}
