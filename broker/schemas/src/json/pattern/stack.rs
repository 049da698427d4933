//! Bounds the stack of `fancy_regex`'s backtracking engine.
//!
//! The stack has an entry for each open choice and each saved position. For example, `(?:(?=)|c){900000}` takes 60 MB
//! for the empty string.
//!
//! Each part of a pattern gets a `Growth`: a fixed number of entries, and a number for each character that it matches.
//!
//! 1. A character takes none, and a group takes 2, for its start and its end.
//! 2. A sequence adds up its parts' fixed entries. Only one part matches each character, so the highest rate counts.
//! 3. An alternation takes as many as its largest branch, and 1 for the open choice.
//! 4. A repeat takes the entries of its contents and 1 or 3 of its own in each round.
//!
//! So `(?:a|b)*` takes 2 entries in each round, which makes 2 fixed ones and 2 for each character.

use fancy_regex::{
    Absent, Assertion, Expr,
    LookAround::{LookAheadNeg, LookBehindNeg},
};

/// The upper limit of a repeat such as `*`.
const UNBOUNDED: usize = usize::MAX;

/// Whether a single automaton cannot match the pattern.
pub(super) fn needs_backtracking(pattern: &Expr) -> bool {
    pattern.has_descendant_or_self(|part| !is_regular(part))
}

/// An upper bound on the stack's entries for a string of `length` characters.
pub(super) fn max_entries(pattern: &Expr, length: usize) -> usize {
    lasting_entries(pattern, length).saturating_add(temporary_entries(pattern, length))
}

pub(super) fn is_group(part: &Expr) -> bool {
    matches!(part, Expr::Group(_))
}

/// Whether an automaton can match this part, without regard to its children.
fn is_regular(part: &Expr) -> bool {
    is_character(part)
        || matches!(
            part,
            Expr::Empty
                | Expr::Assertion(Assertion::StartText | Assertion::EndText)
                | Expr::Concat(_)
                | Expr::Alt(_)
                | Expr::Group(_)
                | Expr::Repeat { .. }
        )
}

fn is_character(part: &Expr) -> bool {
    matches!(part, Expr::Any { .. } | Expr::Literal { .. } | Expr::Delegate { .. })
}

/// The entries that stay on the stack after the pattern has matched.
fn lasting_entries(pattern: &Expr, length: usize) -> usize {
    let growth = growth_of(pattern, length);
    growth.per_character.saturating_mul(length).saturating_add(growth.fixed)
}

/// The entries within a negative lookaround. They are gone once it has matched, so a loop does not add them up.
fn temporary_entries(part: &Expr, length: usize) -> usize {
    match part {
        Expr::LookAround(inner, LookAheadNeg | LookBehindNeg) | Expr::Absent(Absent::Repeater(inner)) => {
            max_entries(inner, length)
        }
        _ => part.children_iter().map(|child| temporary_entries(child, length)).max().unwrap_or(0),
    }
}

/// The constants are the entries that the engine pushes for each construct.
fn growth_of(part: &Expr, length: usize) -> Growth {
    if is_character(part) {
        return Growth::CHARACTER;
    }

    let children = part.children_iter().map(|child| growth_of(child, length));
    match part {
        Expr::Concat(_) | Expr::Empty | Expr::Assertion(_) | Expr::Backref { .. } => {
            children.fold(Growth::constant(0), Growth::followed_by)
        }
        Expr::Group(_) | Expr::AtomicGroup(_) => children.fold(Growth::constant(2), Growth::followed_by),
        Expr::Alt(_) => children.fold(Growth::CHARACTER, Growth::with_alternative),
        Expr::Repeat { child, lo, hi, .. } => growth_of(child, length).repeated(*lo, *hi),
        // An automaton matches the contents of this lookaround.
        Expr::LookAround(inner, _)
            if !inner.has_descendant_or_self(is_group) && !needs_backtracking(inner) =>
        {
            Growth::constant(2)
        }
        Expr::LookAround(_, LookAheadNeg | LookBehindNeg) => Growth::constant(2),
        Expr::LookAround(inner, _) => Growth::constant(lasting_entries(inner, length).saturating_add(2)),
        // The library compiles this as a loop around a negative lookahead.
        Expr::Absent(Absent::Repeater(_)) => Growth::constant(4).repeated(0, UNBOUNDED),
        // This call was too large to expand.
        Expr::SubroutineCall(_) => Growth::constant(usize::MAX),
        _ => Growth { advances: false, ..children.fold(Growth::constant(4), Growth::followed_by) },
    }
}

/// The entries that a part of a pattern can add to the stack.
struct Growth {
    fixed: usize,
    /// The further entries for each character that the part matches.
    per_character: usize,
    /// Whether the part always matches at least one character.
    advances: bool,
}

impl Growth {
    const CHARACTER: Self = Self { fixed: 0, per_character: 0, advances: true };

    fn constant(entries: usize) -> Self {
        Self { fixed: entries, per_character: 0, advances: false }
    }

    fn followed_by(self, next: Self) -> Self {
        Self {
            fixed: self.fixed.saturating_add(next.fixed),
            per_character: self.per_character.max(next.per_character),
            advances: self.advances || next.advances,
        }
    }

    /// Adds a branch to an alternation. The open choice takes one entry.
    fn with_alternative(self, branch: Self) -> Self {
        Self {
            fixed: self.fixed.max(branch.fixed.saturating_add(1)),
            per_character: self.per_character.max(branch.per_character),
            advances: self.advances && branch.advances,
        }
    }

    fn repeated(self, min: usize, max: usize) -> Self {
        let has_counter = min > 1 || max != UNBOUNDED || !self.advances;
        // A round leaves an open choice. With a counter, it may also save the count and the position where it began.
        let per_round = self.fixed.saturating_add(if has_counter { 3 } else { 1 });

        let (fixed_rounds, per_character) = if self.advances && max >= 2 {
            // Each round is charged to a character that it matches, except for a last one that fails.
            (1, per_round)
        } else if max == UNBOUNDED {
            // The first `min` rounds may match nothing. After those, one such round ends the loop.
            (min.saturating_add(1), per_round)
        } else {
            // The rounds are limited by `max`, and not by the string.
            (max, 0)
        };

        Self {
            fixed: per_round.saturating_mul(fixed_rounds),
            per_character: self.per_character.saturating_add(per_character),
            advances: self.advances && min > 0,
        }
    }
}
