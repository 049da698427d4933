//! Bounds the stack of `fancy_regex`'s backtracking engine. It has an entry for each open choice and each saved position, so
//! `(?:(?=)|c){900000}` takes 60 MB for the empty string.

use fancy_regex::{
    Absent, Assertion, Expr,
    LookAround::{LookAheadNeg, LookBehindNeg},
};

/// The entries that a part of a pattern can add.
#[derive(Default)]
struct Growth {
    fixed: usize,
    /// For each character that it matches.
    per_character: usize,
    /// Whether it always matches a character.
    advances: bool,
}

/// Whether a single automaton cannot match the pattern.
pub(super) fn backtracks(pattern: &Expr) -> bool {
    pattern.has_descendant_or_self(|it| {
        !is_character(it)
            && !matches!(
                it,
                Expr::Empty
                    | Expr::Assertion(Assertion::StartText | Assertion::EndText)
                    | Expr::Concat(_)
                    | Expr::Alt(_)
                    | Expr::Group(_)
                    | Expr::Repeat { .. }
            )
    })
}

/// At least the entries for a string of `length` characters.
pub(super) fn entries(pattern: &Expr, length: usize) -> usize {
    lasting_entries(pattern, length).saturating_add(passing_entries(pattern, length))
}

/// Those inside a negative lookaround are gone when it has matched, so that a loop around it does not add them up.
fn passing_entries(part: &Expr, length: usize) -> usize {
    match part {
        Expr::LookAround(inner, LookAheadNeg | LookBehindNeg) | Expr::Absent(Absent::Repeater(inner)) => {
            entries(inner, length)
        }
        _ => part.children_iter().map(|it| passing_entries(it, length)).max().unwrap_or(0),
    }
}

fn lasting_entries(pattern: &Expr, length: usize) -> usize {
    let growth = growth(pattern, length);
    growth.per_character.saturating_mul(length).saturating_add(growth.fixed)
}

fn is_character(part: &Expr) -> bool {
    matches!(part, Expr::Any { .. } | Expr::Literal { .. } | Expr::Delegate { .. })
}

fn growth(part: &Expr, length: usize) -> Growth {
    let fixed = |fixed: usize| Growth { fixed, ..Growth::default() };
    let children = part.children_iter().map(|it| growth(it, length));
    let sequence = |all: Growth, next: Growth| Growth {
        fixed: all.fixed.saturating_add(next.fixed),
        per_character: all.per_character.max(next.per_character),
        advances: all.advances || next.advances,
    };
    match part {
        _ if is_character(part) => Growth { advances: true, ..Growth::default() },
        Expr::Concat(_) | Expr::Empty | Expr::Assertion(_) | Expr::Backref { .. } => {
            children.fold(fixed(0), sequence)
        }
        Expr::Group(_) | Expr::AtomicGroup(_) => children.fold(fixed(2), sequence),
        Expr::Alt(_) => children.fold(Growth { advances: true, ..Growth::default() }, |all, next| Growth {
            fixed: all.fixed.max(next.fixed.saturating_add(1)),
            per_character: all.per_character.max(next.per_character),
            advances: all.advances && next.advances,
        }),
        Expr::Repeat { child, lo, hi, .. } => repeated(&growth(child, length), *lo, *hi),
        Expr::LookAround(inner, _) if !inner.has_descendant_or_self(is_group) && !backtracks(inner) => {
            fixed(2)
        }
        Expr::LookAround(_, LookAheadNeg | LookBehindNeg) => fixed(2),
        Expr::LookAround(inner, _) => fixed(lasting_entries(inner, length).saturating_add(2)),
        // A loop around a negative lookahead.
        Expr::Absent(Absent::Repeater(_)) => repeated(&fixed(4), 0, usize::MAX),
        // It was too large to expand.
        Expr::SubroutineCall(_) => fixed(usize::MAX),
        _ => Growth { advances: false, ..children.fold(fixed(4), sequence) },
    }
}

pub(super) fn is_group(part: &Expr) -> bool {
    matches!(part, Expr::Group(_))
}

fn repeated(child: &Growth, least: usize, most: usize) -> Growth {
    let has_counter = least > 1 || most != usize::MAX || !child.advances;
    let round = child.fixed.saturating_add(if has_counter { 3 } else { 1 });
    // An unbounded loop ends after a round that does not advance.
    let (rounds, per_character) = match most {
        2.. if child.advances => (1, round),
        usize::MAX => (least.saturating_add(1), round),
        _ => (most, 0),
    };
    Growth {
        fixed: round.saturating_mul(rounds),
        per_character: child.per_character.saturating_add(per_character),
        advances: child.advances && least > 0,
    }
}
