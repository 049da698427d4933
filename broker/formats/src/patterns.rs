//! Kafka-compatible regular expressions: RE2/J or Java syntax, matched against whole names.

use regex::{Regex, RegexBuilder};

/// Size limits for a pattern's source and its compiled form.
const PATTERN_BYTES: usize = 256 << 10;
const COMPILED_BYTES: usize = 1 << 20;
/// Maximum number of wide character classes in a pattern. A wide class is one that may span much of Unicode. The
/// `regex` crate expands and case-folds such classes before it applies its own size limit.
const WIDE_CLASSES: usize = 64;

/// Compiles a pattern, anchored at both ends.
///
/// # Errors
/// Returns a one-line reason if the pattern is invalid or too large.
pub fn whole(pattern: &str) -> Result<Regex, String> {
    if pattern.len() > PATTERN_BYTES {
        return Err(format!("it has more than {PATTERN_BYTES} bytes"));
    }
    let compile = |text: &str| {
        let built = RegexBuilder::new(text)
            .octal(true)
            .size_limit(COMPILED_BYTES)
            .dfa_size_limit(COMPILED_BYTES)
            .build();
        // Keep only the error's last line. The others quote the translated pattern, not the user's.
        built.map_err(|error| {
            error.to_string().lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned()
        })
    };
    let translated = translate(pattern)?;
    compile(&translated).and_then(|_| compile(&format!("^(?:{translated})$")))
}

/// Translates the syntax that the `regex` crate does not support or interprets differently.
fn translate(pattern: &str) -> Result<String, String> {
    let (mut out, mut rest) = (String::new(), pattern);
    // `None` outside a character class. Inside a class, holds whether a `-` at this position would form a range.
    let mut class: Option<bool> = None;
    let mut wide_classes = 0;
    let literal = |character: char| format!(r"\x{{{:x}}}", u32::from(character));
    while let Some(character) = rest.chars().next() {
        wide_classes += usize::from(begins_wide_class(rest, class.is_some()));
        if wide_classes > WIDE_CLASSES {
            return Err(format!("it has more than {WIDE_CLASSES} Unicode classes and ranges"));
        }
        rest = &rest[character.len_utf8()..];
        let mut begins_range = true;
        match (character, class) {
            ('\\', _) => begins_range = escape(&mut rest, &mut out)?,
            ('[', None) => {
                let opening = rest.strip_prefix('^').map_or("[", |behind| {
                    rest = behind;
                    "[^"
                });
                out += opening;
                class = Some(false);
                begins_range = rest
                    .strip_prefix(']')
                    .map(|behind| (rest, out) = (behind, format!(r"{out}\]")))
                    .is_some();
            }
            ('[', Some(_))
                if rest.starts_with(':')
                    && let Some((name, behind)) = rest.split_once(":]")
                    && name.chars().all(|it| it.is_ascii_alphabetic() || ":^".contains(it)) =>
            {
                out += &format!("[{name}:]");
                (rest, begins_range) = (behind, false);
            }
            (']', Some(_)) => {
                out.push(']');
                class = None;
            }
            ('-', Some(true)) if !rest.starts_with(']') => {
                out.push('-');
                // Consume the upper bound of the range (the `z` in `a-z`), which cannot also start another range.
                match rest.chars().next() {
                    Some('\\') => {
                        rest = &rest[1..];
                        escape(&mut rest, &mut out)?;
                    }
                    Some(end) => {
                        out += &literal(end);
                        rest = &rest[end.len_utf8()..];
                    }
                    None => {}
                }
                begins_range = false;
            }
            ('[' | '-' | '&' | '~', Some(_)) => out += &literal(character),
            ('{', None) if !is_repetition(rest) => out += &literal(character),
            _ => out.push(character),
        }
        class = class.map(|_| begins_range);
    }
    Ok(out)
}

/// Whether `text` starts with a character class or range end that may extend beyond ASCII.
fn begins_wide_class(text: &str, is_in_brackets: bool) -> bool {
    match text.as_bytes() {
        [b'\\', b'p' | b'P', ..] => true,
        [b'\\', b'D' | b'S' | b'W', ..] | [b'[', b':', b'^', ..] | [b'-', b'\\' | 0x80.., ..] => {
            is_in_brackets
        }
        _ => false,
    }
}

/// Translates the escape sequence after a backslash. Returns whether it denotes a single character rather than a class.
fn escape(rest: &mut &str, out: &mut String) -> Result<bool, String> {
    let character = rest.chars().next().ok_or("it ends with a backslash")?;
    *rest = &rest[character.len_utf8()..];
    // In RE2 and Java, these classes match only ASCII.
    let ascii = match character.to_ascii_lowercase() {
        'd' => Some("0-9"),
        'w' => Some("0-9A-Za-z_"),
        's' => Some(r"\t\n\f\r "),
        _ => None,
    };
    match (character, ascii) {
        (_, Some(members)) => {
            *out += &format!("[{}{members}]", if character.is_ascii_uppercase() { "^" } else { "" })
        }
        ('Q', _) => {
            let (quoted, behind) = rest.split_once(r"\E").unwrap_or((rest, ""));
            *out += &regex::escape(quoted);
            *rest = behind;
        }
        ('b' | 'B', _) => *out += &format!(r"(?-u:\{character})"),
        ('p' | 'P' | 'x', _)
            if let Some((name, behind)) = rest.strip_prefix('{').and_then(|it| it.split_once('}')) =>
        {
            let (character, name) = match name.strip_prefix('^') {
                Some(name) => (if character == 'p' { 'P' } else { 'p' }, name),
                None => (character, name),
            };
            *out += &format!(r"\{character}{{{name}}}");
            *rest = behind;
        }
        ('1'..='9', _) if !rest.starts_with(|it: char| it.is_digit(8)) => {
            return Err("backreferences are not supported".to_owned());
        }
        _ if character.is_ascii_alphanumeric() => *out += &format!(r"\{character}"),
        _ => *out += &regex::escape(character.encode_utf8(&mut [0; 4])),
    }
    Ok(ascii.is_none() && !matches!(character, 'p' | 'P'))
}

/// Whether the text after a `{` completes a repetition such as `{2}`, `{2,}` or `{2,5}`.
fn is_repetition(rest: &str) -> bool {
    let counts = rest
        .find(|it: char| !it.is_ascii_digit() && it != ',')
        .filter(|end| rest[*end..].starts_with('}'))
        .map(|end| &rest[..end]);
    counts.is_some_and(|it| {
        it.starts_with(|first: char| first.is_ascii_digit()) && it.matches(',').count() <= 1
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn patterns_mean_what_they_do_in_re2() {
        for (pattern, matching, other) in [
            (r"\Qshop.\E.*", "shop.orders", "shop-orders"),
            (r"\Qa+", "a+", "aa"),
            (r"[\w-.]+\.events", "my-shop.eu.events", "my shop.events"),
            (r"\p{Lu}\p{Ll}+", "Orders", "orders"),
            (r"\p{^Lu}\pL", "aB", "AB"),
            (r"[a-c-e]+", "b-e", "d"),
            (r"[+--.]+", ",.", "a"),
            (r"[]a&&b[]+", "]&[", "c"),
            (r"[^\W_][[:digit:]]{2,3}", "a12", "_12"),
            (r"a{,2}\<\d", "a{,2}<1", "a{,2}<٣"),
            (r"(?i)ORDERS|(?P<name>x)\b", "orders", "orders2"),
        ] {
            let compiled = whole(pattern).unwrap_or_else(|reason| panic!("{pattern}: {reason}"));
            assert!(compiled.is_match(matching) && !compiled.is_match(other), "{pattern}");
        }
        for invalid in ["(", "a)|(b", "[a", r"(a)\1", "(?=a)", "\\", "(a{1000}){1000}"] {
            assert!(whole(invalid).is_err_and(|reason| !reason.contains('\n')), "{invalid}");
        }
    }

    #[test]
    fn classes_that_are_slow_to_compile_are_limited() {
        for class in [r"\p{Any}", r"\PL", r"[a\W]", "[a[:^digit:]]", r"[a-\x{10ffff}]", "[a-\u{10ffff}]"] {
            assert!(whole(class).is_ok(), "{class}");
            assert!(
                whole(&format!("(?i){}", class.repeat(2000)))
                    .is_err_and(|reason| reason.contains("more than 64")),
                "{class}"
            );
        }
        assert!(whole(&r"orders-[a-z]\d|".repeat(500)).is_ok());
    }

    proptest! {
        #[test]
        fn quoted_text_matches_itself(text in "[ -DF-~ä]{0,12}", noise in r"[\\\[\]^:{}QEpxw0-2,ä-]{0,10}") {
            drop(whole(&noise));
            let quoted = whole(&format!(r"\Q{text}\E"));
            prop_assert!(quoted.unwrap().is_match(&text));
        }
    }
}
