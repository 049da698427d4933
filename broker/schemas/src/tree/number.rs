//! JSON numbers of any size and precision.

use std::{borrow::Cow, cmp::Ordering, fmt, sync::Arc};

/// Most programs print a double with up to this many significant digits.
const DOUBLE_DIGITS: usize = 17;
/// The significant digits of a double that is written out in full.
const EXACT_DIGITS: usize = 767;
/// Larger exponents count as this one.
const MAX_EXPONENT: i64 = 1 << 60;

#[derive(Clone, Debug)]
pub(crate) enum Number {
    /// Written without a fraction or an exponent, and not `-0`.
    Whole(i64),
    Text(Arc<str>),
}

/// `digits` times ten to the `power`. The digits neither begin nor end with 0, so zero has none, and no sign or power.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Digits {
    pub(crate) is_negative: bool,
    pub(crate) digits: String,
    pub(crate) power: i64,
}

fn are_digits(text: &str) -> bool {
    text.bytes().all(|it| it.is_ascii_digit())
}

impl Digits {
    /// Also takes a plus sign, leading zeros, and a point without a fraction.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let magnitude = exponent.strip_prefix(['-', '+']).unwrap_or(exponent);
        if whole.is_empty()
            || magnitude.is_empty()
            || ![whole, fraction, magnitude].into_iter().all(are_digits)
        {
            return None;
        }
        let magnitude = magnitude.parse().map_or(MAX_EXPONENT, |it: i64| it.min(MAX_EXPONENT));
        let exponent = if exponent.starts_with('-') { -magnitude } else { magnitude };
        let all = [whole, fraction].concat();
        let power = exponent + whole.len() as i64 - all.trim_end_matches('0').len() as i64;
        Some(match all.trim_matches('0') {
            "" => Self::default(),
            digits => Self { is_negative: text.starts_with('-'), digits: digits.to_owned(), power },
        })
    }

    /// The shortest digits that identify a float or a double. `None` unless it is finite.
    pub(crate) fn from_float(float: impl fmt::LowerExp) -> Option<Self> {
        Self::parse(&format!("{float:e}"))
    }

    fn compare(&self, other: &Self) -> Ordering {
        let size = |it: &Self| (!it.digits.is_empty(), it.power + it.digits.len() as i64);
        let magnitude = size(self).cmp(&size(other)).then_with(|| self.digits.cmp(&other.digits));
        other.is_negative.cmp(&self.is_negative).then(if self.is_negative {
            magnitude.reverse()
        } else {
            magnitude
        })
    }
}

impl Number {
    pub(crate) fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Whole(it) => it.to_string().into(),
            Self::Text(it) => Cow::Borrowed(it),
        }
    }

    /// The cost of reading it, as `Steps` count.
    pub(crate) fn steps(&self) -> usize {
        if let Self::Text(it) = self { it.len() / 16 } else { 0 }
    }

    /// The nearest double, which may be infinite.
    pub(crate) fn to_f64(&self) -> f64 {
        match self {
            Self::Whole(it) => *it as f64,
            Self::Text(it) => it.parse().unwrap_or(f64::NAN),
        }
    }

    pub(crate) fn written(&self) -> Digits {
        Digits::parse(&self.text()).unwrap_or_default()
    }

    /// As written, except that a fraction that is a printed double is that double: C prints 0.1 as 0.10000000000000001.
    pub(crate) fn value(&self) -> Digits {
        let written = self.written();
        let length = written.digits.len();
        let printed = || Digits::parse(&format!("{:.*e}", length - 1, self.to_f64()));
        let is_double = written.power < 0
            && length >= DOUBLE_DIGITS - 1
            && self.to_f64().is_normal()
            && (length <= DOUBLE_DIGITS || length <= EXACT_DIGITS && printed().as_ref() == Some(&written));
        is_double
            .then(|| Digits::from_float(self.to_f64()))
            .flatten()
            .filter(|it| it.power < 0)
            .unwrap_or(written)
    }

    pub(crate) fn is_integer(&self) -> bool {
        match self {
            Self::Whole(_) => true,
            Self::Text(_) if self.to_f64().fract().abs() > 0.0 => false,
            Self::Text(_) => self.written().power >= 0,
        }
    }

    /// Whether neither a 64-bit integer nor a double has this value.
    pub(super) fn is_long(&self) -> bool {
        matches!(self, Self::Text(text) if text.parse::<u64>().is_err())
            && Digits::from_float(self.to_f64()) != Some(self.value())
    }

    pub(crate) fn compare(&self, other: &Self) -> Ordering {
        if let (Self::Whole(left), Self::Whole(right)) = (self, other) {
            return left.cmp(right);
        }
        let rounded = self.to_f64().partial_cmp(&other.to_f64()).unwrap_or(Ordering::Equal);
        rounded.then_with(|| self.value().compare(&other.value()))
    }
}

impl PartialEq for Number {
    fn eq(&self, other: &Self) -> bool {
        self.compare(other).is_eq()
    }
}

/// For messages.
impl fmt::Display for Number {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.text();
        write!(out, "{text:.80}{}", if text.len() > 80 { ".." } else { "" })
    }
}
