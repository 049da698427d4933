//! Translates a regular expression from the dialect of ECMA-262 to that of `fancy_regex`.

use std::ops::Range;

/// The most repetitions that nested counts such as `(a{10}){10}` may ask for.
const MAX_REPETITIONS: u64 = 1 << 20;
/// A count up to this one is unrolled even with `Counts::Looped`.
const MAX_UNROLLED_COUNT: u64 = 4;

const HIGH_SURROGATES: Range<u32> = 0xd800..0xdc00;
const LOW_SURROGATES: Range<u32> = 0xdc00..0xe000;
/// Takes the place of a surrogate that has no partner.
const NONCHARACTER: u32 = 0x10_ffff;
const ALL_CHARACTERS: &str = r"\x00-\x{10FFFF}";

/// How the engine matches a count such as `{100}`.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Counts {
    /// By an automaton, which repeats its states for each repetition.
    Unrolled,
    /// By a loop of the backtracking engine, which an empty lookahead enforces: `a{100}` becomes `(?:a(?=)){100}`.
    Looped,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Captures {
    Keep,
    /// Groups become non-capturing.
    Remove,
}

pub(super) struct Translated {
    pub(super) text: String,
    /// Whether the text has a construct that may need the backtracking engine.
    pub(super) has_special_syntax: bool,
}

pub(super) fn translate(
    source: &str,
    counts: Counts,
    captures: Captures,
) -> Result<Translated, &'static str> {
    let has_special_group =
        source.match_indices("(?").any(|(position, _)| !source[position..].starts_with("(?:"));
    let mut translator = Translator {
        rest: source,
        counts,
        captures,
        out: String::new(),
        has_special_syntax: has_special_group,
        is_in_class: false,
        atom: Atom::at(0),
        open_groups: vec![Atom::at(0)],
    };

    while let Some(char) = translator.take_char() {
        translator.translate_char(char)?;
    }
    Ok(Translated { text: translator.out, has_special_syntax: translator.has_special_syntax })
}

/// Something that a count can follow: a character, a class or a group.
#[derive(Clone, Copy)]
struct Atom {
    /// Its position in the output.
    start: usize,
    /// The most repetitions that the counts within it ask for.
    repetitions: u64,
}

impl Atom {
    fn at(start: usize) -> Self {
        Self { start, repetitions: 1 }
    }
}

struct Translator<'a> {
    /// The part of the source that has not been read.
    rest: &'a str,
    counts: Counts,
    captures: Captures,
    out: String,
    has_special_syntax: bool,
    is_in_class: bool,
    /// The atom to which the last character belongs.
    atom: Atom,
    /// The whole pattern, and each group that is open.
    open_groups: Vec<Atom>,
}

impl Translator<'_> {
    fn translate_char(&mut self, char: char) -> Result<(), &'static str> {
        let previous_atom = self.atom;
        if !self.is_in_class {
            self.atom = Atom::at(self.out.len());
        }

        match char {
            '\\' => self.translate_escape(),
            // In the library's classes, these begin nested classes and set operations.
            '[' | '&' | '~' if self.is_in_class => self.out.extend(['\\', char]),
            // The library lacks `[^]`, which matches any character, and `[]`, which matches none.
            '[' if self.rest.starts_with("^]") => {
                self.skip("^]".len());
                self.out.push_str(&format!("[{ALL_CHARACTERS}]"));
            }
            '[' if self.rest.starts_with(']') => {
                self.skip(1);
                self.out.push_str(&format!("[^{ALL_CHARACTERS}]"));
            }
            _ => {
                self.track_structure(char, previous_atom);
                self.limit_repetitions()?;
                self.out.push(char);
                if char == '(' && !self.is_in_class && self.captures == Captures::Remove {
                    self.remove_capture();
                }
            }
        }
        Ok(())
    }

    /// Follows classes, groups and counts, for a character that is about to be copied.
    fn track_structure(&mut self, char: char, previous_atom: Atom) {
        if self.is_in_class {
            self.is_in_class = char != ']';
            return;
        }

        match char {
            '[' => self.is_in_class = true,
            '(' => self.open_groups.push(self.atom),
            ')' if self.open_groups.len() > 1 => self.atom = self.open_groups.pop().unwrap_or(self.atom),
            // After another quantifier, this makes it possessive.
            '+' => self.has_special_syntax |= self.out.ends_with(['+', '*', '?']),
            '{' => self.begin_count(previous_atom),
            _ => {}
        }
    }

    /// Handles the `{` after `repeated`, unless that brace begins no count.
    fn begin_count(&mut self, repeated: Atom) {
        let Some(count) = highest_count(self.rest) else { return };

        self.atom.repetitions = repeated.repetitions.saturating_mul(count.max(1));
        if self.counts == Counts::Looped && count > MAX_UNROLLED_COUNT {
            self.out.insert_str(repeated.start, "(?:");
            self.out.push_str("(?=))");
            self.has_special_syntax = true;
        }
    }

    /// Checks the repetitions of the current atom, and passes them on to its group.
    fn limit_repetitions(&mut self) -> Result<(), &'static str> {
        if self.atom.repetitions > MAX_REPETITIONS {
            return Err("its counts ask for more than a million repetitions");
        }

        if let Some(group) = self.open_groups.last_mut() {
            group.repetitions = group.repetitions.max(self.atom.repetitions);
        }
        Ok(())
    }

    /// Makes the group that has just been opened non-capturing, if it captures.
    fn remove_capture(&mut self) {
        if let Some(contents) = capture_contents(self.rest) {
            self.rest = contents;
            self.out.push_str("?:");
        }
    }

    /// Translates what follows a backslash.
    fn translate_escape(&mut self) {
        if let Some(unit) = code_unit(self.rest) {
            self.skip("uXXXX".len());
            let code_point = self.code_point(unit);
            self.out.push_str(&format!("\\x{{{code_point:X}}}"));
            return;
        }

        let Some(char) = self.take_char() else { return };
        let rest = self.rest;
        match char {
            // In ECMA-262, digits and word characters are only those of ASCII.
            'd' => self.out.push_str("[0-9]"),
            'D' => self.out.push_str("[^0-9]"),
            'w' => self.out.push_str("[0-9A-Za-z_]"),
            'W' => self.out.push_str("[^0-9A-Za-z_]"),
            's' => self.out.push_str(r"[\s\x{FEFF}]"),
            'S' => self.out.push_str(r"[^\s\x{FEFF}]"),
            '0' => self.out.push_str(r"\x00"),
            // The library would read these as word boundaries.
            '<' | '>' => self.out.push(char),
            // A control character, such as `\cJ`.
            'c' if rest.starts_with(|letter: char| letter.is_ascii_alphabetic()) => {
                self.out.push((rest.as_bytes()[0] % 32).into());
                self.skip(1);
            }
            // These braces must not be mistaken for a count.
            'p' | 'P' | 'u' | 'x'
                if let Some(end) = rest.find('}')
                    && rest.starts_with('{') =>
            {
                self.out.push_str(&format!("\\{char}{}", &rest[..=end]));
                self.skip(end + 1);
            }
            'x' if let Some(digits) = rest.get(..2) => {
                self.out.push_str(&format!("\\x{digits}"));
                self.skip(digits.len());
            }
            _ => self.out.extend(['\\', char]),
        }

        // Backreferences, subroutine calls and word boundaries.
        self.has_special_syntax |= matches!(char, '1'..='9' | 'k' | 'g' | 'b' | 'B');
    }

    /// The code point for a UTF-16 code unit that has just been read.
    ///
    /// UTF-8 has no surrogates. A pair becomes one character, a range loses its surrogates, and a surrogate on its own
    /// becomes a noncharacter.
    fn code_point(&mut self, unit: u32) -> u32 {
        if !is_surrogate(unit) {
            return unit;
        }

        if HIGH_SURROGATES.contains(&unit)
            && let Some(low) = self.rest.strip_prefix('\\').and_then(code_unit)
            && LOW_SURROGATES.contains(&low)
        {
            self.skip(r"\uXXXX".len());
            return 0x10000 + ((unit - HIGH_SURROGATES.start) << 10) + low - LOW_SURROGATES.start;
        }

        let ends_range = self.is_in_class && self.out.ends_with('-') && !self.out.ends_with("\\-");
        if ends_range {
            return HIGH_SURROGATES.start - 1;
        }

        // The surrogate may begin a range.
        let Some(range_end) = self.rest.strip_prefix("-\\") else { return NONCHARACTER };
        if code_unit(range_end).is_some_and(is_surrogate) {
            self.skip(r"-\uXXXX".len());
            return NONCHARACTER;
        }
        LOW_SURROGATES.end
    }

    fn take_char(&mut self) -> Option<char> {
        let char = self.rest.chars().next()?;
        self.skip(char.len_utf8());
        Some(char)
    }

    fn skip(&mut self, bytes: usize) {
        self.rest = &self.rest[bytes..];
    }
}

/// The value of the `uXXXX` with which `text` begins.
fn code_unit(text: &str) -> Option<u32> {
    u32::from_str_radix(text.strip_prefix('u')?.get(..4)?, 16).ok()
}

fn is_surrogate(unit: u32) -> bool {
    HIGH_SURROGATES.contains(&unit) || LOW_SURROGATES.contains(&unit)
}

/// The highest number in a count, given the text after its opening brace.
fn highest_count(after_brace: &str) -> Option<u64> {
    let (count, _) = after_brace.split_once('}')?;

    let mut highest: Option<u64> = None;
    for number in count.split(',').filter(|number| !number.is_empty()) {
        highest = highest.max(Some(number.parse().ok()?));
    }
    highest
}

/// Given the text after a `(`, skips the group's name if it has one. Returns `None` unless the group captures.
fn capture_contents(after_parenthesis: &str) -> Option<&str> {
    let named = after_parenthesis.strip_prefix("?<").or_else(|| after_parenthesis.strip_prefix("?P<"));
    match named {
        Some(name) => {
            name.trim_start_matches(|char: char| char.is_alphanumeric() || char == '_').strip_prefix('>')
        }
        None if after_parenthesis.starts_with(['?', '*']) => None,
        None => Some(after_parenthesis),
    }
}
