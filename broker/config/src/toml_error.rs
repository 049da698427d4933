//! Explains TOML syntax errors. The parser reports only a position and a text, so the cause is found in the input.

use toml::{Table, Value};

/// Formats a TOML syntax error with its position. Quotes the offending line unless the file may contain a secret.
pub fn toml_error(text: &str, error: &toml::de::Error) -> String {
    let before = &text[..text.floor_char_boundary(error.span().map_or(0, |span| span.start))];
    let (number, start) = (1 + before.matches('\n').count(), before.rfind('\n').map_or(0, |at| at + 1));
    let (line, column) =
        (text[start..].lines().next().unwrap_or_default(), 1 + before[start..].chars().count());
    let place = format!("line {number}, column {column} is not valid TOML: {}", cause(text, start, line));
    if line.is_empty() || ["password", "token", "jaas"].iter().any(|word| text.contains(word)) {
        place
    } else {
        format!("{place}\n{line:.200}")
    }
}

/// How many lines back to look for the beginning of a value that spans lines.
const MAX_VALUE_LINES: usize = 2000;

/// The position of the first syntax error in `text`.
fn error_at(text: &str) -> Option<usize> {
    text.parse::<Table>().err().map(|error| error.span().map_or(0, |span| span.start))
}

/// Why `line`, which begins at byte `start` of `text`, is invalid.
fn cause(text: &str, start: usize, line: &str) -> &'static str {
    const TABLE: &str = "a table's name needs [ and ], an inline table commas, { and }";
    let end = start + line.len();
    let with_slashes = format!("{}{}{}", &text[..start], line.replace('\\', "/"), &text[end..]);
    if line.contains('\\') && error_at(&with_slashes).is_none_or(|at| at > end) {
        return "a backslash begins an escape: write it twice, or use single quotes";
    }
    let line_starts = text[..start].rmatch_indices('\n').map(|(at, _)| at + 1).chain([0]);
    let start =
        line_starts.take(MAX_VALUE_LINES).find(|at| error_at(&text[..*at]).is_none()).unwrap_or(start);
    let (earlier, first) = (&text[..start], text[start..].lines().next().unwrap_or_default().trim());
    if first.starts_with('[') {
        return if error_at(first).is_none() { "this table is defined twice" } else { TABLE };
    }
    let Some((name, value)) = assignment(first) else { return "a line has the form name = \"value\"" };
    if error_at(&format!("{earlier}{name} = 0")).is_some() {
        let table = earlier.rfind("\n[").map_or(earlier, |at| &earlier[at..]);
        let is_set_twice = table.lines().filter_map(assignment).any(|(other, _)| parts(other) == parts(name));
        return if is_set_twice {
            "this name is set twice"
        } else {
            "this name begins with that of another setting, or the reverse: put both names in quotes"
        };
    }
    let digits = value.split('#').next().unwrap_or_default().trim().replace('_', "");
    match value.chars().next() {
        Some('"' | '\'') if !is_closed(value, &text[start..]) => "a quote is not closed",
        Some('"' | '\'') => "the line continues after the closing quote; a comment begins with #",
        Some('[') => "a list needs commas, quotes around each item and a closing ]",
        Some('{') => TABLE,
        _ if digits.parse::<i128>().is_ok_and(|it| i64::try_from(it).is_err()) => "the number is too large",
        _ => "a value other than a number, true or false needs quotes",
    }
}

/// Splits a line into a valid name and the text of its value.
fn assignment(line: &str) -> Option<(&str, &str)> {
    let at = line.match_indices('=').take(8).map(|(at, _)| at).find(|at| !parts(&line[..*at]).is_empty())?;
    Some((&line[..at], line[at + 1..].trim()))
}

/// Whether the quote with which `value` begins is closed. Triple quotes may close later in `rest`.
fn is_closed(value: &str, rest: &str) -> bool {
    match ["\"\"\"", "'''"].into_iter().find(|quotes| value.starts_with(quotes)) {
        Some(quotes) => rest.matches(quotes).count() > 1,
        None if value.starts_with('"') => value[1..].replace("\\\\", "").replace("\\\"", "").contains('"'),
        None => value[1..].contains('\''),
    }
}

/// The parts of a dotted name, or none if it is invalid.
fn parts(name: &str) -> Vec<String> {
    let (mut value, mut parts) = (format!("{name} = 0").parse().ok().map(Value::Table), Vec::new());
    while let Some(Value::Table(table)) = value {
        let (part, inner) = table.into_iter().next().unzip();
        parts.extend(part);
        value = inner;
    }
    parts
}
