//! Finds the changes after which a reader would misread or reject a writer's messages.

use std::collections::{BTreeSet, HashSet};

use prost_reflect::{Cardinality, FieldDescriptor, Kind, MessageDescriptor, OneofDescriptor};

use super::{Protobuf, mapping::Field, messages_of};
use crate::{Problem, compatibility::MAX_PROBLEMS};

const NEW_NUMBER: &str = "keep the field as it is, and add one with a new number";

impl Protobuf {
    pub(crate) fn problems_reading(&self, writer: &Self) -> Vec<Problem> {
        let (ours, theirs) = (self.file.package_name(), writer.file.package_name());
        if ours != theirs {
            let reason = format!("the reader's package is '{ours}', and the writer's '{theirs}'");
            return vec![Problem::new("", "PACKAGE_CHANGED", reason, "keep the package")];
        }
        let (mut problems, mut open, mut seen) = (Vec::new(), Vec::new(), HashSet::new());
        for theirs in messages_of(&writer.file).into_iter().filter(|it| !it.is_map_entry()) {
            match self.file.parent_pool().get_message_by_name(theirs.full_name()) {
                Some(ours) => open.push((ours, theirs)),
                None => problems.push(Problem::new(
                    theirs.full_name(),
                    "MESSAGE_REMOVED",
                    "the reader lacks this message",
                    "keep the message",
                )),
            }
        }
        open.reverse();
        while let Some((ours, theirs)) = open.pop()
            && problems.len() < MAX_PROBLEMS
        {
            if seen.insert((ours.full_name().to_owned(), theirs.full_name().to_owned())) {
                fields(&ours, &theirs, &mut open, &mut problems);
                oneofs(&ours, &theirs, &mut problems);
            }
        }
        problems.truncate(MAX_PROBLEMS);
        problems
    }
}

/// Types of one group have the same encoding.
fn group_of(field: &FieldDescriptor) -> &'static str {
    match field.kind() {
        Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64 | Kind::Bool | Kind::Enum(_) => "varint",
        Kind::Sint32 | Kind::Sint64 => "zigzag",
        Kind::Fixed32 | Kind::Sfixed32 => "fixed32",
        Kind::Fixed64 | Kind::Sfixed64 => "fixed64",
        Kind::Float => "float",
        Kind::Double => "double",
        Kind::String | Kind::Bytes => "bytes",
        Kind::Message(_) if field.is_group() => "group",
        Kind::Message(_) => "message",
    }
}

fn type_name(field: &FieldDescriptor) -> String {
    match field.kind() {
        Kind::Message(_) if field.is_map() => "map".to_owned(),
        Kind::Message(it) => it.full_name().to_owned(),
        Kind::Enum(it) => it.full_name().to_owned(),
        scalar => format!("{scalar:?}"),
    }
}

fn fields(
    ours: &MessageDescriptor,
    theirs: &MessageDescriptor,
    open: &mut Vec<(MessageDescriptor, MessageDescriptor)>,
    problems: &mut Vec<Problem>,
) {
    let is_required = |field: &FieldDescriptor| field.cardinality() == Cardinality::Required;
    for removed in theirs.fields().filter(|it| is_required(it) && ours.get_field(it.number()).is_none()) {
        problems.push(Problem::new(
            removed.full_name(),
            "REQUIRED_FIELD_REMOVED",
            "the reader lacks this required field",
            "keep the field",
        ));
    }
    for field in ours.fields() {
        let mut report = |rule, reason: String, remedy| {
            problems.push(Problem::new(field.full_name(), rule, reason, remedy))
        };
        let written = theirs.get_field(field.number());
        if is_required(&field) && !written.as_ref().is_some_and(is_required) {
            report(
                "REQUIRED_FIELD_ADDED",
                "the reader requires this field, and the writer does not".to_owned(),
                "make it optional",
            );
        }
        let Some(written) = written else { continue };
        let names = || {
            format!(
                "number {} is {} for the reader, and {} for the writer",
                field.number(),
                type_name(&field),
                type_name(&written)
            )
        };
        match (field.kind(), written.kind()) {
            _ if group_of(&field) != group_of(&written) => report("FIELD_KIND_CHANGED", names(), NEW_NUMBER),
            // A string must be UTF-8, and bytes need not be.
            (Kind::String, Kind::Bytes) => report("FIELD_KIND_CHANGED", names(), NEW_NUMBER),
            (Kind::Message(ours), Kind::Message(theirs))
                if ours.full_name() == theirs.full_name()
                    || [&field, &written].into_iter().all(|it| Field::of(it).map().is_some()) =>
            {
                open.push((ours, theirs));
            }
            (Kind::Enum(ours), Kind::Enum(theirs)) if ours.full_name() == theirs.full_name() => {}
            (Kind::Message(_), _) | (Kind::Enum(_), Kind::Enum(_)) => {
                report("FIELD_NAMED_TYPE_CHANGED", names(), NEW_NUMBER)
            }
            _ if Field::of(&written).is_packed && !field.is_list() => {
                report(
                    "FIELD_LABEL_CHANGED",
                    "the writer has a packed list, and the reader a single number".to_owned(),
                    NEW_NUMBER,
                );
            }
            _ => {}
        }
    }
}

fn oneof_of(field: &FieldDescriptor) -> Option<OneofDescriptor> {
    let oneof = field.containing_oneof()?;
    if field.field_descriptor_proto().proto3_optional() { None } else { Some(oneof) }
}

fn oneofs(ours: &MessageDescriptor, theirs: &MessageDescriptor, problems: &mut Vec<Problem>) {
    for field in theirs.fields().filter(|it| oneof_of(it).is_some() && ours.get_field(it.number()).is_none())
    {
        let reason = "the reader lacks this field, so it would see the oneof as not set";
        problems.push(Problem::new(
            field.full_name(),
            "ONEOF_FIELD_REMOVED",
            reason,
            "keep the field in the oneof",
        ));
    }
    let existing: HashSet<String> = theirs.oneofs().map(|oneof| oneof.name().to_owned()).collect();
    for oneof in ours.oneofs().filter(|it| it.fields().all(|it| oneof_of(&it).is_some())) {
        // The writer can set one field of each origin at the same time, and the reader would keep only the last.
        let written = oneof.fields().filter_map(|it| theirs.get_field(it.number()));
        let origins: BTreeSet<_> = written
            .map(|field| {
                oneof_of(&field).and(field.field_descriptor_proto().oneof_index).ok_or(field.number())
            })
            .collect();
        let is_existing = existing.contains(oneof.name());
        if origins.len() > 1 || is_existing && origins.iter().any(Result::is_err) {
            let rule =
                if is_existing { "FIELD_MOVED_TO_EXISTING_ONEOF" } else { "MULTIPLE_FIELDS_MOVED_TO_ONEOF" };
            let reason = "the writer may set several of its fields, and the reader would keep only one";
            problems.push(Problem::new(
                oneof.full_name(),
                rule,
                reason,
                "add fields with new numbers to the oneof",
            ));
        }
    }
}
