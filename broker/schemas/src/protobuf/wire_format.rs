//! Reads and writes Protobuf's wire format, without a schema.
//!
//! A message is a sequence of entries. Each begins with a *tag*, a varint that holds a field number and a wire type.

use prost::encoding::encode_varint;

use crate::{limits::Mismatch, varint::take_varint};

/// The wire types.
pub(super) const VARINT: u64 = 0;
pub(super) const EIGHT_BYTES: u64 = 1;
/// A length, followed by that many bytes.
pub(super) const SIZED: u64 = 2;
/// A group's entries follow, up to a tag with `GROUP_END`.
pub(super) const GROUP: u64 = 3;
pub(super) const GROUP_END: u64 = 4;
pub(super) const FOUR_BYTES: u64 = 5;

pub(super) const MAX_FIELD_NUMBER: u32 = (1 << 29) - 1;

#[derive(Clone, Copy)]
pub(super) struct Tag {
    /// The field number, which may be invalid.
    pub(super) number: u64,
    pub(super) wire_type: u64,
}

impl Tag {
    #[inline]
    pub(super) fn take(rest: &mut &[u8]) -> Result<Self, Mismatch> {
        let tag = take_varint(rest).ok_or_else(truncated)?;
        Ok(Self { number: tag >> 3, wire_type: tag & 7 })
    }
}

/// One occurrence of a field.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) number: u32,
    pub(super) wire_type: u64,
    /// The value, without its tags and its length.
    pub(super) bytes: &'a [u8],
}

impl<'a> Entry<'a> {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_tag(self.number, self.wire_type, out);
        if self.wire_type == SIZED {
            encode_varint(self.bytes.len() as u64, out);
        }
        out.extend(self.bytes);
        if self.wire_type == GROUP {
            put_tag(self.number, GROUP_END, out);
        }
    }

    fn take(rest: &mut &'a [u8]) -> Result<Self, Mismatch> {
        let Tag { number, wire_type } = Tag::take(rest)?;
        let bytes = if wire_type == GROUP { take_group(rest)? } else { take_value(rest, wire_type)? };
        Ok(Self { number: number as u32, wire_type, bytes })
    }
}

/// The entries of a message. The iterator ends after an error.
pub(super) fn entries(mut message: &[u8]) -> impl Iterator<Item = Result<Entry<'_>, Mismatch>> {
    std::iter::from_fn(move || {
        if message.is_empty() {
            return None;
        }

        let entry = Entry::take(&mut message);
        if entry.is_err() {
            message = &[];
        }
        Some(entry)
    })
}

/// Takes one value that is not a group. A sized value is returned without its length.
pub(super) fn take_value<'a>(rest: &mut &'a [u8], wire_type: u64) -> Result<&'a [u8], Mismatch> {
    let length: usize = match wire_type {
        VARINT => {
            let start = *rest;
            take_varint(rest).ok_or_else(truncated)?;
            return Ok(&start[..start.len() - rest.len()]);
        }
        EIGHT_BYTES => 8,
        FOUR_BYTES => 4,
        SIZED => take_varint(rest).and_then(|length| usize::try_from(length).ok()).ok_or_else(truncated)?,
        _ => return Err(Mismatch::new(format!("the wire type {wire_type} is invalid here"))),
    };
    rest.split_off(..length).ok_or_else(truncated)
}

pub(super) fn put_sized(number: u32, bytes: &[u8], out: &mut Vec<u8>) {
    Entry { number, wire_type: SIZED, bytes }.put(out);
}

/// Whether a list of values with this wire type can be packed into one sized entry.
pub(super) fn is_packable(wire_type: u64) -> bool {
    wire_type != SIZED && wire_type != GROUP
}

/// Takes the rest of a group whose start tag has been read, and returns its entries.
fn take_group<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Mismatch> {
    let start = *rest;
    let mut nested_groups = 0_usize;
    loop {
        let contents = &start[..start.len() - rest.len()];
        match Tag::take(rest)?.wire_type {
            GROUP_END if nested_groups == 0 => return Ok(contents),
            GROUP_END => nested_groups -= 1,
            GROUP => nested_groups += 1,
            other => _ = take_value(rest, other)?,
        }
    }
}

fn put_tag(number: u32, wire_type: u64, out: &mut Vec<u8>) {
    encode_varint((u64::from(number) << 3) | wire_type, out);
}

fn truncated() -> Mismatch {
    Mismatch::new("the data ends within the value")
}
