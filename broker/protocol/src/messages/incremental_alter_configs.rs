//! IncrementalAlterConfigs (44) changes individual configs of a resource (KIP-339).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    IncrementalAlterConfigsRequest {
        resources: Vec<AlterConfigsResource> = ..;
        validate_only: bool = ..;
    }
}

impl Request for IncrementalAlterConfigsRequest {
    const KEY: i16 = 44;
    const FLEXIBLE: i16 = 1;
    type Response = IncrementalAlterConfigsResponse;
}

message! {
    AlterConfigsResource {
        resource_type: i8 = ..;
        resource_name: Str = ..;
        configs: Vec<AlterableConfig> = ..;
    }
}

message! {
    AlterableConfig {
        name: Str = ..;
        config_operation: i8 = ..;
        value: Option<Str> = ..;
    }
}

message! {
    IncrementalAlterConfigsResponse {
        throttle_time_ms: i32 = ..;
        responses: Vec<AlterConfigsResourceResponse> = ..;
    }
}

message! {
    AlterConfigsResourceResponse {
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        resource_type: i8 = ..;
        resource_name: Str = ..;
    }
}
