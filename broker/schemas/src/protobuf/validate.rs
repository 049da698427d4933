//! Checks the wire format of a message against its descriptor, without building the message.
//!
//! Unknown fields pass, as they do for every Protobuf reader.

use std::collections::BTreeSet;

use prost_reflect::{Cardinality, FieldDescriptor, Kind, MessageDescriptor};

use super::{
    adapt::is_proto3,
    wire_format::{GROUP, GROUP_END, MAX_FIELD_NUMBER, SIZED, Tag, is_packable, take_value},
};
use crate::limits::{DEPTH, Mismatch, Steps};

/// Checks the messages of one record, which share a budget of steps.
pub(super) struct Validator {
    steps: Steps,
    /// The number of values and of messages so far. They bound the memory of decoding.
    pub(super) values: usize,
    pub(super) messages: usize,
}

impl Validator {
    pub(super) fn new(record_bytes: usize) -> Self {
        Self { steps: Steps::for_record(record_bytes), values: 0, messages: 0 }
    }

    pub(super) fn check(
        &mut self,
        message: &MessageDescriptor,
        mut bytes: &[u8],
        depth: usize,
    ) -> Result<(), Mismatch> {
        self.check_entries(Some(message), &mut bytes, None, depth)
    }

    pub(super) fn take_steps(&mut self, steps: usize) -> Result<(), Mismatch> {
        if self.steps.take(steps) { Ok(()) } else { Err(Mismatch::too_costly()) }
    }

    /// Checks the entries up to the end of `rest`, or up to the end tag of the group with the number `group`.
    ///
    /// `message` is `None` for a group that the schema does not know.
    fn check_entries(
        &mut self,
        message: Option<&MessageDescriptor>,
        rest: &mut &[u8],
        group: Option<u64>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        let mut missing = self.required_fields(message)?;
        self.messages += 1;
        if depth >= DEPTH - 1 {
            return Err(Mismatch::too_deep());
        }

        while !rest.is_empty() || group.is_some() {
            let tag = Tag::take(rest)?;
            if tag.wire_type == GROUP_END && group == Some(tag.number) {
                break;
            }
            if tag.number == 0 || tag.number > u64::from(MAX_FIELD_NUMBER) {
                return Err(Mismatch::new(format!("the field number {} is invalid", tag.number)));
            }

            let number = tag.number as u32;
            missing.remove(&number);
            match message.and_then(|message| message.get_field(number)) {
                Some(field) => {
                    self.check_field(&field, tag, rest, depth)
                        .map_err(|mismatch| mismatch.within(field.name()))?;
                }
                None if tag.wire_type == GROUP => {
                    self.check_entries(None, rest, Some(tag.number), depth + 1)?
                }
                None => _ = take_value(rest, tag.wire_type)?,
            }
            self.values += 1;
        }

        match missing.first().and_then(|number| message?.get_field(*number)) {
            Some(field) => Err(Mismatch::new("the required field is missing").within(field.name())),
            None => Ok(()),
        }
    }

    /// Returns the numbers of a message's required fields, and charges for the message. Only proto2 has such fields.
    fn required_fields(&mut self, message: Option<&MessageDescriptor>) -> Result<BTreeSet<u32>, Mismatch> {
        let Some(proto2) = message.filter(|message| !is_proto3(&message.parent_file())) else {
            self.take_steps(1)?;
            return Ok(BTreeSet::new());
        };

        let required = proto2.fields().filter(|field| field.cardinality() == Cardinality::Required);
        let numbers: BTreeSet<_> = required.map(|field| field.number()).collect();
        self.take_steps(1 + proto2.fields().len() / 8 + numbers.len())?;
        Ok(numbers)
    }

    /// Checks the value that follows `tag`.
    fn check_field(
        &mut self,
        field: &FieldDescriptor,
        tag: Tag,
        rest: &mut &[u8],
        depth: usize,
    ) -> Result<(), Mismatch> {
        let kind = field.kind();
        let expected = if field.is_group() { GROUP } else { kind.wire_type() as u64 };
        let is_packed = tag.wire_type == SIZED && field.is_list() && is_packable(expected);
        if tag.wire_type != expected && !is_packed {
            return Err(Mismatch::new(format!("it has the wire type {}, not {expected}", tag.wire_type)));
        }

        if expected == GROUP {
            return self.check_entries(kind.as_message(), rest, Some(tag.number), depth + 1);
        }

        let mut contents = take_value(rest, tag.wire_type)?;
        if is_packed {
            while !contents.is_empty() {
                take_value(&mut contents, expected)?;
                self.values += 1;
            }
        }

        match kind {
            Kind::Message(nested) => self.check(&nested, contents, depth + 1),
            Kind::String if str::from_utf8(contents).is_err() => {
                Err(Mismatch::new("the string is not UTF-8"))
            }
            _ => Ok(()),
        }
    }
}
