//! JSON numbers of any size and precision.

use std::{borrow::Cow, cmp::Ordering, fmt, sync::Arc};

/// Most programs print a double with up to this many significant digits.
const DOUBLE_DIGITS: usize = 17;
/// The significant digits of a double that is written out in full.
const EXACT_DIGITS: usize = 767;
/// Larger exponents are clamped to this one.
const MAX_EXPONENT: i64 = 1 << 60;
const DIGITS_PER_STEP: usize = 16;
/// A message shows this much of a number.
const MAX_SHOWN_CHARS: usize = 80;

#[derive(Clone, Debug)]
pub(crate) enum Number {
    /// An integer that is written without a fraction or an exponent, and is not `-0`.
    Whole(i64),
    /// Any other number, as it is written.
    Text(Arc<str>),
}

impl Number {
    pub(crate) fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Whole(whole) => whole.to_string().into(),
            Self::Text(text) => Cow::Borrowed(text),
        }
    }

    /// What reading this number takes from an operation's budget of steps.
    pub(crate) fn steps(&self) -> usize {
        match self {
            Self::Whole(_) => 0,
            Self::Text(text) => text.len() / DIGITS_PER_STEP,
        }
    }

    /// The nearest double, which may be infinite.
    pub(crate) fn to_f64(&self) -> f64 {
        match self {
            Self::Whole(whole) => *whole as f64,
            Self::Text(text) => text.parse().unwrap_or(f64::NAN),
        }
    }

    /// The digits exactly as they are written.
    pub(crate) fn written(&self) -> Digits {
        Digits::parse(&self.text()).unwrap_or_default()
    }

    /// The value that the number stands for.
    ///
    /// That is the written one, unless the number is a fraction that comes from printing a double. For example, C
    /// prints 0.1 as 0.10000000000000001, whose value is therefore 0.1.
    pub(crate) fn value(&self) -> Digits {
        let written = self.written();
        if self.is_printed_double(&written)
            && let Some(shortest) = Digits::from_float(self.to_f64())
            && shortest.power < 0
        {
            return shortest;
        }
        written
    }

    pub(crate) fn is_integer(&self) -> bool {
        match self {
            Self::Whole(_) => true,
            // A double shows most fractions, without an allocation.
            Self::Text(_) if self.to_f64().fract().abs() > 0.0 => false,
            Self::Text(_) => self.written().power >= 0,
        }
    }

    /// Compares by `value`.
    pub(crate) fn compare(&self, other: &Self) -> Ordering {
        if let (Self::Whole(left), Self::Whole(right)) = (self, other) {
            return left.cmp(right);
        }

        let as_doubles = self.to_f64().partial_cmp(&other.to_f64()).unwrap_or(Ordering::Equal);
        as_doubles.then_with(|| self.value().compare(&other.value()))
    }

    /// Whether neither a 64-bit integer nor a double has this value.
    pub(super) fn is_long(&self) -> bool {
        let Self::Text(text) = self else { return false };
        text.parse::<u64>().is_err() && Digits::from_float(self.to_f64()) != Some(self.value())
    }

    /// Whether the number looks like a double that was printed with more digits than it needs. That is a fraction within
    /// the normal range of doubles that has either 16 or 17 digits, or more that all agree with the nearest double.
    fn is_printed_double(&self, written: &Digits) -> bool {
        let length = written.digits.len();
        let is_long_fraction = written.power < 0 && length >= DOUBLE_DIGITS - 1;
        if !is_long_fraction || !self.to_f64().is_normal() || length > EXACT_DIGITS {
            return false;
        }
        if length <= DOUBLE_DIGITS {
            return true;
        }

        // A longer number counts only if the double has exactly these digits.
        let printed = format!("{:.*e}", length - 1, self.to_f64());
        Digits::parse(&printed).as_ref() == Some(written)
    }
}

impl PartialEq for Number {
    fn eq(&self, other: &Self) -> bool {
        self.compare(other).is_eq()
    }
}

/// Truncates a long number, for messages.
impl fmt::Display for Number {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.text();
        let ellipsis = if text.len() > MAX_SHOWN_CHARS { ".." } else { "" };
        write!(out, "{text:.MAX_SHOWN_CHARS$}{ellipsis}")
    }
}

/// A number in its one normal form: `digits` times ten to the `power`.
///
/// The digits neither begin nor end with 0. Zero therefore has no digits, and also no sign or power.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Digits {
    pub(crate) is_negative: bool,
    pub(crate) digits: String,
    pub(crate) power: i64,
}

impl Digits {
    /// Parses a JSON number. Also accepts a plus sign, leading zeros, and a point without a fraction.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let unsigned = without_sign(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        if whole.is_empty() || !has_only_digits(whole) || !has_only_digits(fraction) {
            return None;
        }
        let exponent = parse_exponent(exponent)?;

        let all_digits = [whole, fraction].concat();
        let significant = all_digits.trim_matches('0');
        if significant.is_empty() {
            return Some(Self::default());
        }

        // For `12.50`, the digits `125` reach one place beyond the point, so the power is -1.
        let power = exponent + whole.len() as i64 - all_digits.trim_end_matches('0').len() as i64;
        Some(Self { is_negative: text.starts_with('-'), digits: significant.to_owned(), power })
    }

    /// The shortest digits that identify a float or a double. `None` unless it is finite.
    pub(crate) fn from_float(float: impl fmt::LowerExp) -> Option<Self> {
        Self::parse(&format!("{float:e}"))
    }

    fn compare(&self, other: &Self) -> Ordering {
        if self.is_negative != other.is_negative {
            return if self.is_negative { Ordering::Less } else { Ordering::Greater };
        }

        let absolute = self.magnitude().cmp(&other.magnitude()).then_with(|| self.digits.cmp(&other.digits));
        if self.is_negative { absolute.reverse() } else { absolute }
    }

    /// The position of the first digit relative to the point. `None` for zero, which thus sorts first.
    fn magnitude(&self) -> Option<i64> {
        (!self.digits.is_empty()).then_some(self.power + self.digits.len() as i64)
    }
}

fn parse_exponent(text: &str) -> Option<i64> {
    let digits = without_sign(text);
    if digits.is_empty() || !has_only_digits(digits) {
        return None;
    }

    let absolute = digits.parse::<i64>().unwrap_or(MAX_EXPONENT).min(MAX_EXPONENT);
    Some(if text.starts_with('-') { -absolute } else { absolute })
}

fn without_sign(text: &str) -> &str {
    text.strip_prefix(['-', '+']).unwrap_or(text)
}

fn has_only_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}
