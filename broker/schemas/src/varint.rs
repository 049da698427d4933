//! Variable-length integers, as Avro and Protobuf write them.

/// Reads a variable-length integer, as Avro and Protobuf write it.
#[inline]
pub(crate) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for (at, byte) in bytes.iter().take(10).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * at);
        if *byte < 0x80 {
            *bytes = &bytes[at + 1..];
            return (at < 9 || *byte < 2).then_some(value);
        }
    }
    None
}

#[inline]
pub(crate) fn take_zigzag(bytes: &mut &[u8]) -> Option<i64> {
    take_varint(bytes).map(|it| (it >> 1).cast_signed() ^ -(it & 1).cast_signed())
}

pub(crate) fn put_zigzag(value: i64, out: &mut Vec<u8>) {
    prost::encoding::encode_varint(((value << 1) ^ (value >> 63)).cast_unsigned(), out);
}
