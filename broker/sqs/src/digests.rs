//! The digests that the protocol uses, all in lowercase hexadecimal. SDKs verify the MD5 checksums of messages.

use std::fmt::Write;

use alluvium_formats::sqs::Attributes;
use aws_lc_rs::digest::{SHA256, digest};

/// The byte that marks the type of an attribute's value in its checksum.
const STRING_TRANSPORT: u8 = 1;
const BINARY_TRANSPORT: u8 = 2;

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

pub(crate) fn md5_of(bytes: &[u8]) -> String {
    hex(&md5::compute(bytes).0)
}

/// The checksum of a message's attributes, which are encoded in the order of their names.
pub(crate) fn md5_of_attributes(attributes: &Attributes) -> String {
    let mut encoded = Vec::new();
    for (name, attribute) in attributes {
        put_with_length(&mut encoded, name.as_bytes());
        put_with_length(&mut encoded, attribute.data_type.as_bytes());
        encoded.push(if attribute.is_binary() { BINARY_TRANSPORT } else { STRING_TRANSPORT });
        put_with_length(&mut encoded, &attribute.value);
    }
    md5_of(&encoded)
}

fn put_with_length(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u32).to_be_bytes());
    out.extend_from_slice(bytes);
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        _ = write!(text, "{byte:02x}");
    }
    text
}
