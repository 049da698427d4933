//! Reads and writes MQTT's data types.

use bytes::{Buf, BufMut, Bytes};

use crate::reason::{Code, Reason};

/// A variable byte integer has seven bits of its value in each byte, and this bit in all but the last.
const CONTINUATION_BIT: u8 = 0x80;
const MAX_VARINT_BYTES: usize = 4;

/// Whether `input` has enough bytes to read a variable byte integer, or to tell that it is malformed.
pub(crate) fn has_varint(input: &[u8]) -> bool {
    input.len() >= MAX_VARINT_BYTES || input.iter().any(|&byte| byte & CONTINUATION_BIT == 0)
}

/// Reads a variable byte integer.
pub(crate) fn varint(input: &mut impl Buf) -> Result<u32, Reason> {
    let mut value = 0;
    for index in 0..MAX_VARINT_BYTES {
        let byte = input.try_get_u8()?;
        value |= u32::from(byte & !CONTINUATION_BIT) << (7 * index);
        if byte & CONTINUATION_BIT == 0 {
            return Ok(value);
        }
    }
    Err(Code::Malformed.because("a length has more than four bytes"))
}

/// Reads a length of two bytes, and that many bytes.
pub(crate) fn binary(input: &mut Bytes) -> Result<Bytes, Reason> {
    let length = input.try_get_u16()?;
    take(input, length.into())
}

pub(crate) fn string(input: &mut Bytes) -> Result<String, Reason> {
    let bytes = binary(input)?;
    match str::from_utf8(&bytes) {
        Ok(text) if !text.contains('\0') => Ok(text.to_owned()),
        _ => Err(Code::Malformed.because("a string is not UTF-8, or contains a null character")),
    }
}

pub(crate) fn take(input: &mut Bytes, length: usize) -> Result<Bytes, Reason> {
    if length > input.len() {
        return Err(Code::Malformed.because("the packet is truncated"));
    }
    Ok(input.split_to(length))
}

pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: usize) {
    while value >= usize::from(CONTINUATION_BIT) {
        out.push(value as u8 | CONTINUATION_BIT);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends binary data or a string, which must not be longer than 65,535 bytes.
pub(crate) fn put_binary(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u16(bytes.len() as u16);
    out.put_slice(bytes);
}
