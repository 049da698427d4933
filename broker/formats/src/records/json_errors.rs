//! Rewrites JSON and query string parse errors for users, without Rust or serde terminology.

use serde_json::error::Category;

/// Maximum number of input characters quoted in an error.
const QUOTED: usize = 300;

pub fn explain(error: &serde_json::Error) -> String {
    let position = format!("line {}, column {}", error.line(), error.column());
    match error.classify() {
        Category::Eof => format!("the JSON ends early, at {position}"),
        Category::Syntax | Category::Io => format!("it is not valid JSON at {position}"),
        Category::Data => {
            let whole = error.to_string();
            format!(
                "{} ({position})",
                reword_error(whole.rsplit_once(" at line ").map_or(&whole, |(what, _)| what))
            )
        }
    }
}

/// Rewords a serde error, or an axum query or path error.
pub fn reword_error(message: &str) -> String {
    let message = ["Failed to deserialize query string: ", "Invalid URL: "]
        .iter()
        .fold(message, |rest, it| rest.trim_start_matches(it));
    let mistyped = message.strip_prefix("invalid type: ").or_else(|| message.strip_prefix("invalid value: "));
    let words = match mistyped.and_then(|it| it.rsplit_once(", expected ")) {
        Some((found, wanted)) => format!("found {:.QUOTED$}, expected {}", kind(found), kind(wanted)),
        None => format!("{message:.QUOTED$}"),
    };
    [
        ("invalid digit found in string", "expected a whole number"),
        ("cannot parse integer from empty string", "expected a whole number"),
        ("number too large to fit in target type", "the number is too large"),
        ("number too small to fit in target type", "the number is too small"),
        ("a `i32`", "a whole number"),
        ("unknown variant", "unknown value"),
        ("Cannot parse", "cannot read"),
        ("`", "'"),
    ]
    .iter()
    .fold(words, |words, (parsers, ours)| words.replace(parsers, ours))
}

fn kind(name: &str) -> &str {
    match name {
        "map" | "a map" => "an object",
        "sequence" | "a sequence" => "a list",
        "unit value" => "null",
        "a string" => "a string",
        "i16" | "i32" | "i64" | "u64" | "usize" => "a whole number",
        _ if name.starts_with("struct ") => "an object",
        _ => ["string ", "integer ", "floating point ", "boolean "]
            .iter()
            .fold(name, |rest, it| rest.trim_start_matches(it)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_avoid_parser_terminology() {
        #[derive(Debug, serde::Deserialize)]
        #[expect(dead_code, reason = "only errors are read")]
        struct Topic {
            partitions: i32,
        }
        for (json, words) in [
            (r#"{"partitions": "two"}"#, r#"found "two", expected a whole number (line 1, column 20)"#),
            (r#"{"partitions": {}}"#, "found an object, expected a whole number"),
            ("7", "found '7', expected an object"),
            ("{}", "missing field 'partitions'"),
            ("{\n\"partitions\": 1,", "the JSON ends early, at line 2"),
            ("{partitions}", "it is not valid JSON at line 1, column 2"),
        ] {
            let explained = explain(&serde_json::from_str::<Topic>(json).unwrap_err());
            assert!(explained.starts_with(words), "{explained}");
        }
    }
}
