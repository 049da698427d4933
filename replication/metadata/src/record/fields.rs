//! Encodes and decodes the field types that several records share.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use uuid::Uuid;

use crate::Configs;

/// The length prefix of a string or a list, and so the size of an empty one.
pub(super) const LENGTH_BYTES: usize = size_of::<u32>();

pub(super) fn put_configs(out: &mut BytesMut, configs: &Configs) {
    out.put_u32(configs.len() as u32);
    for (name, value) in configs {
        put_text(out, name);
        put_text(out, value);
    }
}

pub(super) fn get_configs(bytes: &mut &[u8]) -> io::Result<Configs> {
    let configs = get_list(bytes, 2 * LENGTH_BYTES, |bytes| Ok((get_text(bytes)?, get_text(bytes)?)))?;
    Ok(configs.into_iter().collect())
}

pub(super) fn put_text(out: &mut BytesMut, text: &str) {
    put_bytes(out, text.as_bytes());
}

pub(super) fn get_text(bytes: &mut &[u8]) -> io::Result<String> {
    String::from_utf8(get_bytes(bytes)?).map_err(|error| malformed(error.to_string()))
}

pub(super) fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

pub(super) fn get_bytes(bytes: &mut &[u8]) -> io::Result<Vec<u8>> {
    let len = bytes.try_get_u32()? as usize;
    let taken =
        bytes.split_off(..len).ok_or_else(|| malformed(format!("truncated string of {len} bytes")))?;
    Ok(taken.to_vec())
}

/// Writes whether there is a value, and then the value, which is empty if there is none.
pub(super) fn put_optional(out: &mut BytesMut, value: Option<&[u8]>) {
    out.put_u8(value.is_some().into());
    put_bytes(out, value.unwrap_or_default());
}

pub(super) fn get_optional(bytes: &mut &[u8]) -> io::Result<Option<Bytes>> {
    let exists = bytes.try_get_u8()? != 0;
    let value = Bytes::from(get_bytes(bytes)?);
    Ok(exists.then_some(value))
}

pub(super) fn get_uuid(bytes: &mut &[u8]) -> io::Result<Uuid> {
    Ok(Uuid::from_u128(bytes.try_get_u128()?))
}

/// Reads a list in which each element takes at least `min_element_bytes`. If the remaining bytes are too few for the
/// declared element count, fails before allocating any memory.
pub(super) fn get_list<T>(
    bytes: &mut &[u8],
    min_element_bytes: usize,
    mut get: impl FnMut(&mut &[u8]) -> io::Result<T>,
) -> io::Result<Vec<T>> {
    let count = bytes.try_get_u32()? as usize;
    if count > bytes.len() / min_element_bytes {
        return Err(malformed(format!("{count} elements in {} bytes", bytes.len())));
    }
    (0..count).map(|_| get(bytes)).collect()
}

pub(super) fn malformed(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
