//! Splits source text into tokens, without building anything.

use std::fmt::Display;

#[derive(Clone, Copy, Default)]
pub(super) struct Token<'a> {
    pub(super) position: usize,
    /// A word, a number, a string with its quotes, or one character. `/*` is a comment that does not end.
    pub(super) text: &'a str,
}

impl Token<'_> {
    pub(super) fn end(&self) -> usize {
        self.position + self.text.len()
    }

    pub(super) fn is_string(&self) -> bool {
        self.text.starts_with(['"', '\''])
    }

    /// `LINE:COLUMN: REASON`.
    pub(super) fn error(&self, source: &str, reason: impl Display) -> String {
        let lines = source[..self.position].split('\n').zip(1..);
        let (before, line) = lines.last().unwrap_or(("", 1));
        format!("{line}:{}: {reason}", before.len() + 1)
    }

    /// The bytes of a string, unless it lacks its end or has an invalid escape.
    pub(super) fn unquoted(&self) -> Option<Vec<u8>> {
        let (quote, rest) = self.text.as_bytes().split_first()?;
        let mut rest = rest.strip_suffix(&[*quote])?;
        let mut out = Vec::new();
        while let Some(byte) = rest.split_off_first() {
            match byte {
                b'\\' => unescape(&mut rest, &mut out)?,
                _ => out.push(*byte),
            }
        }
        Some(out)
    }
}

fn digits(rest: &mut &[u8], radix: u32, least: usize, most: usize) -> Option<u32> {
    let count = rest.iter().take(most).take_while(|it| char::from(**it).is_digit(radix)).count();
    let digits = rest.split_off(..count)?;
    if count < least {
        return None;
    }
    u32::from_str_radix(str::from_utf8(digits).ok()?, radix).ok()
}

fn unescape(rest: &mut &[u8], out: &mut Vec<u8>) -> Option<()> {
    if let Some(octal) = digits(rest, 8, 1, 3) {
        out.push(octal as u8);
        return Some(());
    }
    let mut code = match rest.split_off_first()? {
        b'x' | b'X' => return digits(rest, 16, 1, 2).map(|it| out.push(it as u8)),
        b'u' => digits(rest, 16, 4, 4)?,
        b'U' => digits(rest, 16, 8, 8)?,
        other => b"\x07\x08\x0c\n\r\t\x0b?\\'\""[b"abfnrtv?\\'\"".iter().position(|it| it == other)?].into(),
    };
    if (0xd800..0xdc00).contains(&code)
        && let Some(mut after) = rest.strip_prefix(b"\\u")
        && let Some(low @ 0xdc00..0xe000) = digits(&mut after, 16, 4, 4)
    {
        code = 0x1_0000 + ((code - 0xd800) << 10) + (low - 0xdc00);
        *rest = after;
    }
    out.extend(char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER).encode_utf8(&mut [0; 4]).bytes());
    Some(())
}

pub(super) fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

/// Skips whitespace and comments.
pub(super) fn tokens(source: &str) -> impl Iterator<Item = Token<'_>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        loop {
            let position = end;
            let (length, is_token) = measure(&source[position..])?;
            end += length;
            if is_token {
                let text = &source[position..end];
                return Some(Token { position, text: if text.starts_with("/*") { "/*" } else { text } });
            }
        }
    })
}

/// The length of what `rest` starts with, and whether that is a token.
fn measure(rest: &str) -> Option<(usize, bool)> {
    let bytes = rest.as_bytes();
    let mut length = 1;
    match bytes {
        [b' ' | b'\t'..=b'\r', ..] => return Some((1, false)),
        // The text format of an option's value has comments with `#`.
        [b'/', b'/', ..] | [b'#', ..] => return Some((rest.find(['\n', '\r']).unwrap_or(rest.len()), false)),
        [b'/', b'*', ..] => {
            return Some(rest[2..].find("*/").map_or((rest.len(), true), |it| (it + 4, false)));
        }
        [quote @ (b'"' | b'\''), ..] => {
            while length < bytes.len() && bytes[length] != *quote && bytes[length] != b'\n' {
                length += if bytes[length] == b'\\' { 2 } else { 1 };
            }
            length = bytes.len().min(length + 1);
        }
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => {
            let continues =
                |it: &&[u8]| is_word(it[1]) || matches!(it, [_, b'.'] | [b'e' | b'E', b'+' | b'-']);
            length += bytes.windows(2).take_while(continues).count();
        }
        [first, ..] if is_word(*first) => length = bytes.iter().take_while(|it| is_word(**it)).count(),
        _ => length = rest.chars().next()?.len_utf8(),
    }
    Some((length, true))
}
