//! ListConfigResources (74) lists the resources that have configs: client metrics only in v0 (KIP-1000), any type from
//! v1 on (KIP-1142).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    ListConfigResourcesRequest {
        resource_types: Vec<i8> = 1..;
    }
}

impl Request for ListConfigResourcesRequest {
    const KEY: i16 = 74;
    const FLEXIBLE: i16 = 0;
    type Response = ListConfigResourcesResponse;
}

message! {
    ListConfigResourcesResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        config_resources: Vec<ConfigResource> = ..;
    }
}

message! {
    ConfigResource {
        resource_name: Str = ..;
        resource_type: i8 = 1.., default 16;
    }
}
