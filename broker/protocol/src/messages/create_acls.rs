//! CreateAcls (30) adds ACLs: KIP-140.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    CreateAclsRequest {
        creations: Vec<AclCreation> = ..;
    }
}

impl Request for CreateAclsRequest {
    const KEY: i16 = 30;
    const FLEXIBLE: i16 = 2;
    type Response = CreateAclsResponse;
}

message! {
    AclCreation {
        resource_type: i8 = ..;
        resource_name: Str = ..;
        resource_pattern_type: i8 = 1.., default 3;
        principal: Str = ..;
        host: Str = ..;
        operation: i8 = ..;
        permission_type: i8 = ..;
    }
}

message! {
    CreateAclsResponse {
        throttle_time_ms: i32 = ..;
        results: Vec<AclCreationResult> = ..;
    }
}

message! {
    AclCreationResult {
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
