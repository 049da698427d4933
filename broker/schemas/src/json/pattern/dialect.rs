//! Rewrites a regular expression of ECMA-262 for `fancy_regex`.

use std::ops::Range;

/// The most repetitions that nested counts such as `(a{10}){10}` may ask for.
const MAX_REPETITIONS: u64 = 1 << 20;
const HIGH: Range<u32> = 0xd800..0xdc00;
const LOW: Range<u32> = 0xdc00..0xe000;
const ANY: &str = r"\x00-\x{10FFFF}";

pub(super) struct Translated {
    pub(super) text: String,
    pub(super) backtracks: bool,
}

/// Takes `uXXXX`, after its backslash.
fn code_unit(rest: &mut &str) -> Option<u32> {
    let unit = u32::from_str_radix(rest.strip_prefix('u')?.get(..4)?, 16).ok()?;
    *rest = &rest[5..];
    Some(unit)
}

fn next_surrogate(rest: &str, prefix: &str) -> Option<u32> {
    code_unit(&mut rest.strip_prefix(prefix)?).filter(|it| HIGH.contains(it) || LOW.contains(it))
}

/// UTF-8 has no surrogates. A pair is one character, a range loses them, and one on its own becomes a noncharacter.
fn character(unit: u32, rest: &mut &str, ends_range: bool) -> u32 {
    match (next_surrogate(rest, "\\"), next_surrogate(rest, "-\\")) {
        _ if !HIGH.contains(&unit) && !LOW.contains(&unit) => unit,
        (Some(low), _) if HIGH.contains(&unit) && LOW.contains(&low) => {
            *rest = &rest[6..];
            0x10000 + ((unit - HIGH.start) << 10) + low - LOW.start
        }
        _ if ends_range => HIGH.start - 1,
        (_, Some(_)) => {
            *rest = &rest[7..];
            0x10_ffff
        }
        _ if rest.starts_with("-\\") => LOW.end,
        _ => 0x10_ffff,
    }
}

/// Takes what follows a backslash. Returns whether it needs backtracking.
fn escape(rest: &mut &str, out: &mut String, is_in_class: bool) -> bool {
    if let Some(unit) = code_unit(rest) {
        let code = character(unit, rest, is_in_class && out.ends_with('-') && !out.ends_with("\\-"));
        out.push_str(&format!("\\x{{{code:X}}}"));
        return false;
    }
    let Some(char) = rest.chars().next() else { return false };
    *rest = &rest[char.len_utf8()..];
    match char {
        'd' => out.push_str("[0-9]"),
        'D' => out.push_str("[^0-9]"),
        'w' => out.push_str("[0-9A-Za-z_]"),
        'W' => out.push_str("[^0-9A-Za-z_]"),
        's' => out.push_str(r"[\s\x{FEFF}]"),
        'S' => out.push_str(r"[^\s\x{FEFF}]"),
        '0' => out.push_str(r"\x00"),
        '<' | '>' => out.push(char),
        'c' if rest.starts_with(|it: char| it.is_ascii_alphabetic()) => {
            out.push((rest.as_bytes()[0] % 32).into());
            *rest = &rest[1..];
        }
        'p' | 'P' | 'u' | 'x'
            if let Some(end) = rest.find('}')
                && rest.starts_with('{') =>
        {
            out.push_str(&format!("\\{char}{}", &rest[..=end]));
            *rest = &rest[end + 1..];
        }
        'x' if let Some(digits) = rest.get(..2) => {
            out.push_str(&format!("\\x{digits}"));
            *rest = &rest[2..];
        }
        _ => out.extend(['\\', char]),
    }
    matches!(char, '1'..='9' | 'k' | 'g' | 'b' | 'B')
}

/// The highest number in a count, given what follows its opening brace.
fn count_of(rest: &str) -> Option<u64> {
    let mut numbers = rest.split_once('}')?.0.split(',').filter(|it| !it.is_empty());
    numbers.try_fold(None, |most, it| Some(most.max(Some(it.parse().ok()?))))?
}

/// `rest` follows a `(`. If that opens a capture group, returns the text from the group's contents on.
fn captured(rest: &str) -> Option<&str> {
    match rest.strip_prefix("?<").or_else(|| rest.strip_prefix("?P<")) {
        Some(name) => name.trim_start_matches(|it: char| it.is_alphanumeric() || it == '_').strip_prefix('>'),
        None => Some(rest).filter(|it| !it.starts_with(['?', '*'])),
    }
}

/// An automaton repeats its states for a count. With `loops`, an empty lookahead makes the engine count in a loop instead.
/// Without `captures`, groups capture nothing.
pub(super) fn translate(mut rest: &str, loops: bool, captures: bool) -> Result<Translated, &'static str> {
    let (mut out, mut is_in_class) = (String::new(), false);
    let mut backtracks = rest.match_indices("(?").any(|(at, _)| !rest[at..].starts_with("(?:"));
    // The last atom, and each open group: where it begins, and the most repetitions in it.
    let (mut atom, mut groups) = ((0, 1_u64), vec![(0, 1)]);
    while let Some(char) = rest.chars().next() {
        rest = &rest[char.len_utf8()..];
        let previous = atom;
        if !is_in_class {
            atom = (out.len(), 1);
        }
        match char {
            '\\' => backtracks |= escape(&mut rest, &mut out, is_in_class),
            '[' | '&' | '~' if is_in_class => out.extend(['\\', char]),
            '[' if let Some(after) = rest.strip_prefix("^]").or(rest.strip_prefix(']')) => {
                out.push_str(&format!("[{}{ANY}]", if rest.starts_with('^') { "" } else { "^" }));
                rest = after;
            }
            _ => {
                match char {
                    _ if is_in_class => is_in_class = char != ']',
                    '[' => is_in_class = true,
                    '(' => groups.push(atom),
                    ')' if groups.len() > 1 => atom = groups.pop().unwrap_or(atom),
                    '+' => backtracks |= out.ends_with(['+', '*', '?']),
                    '{' if let Some(count) = count_of(rest) => {
                        atom.1 = previous.1.saturating_mul(count.max(1));
                        if loops && count > 4 {
                            out.insert_str(previous.0, "(?:");
                            out.push_str("(?=))");
                            backtracks = true;
                        }
                    }
                    _ => {}
                }
                if atom.1 > MAX_REPETITIONS {
                    return Err("its counts ask for more than a million repetitions");
                }
                if let Some((_, repetitions)) = groups.last_mut() {
                    *repetitions = atom.1.max(*repetitions);
                }
                out.push(char);
                if char == '('
                    && !captures
                    && !is_in_class
                    && let Some(contents) = captured(rest)
                {
                    rest = contents;
                    out.push_str("?:");
                }
            }
        }
    }
    Ok(Translated { text: out, backtracks })
}
