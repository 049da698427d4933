//! Writes a message in Protobuf's JSON mapping, straight from the wire format. prost-reflect's decoded messages take hundreds of
//! bytes for each value, and its serializer changes NaN and -0.0 in wrappers.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    sync::MutexGuard,
};

use alluvium_formats::records::json::encode_base64;
use bytes::Buf;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor};
use serde::Serialize;

use super::{
    mapping::{Field, Form, is_null, well_known},
    payload::{EIGHT_BYTES, Entry, FOUR_BYTES, GROUP, SIZED, VARINT, Walk, entries, take},
};
use crate::{
    limits::{DEPTH, Mismatch, SMALL_WORK_BYTES, max_json_bytes},
    varint::take_varint,
    work::turn,
};

const MAX_VALUES: usize = 1 << 18;

struct Writer {
    /// Shared by the whole record, with the contents of each `Any` and extension.
    walk: Walk,
    bytes: usize,
    turn: Option<MutexGuard<'static, ()>>,
    out: Vec<u8>,
}

/// At least what `write` allocates for a payload of `bytes`, until it has put one more value behind `output` bytes.
pub(super) fn memory(bytes: usize, values: usize, output: usize) -> usize {
    3 * output + 20 * bytes + 250 * values
}

/// Fails instead of growing beyond its limit.
struct Limited<'a>(&'a mut Vec<u8>, usize);

impl io::Write for Limited<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > self.1 { Ok(0) } else { self.0.write(bytes) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) fn write(kind: &MessageDescriptor, payload: &[u8]) -> Result<Vec<u8>, Mismatch> {
    let mut writer =
        Writer { walk: Walk::new(payload.len()), bytes: payload.len(), turn: None, out: Vec::new() };
    let whole = writer.check(kind, payload, 0)?;
    writer.message(kind, &[whole], 0).map(|()| writer.out)
}

/// The entries of one field, out of sorted ones.
fn numbered<'a, 'b>(all: &'b [Entry<'a>], number: u32) -> &'b [Entry<'a>] {
    &all[all.partition_point(|it| it.number < number)..all.partition_point(|it| it.number <= number)]
}

/// Of several values for a scalar, the last counts.
fn last<'a>(values: &[Entry<'a>]) -> &'a [u8] {
    values.last().map_or(&[], |it| it.bytes)
}

fn text(bytes: &[u8]) -> Result<&str, Mismatch> {
    str::from_utf8(bytes).map_err(|_| Mismatch::new("the string is not UTF-8"))
}

/// The value of an integer, an enum or a boolean, or the bits of a floating-point number. No bytes stand for the default.
fn integer(field: &Field, mut bytes: &[u8]) -> i128 {
    let bits = match field.wire_type {
        VARINT => take_varint(&mut bytes),
        FOUR_BYTES => bytes.try_get_u32_le().ok().map(u64::from),
        EIGHT_BYTES => bytes.try_get_u64_le().ok(),
        _ => None,
    };
    let Some(bits) = bits else {
        return field.kind.as_enum().map_or(0, |it| it.default_value().number().into());
    };
    let zigzag = |bits: u64| i128::from(bits >> 1) ^ -i128::from(bits & 1);
    match field.kind {
        Kind::Int32 | Kind::Sfixed32 | Kind::Enum(_) => (bits as i32).into(),
        Kind::Int64 | Kind::Sfixed64 => bits.cast_signed().into(),
        Kind::Uint32 => (bits as u32).into(),
        Kind::Sint32 => zigzag((bits as u32).into()),
        Kind::Sint64 => zigzag(bits),
        Kind::Bool => (bits != 0).into(),
        _ => bits.into(),
    }
}

impl Writer {
    /// Few records become as large as they could, so only those wait for their turn.
    fn count_memory(&mut self) {
        let memory = memory(self.bytes, self.walk.values, self.out.len());
        if memory > SMALL_WORK_BYTES && self.turn.is_none() {
            self.turn = turn(memory);
        }
    }

    fn check<'a>(
        &mut self,
        kind: &MessageDescriptor,
        bytes: &'a [u8],
        depth: usize,
    ) -> Result<Entry<'a>, Mismatch> {
        self.walk.message(Some(kind), &mut &bytes[..], None, depth)?;
        if self.walk.values > MAX_VALUES {
            return Err(Mismatch::new(format!("it has more than {MAX_VALUES} values")));
        }
        self.count_memory();
        Ok(Entry { number: 0, wire_type: SIZED, bytes })
    }

    /// The entries of a message by number. A message that occurs several times is merged, and a field of a oneof clears the others.
    fn read<'a>(
        &mut self,
        kind: &MessageDescriptor,
        parts: &[Entry<'a>],
    ) -> Result<Vec<Entry<'a>>, Mismatch> {
        let mut all = parts.iter().flat_map(|it| entries(it.bytes)).collect::<Result<Vec<_>, _>>()?;
        let searched: usize = all.iter().filter(|it| it.wire_type == GROUP).map(|it| it.bytes.len()).sum();
        self.walk.spend(1 + kind.fields().len() / 16 + searched / 4)?;
        if kind.oneofs().len() > 0 && all.len() > 1 {
            let mut chosen = HashMap::new();
            all.reverse();
            all.retain(|entry| {
                let oneof =
                    kind.get_field(entry.number).and_then(|it| it.field_descriptor_proto().oneof_index);
                oneof.is_none_or(|oneof| {
                    let number = chosen.entry(oneof).or_insert(Some(entry.number));
                    number.take_if(|it| *it != entry.number);
                    number.is_some()
                })
            });
            all.reverse();
        }
        all.sort_by_key(|it| it.number);
        Ok(all)
    }

    fn put(&mut self, value: impl Serialize) -> Result<(), Mismatch> {
        self.count_memory();
        let limit = max_json_bytes(self.bytes);
        serde_json::to_writer(Limited(&mut self.out, limit), &value).map_err(|error| {
            if error.is_io() {
                Mismatch::too_large_as_json(limit)
            } else {
                Mismatch::new(format!("{:.300}", error.to_string()))
            }
        })
    }

    fn separate(&mut self) {
        if !matches!(self.out.last(), Some(b'{' | b'[')) {
            self.out.push(b',');
        }
    }

    fn key(&mut self, name: &str) -> Result<(), Mismatch> {
        self.separate();
        self.put(name).map(|()| self.out.push(b':'))
    }

    fn message(
        &mut self,
        kind: &MessageDescriptor,
        parts: &[Entry<'_>],
        depth: usize,
    ) -> Result<(), Mismatch> {
        if depth > DEPTH {
            return Err(Mismatch::too_deep());
        }
        let all = self.read(kind, parts)?;
        let only = match Form::of(kind) {
            Form::Wrapper => kind.get_field(1),
            Form::Value => all.iter().find_map(|it| kind.get_field(it.number)),
            Form::Text => {
                let kind = well_known(kind.full_name());
                let mut known = Vec::new();
                for entry in &all {
                    if kind.get_field(entry.number).is_some() {
                        entry.put(&mut known);
                    }
                }
                return self.put(
                    DynamicMessage::decode(kind, &known[..]).map_err(|it| Mismatch::new(it.to_string()))?,
                );
            }
            form @ (Form::Any | Form::Fields) => {
                self.out.push(b'{');
                let write = if form == Form::Any { Self::any } else { Self::fields };
                return write(self, kind, &all, depth + 1).map(|()| self.out.push(b'}'));
            }
        };
        let Some(field) = only.as_ref().map(Field::of) else { return self.put(()) };
        self.field(&field, numbered(&all, field.number), depth + 1)?;
        if Form::of(kind) == Form::Value && field.kind == Kind::Double && self.out.ends_with(b"\"") {
            return Err(Mismatch::new("the number of a google.protobuf.Value is not finite"));
        }
        Ok(())
    }

    /// Includes default values, so that a search for `count = 0` finds them.
    fn fields(&mut self, kind: &MessageDescriptor, all: &[Entry<'_>], depth: usize) -> Result<(), Mismatch> {
        for declared in kind.fields() {
            let field = Field::of(&declared);
            let values = numbered(all, field.number);
            if !field.has_presence || !values.is_empty() {
                self.key(declared.name())?;
                self.field(&field, values, depth).map_err(|it| it.within(declared.name()))?;
            }
        }
        let by_number = all.chunk_by(|left, right| left.number == right.number);
        for values in by_number.filter(|it| kind.get_field(it[0].number).is_none()) {
            self.walk.spend(kind.extensions().len() / 16)?;
            let Some(extension) = kind.get_extension(values[0].number) else { continue };
            let field = Field::of_extension(&extension);
            self.key(extension.json_name())?;
            self.extension(&field, values, depth).map_err(|it| it.within(extension.json_name()))?;
        }
        Ok(())
    }

    /// Validation takes extensions for unknown fields.
    fn extension(&mut self, field: &Field, values: &[Entry<'_>], depth: usize) -> Result<(), Mismatch> {
        for Entry { wire_type, bytes, .. } in values {
            if *wire_type != field.wire_type
                && !(*wire_type == SIZED && field.is_repeated && field.wire_type != GROUP)
            {
                return Err(Mismatch::new(format!(
                    "it has the wire type {wire_type}, not {}",
                    field.wire_type
                )));
            }
            field.kind.as_message().map(|it| self.check(it, bytes, depth)).transpose()?;
        }
        self.field(field, values, depth)
    }

    fn any(&mut self, any: &MessageDescriptor, all: &[Entry<'_>], depth: usize) -> Result<(), Mismatch> {
        let url = text(last(numbered(all, 1)))?;
        let payload = last(numbered(all, 2));
        self.key("@type").and_then(|()| self.put(url))?;
        let Some(kind) = any.parent_pool().get_message_by_name(url.rsplit('/').next().unwrap_or_default())
        else {
            return self.key("value").and_then(|()| self.put(encode_base64(payload)));
        };
        let packed = [self.check(&kind, payload, depth)?];
        match Form::of(&kind) {
            Form::Fields => self.read(&kind, &packed).and_then(|all| self.fields(&kind, &all, depth + 1)),
            _ => self.key("value").and_then(|()| self.message(&kind, &packed, depth)),
        }
    }

    fn field(&mut self, field: &Field, values: &[Entry<'_>], depth: usize) -> Result<(), Mismatch> {
        if !field.is_repeated {
            return self.value(field, values, depth);
        }
        if let Some((entry, pair)) = field.kind.as_message().zip(field.map()) {
            return self.map(entry, &pair, values, depth);
        }
        self.out.push(b'[');
        for value in values {
            let mut rest = value.bytes;
            if value.wire_type == field.wire_type {
                self.separate();
                self.value(field, &[*value], depth)?;
                continue;
            }
            while !rest.is_empty() {
                self.separate();
                self.value(field, &[Entry { bytes: take(&mut rest, field.wire_type)?, ..*value }], depth)?;
            }
        }
        self.out.push(b']');
        Ok(())
    }

    fn map(
        &mut self,
        kind: &MessageDescriptor,
        [key, value]: &[Field; 2],
        all: &[Entry<'_>],
        depth: usize,
    ) -> Result<(), Mismatch> {
        let mut sorted = BTreeMap::new();
        for entry in all {
            let bytes = last(numbered(&self.read(kind, &[*entry])?, 1));
            sorted.insert((integer(key, bytes), if key.kind == Kind::String { bytes } else { &[] }), entry);
        }
        self.out.push(b'{');
        for ((number, bytes), entry) in sorted {
            match key.kind {
                Kind::String => self.key(text(bytes)?),
                Kind::Bool => self.key(&(number != 0).to_string()),
                _ => self.key(&number.to_string()),
            }?;
            let pair = self.read(kind, &[*entry])?;
            self.value(value, numbered(&pair, 2), depth)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    fn value(&mut self, field: &Field, values: &[Entry<'_>], depth: usize) -> Result<(), Mismatch> {
        let number = integer(field, last(values));
        match &field.kind {
            Kind::Message(kind) => self.message(kind, values, depth),
            Kind::String => self.put(text(last(values))?),
            Kind::Bytes => self.put(encode_base64(last(values))),
            Kind::Bool => self.put(number != 0),
            Kind::Float => self.float(f32::from_bits(number as u32)),
            Kind::Double => self.float(f64::from_bits(number as u64)),
            Kind::Int64 | Kind::Uint64 | Kind::Sint64 | Kind::Fixed64 | Kind::Sfixed64 => {
                self.put(number.to_string())
            }
            kind if is_null(kind) => self.put(()),
            Kind::Enum(it) if let Some(known) = it.get_value(number as i32) => self.put(known.name()),
            _ => self.put(number),
        }
    }

    fn float(&mut self, number: impl Serialize + Into<f64> + Copy) -> Result<(), Mismatch> {
        match number.into() {
            f64::INFINITY => self.put("Infinity"),
            f64::NEG_INFINITY => self.put("-Infinity"),
            it if it.is_nan() => self.put("NaN"),
            _ => self.put(number),
        }
    }
}
