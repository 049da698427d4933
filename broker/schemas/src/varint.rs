//! Variable-length integers, as Avro and Protobuf write them.
//!
//! Each byte holds seven bits, the lowest first, and its top bit is set if another byte follows. The zigzag encoding
//! maps 0, -1, 1, -2 to 0, 1, 2, 3, so that small negative numbers are short too.

const MAX_BYTES: usize = 10;

/// Takes an unsigned integer from the front of `bytes`. Returns `None` if it is truncated, or exceeds 64 bits.
#[inline]
pub(crate) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for (index, byte) in bytes.iter().take(MAX_BYTES).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * index);

        if *byte < 0x80 {
            *bytes = &bytes[index + 1..];
            // Nine bytes hold 63 bits, which leaves one bit for the tenth.
            let fits = index < MAX_BYTES - 1 || *byte < 2;
            return fits.then_some(value);
        }
    }
    None
}

/// Like `take_varint`, for a signed integer in the zigzag encoding.
#[inline]
pub(crate) fn take_zigzag(bytes: &mut &[u8]) -> Option<i64> {
    let bits = take_varint(bytes)?;
    Some((bits >> 1).cast_signed() ^ -(bits & 1).cast_signed())
}

pub(crate) fn put_zigzag(value: i64, out: &mut Vec<u8>) {
    prost::encoding::encode_varint(to_zigzag(value), out);
}

#[inline]
pub(crate) fn to_zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}
