//! Compares JSON numbers by their value, and not by how they are written.

use std::cmp::Ordering;

use crate::tree::{Digits, Number, Value};

/// With this many digits, ten times a divisor still fits into a `u128`.
const MAX_DIVISOR_DIGITS: usize = 37;
/// A divisor has fewer factors of 2 or of 5 than this, so further zeros in the dividend change nothing.
const MAX_RELEVANT_ZEROS: i64 = 128;
/// Canonical text writes out this many zeros at most, so that it has the form of a `Number::Whole` if it can be one.
const MAX_WRITTEN_ZEROS: i64 = 18;

/// A minimum or a maximum.
#[derive(Clone, PartialEq)]
pub(super) struct Bound {
    pub(super) limit: Number,
    pub(super) is_exclusive: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Side {
    Minimum,
    Maximum,
}

impl Side {
    pub(super) fn keyword(self) -> &'static str {
        match self {
            Self::Minimum => "minimum",
            Self::Maximum => "maximum",
        }
    }

    pub(super) fn exclusive_keyword(self) -> &'static str {
        match self {
            Self::Minimum => "exclusiveMinimum",
            Self::Maximum => "exclusiveMaximum",
        }
    }
}

impl Bound {
    pub(super) fn admits(&self, number: &Number, side: Side) -> bool {
        match number.compare(&self.limit) {
            Ordering::Equal => !self.is_exclusive,
            Ordering::Greater => matches!(side, Side::Minimum),
            Ordering::Less => matches!(side, Side::Maximum),
        }
    }

    /// Whether `other` admits every number that this bound admits.
    pub(super) fn implies(&self, other: &Self, side: Side) -> bool {
        other.admits(&self.limit, side) || (self.is_exclusive && self.limit == other.limit)
    }
}

/// Whether `number` is a multiple of `divisor`.
///
/// The division is in decimal, because in binary 0.3 is not a multiple of 0.1.
pub(super) fn is_multiple(number: &Number, divisor: &Number) -> bool {
    if let (Number::Whole(number), Number::Whole(divisor @ 1..)) = (number, divisor) {
        return number % divisor == 0;
    }

    let number = number.value();
    let divisor = divisor_digits(divisor);
    let Ok(modulus) = divisor.digits.parse::<u128>() else { return false };
    // Zero has no digits.
    if number.digits.is_empty() {
        return true;
    }
    // The number's last digit is at a finer place than any multiple has, as with 0.25 and 0.1.
    if number.power < divisor.power {
        return false;
    }

    // Scale both so that the divisor is an integer, and divide digit by digit: 3 and 0.25 become 300 and 25.
    let zeros = (number.power - divisor.power).min(MAX_RELEVANT_ZEROS) as usize;
    let mut remainder = 0_u128;
    for digit in number.digits.bytes().chain(std::iter::repeat_n(b'0', zeros)) {
        remainder = (remainder * 10 + u128::from(digit - b'0')) % modulus;
    }
    remainder == 0
}

/// Returns text that is equal for equal values, such as 1 and 1.0.
pub(super) fn canonical(value: &Value) -> String {
    let mut out = String::new();
    write_canonical(value, &mut out);
    out
}

/// The value of a divisor. One with too many digits is rounded to a double.
fn divisor_digits(divisor: &Number) -> Digits {
    let exact = divisor.value();
    if exact.digits.len() <= MAX_DIVISOR_DIGITS {
        return exact;
    }
    Digits::from_float(divisor.to_f64()).unwrap_or_default()
}

fn write_canonical(value: &Value, out: &mut String) {
    match value {
        Value::Number(Number::Whole(whole)) => out.push_str(&whole.to_string()),
        Value::Number(number) => write_digits(&number.value(), out),
        Value::Array(items) => {
            out.push('[');
            for item in items.iter() {
                write_canonical(item, out);
            }
        }
        Value::Object(entries) => {
            out.push('{');
            for (key, value) in entries.iter() {
                out.push_str(&format!("{key:?}"));
                write_canonical(value, out);
            }
        }
        other => out.push_str(&other.to_string()),
    }

    // This also closes an array or an object.
    out.push(';');
}

fn write_digits(number: &Digits, out: &mut String) {
    if number.is_negative {
        out.push('-');
    }
    out.push_str(if number.digits.is_empty() { "0" } else { &number.digits });

    if (0..=MAX_WRITTEN_ZEROS).contains(&number.power) {
        out.push_str(&"0".repeat(number.power as usize));
    } else {
        out.push_str(&format!("e{}", number.power));
    }
}
