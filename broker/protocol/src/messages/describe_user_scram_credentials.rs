//! DescribeUserScramCredentials (50) lists the SCRAM mechanisms for which users have credentials (KIP-554).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DescribeUserScramCredentialsRequest {
        users: Option<Vec<UserName>> = ..;
    }
}

impl Request for DescribeUserScramCredentialsRequest {
    const KEY: i16 = 50;
    const FLEXIBLE: i16 = 0;
    type Response = DescribeUserScramCredentialsResponse;
}

message! {
    UserName {
        name: Str = ..;
    }
}

message! {
    DescribeUserScramCredentialsResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        results: Vec<DescribeUserScramCredentialsResult> = ..;
    }
}

message! {
    DescribeUserScramCredentialsResult {
        user: Str = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        credential_infos: Vec<CredentialInfo> = ..;
    }
}

message! {
    CredentialInfo {
        mechanism: i8 = ..;
        iterations: i32 = ..;
    }
}
