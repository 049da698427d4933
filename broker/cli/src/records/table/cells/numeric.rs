//! Cells of numeric fields.

use alluvium_formats::records::json::encode_base64;
use alluvium_schemas::fields::Kind;
use serde_json::json;

use super::{Cell, Converted, Fallback, quoted};
use crate::records::table::numbers::{Mark, Number};

pub(super) fn is_numeric(kind: &Kind) -> bool {
    matches!(kind, Kind::Integer(_)) || has_fraction(kind)
}

fn has_fraction(kind: &Kind) -> bool {
    matches!(kind, Kind::Float | Kind::Double | Kind::DecimalText | Kind::Decimal | Kind::DecimalMessage)
}

impl Cell<'_> {
    pub(super) fn numeric(&mut self, kind: &Kind) -> Converted {
        let is_float = matches!(kind, Kind::Float | Kind::Double);
        let Some(number) = self.number()? else {
            return Ok(if is_float { special(self.text).map(quoted) } else { None });
        };
        Ok(match kind {
            _ if is_float => return self.float(&number, kind),
            Kind::Integer(_) if number.may_be_rounded() && !self.takes_fractions() => {
                return Err(self.invalid("which a spreadsheet may have rounded; write all its digits"));
            }
            Kind::Integer(range) => number.whole().filter(|it| range.contains(it)).map(|it| it.to_string()),
            Kind::DecimalText => Some(quoted(&number.plain())),
            Kind::DecimalMessage => Some(
                decimal_message(&number.plain())
                    .ok_or_else(|| self.invalid("which has more than 38 digits"))?,
            ),
            _ => Some(number.plain()),
        })
    }

    fn takes_fractions(&self) -> bool {
        self.of.branches.iter().any(|it| has_fraction(&it.kind))
    }

    fn number(&mut self) -> Converted<Number> {
        let text = self.text;
        let stated = self.context.arguments.decimal_separator;
        if stated.is_some() || !text.contains(['.', ',']) {
            return Ok(Number::parse(text, stated.unwrap_or(Mark::Point)));
        }
        let usual = self.context.usual_mark;
        let elsewhere = self.context.marks.unanimous();
        let fallback = match (self.takes_fractions(), text.contains('.'), elsewhere) {
            (false, ..) => {
                Fallback::ReadAhead(elsewhere.or(text.contains(usual.thousands()).then_some(usual)))
            }
            (true, false, _) => Fallback::ReadAhead(elsewhere),
            // Coordinates such as 52.520 often keep their point beside prices with a decimal comma.
            (true, true, Some(Mark::Comma)) => Fallback::ReadAhead(None),
            (true, true, _) if usual == Mark::Comma => Fallback::ReadAhead(Some(Mark::Point)),
            (true, true, _) => Fallback::Standard(Mark::Point),
        };
        self.settle(|it| [&mut *it.marks, &mut it.context.marks], fallback, |it| Number::parse(text, it))
    }

    fn float(&mut self, number: &Number, kind: &Kind) -> Converted {
        let plain = number.plain();
        let (name, nearest) = match kind {
            Kind::Float => ("float", plain.parse::<f32>().map(f64::from)),
            _ => ("double", plain.parse::<f64>()),
        };
        let Some(nearest) = nearest.ok().filter(|it| it.is_finite() && (*it == 0.0) == number.is_zero())
        else {
            return Err(self.invalid(&format!("which is outside the range of a {name}")));
        };
        if !number.is_kept_by(nearest) {
            self.note("rounded", || format!("which a {name} rounds to {nearest:?}"));
        }
        Ok(Some(format!("{nearest:?}")))
    }
}

fn special(text: &str) -> Option<&'static str> {
    match text.to_ascii_lowercase().trim_start_matches('+') {
        "nan" | "-nan" => Some("NaN"),
        "inf" | "infinity" => Some("Infinity"),
        "-inf" | "-infinity" => Some("-Infinity"),
        _ => None,
    }
}

/// The unscaled value is in two's complement, in as few bytes as possible.
fn decimal_message(plain: &str) -> Option<String> {
    let unscaled: i128 = plain.replace('.', "").parse().ok()?;
    let sign_bits = unscaled.leading_zeros().max(unscaled.leading_ones()) as usize;
    let message = json!({
        "value": encode_base64(&unscaled.to_be_bytes()[(sign_bits - 1) / 8..]),
        "precision": unscaled.unsigned_abs().to_string().len(),
        "scale": plain.split_once('.').map_or(0, |it| it.1.len()),
    });
    Some(message.to_string())
}
