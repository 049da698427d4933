//! Says what is wrong with JSON or a query in the terms of its author, and not in those of the parser.

use serde_json::error::Category;

/// Most characters of a user's input that an error quotes.
const QUOTED: usize = 300;

pub fn explain(error: &serde_json::Error) -> String {
    let place = format!("line {}, column {}", error.line(), error.column());
    match error.classify() {
        Category::Eof => format!("the JSON ends early, at {place}"),
        Category::Syntax | Category::Io => format!("it is not valid JSON at {place}"),
        Category::Data => {
            let whole = error.to_string();
            format!("{} ({place})", in_words(whole.rsplit_once(" at line ").map_or(&whole, |(what, _)| what)))
        }
    }
}

/// Rewords a message of serde, or of axum about a query or a path.
pub fn in_words(message: &str) -> String {
    let message = ["Failed to deserialize query string: ", "Invalid URL: "]
        .iter()
        .fold(message, |rest, it| rest.trim_start_matches(it));
    let mistyped = message.strip_prefix("invalid type: ").or_else(|| message.strip_prefix("invalid value: "));
    let words = match mistyped.and_then(|it| it.rsplit_once(", expected ")) {
        Some((found, wanted)) => format!("{:.QUOTED$} stands where {} belongs", kind(found), kind(wanted)),
        None => format!("{message:.QUOTED$}"),
    };
    [
        ("invalid digit found in string", "it takes a whole number"),
        ("cannot parse integer from empty string", "it takes a whole number"),
        ("number too large to fit in target type", "the number is too large"),
        ("number too small to fit in target type", "the number is too small"),
        ("a `i32`", "a whole number"),
        ("unknown variant", "unknown word"),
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
        "a string" => "a text",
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
    fn errors_have_no_words_of_the_parser() {
        #[derive(Debug, serde::Deserialize)]
        #[expect(dead_code, reason = "only errors are read")]
        struct Topic {
            partitions: i32,
        }
        for (json, words) in [
            (r#"{"partitions": "two"}"#, r#""two" stands where a whole number belongs (line 1, column 20)"#),
            (r#"{"partitions": {}}"#, "an object stands where a whole number belongs"),
            ("7", "'7' stands where an object belongs"),
            ("{}", "missing field 'partitions'"),
            ("{\n\"partitions\": 1,", "the JSON ends early, at line 2"),
            ("{partitions}", "it is not valid JSON at line 1, column 2"),
        ] {
            let explained = explain(&serde_json::from_str::<Topic>(json).unwrap_err());
            assert!(explained.starts_with(words), "{explained}");
        }
    }
}
