//! One translation of a pattern, and the memory that `fancy_regex` needs for it.

use fancy_regex::{Expr, Regex, RegexBuilder};

use super::{
    calls,
    dialect::{Translated, translate},
    stack,
};

const BACKTRACKS: usize = 20_000;
/// Only subroutine calls, which are expanded, reach this many.
const INSTRUCTIONS: usize = 1 << 16;
const DFA_CACHE_BYTES: usize = 64 << 10;
/// The library's limit for the one-pass DFA that an automaton with a capture group gets.
const ONE_PASS_BYTES: usize = 1 << 20;
const UNICODE_CLASS_BYTES: usize = 8 << 10;
/// An entry of the stack, with spare capacity.
const ENTRY_BYTES: usize = 40;
/// A compiled pattern never frees its stack, so it is used only for matches that need at most this much.
pub(super) const KEPT_STACK_BYTES: usize = 160 << 10;

#[derive(Clone)]
pub(super) struct Form {
    text: String,
    pub(super) is_costly: bool,
    /// Whether the library may rewrite the pattern, so that it backtracks less.
    is_rewritten: bool,
    /// The number of parts that share the size limit.
    parts: usize,
    /// The memory that the size limit does not cover.
    other_bytes: usize,
    /// For strings of up to 1, 2, 4, .. bytes. Empty if the pattern does not backtrack.
    stack_bytes: Vec<usize>,
}

fn groups(pattern: &Expr) -> usize {
    usize::from(stack::is_group(pattern)) + pattern.children_iter().map(groups).sum::<usize>()
}

fn repeats(pattern: &Expr) -> usize {
    usize::from(matches!(pattern, Expr::Repeat { .. })) + pattern.children_iter().map(repeats).sum::<usize>()
}

/// One of the library's rewrites changes the meaning of a repeat around three others: `^(?:a+(?:-a+)?)+$` would match
/// `a-a-a`.
fn has_nested_repeats(pattern: &Expr) -> bool {
    match pattern {
        Expr::Repeat { child, .. } => repeats(child) >= 3,
        _ => pattern.children_iter().any(has_nested_repeats),
    }
}

impl Form {
    /// `loops` is that of `translate`.
    pub(super) fn of(source: &str, loops: bool) -> Result<Self, String> {
        let parse = |captures: bool| -> Result<(Translated, Expr), String> {
            let translated = translate(source, loops, captures)?;
            let tree = Expr::parse_tree(&translated.text).map_err(|it| it.to_string())?;
            Ok((translated, tree.expr))
        };
        let original = parse(true)?;
        let refers = original.1.has_descendant_or_self(|it| {
            matches!(it, Expr::Backref { .. } | Expr::BackrefExistsCondition { .. } | Expr::SubroutineCall(_))
        });
        // An automaton stores every capture group for each of its states.
        let (translated, tree) = if refers { original } else { parse(false).unwrap_or(original) };
        let Translated { text, backtracks: is_costly } = translated;
        let backtracks = stack::backtracks(&tree);
        let groups = groups(&tree);
        // The library turns a final lookahead into a capture group.
        let captures = groups + usize::from(text.ends_with(')') && text.contains("(?="));
        let classes = text.matches("\\p").count() + text.matches("\\P").count();
        let (tree, called_parts) = calls::expand(&tree);
        let program_bytes = 512 * (text.len() + called_parts) + UNICODE_CLASS_BYTES * classes;
        let other_bytes = if backtracks {
            captures * ONE_PASS_BYTES + KEPT_STACK_BYTES + program_bytes
        } else {
            captures.min(1) * ONE_PASS_BYTES
        };
        let length_count = if backtracks { u32::BITS } else { 0 };
        let lengths = (0..length_count).map(|power| 1_usize << power);
        Ok(Self {
            // Each part of a backtracking pattern is an automaton of its own.
            parts: 1 + if is_costly { text.matches(['(', '|']).count() } else { groups },
            stack_bytes: lengths.map(|it| stack::entries(&tree, it).saturating_mul(ENTRY_BYTES)).collect(),
            is_rewritten: backtracks && !has_nested_repeats(&tree),
            text,
            is_costly,
            other_bytes,
        })
    }

    /// `size` limits the automata.
    pub(super) fn compile(&self, size: usize) -> Result<Regex, String> {
        RegexBuilder::new(&self.text)
            .delegate_size_limit(size / self.parts)
            .delegate_dfa_size_limit(cache_bytes(size) / self.parts)
            .max_prog_size(INSTRUCTIONS)
            .backtrack_limit(BACKTRACKS)
            .optimize(self.is_rewritten)
            .build()
            .map_err(|it| it.to_string())
    }

    /// An automaton is built in both directions, and a match needs memory for each of its states.
    pub(super) fn memory(&self, size: usize) -> usize {
        3 * size + 2 * cache_bytes(size) + self.other_bytes
    }

    pub(super) fn stack_bytes(&self, text: &str) -> usize {
        self.stack_bytes.get(text.len().next_power_of_two().ilog2() as usize).copied().unwrap_or(0)
    }
}

fn cache_bytes(size: usize) -> usize {
    DFA_CACHE_BYTES.min(3 * size)
}
