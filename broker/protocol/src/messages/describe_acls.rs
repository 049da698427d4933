//! DescribeAcls (29) lists the ACLs that match a filter (KIP-140).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DescribeAclsRequest {
        resource_type_filter: i8 = ..;
        resource_name_filter: Option<Str> = ..;
        pattern_type_filter: i8 = 1.., default 3;
        principal_filter: Option<Str> = ..;
        host_filter: Option<Str> = ..;
        operation: i8 = ..;
        permission_type: i8 = ..;
    }
}

impl Request for DescribeAclsRequest {
    const KEY: i16 = 29;
    const FLEXIBLE: i16 = 2;
    type Response = DescribeAclsResponse;
}

message! {
    DescribeAclsResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        resources: Vec<DescribeAclsResource> = ..;
    }
}

message! {
    DescribeAclsResource {
        resource_type: i8 = ..;
        resource_name: Str = ..;
        pattern_type: i8 = 1.., default 3;
        acls: Vec<AclDescription> = ..;
    }
}

message! {
    AclDescription {
        principal: Str = ..;
        host: Str = ..;
        operation: i8 = ..;
        permission_type: i8 = ..;
    }
}
