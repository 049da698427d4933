//! Plans how `fancy_regex` compiles a pattern, and bounds the memory that it will need.
//!
//! The library matches a plain pattern such as `a+b` with one *automaton*. For one such as `(?=a+)b`, it runs a
//! backtracking program, which has a stack and calls an automaton for each plain part. It does not report its memory, so
//! the bound is a sum of limits that it enforces and of generous sizes for the rest:
//!
//! 1. The automata and their caches. The library limits each one, so `compile` divides the caller's `size_limit` by
//!    their estimated number.
//! 2. The one-pass DFAs for capture groups, each at the library's limit.
//! 3. With backtracking, the program, by the length of the pattern, and the stack that is kept between matches.
//!
//! For example, `a+b` with a `size_limit` of 8 KiB counts 24 KiB for its automaton, 48 KiB for caches, and nothing else.
//! The test `patterns_take_no_more_than_they_count` compares the bound with the real allocations.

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
/// An automaton is built forwards and in reverse. Each direction has the whole size limit, and a cache of its own.
const DIRECTIONS: usize = 2;
const MAX_CACHE_BYTES: usize = 64 << 10;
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
    /// Whether the text looks as if it backtracks: it has `(?` other than `(?:`, a backreference, a word boundary or the
    /// like. This is only a guess from its characters. For example, `(?i)a` has such syntax, but needs no backtracking.
    pub(super) has_special_syntax: bool,
    /// Whether the library may rewrite the pattern, so that it backtracks less.
    may_optimize: bool,
    /// The number of automata that share the size limit.
    automata: usize,
    /// The memory that the size limit does not cover: items 2 and 3 above.
    extra_bytes: usize,
    /// The stack for strings of up to 1, 2, 4, 8 and so on bytes. Empty if the pattern does not backtrack.
    stack_bytes_by_length: Vec<usize>,
}

impl Plan {
    /// `counts` says whether a repetition such as `a{100}` is unrolled into an automaton, or becomes a backtracking loop.
    pub(super) fn new(source: &str, counts: Counts) -> Result<Self, String> {
        let (Translated { text, has_special_syntax }, tree) = parse_with_few_captures(source, counts)?;
        let needs_backtracking = stack::needs_backtracking(&tree);
        let (expanded, added_parts) = calls::expand(&tree);

        let groups = count_groups(&tree);
        // The library turns a final lookahead into a capture group.
        let may_end_with_lookahead = text.ends_with(')') && text.contains("(?=");
        let captures = groups + usize::from(may_end_with_lookahead);

        let (extra_bytes, stack_bytes_by_length) = if needs_backtracking {
            let unicode_classes = text.matches("\\p").count() + text.matches("\\P").count();
            let program_bytes =
                PROGRAM_BYTES_PER_PART * (text.len() + added_parts) + UNICODE_CLASS_BYTES * unicode_classes;
            (captures * ONE_PASS_BYTES + KEPT_STACK_BYTES + program_bytes, stack_sizes(&expanded))
        } else {
            // All groups are in the same automaton.
            (captures.min(1) * ONE_PASS_BYTES, Vec::new())
        };

        // With backtracking, each group and each alternative may begin another automaton.
        let further_automata = if has_special_syntax { text.matches(['(', '|']).count() } else { groups };
        Ok(Self {
            text,
            has_special_syntax,
            may_optimize: needs_backtracking && !has_nested_repeats(&expanded),
            automata: 1 + further_automata,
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
    pub(super) fn memory(&self, size_limit: usize) -> usize {
        let automata_bytes = DIRECTIONS * size_limit;
        // A match needs memory for each state of an automaton.
        let match_bytes = size_limit;
        automata_bytes + match_bytes + DIRECTIONS * cache_bytes(size_limit) + self.extra_bytes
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

/// The limit for the cache of DFA states in one direction. The library enforces it, so the factor affects only speed,
/// and how little a small pattern counts.
fn cache_bytes(size_limit: usize) -> usize {
    MAX_CACHE_BYTES.min(3 * size_limit)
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
