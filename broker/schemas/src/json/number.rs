//! Compares JSON numbers by their value.

use std::cmp::Ordering;

use crate::tree::{Digits, Number, Value};

#[derive(Clone, PartialEq)]
pub(super) struct Bound {
    pub(super) limit: Number,
    pub(super) is_exclusive: bool,
}

impl Bound {
    /// `side` is `Greater` for a minimum and `Less` for a maximum.
    pub(super) fn admits(&self, number: &Number, side: Ordering) -> bool {
        let order = number.compare(&self.limit);
        order == side || order.is_eq() && !self.is_exclusive
    }

    pub(super) fn implies(&self, other: &Self, side: Ordering) -> bool {
        other.admits(&self.limit, side) || self.is_exclusive && self.limit == other.limit
    }
}

/// In decimal, because 0.3 is no binary multiple of 0.1. A divisor with more than 37 digits counts as a double.
pub(super) fn is_multiple(number: &Number, of: &Number) -> bool {
    if let (Number::Whole(number), Number::Whole(of @ 1..)) = (number, of) {
        return number % of == 0;
    }
    let number = number.value();
    let short = Some(of.value()).filter(|it| it.digits.len() <= 37);
    let of = short.or_else(|| Digits::from_float(of.to_f64())).unwrap_or_default();
    let Ok(divisor) = of.digits.parse::<u128>() else { return false };
    // The divisor has fewer than 128 factors 2 or 5, so further zeros change nothing.
    let zeros = (0..(number.power - of.power).min(128)).map(|_| b'0');
    let rest =
        number.digits.bytes().chain(zeros).fold(0, |rest, it| (rest * 10 + u128::from(it - b'0')) % divisor);
    number.digits.is_empty() || number.power >= of.power && rest == 0
}

/// Text that is equal for equal values, such as 1 and 1.0.
pub(super) fn canonical(value: &Value) -> String {
    fn write(value: &Value, out: &mut String) {
        match value {
            Value::Number(Number::Whole(whole)) => out.push_str(&whole.to_string()),
            Value::Number(number) => {
                let Digits { is_negative, digits, power } = number.value();
                out.push_str(if is_negative { "-" } else { "" });
                out.push_str(if digits.is_empty() { "0" } else { &digits });
                out.push_str(&if (0..19).contains(&power) {
                    "0".repeat(power as usize)
                } else {
                    format!("e{power}")
                });
            }
            Value::Array(items) => {
                out.push('[');
                for item in items.iter() {
                    write(item, out);
                }
            }
            Value::Object(entries) => {
                out.push('{');
                for (key, value) in entries.iter() {
                    out.push_str(&format!("{key:?}"));
                    write(value, out);
                }
            }
            other => out.push_str(&other.to_string()),
        }
        out.push(';');
    }
    let mut out = String::new();
    write(value, &mut out);
    out
}
