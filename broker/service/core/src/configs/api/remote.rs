//! Converts config changes to Kafka requests for the controller. The requests use the API version from the caller's
//! `Context`.

use alluvium_protocol::messages::{
    alter_configs::{self, AlterConfigsRequest, AlterConfigsResponse},
    incremental_alter_configs::{
        self as incremental, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
    },
};

use super::{ConfigChange, ConfigResource, alter::Alteration};
use crate::{error::ServiceError, items::Results};

pub(super) fn alter(resources: &[Alteration], validate_only: bool) -> IncrementalAlterConfigsRequest {
    let config = |change: ConfigChange| incremental::AlterableConfig {
        name: change.name,
        config_operation: change.kind.0,
        value: change.value,
    };
    let resources = resources.iter().cloned().map(|(resource, changes)| incremental::AlterConfigsResource {
        resource_type: resource.kind.0,
        resource_name: resource.name,
        configs: changes.into_iter().map(config).collect(),
    });
    IncrementalAlterConfigsRequest { resources: resources.collect(), validate_only }
}

pub(super) fn altered(response: IncrementalAlterConfigsResponse) -> Results<ConfigResource> {
    let results = response.responses.into_iter().map(|result| {
        let resource = ConfigResource::new(result.resource_type, result.resource_name);
        (resource, ServiceError::check(result.error_code, result.error_message.as_deref()))
    });
    results.collect()
}

pub(super) fn replace(resources: &[Alteration], validate_only: bool) -> AlterConfigsRequest {
    let config =
        |change: ConfigChange| alter_configs::AlterableConfig { name: change.name, value: change.value };
    let resources =
        resources.iter().cloned().map(|(resource, changes)| alter_configs::AlterConfigsResource {
            resource_type: resource.kind.0,
            resource_name: resource.name,
            configs: changes.into_iter().map(config).collect(),
        });
    AlterConfigsRequest { resources: resources.collect(), validate_only }
}

pub(super) fn replaced(response: AlterConfigsResponse) -> Results<ConfigResource> {
    let results = response.responses.into_iter().map(|result| {
        let resource = ConfigResource::new(result.resource_type, result.resource_name);
        (resource, ServiceError::check(result.error_code, result.error_message.as_deref()))
    });
    results.collect()
}
