//! The error for a value that does not match its schema, or that exceeds a limit.

use std::fmt::Display;

/// A message shows only this many segments of a path, beginning with the outermost.
const MAX_SHOWN_SEGMENTS: usize = 12;

/// Why a value was rejected, and where.
///
/// The path is built while the error is returned from the recursion, so that valid values pay nothing for it.
#[derive(Debug)]
pub(crate) struct Mismatch(Box<Details>);

#[derive(Debug)]
struct Details {
    /// The innermost segment is first.
    path: Vec<String>,
    reason: String,
}

impl Mismatch {
    pub(crate) fn new(reason: impl Into<String>) -> Self {
        Self(Box::new(Details { path: Vec::new(), reason: reason.into() }))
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

    /// Adds the field name, key or index that encloses the path so far.
    #[cold]
    pub(crate) fn within(mut self, segment: impl Display) -> Self {
        self.0.path.push(format!("{segment:.100}"));
        self
    }
}

impl From<Mismatch> for String {
    fn from(Mismatch(details): Mismatch) -> Self {
        let Details { path, reason } = *details;
        if path.is_empty() {
            return reason;
        }

        let segments = path.iter().rev().take(MAX_SHOWN_SEGMENTS);
        let shown: String = segments.map(|segment| format!("/{segment}")).collect();
        let ellipsis = if path.len() > MAX_SHOWN_SEGMENTS { "/.." } else { "" };
        format!("{shown}{ellipsis}: {reason}")
    }
}
