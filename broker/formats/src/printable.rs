//! Escapes user-supplied text, so that it cannot inject terminal control sequences or forge output lines.

use std::{borrow::Cow, fmt::Write as _};

/// Whether this is a control character, a line separator or a bidirectional text control.
fn is_unprintable(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escaped<'a>(text: &'a str, kept: &[char], escape: fn(char, &mut String)) -> Cow<'a, str> {
    let is_escaped = |letter: char| is_unprintable(letter) && !kept.contains(&letter);
    if !text.contains(is_escaped) {
        return text.into();
    }
    let mut out = String::with_capacity(text.len() + 8);
    text.chars()
        .for_each(|letter| if is_escaped(letter) { escape(letter, &mut out) } else { out.push(letter) });
    out.into()
}

/// Escapes text for display on one line, using escapes such as `\n` and `\u{1b}`.
pub fn line(text: &str) -> Cow<'_, str> {
    escaped(text, &[], |letter, out| out.extend(letter.escape_default()))
}

/// Like `line`, but preserves newlines and tabs.
pub fn lines(text: &str) -> Cow<'_, str> {
    escaped(text, &['\n', '\t'], |letter, out| out.extend(letter.escape_default()))
}

/// Escapes a multi-line message. Continuation lines are indented, so that they cannot be mistaken for separate
/// messages.
pub fn message(text: &str) -> String {
    lines(text).replace('\n', "\n  ")
}

/// Replaces unprintable characters in JSON lines with equivalent `\uXXXX` escapes.
pub fn json(text: &str) -> Cow<'_, str> {
    escaped(text, &['\n'], |letter, out| _ = write!(out, "\\u{:04x}", u32::from(letter)))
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
