//! Writes a message in Protobuf's JSON mapping. The library's serializer would unpack nested `Any` messages without a limit, and
//! fail for one whose type the schema lacks, so it gets only the other well-known types.

use std::collections::BTreeMap;

use alluvium_formats::records::json::encode_base64;
use bytes::Bytes;
use prost_reflect::{DynamicMessage, Kind, MapKey, MessageDescriptor, ReflectMessage, Value};
use serde::Serialize;

use super::payload::Walk;
use crate::limits::{Mismatch, json_bytes};

/// A decoded message takes up to a few hundred bytes of memory for each value.
const MAX_VALUES: usize = 1 << 18;
/// The messages of `google.protobuf` that are not written as their fields, besides `Any` and the wrappers, whose names end in `Value`.
const SPECIAL: [&str; 4] = ["Duration", "FieldMask", "Struct", "Timestamp"];

struct Writer {
    /// Shared by the whole record, with the contents of each `Any`.
    walk: Walk,
    limit: usize,
    out: Vec<u8>,
}

pub(super) fn write(kind: MessageDescriptor, payload: &[u8]) -> Result<Vec<u8>, Mismatch> {
    let mut writer =
        Writer { walk: Walk::new(payload.len()), limit: json_bytes(payload.len()), out: Vec::new() };
    let message = writer.parse(kind, Bytes::copy_from_slice(payload), 0)?;
    writer.message(&message, 0).map(|()| writer.out)
}

fn is_special(kind: &MessageDescriptor) -> bool {
    kind.package_name() == "google.protobuf"
        && (SPECIAL.contains(&kind.name()) || kind.name().ends_with("Value") && kind.name() != "EnumValue")
}

fn is_any(kind: &MessageDescriptor) -> bool {
    kind.full_name() == "google.protobuf.Any"
}

impl Writer {
    fn parse(
        &mut self,
        kind: MessageDescriptor,
        payload: Bytes,
        depth: usize,
    ) -> Result<DynamicMessage, Mismatch> {
        self.walk.message(Some(&kind), &mut &payload[..], None, depth)?;
        if self.walk.values > MAX_VALUES {
            return Err(Mismatch::new(format!("it has more than {MAX_VALUES} values")));
        }
        DynamicMessage::decode(kind, payload).map_err(|it| Mismatch::new(it.to_string()))
    }

    fn put(&mut self, value: impl Serialize) -> Result<(), Mismatch> {
        serde_json::to_writer(&mut self.out, &value)
            .map_err(|it| Mismatch::new(format!("{:.300}", it.to_string())))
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

    fn message(&mut self, message: &DynamicMessage, depth: usize) -> Result<(), Mismatch> {
        if is_special(&message.descriptor()) {
            return self.put(message);
        }
        self.out.push(b'{');
        if is_any(&message.descriptor()) {
            self.any(message, depth + 1)
        } else {
            self.fields(message, depth + 1)
        }?;
        self.out.push(b'}');
        Ok(())
    }

    /// Includes default values, so that a search for `count = 0` finds them.
    fn fields(&mut self, message: &DynamicMessage, depth: usize) -> Result<(), Mismatch> {
        for field in
            message.descriptor().fields().filter(|it| !it.supports_presence() || message.has_field(it))
        {
            self.key(field.name())?;
            self.value(&message.get_field(&field), &field.kind(), depth)
                .map_err(|it| it.within(field.name()))?;
        }
        message.extensions().try_for_each(|(extension, value)| {
            self.key(extension.json_name())?;
            self.value(value, &extension.kind(), depth)
        })
    }

    fn any(&mut self, any: &DynamicMessage, depth: usize) -> Result<(), Mismatch> {
        let url =
            any.get_field_by_number(1).and_then(|it| it.as_str().map(str::to_owned)).unwrap_or_default();
        let payload = any.get_field_by_number(2).and_then(|it| it.as_bytes().cloned()).unwrap_or_default();
        self.key("@type").and_then(|()| self.put(&url))?;
        match any.descriptor().parent_pool().get_message_by_name(url.rsplit('/').next().unwrap_or_default()) {
            Some(kind) if is_special(&kind) || is_any(&kind) => {
                let packed = self.parse(kind, payload, depth)?;
                self.key("value").and_then(|()| self.message(&packed, depth))
            }
            Some(kind) => self.parse(kind, payload, depth).and_then(|packed| self.fields(&packed, depth + 1)),
            None => self.key("value").and_then(|()| self.put(encode_base64(&payload))),
        }
    }

    fn value(&mut self, value: &Value, kind: &Kind, depth: usize) -> Result<(), Mismatch> {
        if self.out.len() > self.limit {
            return Err(Mismatch::too_large_as_json(self.limit));
        }
        let special = |number: f64| {
            if number.is_nan() {
                "NaN"
            } else if number > 0.0 {
                "Infinity"
            } else {
                "-Infinity"
            }
        };
        match (value, kind) {
            (Value::Bool(it), _) => self.put(it),
            (Value::I32(it), _) => self.put(it),
            (Value::U32(it), _) => self.put(it),
            (Value::I64(it), _) => self.put(it.to_string()),
            (Value::U64(it), _) => self.put(it.to_string()),
            (Value::F32(it), _) if it.is_finite() => self.put(it),
            (Value::F64(it), _) if it.is_finite() => self.put(it),
            (Value::F32(it), _) => self.put(special((*it).into())),
            (Value::F64(it), _) => self.put(special(*it)),
            (Value::String(it), _) => self.put(it),
            (Value::Bytes(it), _) => self.put(encode_base64(it)),
            (Value::EnumNumber(_), Kind::Enum(it)) if it.full_name() == "google.protobuf.NullValue" => {
                self.put(())
            }
            (Value::EnumNumber(number), Kind::Enum(it)) if let Some(known) = it.get_value(*number) => {
                self.put(known.name())
            }
            (Value::EnumNumber(number), _) => self.put(number),
            (Value::Message(it), _) => self.message(it, depth),
            (Value::List(items), _) => {
                self.out.push(b'[');
                for item in items {
                    self.separate();
                    self.value(item, kind, depth)?;
                }
                self.out.push(b']');
                Ok(())
            }
            (Value::Map(entries), _) => {
                let of = kind.as_message().map_or(Kind::Bytes, |it| it.map_entry_value_field().kind());
                self.out.push(b'{');
                for (key, value) in BTreeMap::from_iter(entries) {
                    match key {
                        MapKey::String(text) => self.key(text),
                        other => self.key(&Value::from(other.clone()).to_string()),
                    }?;
                    self.value(value, &of, depth)?;
                }
                self.out.push(b'}');
                Ok(())
            }
        }
    }
}
