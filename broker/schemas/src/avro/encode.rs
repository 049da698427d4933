//! Writes JSON in Avro's binary encoding. A union's value may name its branch, and a field with a default may be left out.

use serde_json::{Map, Value};

use super::{Avro, Decimal, Field, Id, Type, unqualified};
use crate::{
    JsonStyle,
    limits::{DEPTH, JSON_BYTES, Mismatch, Steps},
    wire::put_zigzag,
};

struct Writer<'a> {
    avro: &'a Avro,
    steps: &'a mut Steps,
    style: JsonStyle,
    /// Whether the value is a default from the schema, where unions name no branch and unknown fields do no harm.
    is_default: bool,
    out: &'a mut Vec<u8>,
}

impl Avro {
    pub(crate) fn encode(&self, json: &[u8], style: JsonStyle, out: &mut Vec<u8>) -> Result<(), String> {
        let value = crate::json::parse_value(json)?;
        if self.is_raw() {
            out.extend(latin1(&value).ok_or("expected a string of the characters U+0000 to U+00FF")?);
            return Ok(());
        }
        let steps = &mut Steps::for_record(json.len());
        Ok(Writer { avro: self, steps, style, is_default: false, out }.value(self.root, &value, 0)?)
    }

    pub(super) fn is_default(&self, of: Id, value: &Value, steps: &mut Steps) -> bool {
        let (style, out) = (JsonStyle::Specified, &mut Vec::new());
        Writer { avro: self, steps, style, is_default: true, out }.value(of, value, 0).is_ok()
    }
}

fn latin1(value: &Value) -> Option<Vec<u8>> {
    value.as_str()?.chars().map(|it| u8::try_from(it).ok()).collect()
}

fn float(value: &Value) -> Option<f64> {
    match value.as_str() {
        Some(name @ ("NaN" | "Infinity" | "-Infinity")) => name.parse().ok(),
        _ => value.as_f64(),
    }
}

/// Also takes `7.0`, as tools write whole numbers in a column with gaps, while that is exact.
fn integer(value: &Value) -> Option<i64> {
    value.as_i64().or(value.as_f64().filter(|it| it.fract() == 0.0 && it.abs() < 9e15).map(|it| it as i64))
}

/// The unscaled value in two's complement, in `size` bytes or as few as possible.
fn unscaled(value: &Value, Decimal { precision, scale }: Decimal, size: Option<usize>) -> Option<Vec<u8>> {
    let text = match value {
        Value::String(text) => text.clone(),
        // A longer number may have been rounded when it was parsed.
        Value::Number(number) if number.is_f64() => {
            number.as_f64().map(|it| it.to_string()).filter(|it| it.len() <= 16)?
        }
        Value::Number(number) => number.to_string(),
        _ => return None,
    };
    let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
    let fraction = Some(fraction.trim_end_matches('0')).filter(|it| it.len() <= scale as usize)?;
    whole.ends_with(|it: char| it.is_ascii_digit()).then_some(())?;
    let number: i128 = format!("{whole}{fraction:0<0$}", scale as usize).parse().ok()?;
    (number.unsigned_abs() < 10_u128.pow(precision)).then_some(())?;
    let needed = (128 - (number ^ (number >> 127)).leading_zeros() as usize) / 8 + 1;
    let padding = size.filter(|it| *it <= JSON_BYTES).map_or(Some(0), |it| it.checked_sub(needed))?;
    Some([&vec![(number >> 127) as u8; padding], &number.to_be_bytes()[16 - needed..]].concat())
}

impl Writer<'_> {
    fn put_sized(&mut self, bytes: &[u8]) {
        self.steps.take(bytes.len() / 64);
        put_zigzag(bytes.len() as i64, self.out);
        self.out.extend(bytes);
    }

    fn bytes(&mut self, value: &Value, decimal: Option<Decimal>, size: Option<usize>) -> Option<Vec<u8>> {
        self.steps.take(value.as_str().map_or(0, str::len) / 16);
        let bytes = match decimal.filter(|it| it.is_shown(self.style)) {
            Some(decimal) => unscaled(value, decimal, size),
            None => latin1(value),
        };
        bytes.filter(|it| size.is_none_or(|size| size == it.len()))
    }

    fn value(&mut self, id: Id, value: &Value, depth: usize) -> Result<(), Mismatch> {
        if !self.steps.take(1) || self.out.len() > 4 * JSON_BYTES {
            return Err(Mismatch::too_costly());
        }
        let of = &self.avro.types[id];
        let written = match (of, value) {
            (Type::Null, Value::Null) => Some(()),
            (Type::Boolean, Value::Bool(it)) => {
                self.out.push((*it).into());
                Some(())
            }
            (Type::Int, _) => {
                integer(value).filter(|it| i32::try_from(*it).is_ok()).map(|it| put_zigzag(it, self.out))
            }
            (Type::Long, _) => integer(value).map(|it| put_zigzag(it, self.out)),
            (Type::Float, _) => float(value)
                .filter(|it| it.is_finite() == (*it as f32).is_finite())
                .map(|it| self.out.extend((it as f32).to_bits().swap_bytes().to_be_bytes())),
            (Type::Double, _) => {
                float(value).map(|it| self.out.extend(it.to_bits().swap_bytes().to_be_bytes()))
            }
            (Type::String, _) => value.as_str().map(|it| self.put_sized(it.as_bytes())),
            (Type::Bytes(decimal), _) => self.bytes(value, *decimal, None).map(|it| self.put_sized(&it)),
            (Type::Fixed(_, size, decimal), _) => {
                self.bytes(value, *decimal, Some(*size)).map(|it| self.out.extend(it))
            }
            (Type::Enum(_, symbols), Value::String(it)) => {
                symbols.positions.get(it).map(|at| put_zigzag(*at as i64, self.out))
            }
            (Type::Union(branches), _) => return self.union(branches, value, depth),
            _ if depth == DEPTH => return Err(Mismatch::too_deep()),
            (Type::Array(of), Value::Array(items)) => {
                return self.block(items.len(), |this| {
                    let mut items = items.iter().enumerate();
                    items.try_for_each(|(at, item)| {
                        this.value(*of, item, depth + 1).map_err(|it| it.within(at))
                    })
                });
            }
            (Type::Map(of), Value::Object(entries)) => {
                return self.block(entries.len(), |this| {
                    entries.iter().try_for_each(|(key, value)| {
                        this.put_sized(key.as_bytes());
                        this.value(*of, value, depth + 1).map_err(|it| it.within(key))
                    })
                });
            }
            (Type::Record(_, fields), Value::Object(object)) => {
                return self.record(fields, object, depth + 1);
            }
            _ => None,
        };
        written.ok_or_else(|| {
            Mismatch::new(format!("expected {}, not {}", self.describe(of), crate::json::brief(value)))
        })
    }

    fn describe(&self, of: &Type) -> String {
        match of {
            Type::Bytes(Some(it)) | Type::Fixed(_, _, Some(it)) if it.is_shown(self.style) => {
                format!("a decimal with up to {} digits, {} of them after the point", it.precision, it.scale)
            }
            Type::Fixed(_, size, _) => format!("a string of {size} characters from U+0000 to U+00FF"),
            Type::Bytes(_) => "a string of the characters U+0000 to U+00FF".to_owned(),
            Type::Enum(name, _) => format!("a symbol of {:.100}", name.full),
            other => format!("{:.100}", other.name()),
        }
    }

    fn block(
        &mut self,
        count: usize,
        items: impl FnOnce(&mut Self) -> Result<(), Mismatch>,
    ) -> Result<(), Mismatch> {
        if count > 0 {
            put_zigzag(count as i64, self.out);
            items(self)?;
        }
        self.out.push(0);
        Ok(())
    }

    fn record(
        &mut self,
        fields: &[Field],
        object: &Map<String, Value>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        // A misspelt field would otherwise be lost without notice.
        if !self.is_default && fields.iter().filter(|it| object.contains_key(&it.name)).count() < object.len()
        {
            let known =
                std::collections::HashSet::<&str>::from_iter(fields.iter().map(|it| it.name.as_str()));
            self.steps.take(fields.len());
            let unknown = object.keys().find(|it| !known.contains(it.as_str())).map_or("", String::as_str);
            return Err(Mismatch::new("the schema has no such field").within(unknown));
        }
        fields.iter().try_for_each(|field| {
            let written = match (object.get(&field.name), &field.default) {
                (Some(value), _) => self.value(field.of, value, depth),
                (None, Some(default)) => {
                    let (steps, out) = (&mut *self.steps, &mut *self.out);
                    Writer { avro: self.avro, steps, style: JsonStyle::Specified, is_default: true, out }
                        .value(field.of, default, depth)
                }
                (None, None) => Err(Mismatch::new("the field is missing, and has no default")),
            };
            written.map_err(|it| it.within(&field.name))
        })
    }

    fn union(&mut self, branches: &[Id], value: &Value, depth: usize) -> Result<(), Mismatch> {
        let types = &self.avro.types;
        self.steps.take(branches.len());
        let wrapped =
            value.as_object().filter(|it| it.len() == 1 && !self.is_default).and_then(|it| it.iter().next());
        let named = wrapped.and_then(|(name, inner)| {
            let find =
                |spell: fn(&str) -> &str| branches.iter().position(|it| spell(types[*it].name()) == name);
            Some((find(|it| it).or_else(|| find(unqualified))?, inner))
        });
        let is_candidate = |at: &usize| matches!(types[branches[*at]], Type::Null) == value.is_null();
        let bare = (0..branches.len()).filter(is_candidate).map(|at| (at, value));
        // The form that `decode` writes comes first, so that a value returns to its branch.
        let attempts: Vec<_> = match self.style == JsonStyle::Plain && self.avro.is_optional(branches) {
            true => bare.chain(named).collect(),
            false => named.into_iter().chain(bare).collect(),
        };
        let (start, mut first) = (self.out.len(), None);
        for (at, value) in &attempts {
            put_zigzag(*at as i64, self.out);
            match self.value(branches[*at], value, depth) {
                Ok(()) => return Ok(()),
                Err(mismatch) if self.steps.are_used_up() => return Err(mismatch),
                Err(mismatch) => _ = first.get_or_insert(mismatch),
            }
            self.out.truncate(start);
        }
        Err(first.filter(|_| attempts.len() == 1 || named.is_some()).unwrap_or_else(|| {
            Mismatch::new(format!("no branch of the union takes {}", crate::json::brief(value)))
        }))
    }
}
