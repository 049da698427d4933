//! Converts the cells of numeric fields to JSON. A `Mark` is a decimal separator. A number such as `1,200` is valid with
//! either, and `settle` then reads it as the column's other cells suggest.

use alluvium_formats::records::json::encode_base64;
use alluvium_schemas::fields::Kind;
use serde_json::json;

use super::{Cell, Converted, Fallback, quoted};
use crate::table::numbers::{Mark, Number};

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
            return Ok(if is_float { non_finite(self.text).map(quoted) } else { None });
        };

        Ok(match kind {
            _ if is_float => return self.float(&number, kind),
            Kind::Integer(_) if number.may_be_rounded() && !self.takes_fractions() => {
                return Err(self.invalid("which a spreadsheet may have rounded; write all its digits"));
            }
            Kind::Integer(range) => {
                number.whole().filter(|whole| range.contains(whole)).map(|whole| whole.to_string())
            }
            Kind::DecimalText => Some(quoted(&number.plain())),
            Kind::DecimalMessage => Some(
                decimal_message(&number.plain())
                    .ok_or_else(|| self.invalid("which has more than 38 digits"))?,
            ),
            _ => Some(number.plain()),
        })
    }

    /// Whether any of the types that the field accepts has fractions.
    fn takes_fractions(&self) -> bool {
        self.field_type.branches.iter().any(|branch| has_fraction(&branch.kind))
    }

    fn number(&mut self) -> Converted<Number> {
        let text = self.text;
        let stated = self.context.arguments.decimal_separator;
        if stated.is_some() || !text.contains(['.', ',']) {
            return Ok(Number::parse(text, stated.unwrap_or(Mark::Point)));
        }

        let fallback = self.fallback_mark();
        self.settle(
            |cell| [&mut *cell.marks, &mut cell.context.marks],
            fallback,
            |mark| Number::parse(text, mark),
        )
    }

    /// How to read this number if it is ambiguous, and its column has shown no decimal separator.
    fn fallback_mark(&self) -> Fallback<Mark> {
        // The mark that goes with the file's field separator, and the one on which all its numbers so far agree.
        let usual = self.context.usual_mark;
        let in_file = self.context.marks.unanimous();

        if !self.takes_fractions() {
            // In a whole number, the character can only separate thousands.
            let guess = self.text.contains(usual.thousands()).then_some(usual);
            Fallback::ReadAhead(in_file.or(guess))
        } else if !self.text.contains('.') {
            Fallback::ReadAhead(in_file)
        } else if in_file == Some(Mark::Comma) {
            // Coordinates such as 52.520 often keep their point beside prices with a decimal comma.
            Fallback::ReadAhead(None)
        } else if usual == Mark::Comma {
            Fallback::ReadAhead(Some(Mark::Point))
        } else {
            Fallback::Standard(Mark::Point)
        }
    }

    fn float(&mut self, number: &Number, kind: &Kind) -> Converted {
        let plain = number.plain();
        let (name, nearest) = match kind {
            Kind::Float => ("float", plain.parse::<f32>().map(f64::from)),
            _ => ("double", plain.parse::<f64>()),
        };

        // A number that is too large becomes infinite, and one that is too small becomes 0.
        let Some(nearest) =
            nearest.ok().filter(|nearest| nearest.is_finite() && (*nearest == 0.0) == number.is_zero())
        else {
            return Err(self.invalid(&format!("which is outside the range of a {name}")));
        };

        if !number.is_kept_by(nearest) {
            self.note("rounded", || format!("which a {name} rounds to {nearest:?}"));
        }
        Ok(Some(format!("{nearest:?}")))
    }
}

/// The JSON name of a float that is not finite.
fn non_finite(text: &str) -> Option<&'static str> {
    match text.to_ascii_lowercase().trim_start_matches('+') {
        "nan" | "-nan" => Some("NaN"),
        "inf" | "infinity" => Some("Infinity"),
        "-inf" | "-infinity" => Some("-Infinity"),
        _ => None,
    }
}

/// A decimal as a Protobuf message. The unscaled value is in two's complement, in as few bytes as possible.
fn decimal_message(plain: &str) -> Option<String> {
    let unscaled: i128 = plain.replace('.', "").parse().ok()?;
    let sign_bits = unscaled.leading_zeros().max(unscaled.leading_ones()) as usize;
    let message = json!({
        "value": encode_base64(&unscaled.to_be_bytes()[(sign_bits - 1) / 8..]),
        "precision": unscaled.unsigned_abs().to_string().len(),
        "scale": plain.split_once('.').map_or(0, |(_, fraction)| fraction.len()),
    });
    Some(message.to_string())
}
