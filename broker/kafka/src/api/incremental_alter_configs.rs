//! IncrementalAlterConfigs (44), versions 0 and 1: changes individual settings and leaves the others unchanged
//! (KIP-339).
//!
//! SET sets a value, DELETE restores the default, and APPEND and SUBTRACT edit a list, starting from its default if it
//! is unset. Validation is the same as for AlterConfigs.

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
    error::ServiceError,
};
use log_store::config::SettingKind;
use replication::metadata::Configs;

use super::alter_configs::{Find, ResourceCounts, alter, check_keys, outcome};

const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let named = ResourceCounts::of(request.resources.iter().map(|it| (it.resource_type, &it.resource_name)));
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
) -> Result<(), ServiceError> {
    let lacks_value = |config: &AlterableConfig| config.config_operation != DELETE && config.value.is_none();
    check_keys(resource.configs.iter().map(|config| (&config.name, lacks_value(config))))?;
    let changes = resource.configs;
    let all = move |now: &Configs, find: Find| -> Result<Configs, ServiceError> {
        let mut next = now.clone();
        for config in &changes {
            apply(&mut next, config, find)?;
        }
        Ok(next)
    };
    alter(broker, resource.resource_type, &resource.resource_name, validate_only, all).await
}

fn apply(configs: &mut Configs, change: &AlterableConfig, find: Find) -> Result<(), ServiceError> {
    let name = change.name.as_str();
    let value = change.value.as_deref().unwrap_or_default();
    match change.config_operation {
        SET => _ = configs.insert(name.to_owned(), value.to_owned()),
        DELETE => _ = configs.remove(name),
        operation @ (APPEND | SUBTRACT) => {
            let setting = find(name)?;
            if !matches!(setting.kind, SettingKind::ListOf(_) | SettingKind::ThrottledReplicas) {
                let reason = format!("'{name}' is not a list, so it does not support append or subtract");
                return Err(ServiceError::new(ErrorCode::InvalidConfig, reason));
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
            let reason =
                format!("unknown config operation {other}: 0 sets, 1 deletes, 2 appends, 3 subtracts");
            return Err(ServiceError::new(ErrorCode::InvalidRequest, reason));
        }
    }
    Ok(())
}

fn entries_of(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}
