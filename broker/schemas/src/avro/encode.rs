//! Writes JSON in Avro's binary encoding. A union's value may name its branch, and a field with a default may be left out.

use super::{
    Avro, Decimal, Field, Id, Type,
    numbers::{float, integer, unscaled},
    unqualified,
};
use crate::{
    JsonStyle,
    limits::{DEPTH, JSON_BYTES, Mismatch, Steps},
    tree::{Counted, Digits, Object, Value},
    varint::put_zigzag,
    work::{self, Turn},
};

/// What has become of the numbers in a value, from the best to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rounding {
    Exact,
    Slight,
    ToFloat,
}

struct Writer<'a> {
    avro: &'a Avro,
    steps: &'a mut Steps,
    style: JsonStyle,
    /// Whether the value is a default from the schema, where unions name no branch and unknown fields do no harm.
    is_default: bool,
    /// Only while a union compares its branches.
    rounding: Option<Rounding>,
    out: &'a mut Vec<u8>,
    turn: &'a mut Turn,
}

impl Avro {
    pub(crate) fn encode(&self, json: &[u8], style: JsonStyle, out: &mut Vec<u8>) -> Result<(), String> {
        // Each level can be inside an object that names a union's branch.
        let counted = Counted::new(json, 2 * DEPTH + 1)?;
        let turn = &mut work::turn(2 * counted.memory());
        let value = counted.parse()?;
        if self.is_raw() {
            out.extend(latin1(&value).ok_or("expected a string of the characters U+0000 to U+00FF")?);
            return Ok(());
        }
        let steps = &mut Steps::for_record(json.len());
        Ok(Writer { avro: self, steps, style, is_default: false, rounding: None, out, turn }
            .value(self.root, &value, 0)?)
    }

    pub(super) fn is_default(&self, of: Id, value: &Value, steps: &mut Steps, turn: &mut Turn) -> bool {
        let (style, out) = (JsonStyle::Specified, &mut Vec::new());
        Writer { avro: self, steps, style, is_default: true, rounding: None, out, turn }
            .value(of, value, 0)
            .is_ok()
    }
}

fn latin1(value: &Value) -> Option<Vec<u8>> {
    value.as_str()?.chars().map(|it| u8::try_from(it).ok()).collect()
}

impl Writer<'_> {
    fn put_sized(&mut self, bytes: &[u8]) {
        self.steps.take(bytes.len() / 64);
        put_zigzag(bytes.len() as i64, self.out);
        self.out.extend(bytes);
    }

    fn bytes(&mut self, value: &Value, decimal: Option<Decimal>, size: Option<usize>) -> Option<Vec<u8>> {
        self.steps.take(value.as_str().map_or(0, str::len) / 16);
        let decimal = if self.style == JsonStyle::Plain { decimal } else { None };
        let bytes = match (decimal, value.as_str()) {
            (None, _) => latin1(value),
            (Some(decimal), Some(_)) if !decimal.is_shown(self.style) => latin1(value),
            (Some(decimal), _) => unscaled(value, decimal, size).inspect(|it| _ = self.steps.take(it.len())),
        };
        bytes.filter(|it| size.is_none_or(|size| size == it.len()))
    }

    /// Notes `rounding` unless the number that is stored equals `value`.
    fn note(&mut self, value: &Value, stored: impl std::fmt::LowerExp, rounding: Rounding) {
        if let (Some(worst), Value::Number(number)) = (&mut self.rounding, value) {
            let is_same = Digits::from_float(&stored) == Some(number.value())
                && format!("{stored:e}").starts_with('-') == number.text().starts_with('-');
            *worst = if is_same { *worst } else { rounding.max(*worst) };
        }
    }

    fn value(&mut self, id: Id, value: &Value, depth: usize) -> Result<(), Mismatch> {
        if !self.steps.take(1 + value.as_number().map_or(0, |it| it.steps()))
            || self.out.len() > 2 * JSON_BYTES
        {
            return Err(Mismatch::too_costly());
        }
        let of = &self.avro.types[id];
        // Defaults and the padding of decimals come from the schema, so a small value can become large too.
        let padding = if let Type::Fixed(_, size, Some(_)) = of { *size } else { 0 };
        work::ensure_turn(self.turn, 3 * (self.out.len() + padding));
        let written = match (of, value) {
            (Type::Null, Value::Null) => Some(()),
            (Type::Boolean, Value::Bool(it)) => {
                self.out.push((*it).into());
                Some(())
            }
            (Type::Int | Type::Long, _) => {
                integer(value).filter(|it| matches!(of, Type::Long) || i32::try_from(*it).is_ok()).map(|it| {
                    self.note(value, it, Rounding::Slight);
                    put_zigzag(it, self.out);
                })
            }
            (Type::Float, _) => float(value, self.is_default).map(|it: f32| {
                self.note(value, it, Rounding::ToFloat);
                self.out.extend(it.to_bits().swap_bytes().to_be_bytes());
            }),
            (Type::Double, _) => float(value, self.is_default).map(|it: f64| {
                self.note(value, it, Rounding::Slight);
                self.out.extend(it.to_bits().swap_bytes().to_be_bytes());
            }),
            (Type::String, _) => value.as_str().map(|it| self.put_sized(it.as_bytes())),
            (Type::Bytes(decimal), _) => self.bytes(value, *decimal, None).map(|it| self.put_sized(&it)),
            (Type::Fixed(_, size, decimal), _) => {
                self.bytes(value, *decimal, Some(*size)).map(|it| self.out.extend(it))
            }
            (Type::Enum(_, symbols), Value::String(it)) => {
                symbols.positions.get(&**it).map(|at| put_zigzag(*at as i64, self.out))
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
        written.ok_or_else(|| Mismatch::new(format!("expected {}, not {}", self.describe(of), value.brief())))
    }

    fn describe(&self, of: &Type) -> String {
        match of {
            Type::Bytes(Some(it)) | Type::Fixed(_, _, Some(it)) if it.is_shown(self.style) => {
                format!("a decimal with up to {} digits, {} of them after the point", it.precision, it.scale)
            }
            Type::Bytes(Some(it)) | Type::Fixed(_, _, Some(it)) if self.style == JsonStyle::Plain => {
                format!(
                    "a number without quotes, with up to {} digits, {} of them after the point",
                    it.precision, it.scale
                )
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

    fn record(&mut self, fields: &[Field], object: &Object, depth: usize) -> Result<(), Mismatch> {
        // A misspelt field would otherwise be lost without notice.
        if !self.is_default && fields.iter().filter(|it| object.contains_key(&it.name)).count() < object.len()
        {
            let known: std::collections::HashSet<&str> =
                fields.iter().map(|field| field.name.as_str()).collect();
            self.steps.take(fields.len());
            let unknown = object.iter().find(|it| !known.contains(it.0)).map_or("", |it| it.0);
            return Err(Mismatch::new("the schema has no such field").within(unknown));
        }
        fields.iter().try_for_each(|field| {
            let written = match (object.get(&field.name), &field.default) {
                (Some(value), _) => self.value(field.of, value, depth),
                (None, Some(default)) => {
                    let (steps, out) = (&mut *self.steps, &mut *self.out);
                    Writer {
                        avro: self.avro,
                        steps,
                        style: JsonStyle::Specified,
                        is_default: true,
                        rounding: None,
                        out,
                        turn: self.turn,
                    }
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
        let is_candidate = |at: &usize| match &types[branches[*at]] {
            // In a union, the default "1.5" is a string.
            Type::Float | Type::Double if self.is_default && value.as_str().is_some() => {
                float::<f64>(value, false).is_some()
            }
            other => matches!(other, Type::Null) == value.is_null(),
        };
        let bare = (0..branches.len()).filter(is_candidate).map(|at| (at, value));
        // The form that `decode` writes comes first, so that a value returns to its branch.
        let attempts: Vec<_> = if self.style == JsonStyle::Plain && self.avro.is_optional(branches) {
            bare.chain(named).collect()
        } else {
            named.into_iter().chain(bare).collect()
        };
        // If the value does not name its branch, it gets the first of those that change its numbers least.
        let compares = named.is_none() && attempts.len() > 1;
        let outer = self.rounding;
        let start = self.out.len();
        let mut first = None;
        let mut best: Option<(Option<Rounding>, Vec<u8>)> = None;
        for (at, value) in &attempts {
            self.rounding = if compares && !self.is_default { Some(Rounding::Exact) } else { outer };
            put_zigzag(*at as i64, self.out);
            match self.value(branches[*at], value, depth) {
                Ok(()) if !compares || self.rounding <= Some(Rounding::Exact) => {
                    self.rounding = outer.and(outer.max(self.rounding));
                    return Ok(());
                }
                Ok(()) if best.as_ref().is_none_or(|it| self.rounding < it.0) => {
                    self.steps.take((self.out.len() - start) / 4);
                    best = Some((self.rounding, self.out[start..].to_vec()));
                }
                Ok(()) => {}
                Err(mismatch) if self.steps.are_used_up() => return Err(mismatch),
                Err(mismatch) => _ = first.get_or_insert(mismatch),
            }
            self.out.truncate(start);
        }
        if let Some((rounding, bytes)) = best {
            self.rounding = outer.and(outer.max(rounding));
            self.out.extend(bytes);
            return Ok(());
        }
        if let Some(mismatch) = first
            && (attempts.len() == 1 || named.is_some())
        {
            return Err(mismatch);
        }
        Err(Mismatch::new(format!("no branch of the union takes {}", value.brief())))
    }
}
