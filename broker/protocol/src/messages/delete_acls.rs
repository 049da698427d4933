//! DeleteAcls (31) deletes the ACLs that match the given filters (KIP-140). A filter has the same fields as a
//! DescribeAcls request.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of,
    describe_acls::DescribeAclsRequest,
    message, nullable_in, tag_of,
};

message! {
    DeleteAclsRequest {
        filters: Vec<DescribeAclsRequest> = ..;
    }
}

impl Request for DeleteAclsRequest {
    const KEY: i16 = 31;
    const FLEXIBLE: i16 = 2;
    type Response = DeleteAclsResponse;
}

message! {
    DeleteAclsResponse {
        throttle_time_ms: i32 = ..;
        filter_results: Vec<DeleteAclsFilterResult> = ..;
    }
}

message! {
    DeleteAclsFilterResult {
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        matching_acls: Vec<DeleteAclsMatchingAcl> = ..;
    }
}

message! {
    /// An ACL that was removed.
    DeleteAclsMatchingAcl {
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        resource_type: i8 = ..;
        resource_name: Str = ..;
        pattern_type: i8 = 1.., default 3;
        principal: Str = ..;
        host: Str = ..;
        operation: i8 = ..;
        permission_type: i8 = ..;
    }
}
