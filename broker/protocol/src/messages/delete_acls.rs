//! DeleteAcls (31) removes the ACLs that filters find: KIP-140. A filter has the fields of DescribeAcls.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of,
    describe_acls::DescribeAclsRequest,
    message, nullable_in, tag_of,
};

message! {
    /// The request.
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
    /// The answer.
    DeleteAclsResponse {
        throttle_time_ms: i32 = ..;
        filter_results: Vec<DeleteAclsFilterResult> = ..;
    }
}

message! {
    /// The result of one filter.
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
