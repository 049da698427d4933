//! AMQP's primitive types. Integers are big-endian. A short string has a `u8` length, and a long string a `u32` length.

use bytes::{BufMut, Bytes, TryGetError};

/// Why bytes could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

pub(super) const TRUNCATED: Malformed = Malformed("a field is truncated");

impl From<TryGetError> for Malformed {
    fn from(_: TryGetError) -> Self {
        TRUNCATED
    }
}

fn take(input: &mut Bytes, length: usize) -> Result<Bytes, Malformed> {
    if length <= input.len() { Ok(input.split_to(length)) } else { Err(TRUNCATED) }
}

pub fn short_string(input: &mut Bytes) -> Result<Bytes, Malformed> {
    let length = bytes::Buf::try_get_u8(input)?;
    take(input, length.into())
}

pub fn long_string(input: &mut Bytes) -> Result<Bytes, Malformed> {
    let length = bytes::Buf::try_get_u32(input)?;
    take(input, length as usize)
}

/// A short string that is a name or a routing key.
pub fn text(input: &mut Bytes) -> Result<String, Malformed> {
    let bytes = short_string(input)?;
    str::from_utf8(&bytes).map(str::to_owned).map_err(|_| Malformed("a name or routing key is not UTF-8"))
}

/// Writes the first 255 bytes.
pub fn put_short_string(out: &mut Vec<u8>, bytes: &[u8]) {
    let length = u8::try_from(bytes.len()).unwrap_or(u8::MAX);
    out.put_u8(length);
    out.put_slice(&bytes[..length.into()]);
}

pub fn put_long_string(out: &mut Vec<u8>, bytes: &[u8]) {
    put_sized(out, |out| out.put_slice(bytes));
}

/// Writes a `u32` length, followed by what `put` writes.
pub fn put_sized(out: &mut Vec<u8>, put: impl FnOnce(&mut Vec<u8>)) {
    out.put_u32(0);
    let start = out.len();
    put(out);
    let length = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&length.to_be_bytes());
}
