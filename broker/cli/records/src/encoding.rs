//! The names that `--encoding` accepts.

use encoding_rs::Encoding;

/// A value of `--encoding`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum InputEncoding {
    /// The bytes are neither converted nor checked.
    Binary,
    Text(&'static Encoding),
}

pub fn parse(text: &str) -> Result<InputEncoding, &'static str> {
    if text.eq_ignore_ascii_case("binary") {
        return Ok(InputEncoding::Binary);
    }
    parse_label(text).map(InputEncoding::Text)
}

/// Finds an encoding by name. Takes the labels of the WHATWG Encoding Standard, and the spellings of Python and Windows.
fn parse_label(text: &str) -> Result<&'static Encoding, &'static str> {
    let label = text.to_ascii_lowercase().replace('_', "-");
    let label = match label.as_str() {
        "cp932" => "shift_jis",
        "cp936" => "gbk",
        "cp949" => "euc-kr",
        "cp950" => "big5",
        "mac-roman" | "macroman" => "macintosh",
        "utf-8-sig" => "utf-8",
        other => other,
    };

    [text, label, &label.replace('-', "")]
        .into_iter()
        .find_map(|spelling| Encoding::for_label_no_replacement(spelling.as_bytes()))
        .ok_or("expected an encoding such as utf-8, utf-16le, windows-1252, windows-1251, shift_jis, gbk, big5 or euc-kr")
}
