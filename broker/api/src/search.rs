//! Paging through a topic, and searching it: `POST /v1/topics/{topic}/search`.

use std::ops::Not;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// All conditions that are given must hold. Only `text` and `text_or_field` ignore case by default.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SearchRequest {
    /// Search from old to new. The default is from new to old.
    pub forward: bool,
    /// Where to begin, like `offset` for reading records, or `stable` for the last stable offset. A backward search
    /// returns the records before it.
    pub from: Option<String>,
    /// Where to stop.
    pub until: Option<String>,
    pub partition: Option<i32>,
    /// The most records to return (default 50, at most 500).
    pub limit: Option<usize>,
    /// Text in the key, the value or a header. Escapes in JSON strings are decoded.
    pub text: Option<String>,
    /// The whole key.
    pub key: Option<String>,
    /// `NAME` or `NAME=VALUE`.
    pub header: Option<String>,
    /// Up to 8 further conditions like `header`.
    pub headers: Vec<String>,
    /// A comparison on the JSON value, with `=`, `!=`, `<`, `<=`, `>` or `>=`. Join several with `and` and `or`.
    #[cfg_attr(feature = "openapi", schema(example = "customer.id = 7"))]
    pub field: Option<String>,
    /// Up to 8 further conditions like `field`.
    pub fields: Vec<String>,
    /// Matches the records that `text`, `field` or `header` would.
    pub text_or_field: Option<String>,
    pub match_case: bool,
    /// Ignore case also in headers, and in the values of fields. Keys always compare exactly.
    // This field and the next three are left out unless they are set, because 0.3.0 rejects them.
    #[serde(skip_serializing_if = "Not::not")]
    pub ignore_case: bool,
    /// Only records that do not decode with their schema, or whose value has none and is not JSON. Implies `decode`.
    #[serde(skip_serializing_if = "Not::not")]
    pub undecodable: bool,
    /// Return the records that fail a condition, which includes those that lack a compared field.
    #[serde(skip_serializing_if = "Not::not")]
    pub invert: bool,
    /// With `decode`, show Avro's decimals as numbers, and its dates and timestamps in the format of RFC 3339.
    #[serde(skip_serializing_if = "Not::not")]
    pub typed: bool,
    /// Match and show keys and values that name a schema as JSON text.
    pub decode: bool,
    /// `read_committed` (the default), or `read_uncommitted` to include the records of open and aborted transactions.
    // Left out unless it is set, because 0.3.0 rejects the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub isolation: Option<String>,
    /// Only records with this timestamp or a later one, in milliseconds since the Unix epoch.
    // This field and the next are left out unless they are set, because 0.3.0 rejects them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_ms: Option<i64>,
    /// Only records with an earlier timestamp than this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until_ms: Option<i64>,
}

/// A page of a search, as a client reads it. The broker writes it from a type of its own, which serializes the records'
/// bytes without copying them.
#[derive(Debug, Deserialize)]
pub struct SearchPage {
    pub records: Vec<FoundRecord>,
    /// Where the search continues in each partition, as in `0:12,1:40`.
    pub next: String,
    /// The number of offsets after this page.
    pub remaining: i64,
    /// Partitions that could not be read, whose records are missing.
    pub unavailable: Vec<i32>,
    /// `None` from a broker of version 0.3.0, which does not tell.
    pub undecided: Option<Undecided>,
}

/// The records that may or may not belong to the result: the conditions could not be applied to them, for example
/// because they do not decode, or an open transaction holds them back.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Undecided {
    pub count: u64,
    /// The first ten of them.
    pub records: Vec<UndecidedRecord>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UndecidedRecord {
    pub partition: i32,
    pub offset: i64,
    pub reason: String,
    /// Whether the record is at or after the last stable offset, so that a `read_committed` consumer waits for it.
    pub held_back: bool,
}

impl Undecided {
    const MAX_NAMED: usize = 10;

    /// Adds a record that the conditions cannot be applied to.
    pub fn add(&mut self, partition: i32, offset: i64, reason: String) {
        self.push(UndecidedRecord { partition, offset, reason, held_back: false });
    }

    pub fn push(&mut self, record: UndecidedRecord) {
        self.count += 1;
        if self.records.len() < Self::MAX_NAMED {
            self.records.push(record);
        }
    }

    pub fn append(&mut self, later: Self) {
        self.count += later.count;
        self.records.extend(later.records);
        self.records.truncate(Self::MAX_NAMED);
    }
}

#[derive(Debug, Deserialize)]
pub struct FoundRecord {
    #[serde(flatten)]
    pub record: Record,
    /// The size of the key, value and headers. `None` if the record is too large to read over HTTP.
    pub bytes: Option<usize>,
    /// Whether only the beginning of the record is here.
    pub truncated: bool,
    /// `None` outside transactions.
    pub transaction: Option<TransactionOutcome>,
}

/// The response to `GET /v1/topics/{topic}/records`, as a client reads it to complete a truncated match.
#[derive(Debug, Deserialize)]
pub struct Records {
    pub records: Vec<Record>,
}

/// A record. Its key, value and headers are strings if they are valid UTF-8, and `{"base64": ".."}` otherwise.
#[derive(Debug, Deserialize)]
pub struct Record {
    pub partition: i32,
    pub offset: i64,
    /// Milliseconds since the Unix epoch.
    pub timestamp: i64,
    pub key: Value,
    pub value: Value,
    /// Name-value pairs.
    pub headers: Vec<[Value; 2]>,
    /// With `decode`: the ID of the schema with which the key or value was turned into JSON text.
    pub key_schema_id: Option<i32>,
    pub value_schema_id: Option<i32>,
    /// With `decode`: why a key or value that names a schema is shown as it is stored.
    pub key_error: Option<String>,
    pub value_error: Option<String>,
}

/// How a record's transaction has ended. It counts as open while an earlier transaction is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransactionOutcome {
    Committed,
    Aborted,
    Open,
    #[serde(untagged)]
    Other(String),
}

impl TransactionOutcome {
    pub fn as_str(&self) -> &str {
        match self {
            Self::Committed => "committed",
            Self::Aborted => "aborted",
            Self::Open => "open",
            Self::Other(name) => name,
        }
    }
}
