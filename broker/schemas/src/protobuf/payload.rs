//! Validates Protobuf messages, and encodes them from JSON.

use prost::Message;
use prost_reflect::{Cardinality, DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};

use super::{Protobuf, messages_of};
use crate::{
    limits::{DEPTH, Mismatch, Steps},
    wire::{Framed, put_zigzag, varint, zigzag},
};

const VARINT: u64 = 0;
const EIGHT_BYTES: u64 = 1;
const SIZED: u64 = 2;
const GROUP: u64 = 3;
const GROUP_END: u64 = 4;
const FOUR_BYTES: u64 = 5;

impl Protobuf {
    /// Reads the message indexes: their count, then a position for each level. A count of 0 means the first message.
    fn select(&self, indexes: &mut &[u8]) -> Option<MessageDescriptor> {
        let count = zigzag(indexes).filter(|it| (0..=DEPTH as i64).contains(it))?;
        let mut next = || usize::try_from(zigzag(indexes)?).ok();
        let first = self.file.messages().nth(if count == 0 { 0 } else { next()? })?;
        (1..count).try_fold(first, |outer, _| outer.child_messages().nth(next()?))
    }

    pub(crate) fn message_of<'a>(
        &self,
        framed: &Framed<'a>,
    ) -> Result<(MessageDescriptor, &'a [u8]), String> {
        let mut payload = framed.payload;
        let message = match framed.indexes {
            Some([]) => self.file.messages().next(),
            Some(mut indexes) => self.select(&mut indexes),
            None => self.select(&mut payload),
        };
        Ok((message.ok_or("its message indexes name no message of the schema")?, payload))
    }

    pub(crate) fn indexes_of(&self, name: Option<&str>) -> Result<Vec<u8>, String> {
        let all = messages_of(&self.file);
        let named = |name: &str| {
            all.iter()
                .find(|it| it.full_name() == name.trim_start_matches('.'))
                .or(all.iter().find(|it| it.name() == name))
        };
        let message = name.map_or(all.first(), named).ok_or_else(|| {
            let names = Vec::from_iter(
                all.iter().filter(|it| !it.is_map_entry()).take(10).map(MessageDescriptor::full_name),
            );
            format!(
                "the schema has no message '{:.100}'; it has: {}",
                name.unwrap_or_default(),
                names.join(", ")
            )
        })?;
        // The path alternates between a field number of the descriptor and a position.
        let positions = Vec::from_iter(message.path().iter().skip(1).step_by(2).map(|it| i64::from(*it)));
        let mut out = Vec::new();
        match positions[..] {
            [0] => out.push(0),
            _ => {
                [positions.len() as i64].into_iter().chain(positions).for_each(|it| put_zigzag(it, &mut out))
            }
        }
        Ok(out)
    }

    pub(crate) fn validate(&self, framed: &Framed<'_>) -> Result<(), String> {
        let (message, mut payload) = self.message_of(framed)?;
        Ok(Walk::new(payload.len()).message(Some(&message), &mut payload, None, 0)?)
    }

    pub(crate) fn decode(&self, framed: &Framed<'_>) -> Result<Vec<u8>, String> {
        let (message, payload) = self.message_of(framed)?;
        Ok(super::json::write(message, payload)?)
    }

    pub(crate) fn encode(&self, mut indexes: &[u8], json: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        let kind = self.select(&mut indexes).ok_or("the schema has no message")?;
        crate::json::parse_value(json)?;
        let message =
            DynamicMessage::deserialize(kind.clone(), &mut serde_json::Deserializer::from_slice(json));
        let payload = message.map_err(|it| format!("{:.300}", it.to_string()))?.encode_to_vec();
        Walk::new(payload.len()).message(Some(&kind), &mut &payload[..], None, 0)?;
        out.extend(payload);
        Ok(())
    }
}

/// Checks the wire format without building the message. Unknown fields pass, as they do for every Protobuf reader.
pub(super) struct Walk {
    steps: Steps,
    pub(super) values: usize,
}

fn truncated() -> Mismatch {
    Mismatch::new("the data ends within the value")
}

fn wire_type_of(field: &FieldDescriptor) -> u64 {
    if field.is_group() { GROUP } else { field.kind().wire_type() as u64 }
}

/// Takes one value that is not a group. Returns the contents of a sized one.
fn take<'a>(rest: &mut &'a [u8], wire_type: u64) -> Result<&'a [u8], Mismatch> {
    let length = match wire_type {
        VARINT => varint(rest).map(|_| 0),
        EIGHT_BYTES => Some(8),
        FOUR_BYTES => Some(4),
        SIZED => varint(rest).and_then(|it| usize::try_from(it).ok()),
        _ => return Err(Mismatch::new(format!("the wire type {wire_type} is invalid here"))),
    };
    length.and_then(|it| rest.split_off(..it)).ok_or_else(truncated)
}

impl Walk {
    pub(super) fn new(bytes: usize) -> Self {
        Self { steps: Steps::for_record(bytes), values: 0 }
    }

    pub(super) fn message(
        &mut self,
        message: Option<&MessageDescriptor>,
        rest: &mut &[u8],
        group: Option<u64>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        let is_required = |it: &FieldDescriptor| it.cardinality() == Cardinality::Required;
        let proto2 = message.filter(|it| it.parent_file().syntax() == prost_reflect::Syntax::Proto2);
        let mut missing = std::collections::BTreeSet::from_iter(
            proto2.into_iter().flat_map(|it| it.fields()).filter(is_required).map(|it| it.number()),
        );
        if !self.steps.take(1 + proto2.map_or(0, |it| it.fields().len() / 8)) {
            return Err(Mismatch::too_costly());
        }
        if depth >= DEPTH - 1 {
            return Err(Mismatch::too_deep());
        }
        while !rest.is_empty() || group.is_some() {
            let tag = varint(rest).ok_or_else(truncated)?;
            if tag & 7 == GROUP_END && group == Some(tag >> 3) {
                break;
            }
            let number = u32::try_from(tag).ok().map(|it| it >> 3).filter(|it| *it > 0);
            let number =
                number.ok_or_else(|| Mismatch::new(format!("the field number {} is invalid", tag >> 3)))?;
            missing.remove(&number);
            match message.and_then(|it| it.get_field(number)) {
                Some(field) => self.field(&field, tag, rest, depth).map_err(|it| it.within(field.name()))?,
                None if tag & 7 == GROUP => self.message(None, rest, Some(tag >> 3), depth + 1)?,
                None => _ = take(rest, tag & 7)?,
            }
            self.values += 1;
        }
        match missing.first().and_then(|it| message?.get_field(*it)) {
            Some(field) => Err(Mismatch::new("the required field is missing").within(field.name())),
            None => Ok(()),
        }
    }

    fn field(
        &mut self,
        field: &FieldDescriptor,
        tag: u64,
        rest: &mut &[u8],
        depth: usize,
    ) -> Result<(), Mismatch> {
        let (expected, kind) = (wire_type_of(field), field.kind());
        let is_packed = tag & 7 == SIZED && field.is_list() && ![SIZED, GROUP].contains(&expected);
        if tag & 7 != expected && !is_packed {
            return Err(Mismatch::new(format!("it has the wire type {}, not {expected}", tag & 7)));
        }
        if expected == GROUP {
            return self.message(kind.as_message(), rest, Some(tag >> 3), depth + 1);
        }
        let mut contents = take(rest, tag & 7)?;
        while is_packed && !contents.is_empty() {
            take(&mut contents, expected)?;
            self.values += 1;
        }
        match kind {
            Kind::Message(nested) => self.message(Some(&nested), &mut contents, None, depth + 1),
            Kind::String if str::from_utf8(contents).is_err() => {
                Err(Mismatch::new("the string is not UTF-8"))
            }
            _ => Ok(()),
        }
    }
}
