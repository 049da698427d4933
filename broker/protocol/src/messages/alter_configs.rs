//! AlterConfigs (33) replaces all configurations of a resource: KIP-133.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that replaces configurations.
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
    /// The configurations of one topic or broker.
    AlterConfigsResource {
        resource_type: i8 = ..;
        resource_name: Str = ..;
        configs: Vec<AlterableConfig> = ..;
    }
}

message! {
    /// One configuration.
    AlterableConfig {
        name: Str = ..;
        value: Option<Str> = ..;
    }
}

message! {
    /// The answer.
    AlterConfigsResponse {
        throttle_time_ms: i32 = ..;
        responses: Vec<AlterConfigsResourceResponse> = ..;
    }
}

message! {
    /// What became of one topic or broker.
    AlterConfigsResourceResponse {
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        resource_type: i8 = ..;
        resource_name: Str = ..;
    }
}
