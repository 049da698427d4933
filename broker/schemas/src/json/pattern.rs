//! The regular expressions of a schema, with limits on their number, their size and their backtracking.

use std::{collections::HashMap, sync::Arc};

use fancy_regex::{Regex, RegexBuilder};

use super::dialect::{Translated, translate};
use crate::{
    limits::Steps,
    work::{Turn, checkpoint, grow},
};

const MAX_PATTERNS: usize = 500;
const MAX_SOURCE_BYTES: usize = 8 << 10;
/// A pattern gets the smallest of these sizes that it fits into, and a schema's patterns get `MEMORY` together.
const SIZES: [usize; 3] = [64 << 10, 512 << 10, 8 << 20];
const MEMORY: usize = 64 << 20;
const BACKTRACKS: usize = 20_000;
/// A large or backtracking pattern is matched only against strings up to this length.
const COSTLY_TEXT_BYTES: usize = 64 << 10;

pub(super) struct Pattern {
    pub(super) source: String,
    regex: Regex,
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
        let decided =
            (!self.is_costly || text.len() <= COSTLY_TEXT_BYTES).then(|| self.regex.is_match(text).ok());
        decided.flatten().unwrap_or_else(|| {
            steps.give_up("a pattern takes too many steps for one of its strings, or a complex one has to check more than 64 KiB");
            false
        })
    }
}

#[derive(Default)]
pub(super) struct Patterns {
    known: HashMap<String, Arc<Pattern>>,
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
        let forms = [translate(source, false).map_err(failed)?, translate(source, true).map_err(failed)?];
        let mut reason = format!("the patterns of a schema may take {} MiB", MEMORY >> 20);
        for bytes in SIZES.into_iter().filter(|it| self.memory + it <= MEMORY) {
            for Translated { text, backtracks } in &forms {
                // Each part of a backtracking pattern is an automaton of its own.
                let automata = if *backtracks { 1 + text.matches(['(', '|']).count() } else { 1 };
                checkpoint();
                grow(&mut self.turn, self.memory + 2 * bytes);
                let mut builder = RegexBuilder::new(text);
                builder.delegate_size_limit(bytes / automata).delegate_dfa_size_limit(SIZES[0] / automata);
                match builder.backtrack_limit(BACKTRACKS).build() {
                    Ok(regex) => {
                        let pattern = Arc::new(Pattern {
                            source: source.to_owned(),
                            regex,
                            is_costly: *backtracks || bytes > SIZES[0],
                        });
                        self.memory += bytes;
                        self.known.insert(source.to_owned(), Arc::clone(&pattern));
                        return Ok(pattern);
                    }
                    Err(error)
                        if bytes == SIZES[2] || matches!(error, fancy_regex::Error::ParseError(..)) =>
                    {
                        reason = error.to_string()
                    }
                    Err(_) => {}
                }
            }
        }
        Err(failed(&reason))
    }
}
