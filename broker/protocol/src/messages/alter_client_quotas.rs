//! AlterClientQuotas (49) sets and removes quotas: KIP-546.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of,
    describe_client_quotas::EntityData,
    message, nullable_in, tag_of,
};

message! {
    AlterClientQuotasRequest {
        entries: Vec<QuotaAlteration> = ..;
        validate_only: bool = ..;
    }
}

impl Request for AlterClientQuotasRequest {
    const KEY: i16 = 49;
    const FLEXIBLE: i16 = 1;
    type Response = AlterClientQuotasResponse;
}

message! {
    /// The quota changes for one entity.
    QuotaAlteration {
        entity: Vec<EntityData> = ..;
        ops: Vec<OpData> = ..;
    }
}

message! {
    /// Sets or removes one quota.
    OpData {
        key: Str = ..;
        value: f64 = ..;
        remove: bool = ..;
    }
}

message! {
    AlterClientQuotasResponse {
        throttle_time_ms: i32 = ..;
        entries: Vec<QuotaAlterationResult> = ..;
    }
}

message! {
    QuotaAlterationResult {
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        entity: Vec<EntityData> = ..;
    }
}
