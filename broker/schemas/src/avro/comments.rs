//! Removes comments from JSON. Java's Avro parser allows them, so files with a licence header are common.

/// Replaces each comment by spaces, so that lines and columns stay as they are.
pub(crate) fn without_comments(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    let mut is_in_string = false;

    while let Some(next) = rest.chars().next() {
        if !is_in_string && let Some(length) = comment_length(rest) {
            out.extend(rest[..length].chars().map(|char| if char == '\n' { char } else { ' ' }));
            rest = &rest[length..];
            continue;
        }

        let mut length = next.len_utf8();
        if next == '"' {
            is_in_string = !is_in_string;
        } else if next == '\\' && is_in_string {
            // An escaped quote does not end the string.
            length += rest.chars().nth(1).map_or(0, char::len_utf8);
        }
        out.push_str(&rest[..length]);
        rest = &rest[length..];
    }
    out
}

/// The length of the comment with which `text` begins, if any. A comment without an end takes the rest of the text.
fn comment_length(text: &str) -> Option<usize> {
    match text.get(..2)? {
        "//" => Some(text.find(['\n', '\r']).unwrap_or(text.len())),
        "/*" => Some(text[2..].find("*/").map_or(text.len(), |contents| contents + "/**/".len())),
        _ => None,
    }
}
