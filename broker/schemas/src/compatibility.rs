//! Compatibility levels, and the description of an incompatible change.

use std::fmt;

/// A check reports at most this many problems.
pub(crate) const MAX_PROBLEMS: usize = 20;

/// Backward: the new schema reads the data of the old one. Forward: the old schema reads the data of the new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    pub name: &'static str,
    pub(crate) is_backward: bool,
    pub(crate) is_forward: bool,
    /// Whether all versions count, or only the latest.
    pub(crate) is_transitive: bool,
}

const fn level(name: &'static str, is_backward: bool, is_forward: bool, is_transitive: bool) -> Level {
    Level { name, is_backward, is_forward, is_transitive }
}

impl Level {
    pub const DEFAULT: Self = Self::ALL[0];
    pub const ALL: [Self; 7] = [
        level("BACKWARD", true, false, false),
        level("BACKWARD_TRANSITIVE", true, false, true),
        level("FORWARD", false, true, false),
        level("FORWARD_TRANSITIVE", false, true, true),
        level("FULL", true, true, false),
        level("FULL_TRANSITIVE", true, true, true),
        level("NONE", false, false, false),
    ];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.name.eq_ignore_ascii_case(name))
    }
}

/// For JSON Schema. `Lenient` assumes that data has only the properties that its schema declares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    Strict,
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
        Self { path: format!("{path:.500}"), rule, reason: format!("{:.500}", reason.to_string()), remedy }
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

/// Appends a segment to a path for messages, unless the path is already longer than is shown.
pub(crate) fn child_path(path: &str, segment: &str) -> String {
    if path.len() > 500 { path.to_owned() } else { format!("{path}/{segment:.100}") }
}
