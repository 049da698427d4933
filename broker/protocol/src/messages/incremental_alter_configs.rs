//! IncrementalAlterConfigs (44) changes some configurations of a resource and leaves the others: KIP-339.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that changes configurations.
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
        config_operation: i8 = ..;
        value: Option<Str> = ..;
    }
}

message! {
    /// The answer.
    IncrementalAlterConfigsResponse {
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
