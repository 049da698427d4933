//! The part of OTLP's `ExportTraceServiceRequest` that the broker uses.

use prost::{Message, Oneof};

use crate::Parent;

/// The flags of a sampled span whose parent is known to be remote.
const FLAGS: u32 = 0x301;
const STATUS_ERROR: i32 = 2;

#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Server = 2,
    Producer = 4,
}

#[derive(Clone, PartialEq, Oneof)]
pub enum Value {
    #[prost(string, tag = "1")]
    Text(String),
    #[prost(int64, tag = "3")]
    Integer(i64),
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text[..text.floor_char_boundary(256)].to_owned())
    }
}

impl From<i64> for Value {
    fn from(number: i64) -> Self {
        Self::Integer(number)
    }
}

#[derive(Clone, PartialEq, Message)]
struct AnyValue {
    #[prost(oneof = "Value", tags = "1, 3")]
    value: Option<Value>,
}

#[derive(Clone, PartialEq, Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, tag = "2")]
    value: Option<AnyValue>,
}

fn pair((key, value): (&str, Value)) -> KeyValue {
    KeyValue { key: key.to_owned(), value: Some(AnyValue { value: Some(value) }) }
}

#[derive(Clone, PartialEq, Message)]
struct Status {
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Clone, PartialEq, Message)]
pub struct Span {
    #[prost(bytes, tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes, tag = "2")]
    span_id: Vec<u8>,
    #[prost(string, tag = "3")]
    trace_state: String,
    #[prost(bytes, tag = "4")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_ns: u64,
    #[prost(fixed64, tag = "8")]
    end_ns: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<KeyValue>,
    #[prost(message, tag = "15")]
    status: Option<Status>,
    #[prost(fixed32, tag = "16")]
    flags: u32,
}

impl Span {
    /// A child of `parent`. `random` becomes its ID, and the times are nanoseconds since 1970.
    pub fn new(
        parent: Parent,
        random: u64,
        (name, kind): (String, Kind),
        (start_ns, end_ns): (u64, u64),
    ) -> Self {
        Self {
            trace_id: parent.trace.to_be_bytes().into(),
            span_id: random.max(1).to_be_bytes().into(),
            trace_state: parent.state,
            parent_span_id: parent.span.to_be_bytes().into(),
            name,
            kind: kind as i32,
            start_ns: start_ns.min(end_ns),
            end_ns,
            attributes: Vec::new(),
            status: None,
            flags: FLAGS,
        }
    }

    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.attributes.push(pair((key, value.into())));
    }

    pub fn fail(&mut self, error: &str) {
        self.set("error.type", error);
        self.status = Some(Status { code: STATUS_ERROR });
    }
}

#[derive(Message)]
struct Scope {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct ScopeSpans {
    #[prost(message, tag = "1")]
    scope: Option<Scope>,
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

#[derive(Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct ResourceSpans {
    #[prost(message, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, tag = "2")]
    scope_spans: Option<ScopeSpans>,
}

#[derive(Message)]
struct Request {
    #[prost(message, tag = "1")]
    resource_spans: Option<ResourceSpans>,
}

/// A repeated field with one element has the same encoding as a singular one.
pub(crate) fn request(resource: &[(&str, Value)], spans: Vec<Span>) -> Vec<u8> {
    let resource = Some(Resource { attributes: resource.iter().cloned().map(pair).collect() });
    let scope_spans = Some(ScopeSpans { scope: Some(Scope { name: "alluvium".to_owned() }), spans });
    Request { resource_spans: Some(ResourceSpans { resource, scope_spans }) }.encode_to_vec()
}
