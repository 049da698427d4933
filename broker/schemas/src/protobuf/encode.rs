//! Converts Protobuf's JSON mapping to the wire format.
//!
//! prost-reflect could do this too, but it would drop the sign of -0.0, and pass floats and some integers through a
//! double.

use std::{borrow::Cow, collections::HashSet, str::FromStr};

use alluvium_formats::records::json::decode_base64;
use bytes::BufMut;
use prost::{Message, encoding::encode_varint};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor};

use super::{
    mapping::{
        ANY_TYPE_URL, ANY_VALUE, Field, JsonForm, MapFields, WRAPPED_VALUE, is_null_value, well_known,
    },
    wire_format::{EIGHT_BYTES, Entry, FOUR_BYTES, SIZED, put_sized},
};
use crate::{
    limits::{DEPTH, Mismatch},
    tree::{Counted, Digits, Object, Value},
    varint::to_zigzag,
    work::checkpoint,
};

/// The most paths in a field mask, which prost-reflect converts.
const MAX_PATHS: usize = 10_000;

type Encoded = Result<Vec<u8>, Mismatch>;

/// An upper bound on what parsing and encoding allocate, for JSON of this size.
pub(super) fn memory(json: &Counted<'_>, json_bytes: usize) -> usize {
    let field_mask_bytes = 250 * json_bytes.min(MAX_PATHS);
    json.memory() + 100 * json.values + 8 * json_bytes + field_mask_bytes
}

/// Encodes `json` as a message. Most well-known types have a JSON form other than an object of their fields.
pub(super) fn message(descriptor: &MessageDescriptor, json: &Value, depth: usize) -> Encoded {
    if depth > DEPTH {
        return Err(Mismatch::too_deep());
    }

    let number = match JsonForm::of(descriptor) {
        JsonForm::Fields => return fields(descriptor, expect_object(json)?, depth + 1),
        JsonForm::Any => return any(descriptor, expect_object(json)?, depth + 1),
        JsonForm::Text => return from_text(descriptor, expect_string(json)?),
        JsonForm::Wrapper => WRAPPED_VALUE,
        JsonForm::Value => value_field_number(json),
    };

    // The JSON is the value of one field.
    let field = descriptor.get_field(number).ok_or_else(|| expected(descriptor.full_name(), json))?;
    let mut out = Vec::new();
    put_field(&Field::of(&field), json, depth + 1, &mut out)?;
    Ok(out)
}

/// The number of the field in which `google.protobuf.Value` holds this type of JSON.
fn value_field_number(json: &Value) -> u32 {
    match json {
        Value::Null => 1,
        Value::Number(_) => 2,
        Value::String(_) => 3,
        Value::Bool(_) => 4,
        Value::Object(_) => 5,
        Value::Array(_) => 6,
    }
}

/// Encodes a duration, a field mask or a timestamp.
fn from_text(descriptor: &MessageDescriptor, text: &str) -> Encoded {
    if text.split(',').count() > MAX_PATHS {
        return Err(Mismatch::new(format!("it has more than {MAX_PATHS} paths")));
    }

    match DynamicMessage::deserialize(well_known(descriptor.full_name()), serde_json::Value::from(text)) {
        Ok(parsed) => Ok(parsed.encode_to_vec()),
        Err(error) => Err(Mismatch::new(format!("{:.300}", error.to_string()))),
    }
}

/// An entry of a JSON object, with the field that its key names.
struct GivenField<'a> {
    field: Field,
    key: &'a str,
    value: &'a Value,
}

/// Encodes the fields of an object, in the order of their numbers.
fn fields(descriptor: &MessageDescriptor, object: &Object, depth: usize) -> Encoded {
    let mut given = Vec::with_capacity(object.len().min(descriptor.fields().len()));
    for (key, value) in object.iter() {
        let Some(field) = find_field(descriptor, key) else {
            return Err(Mismatch::new(format!("unrecognized field name '{key:.100}'")));
        };
        if !value.is_null() || has_null_as_value(&field) {
            given.push(GivenField { field, key, value });
        }
    }
    given.sort_unstable_by_key(|entry| entry.field.number);

    let mut set_oneofs = HashSet::new();
    let mut out = Vec::new();
    // An object can have a field under both its name and its JSON name.
    for spellings in given.chunk_by(|left, right| left.field.number == right.field.number) {
        let GivenField { field, key, value } = &spellings[0];
        if let Some(other) = spellings[1..].iter().find(|other| other.value != *value) {
            return Err(
                Mismatch::new(format!("the field has another value as '{:.100}'", other.key)).within(key)
            );
        }
        if let Some(oneof) = field.oneof
            && !set_oneofs.insert(oneof)
        {
            return Err(Mismatch::new("another field of its oneof is set too").within(key));
        }

        put_field(field, value, depth, &mut out).map_err(|mismatch| mismatch.within(key))?;
    }
    Ok(out)
}

/// Finds a field by its name or its JSON name, or an extension by its full name in brackets.
fn find_field(descriptor: &MessageDescriptor, key: &str) -> Option<Field> {
    // Decoding writes a field's own name, so that wins over another field's JSON name.
    if let Some(field) = descriptor.get_field_by_name(key).or_else(|| descriptor.get_field_by_json_name(key))
    {
        return Some(Field::of(&field));
    }

    let full_name = key.strip_prefix('[')?.strip_suffix(']')?;
    let extension = descriptor.parent_pool().get_extension_by_name(full_name)?;
    (extension.containing_message() == *descriptor).then(|| Field::of_extension(&extension))
}

/// Whether `null` is a value of the field. For other fields, it means that they are not set.
fn has_null_as_value(field: &Field) -> bool {
    let is_any_value = field.kind.as_message().map(JsonForm::of) == Some(JsonForm::Value);
    !field.is_repeated && (is_any_value || is_null_value(&field.kind))
}

/// Encodes a `google.protobuf.Any`.
fn any(descriptor: &MessageDescriptor, object: &Object, depth: usize) -> Encoded {
    let is_empty =
        object.iter().all(|(key, value)| matches!(key, "@type" | "value") && value.as_str() == Some(""));
    if is_empty {
        return Ok(Vec::new());
    }

    let url = expect_string(object.get("@type").unwrap_or(&Value::Null))
        .map_err(|mismatch| mismatch.within("@type"))?;
    let packed =
        url.rsplit_once('/').and_then(|(_, name)| descriptor.parent_pool().get_message_by_name(name));
    let Some(packed) = packed else {
        return Err(Mismatch::new(format!("the schema has no message for the type URL '{url:.200}'")));
    };

    // An ordinary message has its fields beside `@type`, and a well-known type has its JSON in `value`.
    let only_value = if object.len() == 2 { object.get("value") } else { None };
    let payload = match (JsonForm::of(&packed), only_value) {
        (JsonForm::Fields, Some(value)) if packed.full_name() == "google.protobuf.Empty" => {
            message(&packed, value, depth)?
        }
        (JsonForm::Fields, _) => fields(&packed, &object.without(&["@type"]), depth + 1)?,
        (_, Some(value)) => message(&packed, value, depth).map_err(|mismatch| mismatch.within("value"))?,
        (_, None) => return Err(Mismatch::new("expected exactly the fields '@type' and 'value'")),
    };

    let mut out = Vec::new();
    put_sized(ANY_TYPE_URL, url.as_bytes(), &mut out);
    if !payload.is_empty() {
        put_sized(ANY_VALUE, &payload, &mut out);
    }
    Ok(out)
}

/// Writes all entries of a field.
fn put_field(field: &Field, json: &Value, depth: usize, out: &mut Vec<u8>) -> Result<(), Mismatch> {
    if !field.is_repeated {
        return put_single(field, json, depth, out);
    }
    let Some(map_fields) = field.map_fields() else { return put_list(field, json, depth, out) };

    for (key, value) in expect_object(json)?.iter() {
        let entry = map_entry(&map_fields, key, value, depth).map_err(|mismatch| mismatch.within(key))?;
        put_sized(field.number, &entry, out);
    }
    Ok(())
}

fn put_single(field: &Field, json: &Value, depth: usize, out: &mut Vec<u8>) -> Result<(), Mismatch> {
    let bytes = single_value(field, json, depth)?;

    let is_default =
        if field.wire_type == SIZED { bytes.is_empty() } else { bytes.iter().all(|byte| *byte == 0) };
    if field.has_presence || !is_default {
        Entry { number: field.number, wire_type: field.wire_type, bytes: &bytes }.put(out);
    }
    Ok(())
}

fn put_list(field: &Field, json: &Value, depth: usize, out: &mut Vec<u8>) -> Result<(), Mismatch> {
    let items = json.as_array().ok_or_else(|| expected("an array", json))?;

    let mut packed: Vec<u8> = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let bytes = single_value(field, item, depth).map_err(|mismatch| mismatch.within(index))?;
        if field.is_packed {
            packed.extend_from_slice(&bytes);
        } else {
            Entry { number: field.number, wire_type: field.wire_type, bytes: &bytes }.put(out);
        }
    }

    if !packed.is_empty() {
        put_sized(field.number, &packed, out);
    }
    Ok(())
}

fn map_entry(fields: &MapFields, key: &str, value: &Value, depth: usize) -> Encoded {
    // A number may be in quotes anyway, but a boolean may not.
    let key = match key.parse::<bool>() {
        Ok(flag) if fields.key.kind == Kind::Bool => Value::Bool(flag),
        _ => key.into(),
    };

    let mut out = Vec::new();
    put_field(&fields.key, &key, depth, &mut out)?;
    put_field(&fields.value, value, depth + 1, &mut out)?;
    Ok(out)
}

/// Encodes one value, without its tag and its length.
fn single_value(field: &Field, json: &Value, depth: usize) -> Encoded {
    // Stop here if the operation is cancelled.
    checkpoint();

    let sign_extend = |number: i32| i64::from(number).cast_unsigned();
    let bits = match &field.kind {
        Kind::Message(descriptor) => return message(descriptor, json, depth),
        Kind::String => return Ok(expect_string(json)?.into()),
        Kind::Bytes => {
            // The URL-safe alphabet is accepted too.
            let standard = expect_string(json)?.replace('-', "+").replace('_', "/");
            return decode_base64(&standard).ok_or_else(|| expected("base64", json));
        }
        Kind::Bool => json.as_bool().map(u64::from),
        Kind::Float => float::<f32>(json).map(|number| u64::from(number.to_bits())),
        Kind::Double => float::<f64>(json).map(f64::to_bits),
        kind if is_null_value(kind) && json.is_null() => Some(0),
        Kind::Enum(enumeration) if let Some(name) = json.as_str() => {
            enumeration.get_value_by_name(name).map(|value| sign_extend(value.number()))
        }
        Kind::Enum(_) | Kind::Int32 | Kind::Sfixed32 => integer::<i32>(json).map(sign_extend),
        Kind::Int64 | Kind::Sfixed64 => integer::<i64>(json).map(i64::cast_unsigned),
        Kind::Uint32 | Kind::Fixed32 => integer::<u32>(json).map(u64::from),
        Kind::Uint64 | Kind::Fixed64 => integer::<u64>(json),
        Kind::Sint32 => integer::<i32>(json).map(|number| to_zigzag(number.into())),
        Kind::Sint64 => integer::<i64>(json).map(to_zigzag),
    };
    let bits = bits.ok_or_else(|| expected(&format!("a value of {:?}", field.kind), json))?;

    let mut out = Vec::new();
    match field.wire_type {
        FOUR_BYTES => out.put_u32_le(bits as u32),
        EIGHT_BYTES => out.put_u64_le(bits),
        _ => encode_varint(bits, &mut out),
    }
    Ok(out)
}

/// Converts to the nearest float. A number that is too large is rejected, so only its name gives an infinity.
fn float<T: FromStr + Into<f64> + Copy>(json: &Value) -> Option<T> {
    let text = number_text(json)?;
    let float: T = text.parse().ok()?;

    let double: f64 = float.into();
    let is_valid = double.is_finite() || !text.contains(|char: char| char.is_ascii_digit());
    is_valid.then_some(float)
}

/// Converts a whole number exactly, even if it is written as `1.0` or `1e18`.
fn integer<T: TryFrom<i128>>(json: &Value) -> Option<T> {
    let text = number_text(json)?;
    if let Ok(plain) = text.parse::<i128>() {
        return plain.try_into().ok();
    }

    // Zero has no digits, hence the leading 0.
    let Digits { is_negative, digits, power } = Digits::parse(&text)?;
    let sign = if is_negative { "-" } else { "" };
    let significand: i128 = format!("{sign}0{digits}").parse().ok()?;
    let factor = 10_i128.checked_pow(power.try_into().ok()?)?;
    significand.checked_mul(factor)?.try_into().ok()
}

/// The text of a number, which may be in quotes.
fn number_text(json: &Value) -> Option<Cow<'_, str>> {
    match json.as_number() {
        Some(number) => Some(number.text()),
        None => json.as_str().map(Cow::from),
    }
}

fn expect_object(json: &Value) -> Result<&Object, Mismatch> {
    json.as_object().ok_or_else(|| expected("an object", json))
}

fn expect_string(json: &Value) -> Result<&str, Mismatch> {
    json.as_str().ok_or_else(|| expected("a string", json))
}

fn expected(what: &str, json: &Value) -> Mismatch {
    Mismatch::new(format!("expected {what}, found {}", json.brief()))
}
