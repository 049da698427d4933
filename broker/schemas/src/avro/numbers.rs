//! Converts JSON to Avro's numbers. Only the types `float` and `double` round, and each rounds only once.

use std::{iter, str::FromStr};

use super::Decimal;
use crate::{
    limits::JSON_BYTES,
    tree::{Digits, Number, Value},
};

/// The most digits that a decimal may have, because its conversion takes quadratic time.
const MAX_DECIMAL_DIGITS: u32 = 2000;
/// A double represents every integer below this exactly.
const EXACT_INTEGER_LIMIT: f64 = 9e15;
/// A longer string is not read as a float's default.
const QUOTED_FLOAT_BYTES: usize = 100;

/// Converts a whole number.
///
/// Tools write `7.0` in a column that has missing values. That is accepted too, unless a double could have rounded it.
pub(super) fn integer(value: &Value) -> Option<i64> {
    match value.as_number()? {
        Number::Whole(whole) => Some(*whole),
        number => {
            let double = number.to_f64();
            let is_exact = double.abs() < EXACT_INTEGER_LIMIT && number.is_integer();
            is_exact.then_some(double as i64)
        }
    }
}

/// Converts to the nearest `f32` or `f64`, unless that would turn a number into infinity.
pub(super) fn float<F: FromStr + Into<f64> + Copy>(value: &Value, is_default: bool) -> Option<F> {
    let text = match value {
        Value::String(name) if ["NaN", "Infinity", "-Infinity"].contains(&&**name) => {
            return name.parse().ok();
        }
        // Java reads a default from a string too.
        Value::String(text) if is_default && text.len() < QUOTED_FLOAT_BYTES => text.trim().into(),
        other => other.as_number()?.text(),
    };

    let float: F = text.parse().ok()?;
    let double: f64 = float.into();
    double.is_finite().then_some(float)
}

/// Converts a decimal to its unscaled value in two's complement, in `size` bytes or else in as few as possible.
///
/// With a scale of 2, 1.5 has the unscaled value 150, which is `[0x00, 0x96]`.
pub(super) fn decimal_bytes(value: &Value, decimal: Decimal, size: Option<usize>) -> Option<Vec<u8>> {
    let scale = i64::from(decimal.scale);
    let number = digits_within_scale(value, scale)?;

    // The unscaled value is the digits, followed by zeros.
    let zeros = if number.digits.is_empty() { 0 } else { number.power + scale };
    if number.digits.len() as i64 + zeros > i64::from(decimal.precision.min(MAX_DECIMAL_DIGITS)) {
        return None;
    }
    let bytes = to_twos_complement(&number, zeros as usize);

    // A leading byte is redundant if it only repeats the sign bit of the next one.
    let sign: u8 = if number.is_negative { 0xff } else { 0 };
    let agrees_with_sign = |byte: u8| (byte & 0x80) == (sign & 0x80);
    let redundant = bytes.windows(2).take_while(|pair| pair[0] == sign && agrees_with_sign(pair[1])).count();
    let shortest = &bytes[redundant..];

    let padding = match size {
        Some(size) if size <= JSON_BYTES => size.checked_sub(shortest.len())?,
        // A huge size is not allocated. The caller rejects the result for its length.
        _ => 0,
    };
    Some([&vec![sign; padding], shortest].concat())
}

/// The digits of a number or a string, unless it has more than `scale` after the point.
fn digits_within_scale(value: &Value, scale: i64) -> Option<Digits> {
    let is_within_scale = |number: &Digits| number.power + scale >= 0;

    match value {
        // In a union with `string`, a code such as "12E3" stays a string.
        Value::String(text) if !text.contains(['e', 'E']) => Digits::parse(text).filter(is_within_scale),
        Value::Number(number) => {
            let written = number.written();
            if is_within_scale(&written) {
                return Some(written);
            }

            // If the value has so few digits, the others come only from printing it as a double.
            let shortest = number.value();
            let is_short = shortest.digits.len() <= f64::DIGITS as usize;
            (is_short && is_within_scale(&shortest)).then_some(shortest)
        }
        _ => None,
    }
}

/// Converts the digits of `number`, followed by `zeros`, to a big-endian integer. It may have redundant leading bytes.
fn to_twos_complement(number: &Digits, zeros: usize) -> Vec<u8> {
    // Two digits fit into a byte. One more byte is for an odd digit, and one for the sign.
    let mut bytes = vec![0_u8; (number.digits.len() + zeros) / 2 + 2];

    let digits = number.digits.bytes().map(|digit| i32::from(digit - b'0'));
    for digit in digits.chain(iter::repeat_n(0, zeros)) {
        // Multiply by ten, and add the digit.
        let mut carry = if number.is_negative { -digit } else { digit };
        for byte in bytes.iter_mut().rev() {
            carry += 10 * i32::from(*byte);
            *byte = carry as u8;
            carry >>= 8;
        }
    }
    bytes
}
