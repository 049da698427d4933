//! Splits source text into tokens, without allocating.

use std::fmt::Display;

#[derive(Clone, Copy, Default)]
pub(super) struct Token<'a> {
    pub(super) position: usize,
    /// A word, a number, a string with its quotes, or one character. `/*` stands for a comment that does not end.
    pub(super) text: &'a str,
}

impl Token<'_> {
    pub(super) fn end(&self) -> usize {
        self.position + self.text.len()
    }

    pub(super) fn is_string(&self) -> bool {
        self.text.starts_with(['"', '\''])
    }

    /// Formats an error at this token as `LINE:COLUMN: REASON`.
    pub(super) fn error(&self, source: &str, reason: impl Display) -> String {
        let numbered_lines = source[..self.position].split('\n').zip(1..);
        let (start_of_line, line) = numbered_lines.last().unwrap_or(("", 1));
        format!("{line}:{}: {reason}", start_of_line.len() + 1)
    }

    /// The contents of a string. `None` if it does not end, or has an invalid escape.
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

/// The tokens of `source`, without whitespace and comments.
pub(super) fn tokens(source: &str) -> impl Iterator<Item = Token<'_>> {
    let mut next_position = 0;
    std::iter::from_fn(move || {
        loop {
            let position = next_position;
            match scan(&source[position..])? {
                Scanned::Ignored { length } => next_position += length,
                Scanned::Token { length } => {
                    next_position += length;
                    return Some(Token { position, text: &source[position..next_position] });
                }
                Scanned::UnendedComment => {
                    next_position = source.len();
                    return Some(Token { position, text: "/*" });
                }
            }
        }
    })
}

/// Whether a byte can be part of an identifier.
pub(super) fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

enum Scanned {
    Token {
        length: usize,
    },
    /// Whitespace or a comment.
    Ignored {
        length: usize,
    },
    UnendedComment,
}

/// Recognizes what `rest` begins with. Returns `None` at the end of the text.
fn scan(rest: &str) -> Option<Scanned> {
    let bytes = rest.as_bytes();
    let scanned = match bytes {
        [b' ' | b'\t'..=b'\r', ..] => Scanned::Ignored { length: 1 },
        // The text format of an option's value has comments with `#`.
        [b'/', b'/', ..] | [b'#', ..] => {
            Scanned::Ignored { length: rest.find(['\n', '\r']).unwrap_or(rest.len()) }
        }
        [b'/', b'*', ..] => match rest[2..].find("*/") {
            Some(contents) => Scanned::Ignored { length: contents + "/**/".len() },
            None => Scanned::UnendedComment,
        },
        [b'"' | b'\'', ..] => Scanned::Token { length: string_length(bytes) },
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => Scanned::Token { length: number_length(bytes) },
        [first, ..] if is_word_byte(*first) => {
            Scanned::Token { length: bytes.iter().take_while(|byte| is_word_byte(**byte)).count() }
        }
        _ => Scanned::Token { length: rest.chars().next()?.len_utf8() },
    };
    Some(scanned)
}

/// The length of the string with which `bytes` begins. Without a closing quote, it ends with its line.
fn string_length(bytes: &[u8]) -> usize {
    let quote = bytes[0];
    let mut length = 1;
    while length < bytes.len() && bytes[length] != quote && bytes[length] != b'\n' {
        length += if bytes[length] == b'\\' { 2 } else { 1 };
    }
    bytes.len().min(length + 1)
}

/// The length of the number with which `bytes` begins, including any letters, points and the sign of an exponent.
fn number_length(bytes: &[u8]) -> usize {
    let continues =
        |pair: &&[u8]| is_word_byte(pair[1]) || matches!(pair, [_, b'.'] | [b'e' | b'E', b'+' | b'-']);
    1 + bytes.windows(2).take_while(continues).count()
}

/// Takes what follows a backslash, and appends the bytes that it stands for.
fn unescape(rest: &mut &[u8], out: &mut Vec<u8>) -> Option<()> {
    if let Some(octal) = take_digits(rest, 8, 1, 3) {
        out.push(octal as u8);
        return Some(());
    }

    match *rest.split_off_first()? {
        b'x' | b'X' => out.push(take_digits(rest, 16, 1, 2)? as u8),
        b'u' => out.extend(take_unicode(rest, 4)?.encode_utf8(&mut [0; 4]).bytes()),
        b'U' => out.extend(take_unicode(rest, 8)?.encode_utf8(&mut [0; 4]).bytes()),
        b'a' => out.push(0x07),
        b'b' => out.push(0x08),
        b'f' => out.push(0x0c),
        b'n' => out.push(b'\n'),
        b'r' => out.push(b'\r'),
        b't' => out.push(b'\t'),
        b'v' => out.push(0x0b),
        literal @ (b'?' | b'\\' | b'\'' | b'"') => out.push(literal),
        _ => return None,
    }
    Some(())
}

/// Takes a code point of this many hexadecimal digits. If it begins a surrogate pair, takes the second escape too.
fn take_unicode(rest: &mut &[u8], digits: usize) -> Option<char> {
    let mut code_point = take_digits(rest, 16, digits, digits)?;
    if (0xd800..0xdc00).contains(&code_point)
        && let Some(mut after) = rest.strip_prefix(b"\\u")
        && let Some(low @ 0xdc00..0xe000) = take_digits(&mut after, 16, 4, 4)
    {
        code_point = 0x1_0000 + ((code_point - 0xd800) << 10) + (low - 0xdc00);
        *rest = after;
    }

    Some(char::from_u32(code_point).unwrap_or(char::REPLACEMENT_CHARACTER))
}

/// Takes up to `max_count` digits, and returns their value unless there are fewer than `min_count`.
fn take_digits(rest: &mut &[u8], radix: u32, min_count: usize, max_count: usize) -> Option<u32> {
    let count = rest.iter().take(max_count).take_while(|byte| char::from(**byte).is_digit(radix)).count();
    let digits = rest.split_off(..count)?;
    if count < min_count {
        return None;
    }

    u32::from_str_radix(str::from_utf8(digits).ok()?, radix).ok()
}
