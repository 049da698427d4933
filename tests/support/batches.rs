//! Encodes and decodes record batches with the `kafka-protocol` crate, which is built without zstd (see `Cargo.toml`).

use bytes::{BufMut, Bytes, BytesMut};
use kafka_protocol::records::{
    Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, RecordSet,
};

/// The position of the byte of a batch's attributes whose lowest three bits are the codec.
const CODEC_POSITION: usize = 22;

pub(crate) fn encode(records: &[Record], compression: Compression) -> Bytes {
    let zstd = |plain: &mut BytesMut, out: &mut BytesMut, _| {
        Ok(zstd::stream::copy_encode(&plain[..], out.writer(), 3)?)
    };
    let custom = (compression == Compression::Zstd).then_some(zstd);
    let options = RecordEncodeOptions { version: 2, compression };
    let mut batch = BytesMut::new();
    RecordBatchEncoder::encode_with_custom_compression(&mut batch, records, &options, custom)
        .expect("encoding a batch");
    batch.freeze()
}

pub(crate) fn decode_all(mut bytes: Bytes) -> std::io::Result<Vec<RecordSet>> {
    let zstd = |compressed: &mut Bytes, _| Ok(Bytes::from(zstd::decode_all(&compressed[..])?));
    let mut sets = Vec::new();
    while !bytes.is_empty() {
        let is_zstd = bytes.get(CODEC_POSITION).is_some_and(|byte| byte & 7 == Compression::Zstd as u8);
        let set = RecordBatchDecoder::decode_with_custom_compression(&mut bytes, is_zstd.then_some(zstd));
        sets.push(set.map_err(std::io::Error::other)?);
    }
    Ok(sets)
}
