//! Three-valued logic, as in SQL: a condition holds, fails, or cannot be applied.

use std::ops::Not;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict<'a> {
    Match,
    NoMatch,
    /// The record may or may not match, for this reason.
    Unknown(&'a str),
}

impl Verdict<'_> {
    /// Evaluates `other` only if it can change the result.
    pub(super) fn or(self, other: impl FnOnce() -> Self) -> Self {
        if self == Self::Match {
            return self;
        }
        match other() {
            Self::NoMatch => self,
            other => other,
        }
    }

    pub(super) fn and(self, other: impl FnOnce() -> Self) -> Self {
        !(!self).or(|| !other())
    }
}

impl From<bool> for Verdict<'_> {
    fn from(holds: bool) -> Self {
        if holds { Self::Match } else { Self::NoMatch }
    }
}

impl Not for Verdict<'_> {
    type Output = Self;

    fn not(self) -> Self {
        match self {
            Self::Match => Self::NoMatch,
            Self::NoMatch => Self::Match,
            Self::Unknown(_) => self,
        }
    }
}
