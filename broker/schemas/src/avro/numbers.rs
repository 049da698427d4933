//! Converts JSON to Avro's numbers. Only `float` and `double` round, and each does so once.

use super::Decimal;
use crate::{
    limits::JSON_BYTES,
    tree::{Digits, Number, Value},
};

/// The digits of a decimal, whose conversion takes quadratic time.
const MAX_DIGITS: u32 = 2000;

/// Also takes `7.0`, as tools write whole numbers in a column with gaps, while a double cannot have rounded it.
pub(super) fn integer(value: &Value) -> Option<i64> {
    match value.as_number()? {
        Number::Whole(whole) => Some(*whole),
        number => {
            Some(number.to_f64()).filter(|it| it.abs() < 9e15 && number.is_integer()).map(|it| it as i64)
        }
    }
}

/// The nearest `f32` or `f64`, unless that turns the number into infinity. Java reads a default from a string too.
pub(super) fn float<F: std::str::FromStr + Into<f64> + Copy>(value: &Value, is_default: bool) -> Option<F> {
    let text = match value {
        Value::String(name) if ["NaN", "Infinity", "-Infinity"].contains(&&**name) => {
            return name.parse().ok();
        }
        Value::String(text) if is_default && text.len() < 100 => text.trim().into(),
        other => other.as_number()?.text(),
    };
    let float: F = text.parse().ok()?;
    let wide: f64 = float.into();
    wide.is_finite().then_some(float)
}

/// The unscaled value in two's complement, in `size` bytes or as few as possible.
pub(super) fn unscaled(value: &Value, decimal: Decimal, size: Option<usize>) -> Option<Vec<u8>> {
    let fits = |it: &Digits| it.power + i64::from(decimal.scale) >= 0;
    let number = match value {
        // In a union with `string`, a code such as "12E3" stays a string.
        Value::String(text) if !text.contains(['e', 'E']) => Digits::parse(text).filter(fits)?,
        Value::Number(number) => Some(number.written()).filter(fits).or_else(|| {
            // With so few digits, only the printing of a double has added the others.
            Some(number.value()).filter(|it| fits(it) && it.digits.len() <= f64::DIGITS as usize)
        })?,
        _ => return None,
    };
    let zeros = if number.digits.is_empty() { 0 } else { number.power + i64::from(decimal.scale) };
    let length = number.digits.len() as i64 + zeros;
    if length > decimal.precision.min(MAX_DIGITS).into() {
        return None;
    }
    let mut bytes = vec![0_u8; length as usize / 2 + 2];
    for digit in number.digits.bytes().map(|it| i32::from(it - b'0')).chain((0..zeros).map(|_| 0)) {
        let mut carry = if number.is_negative { -digit } else { digit };
        for byte in bytes.iter_mut().rev() {
            carry += 10 * i32::from(*byte);
            *byte = carry as u8;
            carry >>= 8;
        }
    }
    let sign = if number.is_negative { 0xff } else { 0 };
    let needed =
        &bytes[bytes.windows(2).take_while(|it| it[0] == sign && it[1] & 0x80 == sign & 0x80).count()..];
    let padding = size.filter(|it| *it <= JSON_BYTES).map_or(Some(0), |it| it.checked_sub(needed.len()))?;
    Some([&vec![sign; padding], needed].concat())
}
