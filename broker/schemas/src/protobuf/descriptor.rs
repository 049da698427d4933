//! Encoded descriptors. A decoded `FileDescriptorProto` lacks the custom options, so those are copied between encodings.

use std::collections::HashMap;

use alluvium_formats::records::json::decode_base64;
use prost::Message;
use prost_reflect::{
    Kind, MessageDescriptor,
    prost_types::{DescriptorProto, FileDescriptorProto},
};

use super::{
    cost::Cost,
    mapping::well_known,
    payload::{Entry, Walk, entries, put_sized},
};
use crate::source::without_bom;

const FILE: &str = "google.protobuf.FileDescriptorProto";
/// Field numbers in `descriptor.proto`.
pub(super) const MESSAGE_TYPE: u32 = 4;
pub(super) const NESTED_TYPE: u32 = 3;
const SOURCE_CODE_INFO: u32 = 9;

pub(super) fn bytes_of(text: &str) -> Option<Vec<u8>> {
    decode_base64(without_bom(text).trim()).filter(|it| !it.is_empty())
}

/// Whether a Protobuf schema is a descriptor in base64, and not source text.
pub fn is_descriptor(text: &str) -> bool {
    bytes_of(text).is_some()
}

pub(super) fn decode(bytes: &[u8], cost: &mut Cost) -> Result<FileDescriptorProto, String> {
    let malformed = |reason: String| format!("it is neither source text nor a descriptor: {reason}");
    let mut bare = Vec::new();
    for entry in entries(bytes) {
        let entry = entry.map_err(|it| malformed(it.into()))?;
        if entry.number != SOURCE_CODE_INFO {
            entry.put(&mut bare);
        }
    }
    let mut walk = Walk::new(bare.len());
    walk.message(Some(&well_known(FILE)), &mut &bare[..], None, 0).map_err(|it| malformed(it.into()))?;
    cost.decode_descriptor(bytes.len(), &walk)?;
    let file = FileDescriptorProto::decode(&bare[..]).map_err(|it| malformed(it.to_string()))?;
    match file.syntax() {
        "" | "proto2" | "proto3" => Ok(file),
        syntax => Err(format!("the descriptor has the syntax '{syntax:.50}': expected proto2 or proto3")),
    }
}

/// Encodes `file` with the options of `original`, which has the same parts in the same order.
pub(super) fn with_options(file: &FileDescriptorProto, original: &[u8]) -> Vec<u8> {
    graft(&well_known(FILE), &file.encode_to_vec(), original)
}

fn graft(kind: &MessageDescriptor, part: &[u8], original: &[u8]) -> Vec<u8> {
    let originals = |number: u32| entries(original).flatten().filter(move |it| it.number == number);
    let options = kind.get_field_by_name("options").map_or(0, |it| it.number());
    let mut lists = HashMap::new();
    let mut out = Vec::new();
    for entry in entries(part).flatten().filter(|it| it.number != options) {
        match kind.get_field(entry.number).filter(|it| it.is_list()).map(|it| it.kind()) {
            Some(Kind::Message(nested)) => {
                let twin = lists.entry(entry.number).or_insert_with(|| originals(entry.number)).next();
                put_sized(
                    entry.number,
                    &graft(&nested, entry.bytes, twin.map_or(&[], |it| it.bytes)),
                    &mut out,
                );
            }
            _ => entry.put(&mut out),
        }
    }
    for entry in originals(options) {
        entry.put(&mut out);
    }
    out
}

/// The size of the largest options of any part, in a descriptor that `decode` has accepted.
pub(super) fn largest_options(file: &[u8]) -> usize {
    fn within(kind: &MessageDescriptor, part: &[u8]) -> usize {
        let mut own = 0;
        let mut nested = 0;
        for entry in entries(part).flatten() {
            match kind.get_field(entry.number) {
                Some(field) if field.name() == "options" => own += entry.bytes.len(),
                Some(field) if let Kind::Message(kind) = field.kind() => {
                    nested = nested.max(within(&kind, entry.bytes))
                }
                _ => {}
            }
        }
        own.max(nested)
    }
    within(&well_known(FILE), file)
}

/// Moves the entries of maps behind the other nested messages, in a descriptor that `decode` has accepted.
pub(super) fn with_entries_last(file: &FileDescriptorProto, bytes: &[u8]) -> Vec<u8> {
    fn reorder(bytes: &[u8], list: u32, messages: &[DescriptorProto]) -> Vec<u8> {
        let mut out = Vec::new();
        let mut last = Vec::new();
        let mut messages = messages.iter();
        for entry @ Entry { number, bytes, .. } in entries(bytes).flatten() {
            match (number == list).then(|| messages.next()).flatten() {
                Some(it) if it.options.as_ref().is_some_and(|it| it.map_entry()) => entry.put(&mut last),
                Some(it) => put_sized(list, &reorder(bytes, NESTED_TYPE, &it.nested_type), &mut out),
                None => entry.put(&mut out),
            }
        }
        [out, last].concat()
    }
    reorder(bytes, MESSAGE_TYPE, &file.message_type)
}
