//! Limits on schemas, and on the work that a schema or a record may cause.

use crate::work::checkpoint;

/// The size of one schema's text.
pub const SCHEMA_BYTES: usize = 1 << 20;
/// A schema's direct and indirect references: their number, their total size and the longest chain.
pub const REFERENCES: usize = 1000;
pub(crate) const REFERENCED_BYTES: usize = 4 << 20;
pub(crate) const REFERENCE_DEPTH: usize = 64;
/// The types, fields or subschemas of a schema and its references.
pub(crate) const PARTS: usize = 50_000;
/// The length of a subject, a type name or a URI.
pub(crate) const NAME_BYTES: usize = 1024;
/// The text that parsing derives from a schema: full names, absolute URIs, and the values of `enum`.
pub(crate) const DERIVED_BYTES: usize = 8 << 20;
/// Operations that may need more memory than this run one at a time.
pub const SMALL_WORK_BYTES: usize = 8 << 20;
/// How deeply the values of a record may be nested.
pub(crate) const DEPTH: usize = 100;
/// The size of a key or value as JSON.
pub(crate) const JSON_BYTES: usize = 16 << 20;
/// The stack that a thread needs for any function of this crate, in an unoptimized build.
pub const STACK_BYTES: usize = 32 << 20;

/// Cancelled work stops within this many steps.
const CHECKPOINT_STEPS: usize = 1024;

/// Some limits apply only to new schemas, because earlier versions stored schemas without them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    New,
    Stored,
}

impl Origin {
    pub(crate) fn limit(self, for_new: usize) -> usize {
        if self == Self::New { for_new } else { usize::MAX }
    }
}

/// The size that a payload may have as JSON. Names and defaults come from the schema, so a few bytes can become many.
pub(crate) fn max_json_bytes(payload: usize) -> usize {
    JSON_BYTES.min((256 << 10) + 200 * payload)
}

/// The number of steps that an operation may still take.
pub(crate) struct Steps {
    left: usize,
    /// Why it gave up, if not for the number of steps.
    cause: Option<&'static str>,
}

impl Steps {
    /// For a comparison of two schemas, or for all defaults of one.
    pub(crate) fn for_schemas() -> Self {
        checkpoint();
        Self { left: 2_000_000, cause: None }
    }

    pub(crate) fn for_record(bytes: usize) -> Self {
        Self::for_record_with(bytes, 0)
    }

    /// A schema with many `alternatives` may try each for every value.
    pub(crate) fn for_record_with(bytes: usize, alternatives: usize) -> Self {
        checkpoint();
        Self { left: (20_000 + (50 + alternatives.min(500)) * bytes).min(50_000_000), cause: None }
    }

    pub(crate) fn take(&mut self, steps: usize) -> bool {
        if steps > self.left % CHECKPOINT_STEPS {
            checkpoint();
        }
        self.left = self.left.saturating_sub(steps);
        self.left > 0
    }

    pub(crate) fn give_up(&mut self, cause: &'static str) {
        (self.left, self.cause) = (0, self.cause.or(Some(cause)));
    }

    pub(crate) fn are_used_up(&self) -> bool {
        self.left == 0
    }

    pub(crate) fn mismatch(&self) -> Mismatch {
        self.cause.map_or_else(Mismatch::too_costly, Mismatch::new)
    }
}

/// Why a value does not fit its schema. The path is built while the error travels up, so that valid values pay nothing.
#[derive(Debug)]
pub(crate) struct Mismatch(Box<(Vec<String>, String)>);

impl Mismatch {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self(Box::new((Vec::new(), reason.into())))
    }

    pub(crate) fn too_costly() -> Self {
        Self::new("it takes too many steps to check for its size")
    }

    pub(crate) fn too_large_as_json(limit: usize) -> Self {
        Self::new(format!("it has more than {} KiB as JSON, which is the limit for its size", limit >> 10))
    }

    pub(crate) fn too_deep() -> Self {
        Self::new("its values are nested too deeply")
    }

    #[cold]
    pub(crate) fn within(mut self, segment: impl std::fmt::Display) -> Self {
        self.0.0.push(format!("{segment:.100}"));
        self
    }
}

impl From<Mismatch> for String {
    fn from(Mismatch(mismatch): Mismatch) -> Self {
        let (path, reason) = *mismatch;
        let shown: String = path.iter().rev().take(12).map(|it| format!("/{it}")).collect();
        match path.len() {
            0 => reason,
            1..=12 => format!("{shown}: {reason}"),
            _ => format!("{shown}/..: {reason}"),
        }
    }
}
