//! Bounds the memory that protox allocates while it parses source text, token by token.
//!
//! The numbers are upper bounds in bytes.

use crate::protobuf::tokens::is_word_byte;

/// One of protox's errors, while the list of them grows.
const SYNTAX_ERROR_BYTES: usize = 400;

/// The memory for a token within `depth` brackets: its syntax tree, its descriptor and its source locations.
///
/// `is_in_value` tells whether the token is in the value of an option.
pub(in crate::protobuf) fn token_bytes(token: &str, depth: usize, is_in_value: bool) -> usize {
    let location_bytes = 300 + 8 * depth;

    let parsed_bytes = match token {
        // After an error, protox resumes at these words, even within a value.
        "message" | "enum" | "option" | "import" | "package" | "service" | "extend" => 600,
        // A number is printed again without its exponent.
        _ if is_in_value && token.parse::<f64>().is_ok() && token.contains(['e', 'E']) => 1100,
        _ if is_in_value => 100,
        "{" => 2500 + 2 * location_bytes,
        "=" => 800 + 4 * location_bytes,
        "," | "reserved" | "extensions" | "rpc" => 400 + 4 * location_bytes,
        "optional" | "repeated" | "required" | "stream" => location_bytes,
        _ if token.starts_with(|first: char| first.is_ascii_alphanumeric() || first == ';') => 30,
        _ => 250,
    };
    parsed_bytes + SYNTAX_ERROR_BYTES * max_lexical_errors(token)
}

/// The most errors that protox collects for a token: one for each run of letters in a number, or each stray character.
fn max_lexical_errors(token: &str) -> usize {
    match token.as_bytes() {
        [b'0'..=b'9' | b'.', ..] => {
            let between_digits = token.split(|char: char| char.is_ascii_digit() || char == '.');
            between_digits.filter(|letters| !letters.is_empty()).count()
        }
        [first, ..] if is_word_byte(*first) || b"\"'(){}[]<>,:;=+-/".contains(first) => 0,
        _ => token.len(),
    }
}
