//! Converts JSON to Avro's binary encoding.
//!
//! A union's value may name its branch, and a field with a default may be left out.

mod unions;

use std::{collections::HashSet, fmt::LowerExp};

use self::unions::Rounding;
use super::{Avro, Decimal, Field, Type, TypeId, numbers};
use crate::{
    JsonStyle,
    limits::{DEPTH, JSON_BYTES, Mismatch, Steps},
    tree::{Counted, Digits, Number, Object, Value},
    varint::put_zigzag,
    work::{self, Turn},
};

/// The nesting of the JSON. Each level of a value can be inside an object that names a union's branch.
const JSON_LEVELS: usize = 2 * DEPTH + 1;
const MAX_OUT_BYTES: usize = 2 * JSON_BYTES;
/// The count of the empty block that ends an array or a map.
const END_OF_BLOCKS: u8 = 0;

impl Avro {
    pub(crate) fn encode(&self, json: &[u8], style: JsonStyle, out: &mut Vec<u8>) -> Result<(), String> {
        let counted = Counted::new(json, JSON_LEVELS)?;
        let turn = &mut work::turn(2 * counted.memory());
        let value = counted.parse()?;

        if self.is_raw_bytes() {
            out.extend(latin1_bytes(&value).ok_or("expected a string of the characters U+0000 to U+00FF")?);
            return Ok(());
        }

        let steps = &mut Steps::for_record(json.len());
        let mut writer = Writer { avro: self, steps, style, is_default: false, rounding: None, out, turn };
        Ok(writer.value(self.root, &value, 0)?)
    }

    /// Whether `default` can be encoded as the type `id`.
    pub(super) fn is_valid_default(
        &self,
        id: TypeId,
        default: &Value,
        steps: &mut Steps,
        turn: &mut Turn,
    ) -> bool {
        let mut discarded = Vec::new();
        let mut writer = Writer::for_default(self, steps, &mut discarded, turn);
        writer.value(id, default, 0).is_ok()
    }
}

/// Writes one value. The methods for scalars return `None` if the value does not fit the type.
struct Writer<'a> {
    avro: &'a Avro,
    /// The work that the value may still cause. Copying costs a step for every few bytes.
    steps: &'a mut Steps,
    style: JsonStyle,
    /// Whether the value is a default from the schema. In a default, unions name no branch, and unknown fields are
    /// ignored.
    is_default: bool,
    /// How much encoding has changed a number so far. It is tracked only while a union looks for the branch that
    /// changes numbers least.
    rounding: Option<Rounding>,
    out: &'a mut Vec<u8>,
    /// Held while the work needs much memory, so that only one such operation runs at a time.
    turn: &'a mut Turn,
}

impl<'a> Writer<'a> {
    fn for_default(avro: &'a Avro, steps: &'a mut Steps, out: &'a mut Vec<u8>, turn: &'a mut Turn) -> Self {
        Self { avro, steps, style: JsonStyle::Specified, is_default: true, rounding: None, out, turn }
    }

    fn value(&mut self, id: TypeId, value: &Value, depth: usize) -> Result<(), Mismatch> {
        let cost = 1 + value.as_number().map_or(0, Number::steps);
        if !self.steps.take(cost) || self.out.len() > MAX_OUT_BYTES {
            return Err(Mismatch::too_costly());
        }

        // Defaults and the padding of decimals come from the schema, so a small value can become large too.
        let avro_type = &self.avro.types[id];
        let padding = if let Type::Fixed { size, decimal: Some(_), .. } = avro_type { *size } else { 0 };
        work::ensure_turn(self.turn, 3 * (self.out.len() + padding));

        let written = match (avro_type, value) {
            (Type::Null, Value::Null) => Some(()),
            (Type::Boolean, Value::Bool(flag)) => {
                self.out.push((*flag).into());
                Some(())
            }
            (Type::Int | Type::Long, Value::String(text)) if self.style == JsonStyle::Plain => {
                self.time(id, text)
            }
            (Type::Int, _) => self.integer::<i32>(value),
            (Type::Long, _) => self.integer::<i64>(value),
            (Type::Float, _) => self.float(value),
            (Type::Double, _) => self.double(value),
            (Type::String, _) => self.string(value),
            (Type::Bytes(decimal), _) => self.bytes(value, *decimal),
            (Type::Fixed { size, decimal, .. }, _) => self.fixed(value, *decimal, *size),
            (Type::Enum(_, symbols), Value::String(symbol)) => {
                symbols.indexes.get(&**symbol).map(|index| put_zigzag(*index as i64, self.out))
            }
            (Type::Union(branches), _) => return self.union(branches, value, depth),
            _ if depth == DEPTH => return Err(Mismatch::too_deep()),
            (Type::Array(item_type), Value::Array(items)) => return self.array(*item_type, items, depth + 1),
            (Type::Map(value_type), Value::Object(map)) => return self.map(*value_type, map, depth + 1),
            (Type::Record(_, fields), Value::Object(object)) => {
                return self.record(fields, object, depth + 1);
            }
            _ => None,
        };

        written.ok_or_else(|| {
            Mismatch::new(format!("expected {}, not {}", describe(avro_type, self.style), value.brief()))
        })
    }

    /// Writes an integer that must be within the range of `T`.
    fn integer<T: TryFrom<i64>>(&mut self, value: &Value) -> Option<()> {
        let integer = numbers::integer(value).filter(|integer| T::try_from(*integer).is_ok())?;
        self.note_rounding(value, integer, Rounding::Slight);
        put_zigzag(integer, self.out);
        Some(())
    }

    /// Writes a date or a timestamp that is given as `JsonStyle::Typed` prints it.
    fn time(&mut self, id: TypeId, text: &str) -> Option<()> {
        let count = self.avro.times.get(&id)?.parse(text)?;
        // A union prefers a branch that keeps the string.
        if let Some(worst) = &mut self.rounding {
            *worst = Rounding::ToFloat.max(*worst);
        }
        put_zigzag(count, self.out);
        Some(())
    }

    fn float(&mut self, value: &Value) -> Option<()> {
        let float: f32 = numbers::float(value, self.is_default)?;
        self.note_rounding(value, float, Rounding::ToFloat);
        // Avro's floats are little-endian.
        self.out.extend(float.to_bits().swap_bytes().to_be_bytes());
        Some(())
    }

    fn double(&mut self, value: &Value) -> Option<()> {
        let double: f64 = numbers::float(value, self.is_default)?;
        self.note_rounding(value, double, Rounding::Slight);
        self.out.extend(double.to_bits().swap_bytes().to_be_bytes());
        Some(())
    }

    fn string(&mut self, value: &Value) -> Option<()> {
        self.put_with_length(value.as_str()?.as_bytes());
        Some(())
    }

    fn bytes(&mut self, value: &Value, decimal: Option<Decimal>) -> Option<()> {
        let bytes = self.bytes_of(value, decimal, None)?;
        self.put_with_length(&bytes);
        Some(())
    }

    fn fixed(&mut self, value: &Value, decimal: Option<Decimal>, size: usize) -> Option<()> {
        let bytes = self.bytes_of(value, decimal, Some(size)).filter(|bytes| bytes.len() == size)?;
        self.out.extend(bytes);
        Some(())
    }

    fn array(&mut self, item_type: TypeId, items: &[Value], depth: usize) -> Result<(), Mismatch> {
        self.begin_block(items.len());
        for (index, item) in items.iter().enumerate() {
            self.value(item_type, item, depth).map_err(|mismatch| mismatch.within(index))?;
        }
        self.out.push(END_OF_BLOCKS);
        Ok(())
    }

    fn map(&mut self, value_type: TypeId, map: &Object, depth: usize) -> Result<(), Mismatch> {
        self.begin_block(map.len());
        for (key, value) in map.iter() {
            self.put_with_length(key.as_bytes());
            self.value(value_type, value, depth).map_err(|mismatch| mismatch.within(key))?;
        }
        self.out.push(END_OF_BLOCKS);
        Ok(())
    }

    fn record(&mut self, fields: &[Field], object: &Object, depth: usize) -> Result<(), Mismatch> {
        if !self.is_default {
            self.reject_unknown_fields(fields, object)?;
        }

        for field in fields {
            self.field(field, object, depth).map_err(|mismatch| mismatch.within(&field.name))?;
        }
        Ok(())
    }

    /// Fails if `object` has a key that is not a field. A misspelt field would otherwise be lost without notice.
    fn reject_unknown_fields(&mut self, fields: &[Field], object: &Object) -> Result<(), Mismatch> {
        let known_keys = fields.iter().filter(|field| object.contains_key(&field.name)).count();
        if known_keys >= object.len() {
            return Ok(());
        }

        let names: HashSet<&str> = fields.iter().map(|field| field.name.as_str()).collect();
        self.steps.take(fields.len());
        let unknown = object.iter().map(|(key, _)| key).find(|key| !names.contains(*key));
        Err(Mismatch::new("the schema has no such field").within(unknown.unwrap_or_default()))
    }

    /// Writes a field's value from `object`, or else its default.
    fn field(&mut self, field: &Field, object: &Object, depth: usize) -> Result<(), Mismatch> {
        if let Some(value) = object.get(&field.name) {
            return self.value(field.type_id, value, depth);
        }

        let Some(default) = &field.default else {
            return Err(Mismatch::new("the field is missing, and has no default"));
        };
        let mut writer = Writer::for_default(self.avro, self.steps, self.out, self.turn);
        writer.value(field.type_id, default, depth)
    }

    /// Converts the value of a `bytes` or `fixed` type. A decimal is padded to `size`.
    fn bytes_of(&mut self, value: &Value, decimal: Option<Decimal>, size: Option<usize>) -> Option<Vec<u8>> {
        self.steps.take(value.as_str().map_or(0, str::len) / 16);

        // If a decimal is too long to be shown as digits, a string holds its bytes, but a number is still converted.
        let is_string = value.as_str().is_some();
        if let Some(decimal) = decimal
            && self.style == JsonStyle::Plain
            && (!is_string || decimal.is_shown_as_digits(self.style))
        {
            let bytes = numbers::decimal_bytes(value, decimal, size)?;
            self.steps.take(bytes.len());
            return Some(bytes);
        }

        latin1_bytes(value)
    }

    /// Writes the count of the one block that holds all items, unless there are none.
    fn begin_block(&mut self, count: usize) {
        if count > 0 {
            put_zigzag(count as i64, self.out);
        }
    }

    fn put_with_length(&mut self, bytes: &[u8]) {
        self.steps.take(bytes.len() / 64);
        put_zigzag(bytes.len() as i64, self.out);
        self.out.extend(bytes);
    }

    /// Records `rounding` if the number that is `stored` differs from `value`, even if only in the sign of zero.
    fn note_rounding(&mut self, value: &Value, stored: impl LowerExp, rounding: Rounding) {
        let (Some(worst), Value::Number(number)) = (&mut self.rounding, value) else { return };

        let is_exact = Digits::from_float(&stored) == Some(number.value())
            && format!("{stored:e}").starts_with('-') == number.text().starts_with('-');
        if !is_exact {
            *worst = rounding.max(*worst);
        }
    }
}

/// The bytes of a string that has one character for each, from U+0000 to U+00FF.
fn latin1_bytes(value: &Value) -> Option<Vec<u8>> {
    value.as_str()?.chars().map(|char| u8::try_from(char).ok()).collect()
}

/// Describes the JSON that a type accepts, for messages.
fn describe(avro_type: &Type, style: JsonStyle) -> String {
    if let Some(decimal) = avro_type.decimal()
        && style == JsonStyle::Plain
    {
        let Decimal { precision, scale } = decimal;
        return if decimal.is_shown_as_digits(style) {
            format!("a decimal with up to {precision} digits, {scale} of them after the point")
        } else {
            format!("a number without quotes, with up to {precision} digits, {scale} of them after the point")
        };
    }

    match avro_type {
        Type::Fixed { size, .. } => format!("a string of {size} characters from U+0000 to U+00FF"),
        Type::Bytes(_) => "a string of the characters U+0000 to U+00FF".to_owned(),
        Type::Enum(name, _) => format!("a symbol of {:.100}", name.full),
        other => format!("{:.100}", other.name()),
    }
}
