//! Decodes and encodes descriptors (`FileDescriptorProto`).
//!
//! A decoded `FileDescriptorProto` lacks the custom options. To keep those, some functions here work on the encoding,
//! as a sequence of *entries*: a field number and a value. A *part* is the file, or a message, field, enum or the like
//! within it.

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
    validate::Validator,
    wire_format::{entries, put_sized},
};
use crate::source::without_bom;

const FILE_DESCRIPTOR: &str = "google.protobuf.FileDescriptorProto";

/// Field numbers in `descriptor.proto`.
pub(super) const MESSAGE_TYPE: u32 = 4;
pub(super) const NESTED_TYPE: u32 = 3;
const SOURCE_CODE_INFO: u32 = 9;

/// Whether a Protobuf schema is a descriptor in base64, and not source text.
pub fn is_descriptor(text: &str) -> bool {
    from_base64(text).is_some()
}

/// The encoded descriptor in a schema's text. `None` if the schema is source text.
pub(super) fn from_base64(text: &str) -> Option<Vec<u8>> {
    decode_base64(without_bom(text).trim()).filter(|bytes| !bytes.is_empty())
}

/// Decodes a descriptor without its source information, after counting the memory that this takes.
pub(super) fn decode(bytes: &[u8], cost: &mut Cost) -> Result<FileDescriptorProto, String> {
    let malformed = |reason: String| format!("it is neither source text nor a descriptor: {reason}");

    let mut stripped = Vec::new();
    for entry in entries(bytes) {
        let entry = entry.map_err(|mismatch| malformed(mismatch.into()))?;
        if entry.number != SOURCE_CODE_INFO {
            entry.put(&mut stripped);
        }
    }

    let mut validator = Validator::new(stripped.len());
    validator
        .check(&well_known(FILE_DESCRIPTOR), &stripped, 0)
        .map_err(|mismatch| malformed(mismatch.into()))?;
    cost.count_decoding(bytes.len(), &validator)?;

    let file = FileDescriptorProto::decode(&stripped[..]).map_err(|error| malformed(error.to_string()))?;
    match file.syntax() {
        "" | "proto2" | "proto3" => Ok(file),
        syntax => Err(format!("the descriptor has the syntax '{syntax:.50}': expected proto2 or proto3")),
    }
}

/// Encodes `file` with the options of `original`, which has the same parts in the same order.
pub(super) fn with_options(file: &FileDescriptorProto, original: &[u8]) -> Vec<u8> {
    replace_options(&well_known(FILE_DESCRIPTOR), &file.encode_to_vec(), original)
}

/// The size of the largest options of any one part, in a descriptor that `decode` has accepted.
pub(super) fn largest_options(file: &[u8]) -> usize {
    largest_options_in(&well_known(FILE_DESCRIPTOR), file)
}

/// Moves the `map_entry` messages, which maps imply, behind the other nested messages. `bytes` is the encoding that
/// `file` was decoded from.
pub(super) fn with_map_entries_last(file: &FileDescriptorProto, bytes: &[u8]) -> Vec<u8> {
    move_map_entries(bytes, MESSAGE_TYPE, &file.message_type)
}

/// Copies `part`, which is an encoded `part_type`, with the options of `original` in it and in all its nested parts.
fn replace_options(part_type: &MessageDescriptor, part: &[u8], original: &[u8]) -> Vec<u8> {
    let original_entries =
        |number: u32| entries(original).flatten().filter(move |entry| entry.number == number);
    let options_number = part_type.get_field_by_name("options").map_or(0, |field| field.number());

    let mut out = Vec::new();
    // For each list of nested parts, the original's parts that have not been paired yet.
    let mut unpaired = HashMap::new();
    for entry in entries(part).flatten() {
        if entry.number == options_number {
            continue;
        }

        if let Some(field) = part_type.get_field(entry.number)
            && field.is_list()
            && let Kind::Message(nested_type) = field.kind()
        {
            let originals = unpaired.entry(entry.number).or_insert_with(|| original_entries(entry.number));
            let nested_original = originals.next().map(|paired| paired.bytes).unwrap_or_default();
            put_sized(entry.number, &replace_options(&nested_type, entry.bytes, nested_original), &mut out);
        } else {
            entry.put(&mut out);
        }
    }

    for options in original_entries(options_number) {
        options.put(&mut out);
    }
    out
}

fn largest_options_in(part_type: &MessageDescriptor, part: &[u8]) -> usize {
    let mut own_bytes = 0_usize;
    let mut largest_nested = 0_usize;
    for entry in entries(part).flatten() {
        let Some(field) = part_type.get_field(entry.number) else { continue };

        if field.name() == "options" {
            own_bytes += entry.bytes.len();
        } else if let Kind::Message(nested_type) = field.kind() {
            largest_nested = largest_nested.max(largest_options_in(&nested_type, entry.bytes));
        }
    }
    own_bytes.max(largest_nested)
}

/// Reorders an encoded file or message, whose field `list_number` holds `messages`.
fn move_map_entries(part: &[u8], list_number: u32, messages: &[DescriptorProto]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut map_entries = Vec::new();
    let mut messages = messages.iter();
    for entry in entries(part).flatten() {
        let message = if entry.number == list_number { messages.next() } else { None };
        match message {
            None => entry.put(&mut out),
            Some(message) if is_map_entry(message) => entry.put(&mut map_entries),
            Some(message) => {
                let reordered = move_map_entries(entry.bytes, NESTED_TYPE, &message.nested_type);
                put_sized(list_number, &reordered, &mut out);
            }
        }
    }
    [out, map_entries].concat()
}

fn is_map_entry(message: &DescriptorProto) -> bool {
    message.options.as_ref().is_some_and(|options| options.map_entry())
}
