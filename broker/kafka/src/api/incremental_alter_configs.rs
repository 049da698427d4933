//! IncrementalAlterConfigs (44), versions 0 and 1: changes single configurations of topics and brokers, and leaves the others (KIP-339).
//!
//! Operations: 0 sets a value, 1 gives the default back, 2 adds entries to a list, 3 takes entries from it. A list that is not set begins
//! with its default. What can be set, and when a resource is refused, is as in [`super::alter_configs`].

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::incremental_alter_configs::{
        AlterConfigsResource, AlterConfigsResourceResponse, AlterableConfig, IncrementalAlterConfigsRequest,
        IncrementalAlterConfigsResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::Refused,
};
use log_store::config::SettingKind;
use replication::metadata::Configs;

use super::alter_configs::{Find, Named, alter, check_keys, outcome};

const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// Answers a request.
pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let named = Named::of(request.resources.iter().map(|it| (it.resource_type, &it.resource_name)));
    let mut responses = Vec::with_capacity(request.resources.len());
    for resource in request.resources {
        let (resource_type, resource_name) = (resource.resource_type, resource.resource_name.clone());
        let altered = match named.check(resource_type, &resource_name) {
            Ok(()) => change(broker, resource, request.validate_only).await,
            Err(refused) => Err(refused),
        };
        let (error_code, error_message) = outcome(altered);
        responses.push(AlterConfigsResourceResponse {
            error_code,
            error_message,
            resource_type,
            resource_name,
        });
    }
    IncrementalAlterConfigsResponse { throttle_time_ms: 0, responses }
}

async fn change(
    broker: &Arc<Broker>,
    resource: AlterConfigsResource,
    validate_only: bool,
) -> Result<(), Refused> {
    let lacks_value = |config: &AlterableConfig| config.config_operation != DELETE && config.value.is_none();
    check_keys(resource.configs.iter().map(|config| (&config.name, lacks_value(config))))?;
    let changes = resource.configs;
    let all = move |now: &Configs, find: Find| -> Result<Configs, Refused> {
        let mut next = now.clone();
        for config in &changes {
            apply(&mut next, config, find)?;
        }
        Ok(next)
    };
    alter(broker, resource.resource_type, &resource.resource_name, validate_only, all).await
}

/// Does one operation.
fn apply(configs: &mut Configs, change: &AlterableConfig, find: Find) -> Result<(), Refused> {
    let name = change.name.as_str();
    let value = change.value.as_deref().unwrap_or_default();
    match change.config_operation {
        SET => _ = configs.insert(name.to_owned(), value.to_owned()),
        DELETE => _ = configs.remove(name),
        operation @ (APPEND | SUBTRACT) => {
            let setting = find(name)?;
            if !matches!(setting.kind, SettingKind::ListOf(_) | SettingKind::ThrottledReplicas) {
                let reason = format!(
                    "'{name}' is no list: it can be set, but nothing can be added to it or taken from it"
                );
                return Err(Refused::new(ErrorCode::InvalidConfig, reason));
            }
            let now = configs.get(name).map_or(setting.default, String::as_str);
            let mut entries: Vec<&str> = entries_of(now).collect();
            for entry in entries_of(value) {
                match operation {
                    APPEND if !entries.contains(&entry) => entries.push(entry),
                    SUBTRACT => entries.retain(|other| *other != entry),
                    _ => {}
                }
            }
            let entries = entries.join(",");
            configs.insert(name.to_owned(), entries);
        }
        other => {
            let reason = format!("there is no operation {other}: 0 sets, 1 deletes, 2 appends, 3 subtracts");
            return Err(Refused::new(ErrorCode::InvalidRequest, reason));
        }
    }
    Ok(())
}

fn entries_of(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}
