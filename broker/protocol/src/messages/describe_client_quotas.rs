//! DescribeClientQuotas (48) describes the quotas of users, clients and addresses: KIP-546.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DescribeClientQuotasRequest {
        components: Vec<ComponentData> = ..;
        strict: bool = ..;
    }
}

impl Request for DescribeClientQuotasRequest {
    const KEY: i16 = 48;
    const FLEXIBLE: i16 = 1;
    type Response = DescribeClientQuotasResponse;
}

message! {
    /// One component of a quota filter: a user, client ID or IP address to match.
    ComponentData {
        entity_type: Str = ..;
        match_type: i8 = ..;
        matched: Option<Str> = ..;
    }
}

message! {
    DescribeClientQuotasResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        entries: Option<Vec<EntryData>> = ..;
    }
}

message! {
    /// The quotas of one entity.
    EntryData {
        entity: Vec<EntityData> = ..;
        values: Vec<ValueData> = ..;
    }
}

message! {
    /// One component of a quota entity: a user, client ID or IP address.
    EntityData {
        entity_type: Str = ..;
        entity_name: Option<Str> = ..;
    }
}

message! {
    ValueData {
        key: Str = ..;
        value: f64 = ..;
    }
}
