//! AlterConfigs (33) replaces all configurations of a resource: KIP-133.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    AlterConfigsRequest {
        resources: Vec<AlterConfigsResource> = ..;
        validate_only: bool = ..;
    }
}

impl Request for AlterConfigsRequest {
    const KEY: i16 = 33;
    const FLEXIBLE: i16 = 2;
    type Response = AlterConfigsResponse;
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
        value: Option<Str> = ..;
    }
}

message! {
    AlterConfigsResponse {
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
