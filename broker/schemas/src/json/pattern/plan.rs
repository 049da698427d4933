//! Plans how `fancy_regex` compiles a pattern, and bounds the memory that it will need.

use fancy_regex::{Expr, Regex, RegexBuilder};

use super::{
    calls,
    dialect::{Captures, Counts, Translated, translate},
    stack,
};

/// A compiled pattern never frees its stack, so one that is kept between matches is used only for matches that need at
/// most this much.
pub(super) const KEPT_STACK_BYTES: usize = 160 << 10;

const MAX_BACKTRACKS: usize = 20_000;
/// Only subroutine calls, which are expanded, reach this many instructions.
const MAX_INSTRUCTIONS: usize = 1 << 16;
const DFA_CACHE_BYTES: usize = 64 << 10;
/// The library's limit for the one-pass DFA that an automaton with a capture group gets.
const ONE_PASS_BYTES: usize = 1 << 20;
/// The memory of the backtracking engine's program, for each byte of the pattern and each node that expanding a
/// subroutine call adds.
const PROGRAM_BYTES_PER_PART: usize = 512;
const UNICODE_CLASS_BYTES: usize = 8 << 10;
/// An entry of the backtracking stack, with spare capacity.
const STACK_ENTRY_BYTES: usize = 40;

/// One translation of a pattern, with the settings for compiling it.
#[derive(Clone)]
pub(super) struct Plan {
    text: String,
    /// Whether the pattern may backtrack.
    pub(super) is_costly: bool,
    /// Whether the library may rewrite the pattern, so that it backtracks less.
    may_optimize: bool,
    /// The number of automata that share the size limit.
    automata: usize,
    /// The memory that the size limit does not cover.
    extra_bytes: usize,
    /// The stack for strings of up to 1, 2, 4, 8 and so on bytes. Empty if the pattern does not backtrack.
    stack_bytes_by_length: Vec<usize>,
}

impl Plan {
    pub(super) fn new(source: &str, counts: Counts) -> Result<Self, String> {
        let (Translated { text, may_backtrack }, tree) = parse_with_few_captures(source, counts)?;
        let backtracks = stack::backtracks(&tree);
        let groups = count_groups(&tree);
        // The library turns a final lookahead into a capture group.
        let captures = groups + usize::from(text.ends_with(')') && text.contains("(?="));
        let (expanded, added_parts) = calls::expand(&tree);

        let (extra_bytes, stack_bytes_by_length) = if backtracks {
            let unicode_classes = text.matches("\\p").count() + text.matches("\\P").count();
            let program_bytes =
                PROGRAM_BYTES_PER_PART * (text.len() + added_parts) + UNICODE_CLASS_BYTES * unicode_classes;
            (captures * ONE_PASS_BYTES + KEPT_STACK_BYTES + program_bytes, stack_sizes(&expanded))
        } else {
            (captures.min(1) * ONE_PASS_BYTES, Vec::new())
        };

        // Each part of a backtracking pattern is an automaton of its own.
        let automata = 1 + if may_backtrack { text.matches(['(', '|']).count() } else { groups };
        Ok(Self {
            text,
            is_costly: may_backtrack,
            may_optimize: backtracks && !has_nested_repeats(&expanded),
            automata,
            extra_bytes,
            stack_bytes_by_length,
        })
    }

    /// Compiles the pattern. Fails if its automata together would exceed `size_limit`.
    pub(super) fn compile(&self, size_limit: usize) -> Result<Regex, String> {
        RegexBuilder::new(&self.text)
            .delegate_size_limit(size_limit / self.automata)
            .delegate_dfa_size_limit(cache_bytes(size_limit) / self.automata)
            .max_prog_size(MAX_INSTRUCTIONS)
            .backtrack_limit(MAX_BACKTRACKS)
            .optimize(self.may_optimize)
            .build()
            .map_err(|error| error.to_string())
    }

    /// An upper bound on the memory of the compiled pattern.
    ///
    /// An automaton is built in both directions, and a match needs memory for each of its states.
    pub(super) fn memory(&self, size_limit: usize) -> usize {
        3 * size_limit + 2 * cache_bytes(size_limit) + self.extra_bytes
    }

    /// An upper bound on the backtracking stack for matching `text`.
    pub(super) fn stack_bytes(&self, text: &str) -> usize {
        let index = text.len().next_power_of_two().ilog2() as usize;
        self.stack_bytes_by_length.get(index).copied().unwrap_or(0)
    }
}

/// Parses a pattern, and removes its captures unless it refers to them.
///
/// Captures are expensive, because an automaton stores every capture group for each of its states.
fn parse_with_few_captures(source: &str, counts: Counts) -> Result<(Translated, Expr), String> {
    let (translated, tree) = parse(source, counts, Captures::Keep)?;

    let refers_to_group = tree.has_descendant_or_self(|part| {
        matches!(part, Expr::Backref { .. } | Expr::BackrefExistsCondition { .. } | Expr::SubroutineCall(_))
    });
    if !refers_to_group && let Ok(without_captures) = parse(source, counts, Captures::Remove) {
        return Ok(without_captures);
    }
    Ok((translated, tree))
}

fn parse(source: &str, counts: Counts, captures: Captures) -> Result<(Translated, Expr), String> {
    let translated = translate(source, counts, captures)?;
    let tree = Expr::parse_tree(&translated.text).map_err(|error| error.to_string())?;
    Ok((translated, tree.expr))
}

/// Computes `Plan::stack_bytes_by_length`.
fn stack_sizes(pattern: &Expr) -> Vec<usize> {
    let lengths = (0..u32::BITS).map(|power| 1_usize << power);
    lengths.map(|length| stack::max_entries(pattern, length).saturating_mul(STACK_ENTRY_BYTES)).collect()
}

fn cache_bytes(size_limit: usize) -> usize {
    DFA_CACHE_BYTES.min(3 * size_limit)
}

/// Whether a repeat encloses three others.
///
/// One of the library's rewrites changes the meaning of such a pattern: `^(?:a+(?:-a+)?)+$` would match `a-a-a`.
fn has_nested_repeats(pattern: &Expr) -> bool {
    match pattern {
        Expr::Repeat { child, .. } => count_repeats(child) >= 3,
        _ => pattern.children_iter().any(has_nested_repeats),
    }
}

fn count_repeats(pattern: &Expr) -> usize {
    let nested: usize = pattern.children_iter().map(count_repeats).sum();
    nested + usize::from(matches!(pattern, Expr::Repeat { .. }))
}

fn count_groups(pattern: &Expr) -> usize {
    let nested: usize = pattern.children_iter().map(count_groups).sum();
    nested + usize::from(stack::is_group(pattern))
}
