//! Parses `sasl.jaas.config`, such as `LoginModule required username="ann" password="secret";`.
//!
//! Quotes, escapes and comments are those of Java's `StreamTokenizer`, which Kafka uses. No error quotes the text.

use std::{collections::BTreeMap, str::Chars};

const UNCLOSED: &str = "a quote is not closed";

#[derive(Debug)]
pub(super) struct Login {
    /// The class name of the login module.
    pub(super) module: String,
    pub(super) options: BTreeMap<String, String>,
}

pub(super) fn parse(text: &str) -> Result<Login, &'static str> {
    const FORM: &str = r#"expected MODULE required username="NAME" password="PASSWORD";"#;
    let mut rest = text;
    let module = word(&mut rest)?.ok_or(FORM)?;
    let flag = word(&mut rest)?.ok_or(FORM)?.to_ascii_lowercase();
    if !["required", "requisite", "sufficient", "optional"].contains(&flag.as_str()) {
        return Err(FORM);
    }

    let mut options = BTreeMap::new();
    while let Some(name) = word(&mut rest)? {
        rest = skip_blanks(rest).strip_prefix('=').ok_or(FORM)?;
        options.insert(name, word(&mut rest)?.ok_or(FORM)?);
    }

    match rest.strip_prefix(';').map_or(rest, skip_blanks) {
        "" => Ok(Login { module, options }),
        _ if rest.starts_with(';') => {
            Err("there is text after the ';', and only one login module is supported")
        }
        _ => Err(FORM),
    }
}

/// Skips white space and comments.
fn skip_blanks(mut text: &str) -> &str {
    loop {
        text = text.trim_start();
        let (comment, end) = match (text.strip_prefix("/*"), text.strip_prefix("//")) {
            (Some(comment), _) => (comment, "*/"),
            (_, Some(comment)) => (comment, "\n"),
            _ => return text,
        };
        text = comment.split_once(end).map_or("", |(_, rest)| rest);
    }
}

/// Takes a quoted or a bare word. Returns `None` at `=`, `;` and the end.
fn word(rest: &mut &str) -> Result<Option<String>, &'static str> {
    let text = skip_blanks(rest);
    let mut chars = text.chars();
    let Some(quote @ ('"' | '\'')) = chars.next() else {
        let end =
            text.find(|next: char| next.is_whitespace() || "=;\"'".contains(next)).unwrap_or(text.len());
        *rest = &text[end..];
        return Ok((end > 0).then(|| text[..end].to_owned()));
    };

    let mut value = String::new();
    loop {
        match chars.next().ok_or(UNCLOSED)? {
            '\\' => value.push(escaped(&mut chars).ok_or(UNCLOSED)?),
            end if end == quote => break,
            other => value.push(other),
        }
    }

    *rest = chars.as_str();
    Ok(Some(value))
}

/// Takes what follows a backslash, and returns the character that it stands for.
fn escaped(chars: &mut Chars<'_>) -> Option<char> {
    Some(match chars.next()? {
        first @ '0'..='7' => octal(first, chars).into(),
        'a' => '\x07',
        'b' => '\x08',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0b',
        other => other,
    })
}

/// Takes the rest of an octal number, which has as many digits as fit in a byte.
fn octal(first: char, chars: &mut Chars<'_>) -> u8 {
    let further_digits = if first <= '3' { 2 } else { 1 };

    let mut code = first as u8 - b'0';
    for _ in 0..further_digits {
        let Some(digit @ '0'..='7') = chars.clone().next() else { break };
        code = code * 8 + (digit as u8 - b'0');
        chars.next();
    }
    code
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn values_may_be_bare_quoted_or_escaped() {
        for (options, password) in [
            ("password=se-cret_1;", "se-cret_1"),
            (r#"password = 'a "b"; //c' ;"#, r#"a "b"; //c"#),
            (r#"/* old */ password="\101\t\\\"\477" // new"#, "A\t\\\"'7"),
            (r#"password=""username="ann";"#, ""),
        ] {
            let login = parse(&format!("a.Module REQUIRED {options}")).unwrap();
            assert_eq!((&*login.module, &*login.options["password"]), ("a.Module", password));
        }
        for text in [
            "",
            "M",
            "M password=a;",
            "M required password;",
            "M required a=\"b;",
            "M required a=b=c;",
            "M required; N required;",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_credentials_survive_quoting(user in any::<String>(), password in "[\\\\\"';=/* a-z0-7é]{0,20}", quote in "[\"']", blank in "[ \t\n]{1,3}") {
            let quoted = |it: &str| format!("{quote}{}{quote}", it.replace('\\', "\\\\").replace(&quote, &format!("\\{quote}")));
            let text = format!("M{blank}required{blank}username={}{blank}password{blank}={};{blank}", quoted(&user), quoted(&password));
            let login = parse(&text).unwrap();
            prop_assert_eq!(&login.options["username"], &user);
            prop_assert_eq!(&login.options["password"], &password);
        }

        #[test]
        fn no_text_causes_a_panic(text in "(M required )?[\\\\\"';=/* a0-7é]{0,20}") {
            drop(parse(&text));
        }
    }
}
