//! The regular expressions of a schema, with limits on their number, their size and their backtracking.
//!
//! `dialect` translates a pattern for `fancy_regex`, and `plan` works out the memory that the library will need for it,
//! with the help of `stack` and `calls`.

mod calls;
mod dialect;
mod plan;
mod stack;

use std::{collections::HashMap, sync::Arc};

use fancy_regex::Regex;

use self::{
    dialect::Counts,
    plan::{KEPT_STACK_BYTES, Plan},
};
use crate::{
    limits::Steps,
    work::{Turn, checkpoint, ensure_turn, inner_turn},
};

const MAX_PATTERNS: usize = 500;
const MAX_SOURCE_BYTES: usize = 8 << 10;

/// The limits on the size of a pattern's automata. A pattern gets the smallest that it fits into, and its memory is
/// counted by that limit. Most patterns fit into the first.
const TINY_SIZE: usize = 8 << 10;
const SMALL_SIZE: usize = 64 << 10;
const MEDIUM_SIZE: usize = 512 << 10;
const LARGE_SIZE: usize = 8 << 20;
/// The sum of the size limits of a schema's patterns.
const MAX_TOTAL_SIZE: usize = 64 << 20;

/// The memory of the compiled patterns that a schema keeps. Further ones are compiled for each match.
const MAX_KEPT_BYTES: usize = 96 << 20;
/// The backtracking stack of one match.
const MAX_STACK_BYTES: usize = 96 << 20;
/// A match that needs its pattern compiled takes a step for this much memory.
const BYTES_PER_STEP: usize = 1024;
/// A costly pattern is matched only against strings up to this length.
const MAX_COSTLY_TEXT_BYTES: usize = 64 << 10;

pub(super) struct Pattern {
    pub(super) source: String,
    plan: Plan,
    size_limit: usize,
    /// `None` if the pattern is compiled for each match.
    regex: Option<Regex>,
    /// Whether the pattern is large, or looks as if it backtracks.
    is_costly: bool,
}

impl Pattern {
    /// Whether the pattern matches anywhere in `text`. A match that is too costly to decide uses up all `steps`, the
    /// caller's budget of work.
    pub(super) fn matches(&self, text: &str, steps: &mut Steps) -> bool {
        let cost = if self.is_costly { 20 + text.len() * 8 } else { 1 + text.len() / 4 };
        if !steps.take(cost) {
            return false;
        }

        let Some(is_match) = self.try_match(text, steps) else {
            steps.give_up("a pattern takes too many steps for one of its strings, or a complex one has to check more than 64 KiB");
            return false;
        };
        is_match
    }

    /// Returns `None` if the match would exceed a limit.
    fn try_match(&self, text: &str, steps: &mut Steps) -> Option<bool> {
        if self.is_costly && text.len() > MAX_COSTLY_TEXT_BYTES {
            return None;
        }

        let stack_bytes = self.plan.stack_bytes(text);
        if let Some(regex) = &self.regex
            && stack_bytes <= KEPT_STACK_BYTES
        {
            return regex.is_match(text).ok();
        }

        // Compile the pattern for this match alone, so that its memory is freed afterwards.
        if stack_bytes > MAX_STACK_BYTES || !steps.take((self.size_limit + stack_bytes) / BYTES_PER_STEP) {
            return None;
        }
        let _turn = inner_turn(self.plan.memory(self.size_limit) + stack_bytes);
        let regex = self.plan.compile(self.size_limit).ok()?;
        regex.is_match(text).ok()
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

/// Compiles the patterns of one schema, each only once.
#[derive(Default)]
pub(super) struct Patterns {
    by_source: HashMap<String, Arc<Pattern>>,
    total_size: usize,
    memory: usize,
    /// The lock that keeps large operations from running at once, if the parser holds it. Even a short pattern can need
    /// so much memory that it has to be taken.
    turn: Turn,
}

impl Patterns {
    pub(super) fn new(turn: Turn) -> Self {
        Self { turn, ..Self::default() }
    }

    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    pub(super) fn compile(&mut self, source: &str) -> Result<Arc<Pattern>, String> {
        if let Some(known) = self.by_source.get(source) {
            return Ok(Arc::clone(known));
        }
        if self.by_source.len() == MAX_PATTERNS || source.len() > MAX_SOURCE_BYTES {
            return Err(format!(
                "a schema may have {MAX_PATTERNS} patterns of up to {MAX_SOURCE_BYTES} bytes"
            ));
        }

        self.compile_new(source)
            .map_err(|reason| format!("the pattern '{source:.100}' is invalid or too large: {reason:.200}"))
    }

    /// Tries ever larger size limits, each with counts such as `{100}` unrolled into the automaton first, and then as
    /// backtracking loops.
    fn compile_new(&mut self, source: &str) -> Result<Arc<Pattern>, String> {
        let looped = Plan::new(source, Counts::Looped).ok();
        let preferred = match Plan::new(source, Counts::Unrolled) {
            Ok(unrolled) => unrolled,
            // The library accepts a count after a lookahead only as a loop.
            Err(reason) => looped.clone().ok_or(reason)?,
        };

        let mut attempts = vec![(TINY_SIZE, &preferred)];
        for size_limit in [SMALL_SIZE, MEDIUM_SIZE, LARGE_SIZE] {
            attempts.push((size_limit, &preferred));
            if let Some(looped) = &looped {
                attempts.push((size_limit, looped));
            }
        }
        attempts.retain(|(size_limit, _)| self.total_size + size_limit <= MAX_TOTAL_SIZE);

        // The library's error counts only if the largest limit was tried.
        let mut reason = format!("the patterns of a schema may take {} MiB", MAX_TOTAL_SIZE >> 20);
        for (size_limit, plan) in attempts {
            checkpoint();
            ensure_turn(&mut self.turn, self.memory + plan.memory(size_limit));
            match plan.compile(size_limit) {
                Ok(regex) => return Ok(self.add(source, plan.clone(), size_limit, regex)),
                Err(error) if size_limit == LARGE_SIZE => reason = error,
                Err(_) => {}
            }
        }
        Err(reason)
    }

    fn add(&mut self, source: &str, plan: Plan, size_limit: usize, regex: Regex) -> Arc<Pattern> {
        let compiled_bytes = plan.memory(size_limit);
        let is_kept =
            self.memory + compiled_bytes <= MAX_KEPT_BYTES && plan.stack_bytes("") <= KEPT_STACK_BYTES;

        self.total_size += size_limit;
        // The source and the plan are kept in any case.
        self.memory += 1024 + 10 * source.len();
        if is_kept {
            self.memory += compiled_bytes;
        }

        let pattern = Arc::new(Pattern {
            source: source.to_owned(),
            is_costly: plan.has_special_syntax || size_limit > SMALL_SIZE,
            regex: is_kept.then_some(regex),
            plan,
            size_limit,
        });
        self.by_source.insert(source.to_owned(), Arc::clone(&pattern));
        pattern
    }
}
