//! UpdateFeatures (57) changes feature levels (KIP-584). v1 adds upgrade types (KIP-778), and v2 makes updates atomic
//! (KIP-1022).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    UpdateFeaturesRequest {
        timeout_ms: i32 = .., default 60_000;
        feature_updates: Vec<FeatureUpdate> = ..;
        validate_only: bool = 1..;
    }
}

impl Request for UpdateFeaturesRequest {
    const KEY: i16 = 57;
    const FLEXIBLE: i16 = 0;
    type Response = UpdateFeaturesResponse;
}

message! {
    FeatureUpdate {
        feature: Str = ..;
        max_version_level: i16 = ..;
        allow_downgrade: bool = ..=0;
        upgrade_type: i8 = 1.., default 1;
    }
}

message! {
    UpdateFeaturesResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        results: Vec<UpdatedFeature> = ..=1;
    }
}

message! {
    UpdatedFeature {
        feature: Str = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
