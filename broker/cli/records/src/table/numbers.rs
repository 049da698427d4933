//! Reads numbers as spreadsheets write them. The digits never pass through a floating-point type.

use super::convention::Convention;

/// Thousands separators, besides the mark that is not the decimal separator.
const GROUPING: [char; 6] = [' ', '\u{a0}', '\u{202f}', '\u{2009}', '\'', '’'];
/// Beyond the range of a double.
const MAX_EXPONENT: i64 = 1000;
/// From this many digits, spreadsheets round a whole number and write it with an exponent.
const ROUNDED_DIGITS: usize = 12;

/// The decimal separator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    Point,
    Comma,
}

impl Convention for Mark {
    const BOTH: [Self; 2] = [Self::Point, Self::Comma];
    const FLAGS: &str = "--decimal-separator point or comma";

    fn describe(self) -> &'static str {
        match self {
            Self::Point => "a decimal point and thousands commas",
            Self::Comma => "a decimal comma and thousands points",
        }
    }
}

impl Mark {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        match text {
            "." | "point" => Ok(Self::Point),
            "," | "comma" => Ok(Self::Comma),
            _ => Err("expected point or comma"),
        }
    }

    /// Spreadsheets separate cells with semicolons where numbers have a decimal comma.
    pub fn usual_with(separator: u8) -> Self {
        if separator == b';' { Self::Comma } else { Self::Point }
    }

    pub fn thousands(self) -> char {
        if self == Self::Point { ',' } else { '.' }
    }

    fn decimal(self) -> char {
        if self == Self::Point { '.' } else { ',' }
    }

    /// Whether `separator` can group the digits of a number that has this decimal separator.
    fn groups_with(self, separator: char) -> bool {
        separator == self.thousands() || GROUPING.contains(&separator)
    }
}

/// `digits` times ten to the power of `exponent`.
#[derive(Debug, PartialEq, Eq)]
pub struct Number {
    sign: &'static str,
    /// Without leading zeros, so empty for 0.
    digits: String,
    exponent: i64,
}

impl Number {
    pub fn parse(text: &str, mark: Mark) -> Option<Self> {
        let (sign, text) = match text.strip_prefix(['-', '−']) {
            Some(rest) => ("-", rest),
            None => ("", text.strip_prefix('+').unwrap_or(text)),
        };
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let exponent: i64 =
            exponent.parse().ok().filter(|exponent| (-MAX_EXPONENT..=MAX_EXPONENT).contains(exponent))?;

        let (whole, fraction) = mantissa.split_once(mark.decimal()).unwrap_or((mantissa, ""));
        let has_exponent = mantissa != text;
        let mut digits = match whole.chars().find(|character| !character.is_ascii_digit()) {
            None => whole.to_owned(),
            Some(separator) if mark.groups_with(separator) && !has_exponent => ungrouped(whole, separator)?,
            Some(_) => return None,
        };
        digits += fraction;
        if !are_digits(&digits) {
            return None;
        }

        let digits = digits.trim_start_matches('0').to_owned();
        Some(Self { sign, digits, exponent: exponent - fraction.len() as i64 })
    }

    /// The number in JSON, without an exponent.
    pub(super) fn plain(&self) -> String {
        let Self { sign, digits, exponent } = self;
        let places = exponent.unsigned_abs() as usize;
        match exponent {
            0.. if digits.is_empty() => format!("{sign}0"),
            0.. => format!("{sign}{digits}{}", "0".repeat(places)),
            _ => {
                let padded = "0".repeat((places + 1).saturating_sub(digits.len())) + digits;
                let (whole, fraction) = padded.split_at(padded.len() - places);
                format!("{sign}{whole}.{fraction}")
            }
        }
    }

    /// Whether it looks like `1.23457E+15`, which is what a spreadsheet leaves of a long ID.
    pub(super) fn may_be_rounded(&self) -> bool {
        self.exponent > 0 && self.digits.len() + self.exponent as usize >= ROUNDED_DIGITS
    }

    pub fn whole(&self) -> Option<i128> {
        let plain = self.plain();
        let (whole, fraction) = plain.split_once('.').unwrap_or((&plain, ""));
        let is_whole = fraction.bytes().all(|digit| digit == b'0');
        if is_whole { whole.parse().ok() } else { None }
    }

    pub(super) fn is_zero(&self) -> bool {
        self.digits.is_empty()
    }

    /// Whether `nearest`, which is this number in floating point, has all its significant digits.
    pub(super) fn is_kept_by(&self, nearest: f64) -> bool {
        let digits = self.digits.trim_end_matches('0');
        // No double has more than 800 significant digits.
        let shown = format!("{:.*e}", digits.len().clamp(1, 800) - 1, nearest.abs());
        shown.replace('.', "").starts_with(digits)
    }
}

pub fn are_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Joins groups of three digits, or India's groups of two and a last one of three.
fn ungrouped(text: &str, separator: char) -> Option<String> {
    let groups: Vec<_> = text.split(separator).collect();
    let [first, middle @ .., last] = &groups[..] else { return None };
    if last.len() != 3 || first.starts_with('0') {
        return None;
    }

    let has_groups_of =
        |size: usize| (1..=size).contains(&first.len()) && middle.iter().all(|group| group.len() == size);
    let is_grouped = has_groups_of(3) || (separator == ',' && has_groups_of(2));
    is_grouped.then(|| groups.concat())
}

pub(super) fn is_number(text: &str) -> bool {
    Mark::BOTH.into_iter().any(|mark| Number::parse(text.trim(), mark).is_some())
}

/// Whether a word of the text is or begins with a figure, as in `5 €`, `$5`, `12kg` or a date, but not in `m2` or `Q1`.
pub(super) fn has_figure(text: &str) -> bool {
    text.split_whitespace().any(|word| {
        let first = word.chars().find(|character| character.is_alphanumeric());
        first.is_some_and(|first| first.is_ascii_digit())
    })
}

/// Whether two neighbouring cells could be one number with a comma.
pub fn may_be_cut(left: &str, right: &str) -> bool {
    !left.is_empty() && !right.is_empty() && is_number(&format!("{left},{right}"))
}
