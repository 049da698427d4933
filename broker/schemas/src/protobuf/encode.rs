//! Encodes a message from Protobuf's JSON mapping. prost-reflect would drop the sign of -0.0, and pass floats and some integers
//! through a double.

use std::{borrow::Cow, collections::HashSet, str::FromStr};

use alluvium_formats::records::json::decode_base64;
use bytes::BufMut;
use prost::{Message, encoding::encode_varint};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor};

use super::{
    mapping::{Field, Form, is_null, well_known},
    payload::{EIGHT_BYTES, Entry, FOUR_BYTES, SIZED, put_sized},
};
use crate::{
    limits::{DEPTH, Mismatch},
    tree::{Counted, Digits, Object, Value},
    work::checkpoint,
};

type Encoded = Result<Vec<u8>, Mismatch>;

/// Of a field mask, which prost-reflect decodes.
const MAX_PATHS: usize = 10_000;

/// At least what parsing and encoding `bytes` of JSON allocate.
pub(super) fn memory(json: &Counted<'_>, bytes: usize) -> usize {
    json.memory() + 100 * json.values + 8 * bytes + 250 * bytes.min(MAX_PATHS)
}

fn expected(what: &str, json: &Value) -> Mismatch {
    Mismatch::new(format!("expected {what}, found {}", json.brief()))
}

fn object(json: &Value) -> Result<&Object, Mismatch> {
    json.as_object().ok_or_else(|| expected("an object", json))
}

fn string(json: &Value) -> Result<&str, Mismatch> {
    json.as_str().ok_or_else(|| expected("a string", json))
}

pub(super) fn message(kind: &MessageDescriptor, json: &Value, depth: usize) -> Encoded {
    if depth > DEPTH {
        return Err(Mismatch::too_deep());
    }
    let number = match (Form::of(kind), json) {
        (Form::Fields, _) => return fields(kind, object(json)?, depth + 1),
        (Form::Any, _) => return any(kind, object(json)?, depth + 1),
        (Form::Text, _) => return from_text(kind, string(json)?),
        (Form::Wrapper, _) | (Form::Value, Value::Null) => 1,
        (Form::Value, Value::Number(_)) => 2,
        (Form::Value, Value::String(_)) => 3,
        (Form::Value, Value::Bool(_)) => 4,
        (Form::Value, Value::Object(_)) => 5,
        (Form::Value, Value::Array(_)) => 6,
    };
    let only = kind.get_field(number).ok_or_else(|| expected(kind.full_name(), json))?;
    let mut out = Vec::new();
    put_field(&Field::of(&only), json, depth + 1, &mut out).map(|()| out)
}

fn from_text(kind: &MessageDescriptor, text: &str) -> Encoded {
    if text.split(',').count() > MAX_PATHS {
        return Err(Mismatch::new(format!("it has more than {MAX_PATHS} paths")));
    }
    let parsed = DynamicMessage::deserialize(well_known(kind.full_name()), serde_json::Value::from(text));
    Ok(parsed.map_err(|it| Mismatch::new(format!("{:.300}", it.to_string())))?.encode_to_vec())
}

/// Decoding writes a field's own name, so that wins over another field's JSON name.
fn find(kind: &MessageDescriptor, name: &str) -> Option<Field> {
    let declared = kind.get_field_by_name(name).or_else(|| kind.get_field_by_json_name(name));
    declared.as_ref().map(Field::of).or_else(|| {
        let extension =
            kind.parent_pool().get_extension_by_name(name.strip_prefix('[')?.strip_suffix(']')?)?;
        (extension.containing_message() == *kind).then(|| Field::of_extension(&extension))
    })
}

fn fields(kind: &MessageDescriptor, json: &Object, depth: usize) -> Encoded {
    let mut given = Vec::with_capacity(json.len().min(kind.fields().len()));
    for (name, value) in json.iter() {
        let field = find(kind, name)
            .ok_or_else(|| Mismatch::new(format!("unrecognized field name '{name:.100}'")))?;
        let has_null = is_null(&field.kind) || field.kind.as_message().map(Form::of) == Some(Form::Value);
        if !value.is_null() || has_null && !field.is_repeated {
            given.push((field, name, value));
        }
    }
    given.sort_unstable_by_key(|it| it.0.number);
    let mut oneofs = HashSet::new();
    let mut out = Vec::new();
    for spellings in given.chunk_by(|left, right| left.0.number == right.0.number) {
        let (field, name, value) = &spellings[0];
        if let Some((_, other, _)) = spellings[1..].iter().find(|it| it.2 != *value) {
            return Err(Mismatch::new(format!("the field has another value as '{other:.100}'")).within(name));
        }
        if field.oneof.is_some_and(|it| !oneofs.insert(it)) {
            return Err(Mismatch::new("another field of its oneof is set too").within(name));
        }
        put_field(field, value, depth, &mut out).map_err(|it| it.within(name))?;
    }
    Ok(out)
}

fn any(any: &MessageDescriptor, json: &Object, depth: usize) -> Encoded {
    if json.iter().all(|(name, value)| matches!(name, "@type" | "value") && value.as_str() == Some("")) {
        return Ok(Vec::new());
    }
    let url = string(json.get("@type").unwrap_or(&Value::Null)).map_err(|it| it.within("@type"))?;
    let kind = url.rsplit_once('/').and_then(|(_, name)| any.parent_pool().get_message_by_name(name));
    let kind = kind
        .ok_or_else(|| Mismatch::new(format!("the schema has no message for the type URL '{url:.200}'")))?;
    let only_value = if json.len() == 2 { json.get("value") } else { None };
    let payload = match (Form::of(&kind), only_value) {
        (Form::Fields, Some(value)) if kind.full_name() == "google.protobuf.Empty" => {
            message(&kind, value, depth)
        }
        (Form::Fields, _) => fields(&kind, &json.without(&["@type"]), depth + 1),
        (_, Some(value)) => message(&kind, value, depth).map_err(|it| it.within("value")),
        (_, None) => Err(Mismatch::new("expected exactly the fields '@type' and 'value'")),
    }?;
    let mut out = Vec::new();
    put_sized(1, url.as_bytes(), &mut out);
    if !payload.is_empty() {
        put_sized(2, &payload, &mut out);
    }
    Ok(out)
}

fn put_field(field: &Field, json: &Value, depth: usize, out: &mut Vec<u8>) -> Result<(), Mismatch> {
    let Field { number, wire_type, .. } = *field;
    if !field.is_repeated {
        let bytes = &value(field, json, depth)?;
        if field.has_presence || bytes.iter().any(|it| *it != 0 || wire_type == SIZED) {
            Entry { number, wire_type, bytes }.put(out);
        }
        return Ok(());
    }
    if let Some(pair) = field.map() {
        return object(json)?.iter().try_for_each(|(key, json)| {
            map_entry(&pair, key, json, depth)
                .map(|it| put_sized(number, &it, out))
                .map_err(|it| it.within(key))
        });
    }
    let mut packed = Vec::new();
    for (at, item) in json.as_array().ok_or_else(|| expected("an array", json))?.iter().enumerate() {
        let bytes = &value(field, item, depth).map_err(|it| it.within(at))?;
        if field.is_packed {
            packed.extend(bytes);
        } else {
            Entry { number, wire_type, bytes }.put(out);
        }
    }
    if !packed.is_empty() {
        put_sized(number, &packed, out);
    }
    Ok(())
}

fn map_entry([keys, values]: &[Field; 2], key: &str, json: &Value, depth: usize) -> Encoded {
    let key = match key.parse::<bool>() {
        Ok(flag) if keys.kind == Kind::Bool => Value::Bool(flag),
        _ => key.into(),
    };
    let mut out = Vec::new();
    put_field(keys, &key, depth, &mut out)?;
    put_field(values, json, depth + 1, &mut out).map(|()| out)
}

/// One value, without its tag and length.
fn value(field: &Field, json: &Value, depth: usize) -> Encoded {
    checkpoint();
    let zigzag = |it: i64| ((it << 1) ^ (it >> 63)).cast_unsigned();
    let extend = |it: i32| i64::from(it).cast_unsigned();
    let bits = match &field.kind {
        Kind::Message(kind) => return message(kind, json, depth),
        Kind::String => return Ok(string(json)?.into()),
        Kind::Bytes => {
            let standard = string(json)?.replace('-', "+").replace('_', "/");
            return decode_base64(&standard).ok_or_else(|| expected("base64", json));
        }
        Kind::Bool => json.as_bool().map(u64::from),
        Kind::Float => float::<f32>(json).map(|it| it.to_bits().into()),
        Kind::Double => float(json).map(f64::to_bits),
        kind if is_null(kind) && json.is_null() => Some(0),
        Kind::Enum(it) if let Some(name) = json.as_str() => {
            it.get_value_by_name(name).map(|it| extend(it.number()))
        }
        Kind::Enum(_) | Kind::Int32 | Kind::Sfixed32 => integer(json).map(extend),
        Kind::Int64 | Kind::Sfixed64 => integer(json).map(i64::cast_unsigned),
        Kind::Uint32 | Kind::Fixed32 => integer::<u32>(json).map(u64::from),
        Kind::Uint64 | Kind::Fixed64 => integer(json),
        Kind::Sint32 => integer::<i32>(json).map(|it| zigzag(it.into())),
        Kind::Sint64 => integer(json).map(zigzag),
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

/// Any number may be in quotes.
fn number_text(json: &Value) -> Option<Cow<'_, str>> {
    json.as_number().map(|it| it.text()).or(json.as_str().map(Cow::from))
}

/// The nearest value. A number that is too large does not become infinite.
fn float<T: FromStr + Into<f64> + Copy>(json: &Value) -> Option<T> {
    let text = number_text(json)?;
    text.parse()
        .ok()
        .filter(|it: &T| (*it).into().is_finite() || !text.contains(|it: char| it.is_ascii_digit()))
}

/// The exact value, also of `1.0` and `1e18`.
fn integer<T: TryFrom<i128>>(json: &Value) -> Option<T> {
    let text = number_text(json)?;
    let exact = text.parse().ok().or_else(|| {
        let Digits { is_negative, digits, power } = Digits::parse(&text)?;
        let digits: i128 = format!("{}0{digits}", if is_negative { "-" } else { "" }).parse().ok()?;
        digits.checked_mul(10_i128.checked_pow(power.try_into().ok()?)?)
    });
    exact?.try_into().ok()
}
