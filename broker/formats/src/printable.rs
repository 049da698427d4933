//! Escapes user-supplied text, so that it cannot inject terminal control sequences or forge output lines.

use std::{borrow::Cow, fmt::Write as _};

/// Whether this is a control character, a line separator or a bidirectional text control.
fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escaped<'a>(text: &'a str, kept: &[char], escape: fn(char, &mut String)) -> Cow<'a, str> {
    let is_escaped = |character: char| is_unprintable(character) && !kept.contains(&character);
    // Without an early exit, the compiler checks many bytes at once.
    let is_plain_ascii = text.bytes().fold(true, |is_plain, byte| is_plain & matches!(byte, b' '..=b'~'));
    if is_plain_ascii || !text.contains(is_escaped) {
        return text.into();
    }
    let mut out = String::with_capacity(text.len() + 8);
    for character in text.chars() {
        if is_escaped(character) {
            escape(character, &mut out);
        } else {
            out.push(character);
        }
    }
    out.into()
}

/// Escapes text for display on one line, using escapes such as `\n` and `\u{1b}`.
pub fn line(text: &str) -> Cow<'_, str> {
    escaped(text, &[], |character, out| out.extend(character.escape_default()))
}

/// Like `line`, but preserves newlines and tabs.
pub fn lines(text: &str) -> Cow<'_, str> {
    escaped(text, &['\n', '\t'], |character, out| out.extend(character.escape_default()))
}

/// Escapes a multi-line message. Continuation lines are indented, so that they cannot be mistaken for separate
/// messages.
pub fn message(text: &str) -> String {
    lines(text).replace('\n', "\n  ")
}

/// Replaces unprintable characters in JSON lines with equivalent `\uXXXX` escapes.
pub fn json(text: &str) -> Cow<'_, str> {
    escaped(text, &['\n'], |character, out| _ = write!(out, "\\u{:04x}", u32::from(character)))
}

/// With a comma between thousands.
pub fn digits(number: u64) -> String {
    if number < 1000 {
        return number.to_string();
    }
    format!("{},{:03}", digits(number / 1000), number % 1000)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn nothing_unprintable_is_left(text in "[a\"\\\\ä\n\t\u{1b}\u{7f}\u{9b}\u{202e}]{0,12}") {
            prop_assert!(!line(&text).contains(is_unprintable));
            prop_assert_eq!(lines(&text).lines().count(), text.lines().count());
            let written = serde_json::to_string(&text).unwrap();
            prop_assert!(!json(&written).contains(is_unprintable));
            prop_assert_eq!(serde_json::from_str::<String>(&json(&written)).unwrap(), text);
        }
    }
}
