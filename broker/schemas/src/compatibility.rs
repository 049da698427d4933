//! Compatibility levels, and the description of an incompatible change.

use std::fmt;

/// A check reports at most this many problems.
pub(crate) const MAX_PROBLEMS: usize = 20;
/// A problem's path and its reason are each truncated to this length.
const MAX_SHOWN_CHARS: usize = 500;

/// A compatibility level: which earlier versions a new schema is compared with, and in which directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    pub name: &'static str,
    /// The new schema must read the data of the old one.
    pub(crate) is_backward: bool,
    /// The old schema must read the data of the new one.
    pub(crate) is_forward: bool,
    /// All versions are compared, and not only the latest.
    pub(crate) is_transitive: bool,
}

impl Level {
    pub const DEFAULT: Self = Self::BACKWARD;
    pub const ALL: [Self; 7] = [
        Self::BACKWARD,
        Self { name: "BACKWARD_TRANSITIVE", is_transitive: true, ..Self::BACKWARD },
        Self::FORWARD,
        Self { name: "FORWARD_TRANSITIVE", is_transitive: true, ..Self::FORWARD },
        Self::FULL,
        Self { name: "FULL_TRANSITIVE", is_transitive: true, ..Self::FULL },
        Self::NONE,
    ];

    const NONE: Self = Self { name: "NONE", is_backward: false, is_forward: false, is_transitive: false };
    const BACKWARD: Self = Self { name: "BACKWARD", is_backward: true, ..Self::NONE };
    const FORWARD: Self = Self { name: "FORWARD", is_forward: true, ..Self::NONE };
    const FULL: Self = Self { name: "FULL", is_backward: true, is_forward: true, ..Self::NONE };

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|level| level.name.eq_ignore_ascii_case(name))
    }
}

/// How strictly JSON Schemas are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// An open object may have undeclared properties with any value.
    Strict,
    /// Assumes that data has only the properties that its schema declares.
    Lenient,
}

/// One reason why a reader's schema cannot read what a writer's schema allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub path: String,
    pub rule: &'static str,
    pub reason: String,
    pub remedy: &'static str,
}

impl Problem {
    pub(crate) fn new(
        path: &str,
        rule: &'static str,
        reason: impl fmt::Display,
        remedy: &'static str,
    ) -> Self {
        let path = if path.is_empty() { "/" } else { path };
        let reason = reason.to_string();
        Self {
            path: format!("{path:.MAX_SHOWN_CHARS$}"),
            rule,
            reason: format!("{reason:.MAX_SHOWN_CHARS$}"),
            remedy,
        }
    }

    pub(crate) fn too_complex() -> Self {
        let remedy = "simplify the schema, or register it with the compatibility level NONE";
        Self::new("", "TOO_COMPLEX", "the schemas are too complex to compare", remedy)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} at {}: {}; {}", self.rule, self.path, self.reason, self.remedy)
    }
}

/// Appends a segment to the path of a `Problem`, unless the path is already longer than is shown.
pub(crate) fn child_path(path: &str, segment: &str) -> String {
    if path.len() > MAX_SHOWN_CHARS { path.to_owned() } else { format!("{path}/{segment:.100}") }
}
