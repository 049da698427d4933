//! ListTransactions (66) lists the transactions that a broker coordinates (KIP-664). v1 adds a duration filter
//! (KIP-994), and v2 an ID pattern filter (KIP-1152).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    ListTransactionsRequest {
        state_filters: Vec<Str> = ..;
        producer_id_filters: Vec<i64> = ..;
        duration_filter: i64 = 1.., default -1;
        transactional_id_pattern: Option<Str> = 2..;
    }
}

impl Request for ListTransactionsRequest {
    const KEY: i16 = 66;
    const FLEXIBLE: i16 = 0;
    type Response = ListTransactionsResponse;
}

message! {
    ListTransactionsResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        unknown_state_filters: Vec<Str> = ..;
        transaction_states: Vec<ListedTransaction> = ..;
    }
}

message! {
    ListedTransaction {
        transactional_id: Str = ..;
        producer_id: i64 = ..;
        transaction_state: Str = ..;
    }
}
