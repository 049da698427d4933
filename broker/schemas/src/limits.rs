//! Limits on schemas, and on the work that a schema or a record may cause.

mod mismatch;
mod steps;

pub(crate) use self::{mismatch::Mismatch, steps::Steps};

/// The size of one schema's text.
pub const SCHEMA_BYTES: usize = 1 << 20;
/// The number of a schema's direct and indirect references.
pub const REFERENCES: usize = 1000;
/// Operations that may need more memory than this run one at a time.
pub const SMALL_WORK_BYTES: usize = 8 << 20;
/// The stack that a thread needs for any function of this crate, in an unoptimized build.
pub const STACK_BYTES: usize = 32 << 20;

/// The total size of a schema's direct and indirect references.
pub(crate) const REFERENCED_BYTES: usize = 4 << 20;
/// The longest chain of references.
pub(crate) const REFERENCE_DEPTH: usize = 64;
/// The number of types, fields or subschemas in a schema and its references.
pub(crate) const PARTS: usize = 50_000;
/// The length of a subject, a type name or a URI.
pub(crate) const NAME_BYTES: usize = 1024;
/// The text that parsing derives from a schema: full names, absolute URIs, and the values of `enum`.
pub(crate) const DERIVED_BYTES: usize = 8 << 20;
/// How deeply the values of a record may be nested.
pub(crate) const DEPTH: usize = 100;
/// The size of a key or value as JSON.
pub(crate) const JSON_BYTES: usize = 16 << 20;

/// Whether a schema is new, or a registry has stored it already.
///
/// Some limits apply only to new schemas, because earlier releases stored schemas without them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    New,
    Stored,
}

impl Origin {
    /// Lifts a limit that applies only to new schemas, if this one is stored.
    pub(crate) fn limit(self, for_new: usize) -> usize {
        match self {
            Self::New => for_new,
            Self::Stored => usize::MAX,
        }
    }
}

/// The size that a payload may have as JSON. Names and defaults come from the schema, so a few bytes can become many.
pub(crate) fn max_json_bytes(payload_bytes: usize) -> usize {
    const BASE_BYTES: usize = 256 << 10;
    const MAX_EXPANSION: usize = 200;

    JSON_BYTES.min(BASE_BYTES + MAX_EXPANSION * payload_bytes)
}
