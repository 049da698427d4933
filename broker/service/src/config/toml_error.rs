//! Explains TOML syntax errors. The parser reports only a position and a text, so the cause is found in the input.

use toml::{Table, Value};

/// Formats a TOML syntax error with its position. Quotes the offending line unless the file may contain a secret.
pub fn toml_error(text: &str, error: &toml::de::Error) -> String {
    let before = &text[..text.floor_char_boundary(error.span().map_or(0, |span| span.start))];
    let (number, start) = (1 + before.matches('\n').count(), before.rfind('\n').map_or(0, |at| at + 1));
    let (line, column) =
        (text[start..].lines().next().unwrap_or_default(), 1 + before[start..].chars().count());
    let place = format!("line {number}, column {column} is not valid TOML: {}", cause(&text[..start], line));
    match line.is_empty() || ["password", "token", "jaas"].iter().any(|word| text.contains(word)) {
        true => place,
        false => format!("{place}\n{line:.200}"),
    }
}

/// Why `line` is invalid after the text `earlier`.
fn cause(earlier: &str, line: &str) -> &'static str {
    const TABLE: &str = "a table's name needs [ and ], an inline table { and }";
    const LIST: &str = "a list needs commas, quotes around each item and a closing ]";
    const UNCLOSED: &str = "a quote is not closed";
    if earlier.parse::<Table>().is_err() {
        // The line continues a value that began on an earlier line.
        let is_in_text = ["\"\"\"", "'''"].iter().any(|quotes| earlier.matches(quotes).count() % 2 == 1);
        return if is_in_text { UNCLOSED } else { LIST };
    }
    if let Ok(alone) = line.parse::<Table>() {
        let table = earlier.rfind("\n[").map_or(earlier, |at| &earlier[at..]);
        let mut lines = table.lines().filter(|it| !it.starts_with('[') || line.starts_with('['));
        return match lines.any(|it| it.parse().is_ok_and(|other| name(&other) == name(&alone))) {
            true => "this name is set twice",
            false if line.trim_start().starts_with('[') => "this table is defined twice",
            false => {
                "this name begins with that of another setting, or the reverse: put both names in quotes"
            }
        };
    }
    if line.trim_start().starts_with('[') {
        return TABLE;
    }
    let has_valid_name = |(name, _): &(&str, &str)| format!("{name} = 0").parse::<Table>().is_ok();
    let Some((_, value)) = line.split_once('=').filter(has_valid_name) else {
        return "a line has the form name = \"value\"";
    };
    let value = value.trim();
    match value.chars().next() {
        Some('"' | '[') if value.contains('\\') && line.replace('\\', "/").parse::<Table>().is_ok() => {
            "a backslash begins an escape: write it twice, or use single quotes"
        }
        Some(quote @ ('"' | '\'')) if value.matches(quote).count() % 2 == 1 => UNCLOSED,
        Some('"' | '\'') => {
            "the value continues after its closing quote: use the other kind of quotes around it"
        }
        Some('[') => LIST,
        Some('{') => TABLE,
        _ if value.parse::<i128>().is_ok_and(|it| i64::try_from(it).is_err()) => "the number is too large",
        _ => "a value other than a number, true or false needs quotes",
    }
}

/// The parts of the dotted name that a one-line document sets.
fn name(mut table: &Table) -> Vec<&str> {
    let mut parts = Vec::new();
    while let Some((part, value)) = table.iter().next() {
        parts.push(part.as_str());
        let Value::Table(inner) = value else { break };
        table = inner;
    }
    parts
}
