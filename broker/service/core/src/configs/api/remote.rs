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
    let config = |it: ConfigChange| incremental::AlterableConfig {
        name: it.name,
        config_operation: it.kind.0,
        value: it.value,
    };
    let resources = resources.iter().cloned().map(|(resource, changes)| incremental::AlterConfigsResource {
        resource_type: resource.kind.0,
        resource_name: resource.name,
        configs: changes.into_iter().map(config).collect(),
    });
    IncrementalAlterConfigsRequest { resources: resources.collect(), validate_only }
}

pub(super) fn altered(response: IncrementalAlterConfigsResponse) -> Results<ConfigResource> {
    let results = response.responses.into_iter().map(|it| {
        let resource = ConfigResource::new(it.resource_type, it.resource_name);
        (resource, ServiceError::check(it.error_code, it.error_message.as_deref()))
    });
    results.collect()
}

pub(super) fn replace(resources: &[Alteration], validate_only: bool) -> AlterConfigsRequest {
    let config = |it: ConfigChange| alter_configs::AlterableConfig { name: it.name, value: it.value };
    let resources =
        resources.iter().cloned().map(|(resource, changes)| alter_configs::AlterConfigsResource {
            resource_type: resource.kind.0,
            resource_name: resource.name,
            configs: changes.into_iter().map(config).collect(),
        });
    AlterConfigsRequest { resources: resources.collect(), validate_only }
}

pub(super) fn replaced(response: AlterConfigsResponse) -> Results<ConfigResource> {
    let results = response.responses.into_iter().map(|it| {
        let resource = ConfigResource::new(it.resource_type, it.resource_name);
        (resource, ServiceError::check(it.error_code, it.error_message.as_deref()))
    });
    results.collect()
}
