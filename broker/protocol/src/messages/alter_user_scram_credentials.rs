//! AlterUserScramCredentials (51) sets and removes the credentials of users: KIP-554.

use bytes::Bytes;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    AlterUserScramCredentialsRequest {
        deletions: Vec<ScramCredentialDeletion> = ..;
        upsertions: Vec<ScramCredentialUpsertion> = ..;
    }
}

impl Request for AlterUserScramCredentialsRequest {
    const KEY: i16 = 51;
    const FLEXIBLE: i16 = 0;
    type Response = AlterUserScramCredentialsResponse;
}

message! {
    /// A credential to remove.
    ScramCredentialDeletion {
        name: Str = ..;
        mechanism: i8 = ..;
    }
}

message! {
    /// A credential to set.
    ScramCredentialUpsertion {
        name: Str = ..;
        mechanism: i8 = ..;
        iterations: i32 = ..;
        salt: Bytes = ..;
        salted_password: Bytes = ..;
    }
}

message! {
    AlterUserScramCredentialsResponse {
        throttle_time_ms: i32 = ..;
        results: Vec<AlterUserScramCredentialsResult> = ..;
    }
}

message! {
    AlterUserScramCredentialsResult {
        user: Str = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
