//! Walks the encoded contents of tables and arrays without allocating. An encoded value begins with its type tag.

use bytes::{Buf, Bytes};

use super::{
    super::wire::{Malformed, TRUNCATED},
    MAX_DEPTH, integer_type,
};

/// The tag and the length before the contents of a string, an array or a table.
pub(super) const PREFIX_BYTES: usize = 5;

fn next_value<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let mut input = *rest;
    let length = match input.try_get_u8()? {
        b'V' => 1,
        b't' => 2,
        b'f' => 5,
        b'D' => 6,
        b'd' | b'T' => 9,
        b'S' | b'x' | b'A' | b'F' => PREFIX_BYTES.saturating_add(input.try_get_u32()? as usize),
        tag => 1 + integer_type(tag).ok_or(Malformed("a table has a field of an unknown type"))?.0,
    };
    rest.split_off(..length).ok_or(TRUNCATED)
}

fn next_name<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Malformed> {
    let length = rest.try_get_u8()?;
    rest.split_off(..usize::from(length)).ok_or(TRUNCATED)
}

/// The encoded values of a valid array.
pub(super) fn values(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || next_value(&mut rest).ok())
}

/// The names and encoded values of a valid table.
pub(super) fn fields(mut rest: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    std::iter::from_fn(move || Some((next_name(&mut rest).ok()?, next_value(&mut rest).ok()?)))
}

/// The contents of a value that is a long string.
pub(super) fn text(value: &[u8]) -> Option<&[u8]> {
    let contents = value.get(PREFIX_BYTES..)?;
    (value[0] == b'S').then_some(contents)
}

/// Validates a table's contents. In the result, true is always 1, so that equal tables have equal bytes.
pub(super) fn normalized(fields: Bytes) -> Result<Bytes, Malformed> {
    let mut copy = None;
    validate(&fields, true, 0, &mut |value| {
        let at = value.as_ptr().addr() - fields.as_ptr().addr();
        copy.get_or_insert_with(|| fields.to_vec())[at + 1] = 1;
    })?;
    Ok(copy.map_or(fields, Bytes::from))
}

fn validate(
    mut rest: &[u8],
    has_names: bool,
    depth: usize,
    normalize: &mut dyn FnMut(&[u8]),
) -> Result<(), Malformed> {
    while !rest.is_empty() {
        if depth > MAX_DEPTH {
            return Err(Malformed("tables and arrays are nested more than 32 deep"));
        }
        if has_names {
            next_name(&mut rest)?;
        }
        let value = next_value(&mut rest)?;
        match value {
            [tag @ (b'A' | b'F'), ..] => {
                validate(&value[PREFIX_BYTES..], *tag == b'F', depth + 1, normalize)?
            }
            [b't', 2..=u8::MAX] => normalize(value),
            _ => {}
        }
    }
    Ok(())
}
