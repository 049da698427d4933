//! DescribeUserScramCredentials (50) shows with which SCRAM mechanisms users can log in: KIP-554.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that describes credentials.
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
    /// One user.
    UserName {
        name: Str = ..;
    }
}

message! {
    /// The answer.
    DescribeUserScramCredentialsResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        results: Vec<DescribeUserScramCredentialsResult> = ..;
    }
}

message! {
    /// The credentials of one user.
    DescribeUserScramCredentialsResult {
        user: Str = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        credential_infos: Vec<CredentialInfo> = ..;
    }
}

message! {
    /// One mechanism.
    CredentialInfo {
        mechanism: i8 = ..;
        iterations: i32 = ..;
    }
}
