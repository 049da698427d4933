//! The messages of `proto/alluvium/v1.proto`, which describes their fields. A test keeps the two equal.

use bytes::Bytes;
use prost::{Enumeration, Message};

#[derive(Message)]
pub(crate) struct Record {
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub(crate) key: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) value: Option<Bytes>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) headers: Vec<Header>,
    #[prost(int64, optional, tag = "4")]
    pub(crate) timestamp: Option<i64>,
    #[prost(int32, optional, tag = "5")]
    pub(crate) partition: Option<i32>,
    #[prost(int64, optional, tag = "6")]
    pub(crate) offset: Option<i64>,
    #[prost(int32, optional, tag = "7")]
    pub(crate) key_schema_id: Option<i32>,
    #[prost(int32, optional, tag = "8")]
    pub(crate) value_schema_id: Option<i32>,
    #[prost(string, tag = "9")]
    pub(crate) decode_error: String,
}

#[derive(Message)]
pub(crate) struct Header {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) value: Option<Bytes>,
}

#[derive(Message)]
pub(crate) struct ProduceRequest {
    #[prost(string, tag = "1")]
    pub(crate) topic: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) records: Vec<Record>,
    #[prost(string, tag = "3")]
    pub(crate) idempotency_key: String,
}

#[derive(Message)]
pub(crate) struct ProduceResponse {
    #[prost(int32, repeated, tag = "1")]
    pub(crate) partitions: Vec<i32>,
    #[prost(int64, repeated, tag = "2")]
    pub(crate) offsets: Vec<i64>,
}

#[derive(Message)]
pub(crate) struct ReadRequest {
    #[prost(string, tag = "1")]
    pub(crate) topic: String,
    #[prost(string, tag = "2")]
    pub(crate) offset: String,
    #[prost(int32, optional, tag = "3")]
    pub(crate) partition: Option<i32>,
    #[prost(bool, tag = "4")]
    pub(crate) follow: bool,
    #[prost(uint64, tag = "5")]
    pub(crate) limit: u64,
    #[prost(bool, optional, tag = "6")]
    pub(crate) read_committed: Option<bool>,
    #[prost(string, tag = "7")]
    pub(crate) filter: String,
    #[prost(bool, tag = "8")]
    pub(crate) decode: bool,
}

#[derive(Message)]
pub(crate) struct ReadResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) records: Vec<Record>,
    #[prost(string, tag = "2")]
    pub(crate) next: String,
    #[prost(message, repeated, tag = "3")]
    pub(crate) gaps: Vec<Gap>,
}

#[derive(Message)]
pub(crate) struct Gap {
    #[prost(int32, tag = "1")]
    pub(crate) partition: i32,
    #[prost(int64, tag = "2")]
    pub(crate) from: i64,
    #[prost(int64, tag = "3")]
    pub(crate) to: i64,
    #[prost(string, tag = "4")]
    pub(crate) reason: String,
}

#[derive(Message)]
pub(crate) struct ReceiveRequest {
    #[prost(string, tag = "1")]
    pub(crate) queue: String,
    #[prost(string, tag = "2")]
    pub(crate) topic: String,
    #[prost(uint32, tag = "3")]
    pub(crate) limit: u32,
    #[prost(uint32, tag = "4")]
    pub(crate) wait_ms: u32,
    #[prost(int64, optional, tag = "5")]
    pub(crate) lock_ms: Option<i64>,
}

#[derive(Message)]
pub(crate) struct ReceiveResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) deliveries: Vec<Delivery>,
    #[prost(int64, tag = "2")]
    pub(crate) lock_ms: i64,
}

#[derive(Message)]
pub(crate) struct Delivery {
    #[prost(message, optional, tag = "1")]
    pub(crate) record: Option<Record>,
    #[prost(string, tag = "2")]
    pub(crate) receipt: String,
    #[prost(int32, tag = "3")]
    pub(crate) delivery_count: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub(crate) enum Action {
    Unspecified = 0,
    Ack = 1,
    Release = 2,
    Reject = 3,
    Renew = 4,
}

#[derive(Clone, Message)]
pub(crate) struct Verdict {
    #[prost(string, tag = "1")]
    pub(crate) receipt: String,
    #[prost(enumeration = "Action", tag = "2")]
    pub(crate) action: i32,
    #[prost(string, optional, tag = "3")]
    pub(crate) reason: Option<String>,
    #[prost(int64, optional, tag = "4")]
    pub(crate) duration_ms: Option<i64>,
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub(crate) result: Option<Bytes>,
    #[prost(string, optional, tag = "6")]
    pub(crate) progress: Option<String>,
}

#[derive(Message)]
pub(crate) struct SettleRequest {
    #[prost(string, tag = "1")]
    pub(crate) queue: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) verdicts: Vec<Verdict>,
}

#[derive(Message)]
pub(crate) struct SettleResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) failures: Vec<Failure>,
}

#[derive(Message)]
pub(crate) struct Failure {
    #[prost(string, tag = "1")]
    pub(crate) receipt: String,
    #[prost(string, tag = "2")]
    pub(crate) error: String,
    #[prost(string, tag = "3")]
    pub(crate) message: String,
    #[prost(bool, tag = "4")]
    pub(crate) cancelled: bool,
}

#[derive(Message)]
pub(crate) struct WorkRequest {
    #[prost(string, tag = "1")]
    pub(crate) queue: String,
    #[prost(string, tag = "2")]
    pub(crate) topic: String,
    #[prost(uint32, tag = "3")]
    pub(crate) credit: u32,
    #[prost(message, repeated, tag = "4")]
    pub(crate) verdicts: Vec<Verdict>,
}

#[derive(Message)]
pub(crate) struct WorkResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) deliveries: Vec<Delivery>,
    #[prost(string, repeated, tag = "2")]
    pub(crate) settled: Vec<String>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) failures: Vec<Failure>,
    #[prost(string, repeated, tag = "4")]
    pub(crate) finished: Vec<String>,
}

#[derive(Message)]
pub(crate) struct SubmitRequest {
    #[prost(string, tag = "1")]
    pub(crate) queue: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) payload: Bytes,
    #[prost(string, tag = "3")]
    pub(crate) id: String,
    #[prost(uint64, optional, tag = "4")]
    pub(crate) delay_ms: Option<u64>,
    #[prost(uint64, optional, tag = "5")]
    pub(crate) ttl_ms: Option<u64>,
    #[prost(uint32, optional, tag = "6")]
    pub(crate) priority: Option<u32>,
    #[prost(bool, tag = "7")]
    pub(crate) reuse: bool,
    #[prost(uint32, tag = "8")]
    pub(crate) wait_ms: u32,
    #[prost(message, repeated, tag = "9")]
    pub(crate) headers: Vec<Header>,
    #[prost(string, tag = "10")]
    pub(crate) idempotency_key: String,
}

#[derive(Message)]
pub(crate) struct JobRequest {
    #[prost(string, tag = "1")]
    pub(crate) queue: String,
    #[prost(string, tag = "2")]
    pub(crate) id: String,
    #[prost(uint32, tag = "3")]
    pub(crate) wait_ms: u32,
    #[prost(string, tag = "4")]
    pub(crate) idempotency_key: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
pub(crate) enum JobState {
    Unspecified = 0,
    Pending = 1,
    Running = 2,
    Completed = 3,
    Failed = 4,
    Cancelled = 5,
}

#[derive(Message)]
pub(crate) struct Job {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    #[prost(enumeration = "JobState", tag = "2")]
    pub(crate) state: i32,
    #[prost(int32, tag = "3")]
    pub(crate) attempts: i32,
    #[prost(int64, tag = "4")]
    pub(crate) submitted_at: i64,
    #[prost(int64, tag = "5")]
    pub(crate) updated_at: i64,
    #[prost(int64, optional, tag = "6")]
    pub(crate) retry_at: Option<i64>,
    #[prost(string, optional, tag = "7")]
    pub(crate) progress: Option<String>,
    #[prost(string, optional, tag = "8")]
    pub(crate) error: Option<String>,
    #[prost(bytes = "bytes", optional, tag = "9")]
    pub(crate) payload: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "10")]
    pub(crate) result: Option<Bytes>,
    #[prost(message, repeated, tag = "11")]
    pub(crate) headers: Vec<Header>,
    #[prost(bool, tag = "12")]
    pub(crate) created: bool,
}

#[derive(Message)]
pub(crate) struct ListJobsRequest {
    #[prost(string, tag = "1")]
    pub(crate) queue: String,
    #[prost(enumeration = "JobState", tag = "2")]
    pub(crate) state: i32,
    #[prost(string, tag = "3")]
    pub(crate) cursor: String,
    #[prost(uint32, tag = "4")]
    pub(crate) limit: u32,
}

#[derive(Message)]
pub(crate) struct ListJobsResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) jobs: Vec<Job>,
    #[prost(string, tag = "2")]
    pub(crate) next: String,
    #[prost(uint64, tag = "3")]
    pub(crate) pending: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) running: u64,
    #[prost(uint64, tag = "5")]
    pub(crate) completed: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) failed: u64,
    #[prost(uint64, tag = "7")]
    pub(crate) cancelled: u64,
}

#[cfg(test)]
mod tests {
    use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, Value};

    use super::*;

    /// Sets every field: to its default value where that differs from an absent one, and otherwise to one that takes the whole type.
    fn filled(kind: &MessageDescriptor) -> DynamicMessage {
        let mut message = DynamicMessage::new(kind.clone());
        for field in kind.fields() {
            let value = match field.kind() {
                Kind::Message(nested) => Value::Message(filled(&nested)),
                scalar if field.supports_presence() => scalar.default_value(),
                Kind::String => Value::String(field.name().to_owned()),
                Kind::Bytes => Value::Bytes(Bytes::from_static(b"\xff")),
                Kind::Int32 => Value::I32(i32::MIN),
                Kind::Int64 => Value::I64(i64::MIN),
                Kind::Uint32 => Value::U32(u32::MAX),
                Kind::Uint64 => Value::U64(u64::MAX),
                Kind::Enum(_) => Value::EnumNumber(1),
                _ => Value::Bool(true),
            };
            message.set_field(&field, if field.is_list() { Value::List(vec![value; 2]) } else { value });
        }
        message
    }

    #[test]
    fn the_types_match_the_proto_file() {
        let file = crate::reflection::pool().get_file_by_name("alluvium/v1.proto").unwrap();
        let mut messages = file.messages();
        macro_rules! check {
            ($($name:ident)+) => {$(
                let kind = messages.next().unwrap();
                let decoded = filled(&kind).transcode_to::<$name>().unwrap();
                assert_eq!((kind.name(), decoded.encode_to_vec()), (stringify!($name), filled(&kind).encode_to_vec()));
                assert!(kind.fields().all(|field| format!("{decoded:?}").contains(&format!(" {}: ", field.name()))), "{decoded:?}");
            )+};
        }
        check!(Record Header ProduceRequest ProduceResponse ReadRequest ReadResponse Gap ReceiveRequest ReceiveResponse Delivery);
        check!(Verdict SettleRequest SettleResponse Failure WorkRequest WorkResponse SubmitRequest JobRequest Job ListJobsRequest ListJobsResponse);
        assert!(messages.next().is_none());
        for (at, kind) in file.enums().enumerate() {
            for value in kind.values() {
                let own = [
                    Action::try_from(value.number()).map(|action| format!("{action:?}")),
                    JobState::try_from(value.number()).map(|state| format!("{state:?}")),
                ];
                assert!(value.name().ends_with(&own[at].as_ref().unwrap().to_uppercase()), "{value:?}");
            }
        }
    }
}
