//! The regular expressions of a schema, with limits on their number, their size and their backtracking.

mod calls;
mod dialect;
mod plan;
mod stack;

use std::{collections::HashMap, sync::Arc};

use fancy_regex::Regex;

use self::plan::{Form, KEPT_STACK_BYTES};
use crate::{
    limits::Steps,
    work::{Turn, checkpoint, ensure_turn, inner_turn},
};

const MAX_PATTERNS: usize = 500;
const MAX_SOURCE_BYTES: usize = 8 << 10;
/// A pattern gets the smallest of these sizes that it fits into, and a schema's patterns get `MEMORY` together.
const SIZES: [usize; 3] = [64 << 10, 512 << 10, 8 << 20];
const MEMORY: usize = 64 << 20;
/// Most patterns fit into this size, and then count as less memory.
const SMALL_SIZE: usize = 8 << 10;
/// The compiled patterns that a schema keeps. Further ones are compiled for each match.
const KEPT_BYTES: usize = 96 << 20;
/// The stack of one match.
const MAX_STACK_BYTES: usize = 96 << 20;
/// A match that needs its pattern compiled takes a step for this much memory.
const BYTES_PER_STEP: usize = 1024;
/// A large or backtracking pattern is matched only against strings up to this length.
const COSTLY_TEXT_BYTES: usize = 64 << 10;

pub(super) struct Pattern {
    pub(super) source: String,
    form: Form,
    size: usize,
    regex: Option<Regex>,
    is_costly: bool,
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl Pattern {
    /// A match that is too costly to decide uses up all steps.
    pub(super) fn matches(&self, text: &str, steps: &mut Steps) -> bool {
        if !steps.take(if self.is_costly { 20 + text.len() * 8 } else { 1 + text.len() / 4 }) {
            return false;
        }
        let decided = (!self.is_costly || text.len() <= COSTLY_TEXT_BYTES).then(|| self.decide(text, steps));
        decided.flatten().unwrap_or_else(|| {
            steps.give_up("a pattern takes too many steps for one of its strings, or a complex one has to check more than 64 KiB");
            false
        })
    }

    fn decide(&self, text: &str, steps: &mut Steps) -> Option<bool> {
        let stack = self.form.stack_bytes(text);
        match &self.regex {
            Some(regex) if stack <= KEPT_STACK_BYTES => regex.is_match(text).ok(),
            _ if stack > MAX_STACK_BYTES || !steps.take((self.size + stack) / BYTES_PER_STEP) => None,
            _ => {
                let _turn = inner_turn(self.form.memory(self.size) + stack);
                self.form.compile(self.size).ok()?.is_match(text).ok()
            }
        }
    }
}

#[derive(Default)]
pub(super) struct Patterns {
    known: HashMap<String, Arc<Pattern>>,
    sizes: usize,
    memory: usize,
    turn: Turn,
}

impl Patterns {
    /// `turn` is that of the parser, which a short pattern can make necessary.
    pub(super) fn new(turn: Turn) -> Self {
        Self { turn, ..Self::default() }
    }

    pub(super) fn memory(&self) -> usize {
        self.memory
    }

    pub(super) fn compile(&mut self, source: &str) -> Result<Arc<Pattern>, String> {
        if let Some(known) = self.known.get(source) {
            return Ok(Arc::clone(known));
        }
        if self.known.len() == MAX_PATTERNS || source.len() > MAX_SOURCE_BYTES {
            return Err(format!(
                "a schema may have {MAX_PATTERNS} patterns of up to {MAX_SOURCE_BYTES} bytes"
            ));
        }
        let failed =
            |reason: &str| format!("the pattern '{source:.100}' is invalid or too large: {reason:.200}");
        let with_loops = Form::of(source, true).ok();
        // The library takes a count after a lookahead only as a loop.
        let plain = Form::of(source, false).or_else(|it| with_loops.clone().ok_or_else(|| failed(&it)))?;
        let mut attempts = vec![(SMALL_SIZE, &plain)];
        for size in SIZES {
            attempts.push((size, &plain));
            attempts.extend(with_loops.as_ref().map(|it| (size, it)));
        }
        attempts.retain(|it| self.sizes + it.0 <= MEMORY);
        let mut reason = format!("the patterns of a schema may take {} MiB", MEMORY >> 20);
        for (size, form) in attempts {
            checkpoint();
            ensure_turn(&mut self.turn, self.memory + form.memory(size));
            match form.compile(size) {
                Ok(regex) => return Ok(self.add(source, form.clone(), size, regex)),
                Err(error) if size == SIZES[2] => reason = error,
                Err(_) => {}
            }
        }
        Err(failed(&reason))
    }

    fn add(&mut self, source: &str, form: Form, size: usize, regex: Regex) -> Arc<Pattern> {
        let is_kept =
            self.memory + form.memory(size) <= KEPT_BYTES && form.stack_bytes("") <= KEPT_STACK_BYTES;
        self.sizes += size;
        self.memory += 1024 + 10 * source.len() + if is_kept { form.memory(size) } else { 0 };
        let pattern = Arc::new(Pattern {
            source: source.to_owned(),
            is_costly: form.is_costly || size > SIZES[0],
            regex: is_kept.then_some(regex),
            form,
            size,
        });
        self.known.insert(source.to_owned(), Arc::clone(&pattern));
        pattern
    }
}
