//! Compares JSON numbers by their value.

use std::cmp::Ordering;

use serde_json::{Number, Value};

#[derive(Clone, PartialEq)]
pub(super) struct Bound {
    pub(super) limit: Number,
    pub(super) is_exclusive: bool,
}

fn whole(number: &Number) -> Option<i128> {
    number
        .as_i128()
        .or(number.as_f64().filter(|it| it.fract() == 0.0 && it.abs() < 1e30).map(|it| it as i128))
}

fn compare(left: &Number, right: &Number) -> Ordering {
    match (whole(left), whole(right)) {
        (Some(left), Some(right)) => left.cmp(&right),
        _ => left.as_f64().partial_cmp(&right.as_f64()).unwrap_or(Ordering::Equal),
    }
}

impl Bound {
    /// `side` is `Greater` for a minimum and `Less` for a maximum.
    pub(super) fn admits(&self, number: &Number, side: Ordering) -> bool {
        let order = compare(number, &self.limit);
        order == side || order.is_eq() && !self.is_exclusive
    }

    pub(super) fn implies(&self, other: &Self, side: Ordering) -> bool {
        other.admits(&self.limit, side) || self.is_exclusive && compare(&self.limit, &other.limit).is_eq()
    }
}

/// The digits and the power of ten of a number as it is written, because 0.3 is no binary multiple of 0.1.
fn decimal(number: &Number) -> Option<(u128, i32)> {
    if let Some(whole) = number.as_i128() {
        return Some((whole.unsigned_abs(), 0));
    }
    let text = format!("{:e}", number.as_f64()?.abs());
    let (mantissa, exponent) = text.split_once('e')?;
    let digits = mantissa.replace('.', "");
    Some((digits.parse().ok()?, exponent.parse::<i32>().ok()? + 1 - digits.len() as i32))
}

pub(super) fn is_multiple(number: &Number, of: &Number) -> bool {
    let Some(((digits, power), (divisor @ 1.., own))) = decimal(number).zip(decimal(of)) else {
        return false;
    };
    match u32::try_from(power - own) {
        Ok(shift) => (0..shift.min(64)).fold(digits % divisor, |rest, _| rest * 10 % divisor) == 0,
        Err(_) => {
            let scaled =
                10_u128.checked_pow((own - power).unsigned_abs()).and_then(|it| it.checked_mul(divisor));
            scaled.map_or(digits == 0, |it| digits % it == 0)
        }
    }
}

/// Text that is equal for equal values, such as 1 and 1.0.
pub(super) fn canonical(value: &Value) -> String {
    fn write(value: &Value, out: &mut String) {
        match value {
            Value::Number(number) if let Some(whole) = whole(number) => out.push_str(&whole.to_string()),
            Value::Array(items) => {
                out.push('[');
                items.iter().for_each(|it| write(it, out));
            }
            Value::Object(entries) => {
                out.push('{');
                for (key, value) in entries {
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
