//! Reads and writes the wire format, and validates messages.

use prost::encoding::encode_varint;
use prost_reflect::{Cardinality, FieldDescriptor, Kind, MessageDescriptor};

use super::{Protobuf, adapt::is_proto3, encode, json};
use crate::{
    limits::{DEPTH, Mismatch, Steps},
    tree::{Counted, LEVELS},
    varint::take_varint,
    wire::Framed,
    work::turn,
};

pub(super) const VARINT: u64 = 0;
pub(super) const EIGHT_BYTES: u64 = 1;
pub(super) const SIZED: u64 = 2;
pub(super) const GROUP: u64 = 3;
const GROUP_END: u64 = 4;
pub(super) const FOUR_BYTES: u64 = 5;

impl Protobuf {
    pub(crate) fn message_of<'a>(
        &self,
        framed: &Framed<'a>,
    ) -> Result<(MessageDescriptor, &'a [u8]), String> {
        let mut payload = framed.payload;
        let message = match framed.indexes {
            Some([]) => self.select(&mut &[0][..]),
            Some(mut indexes) => self.select(&mut indexes),
            None => self.select(&mut payload),
        };
        Ok((message.ok_or("its message indexes name no message of the schema")?, payload))
    }

    pub(crate) fn validate(&self, framed: &Framed<'_>) -> Result<(), String> {
        let (message, mut payload) = self.message_of(framed)?;
        Ok(Walk::new(payload.len()).message(Some(&message), &mut payload, None, 0)?)
    }

    pub(crate) fn decode(&self, framed: &Framed<'_>) -> Result<Vec<u8>, String> {
        let (message, payload) = self.message_of(framed)?;
        Ok(json::write(&message, payload)?)
    }

    pub(crate) fn encode(&self, mut indexes: &[u8], json: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        let kind = self.select(&mut indexes).ok_or("the schema has no message")?;
        let counted = Counted::new(json, LEVELS)?;
        let _turn = turn(encode::memory(&counted, json.len()));
        let payload = encode::message(&kind, &counted.parse()?, 0)?;
        Walk::new(payload.len()).message(Some(&kind), &mut &payload[..], None, 0)?;
        out.extend(payload);
        Ok(())
    }
}

/// Checks the wire format without building the message. Unknown fields pass, as they do for every Protobuf reader.
pub(super) struct Walk {
    steps: Steps,
    pub(super) values: usize,
    pub(super) messages: usize,
}

fn truncated() -> Mismatch {
    Mismatch::new("the data ends within the value")
}

fn wire_type_of(field: &FieldDescriptor) -> u64 {
    if field.is_group() { GROUP } else { field.kind().wire_type() as u64 }
}

/// Takes one value that is not a group. A sized one is returned without its length.
pub(super) fn take<'a>(rest: &mut &'a [u8], wire_type: u64) -> Result<&'a [u8], Mismatch> {
    let length = match wire_type {
        VARINT => {
            let before = *rest;
            return take_varint(rest).map(|_| &before[..before.len() - rest.len()]).ok_or_else(truncated);
        }
        EIGHT_BYTES => Some(8),
        FOUR_BYTES => Some(4),
        SIZED => take_varint(rest).and_then(|it| usize::try_from(it).ok()),
        _ => return Err(Mismatch::new(format!("the wire type {wire_type} is invalid here"))),
    };
    length.and_then(|it| rest.split_off(..it)).ok_or_else(truncated)
}

/// One occurrence of a field.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) number: u32,
    pub(super) wire_type: u64,
    /// Without its tags and its length.
    pub(super) bytes: &'a [u8],
}

impl<'a> Entry<'a> {
    fn take(rest: &mut &'a [u8]) -> Result<Self, Mismatch> {
        let tag = take_varint(rest).ok_or_else(truncated)?;
        let wire_type = tag & 7;
        let bytes = if wire_type == GROUP { take_group(rest) } else { take(rest, wire_type) }?;
        Ok(Self { number: (tag >> 3) as u32, wire_type, bytes })
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        encode_varint(u64::from(self.number) << 3 | self.wire_type, out);
        if self.wire_type == SIZED {
            encode_varint(self.bytes.len() as u64, out);
        }
        out.extend(self.bytes);
        if self.wire_type == GROUP {
            encode_varint(u64::from(self.number) << 3 | GROUP_END, out);
        }
    }
}

fn take_group<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Mismatch> {
    let start = *rest;
    let mut inner = 0_usize;
    loop {
        let contents = &start[..start.len() - rest.len()];
        match take_varint(rest).ok_or_else(truncated)? & 7 {
            GROUP_END if inner == 0 => return Ok(contents),
            GROUP_END => inner -= 1,
            GROUP => inner += 1,
            other => _ = take(rest, other)?,
        }
    }
}

/// Ends after an error.
pub(super) fn entries(mut message: &[u8]) -> impl Iterator<Item = Result<Entry<'_>, Mismatch>> {
    std::iter::from_fn(move || {
        (!message.is_empty()).then(|| Entry::take(&mut message).inspect_err(|_| message = &[]))
    })
}

pub(super) fn put_sized(number: u32, bytes: &[u8], out: &mut Vec<u8>) {
    Entry { number, wire_type: SIZED, bytes }.put(out);
}

impl Walk {
    pub(super) fn new(bytes: usize) -> Self {
        Self { steps: Steps::for_record(bytes), values: 0, messages: 0 }
    }

    pub(super) fn spend(&mut self, steps: usize) -> Result<(), Mismatch> {
        if self.steps.take(steps) { Ok(()) } else { Err(Mismatch::too_costly()) }
    }

    pub(super) fn message(
        &mut self,
        message: Option<&MessageDescriptor>,
        rest: &mut &[u8],
        group: Option<u64>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        let is_required = |it: &FieldDescriptor| it.cardinality() == Cardinality::Required;
        let proto2 = message.filter(|it| !is_proto3(&it.parent_file()));
        let required = proto2.into_iter().flat_map(|message| message.fields()).filter(is_required);
        let mut missing: std::collections::BTreeSet<_> = required.map(|field| field.number()).collect();
        self.spend(1 + proto2.map_or(0, |it| it.fields().len() / 8) + missing.len())?;
        self.messages += 1;
        if depth >= DEPTH - 1 {
            return Err(Mismatch::too_deep());
        }
        while !rest.is_empty() || group.is_some() {
            let tag = take_varint(rest).ok_or_else(truncated)?;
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
