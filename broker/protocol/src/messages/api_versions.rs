//! ApiVersions (18) lists the supported APIs. v3 adds the client software name (KIP-511) and features (KIP-584), v4
//! allows a minimum feature level of 0 (KIP-1022), and v5 names the broker that the client expects (KIP-1242).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

/// The `client_software_name` of Alluvium's own client.
pub const OWN_SOFTWARE: &str = "alluvium";

message! {
    ApiVersionsRequest {
        client_software_name: Str = 3..;
        client_software_version: Str = 3..;
        cluster_id: Option<Str> = 5..;
        node_id: i32 = 5.., default -1;
    }
}

impl Request for ApiVersionsRequest {
    const KEY: i16 = 18;
    const FLEXIBLE: i16 = 3;
    type Response = ApiVersionsResponse;
}

message! {
    /// Unlike other responses, this one never uses the flexible header.
    ApiVersionsResponse {
        error_code: i16 = ..;
        api_keys: Vec<ApiVersion> = ..;
        throttle_time_ms: i32 = 1..;
        supported_features: Vec<SupportedFeature> = 3.., tag 0;
        finalized_features_epoch: i64 = 3.., tag 1, default -1;
        finalized_features: Vec<FinalizedFeature> = 3.., tag 2;
        zk_migration_ready: bool = 3.., tag 3;
        /// Alluvium extension: its own APIs, which only its own client is told.
        extension_keys: Vec<ApiVersion> = 3.., tag 10000;
    }
}

message! {
    ApiVersion {
        api_key: i16 = ..;
        min_version: i16 = ..;
        max_version: i16 = ..;
    }
}

message! {
    /// The levels of a feature that this broker supports.
    SupportedFeature {
        name: Str = ..;
        min_version: i16 = ..;
        max_version: i16 = ..;
    }
}

message! {
    /// The level of a feature that is in effect across the cluster.
    FinalizedFeature {
        name: Str = ..;
        max_version_level: i16 = ..;
        min_version_level: i16 = ..;
    }
}

/// Whether an encoded ApiVersions response reports success. In every version, the error code directly follows the
/// length and correlation ID.
pub fn is_granted(frame: &[u8]) -> bool {
    frame.get(8..10) == Some(&[0, 0])
}
