//! Finds the changes after which a reader would misread or reject a writer's messages.

use std::collections::{BTreeSet, HashSet};

use prost_reflect::{Cardinality, FieldDescriptor, Kind, MessageDescriptor, OneofDescriptor};

use super::{Protobuf, mapping::Field, messages_of};
use crate::{Problem, compatibility::MAX_PROBLEMS};

const NEW_NUMBER_REMEDY: &str = "keep the field as it is, and add one with a new number";

impl Protobuf {
    pub(crate) fn problems_reading(&self, writer: &Self) -> Vec<Problem> {
        let reader_package = self.file.package_name();
        let writer_package = writer.file.package_name();
        if reader_package != writer_package {
            let reason =
                format!("the reader's package is '{reader_package}', and the writer's '{writer_package}'");
            return vec![Problem::new("", "PACKAGE_CHANGED", reason, "keep the package")];
        }

        let mut comparison = Comparison::default();
        for written in messages_of(&writer.file).into_iter().filter(|message| !message.is_map_entry()) {
            match self.file.parent_pool().get_message_by_name(written.full_name()) {
                Some(read) => comparison.pending.push((read, written)),
                None => {
                    let reason = "the reader lacks this message";
                    comparison.report(written.full_name(), "MESSAGE_REMOVED", reason, "keep the message");
                }
            }
        }

        comparison.run()
    }
}

#[derive(Default)]
struct Comparison {
    /// The messages to compare, each as the reader's and the writer's.
    pending: Vec<(MessageDescriptor, MessageDescriptor)>,
    problems: Vec<Problem>,
}

impl Comparison {
    fn run(mut self) -> Vec<Problem> {
        // Begin with the first message of the file.
        self.pending.reverse();

        let mut seen = HashSet::new();
        while let Some((reader, writer)) = self.pending.pop()
            && self.problems.len() < MAX_PROBLEMS
        {
            if seen.insert((reader.full_name().to_owned(), writer.full_name().to_owned())) {
                self.compare_fields(&reader, &writer);
                self.compare_oneofs(&reader, &writer);
            }
        }

        self.problems.truncate(MAX_PROBLEMS);
        self.problems
    }

    fn compare_fields(&mut self, reader: &MessageDescriptor, writer: &MessageDescriptor) {
        for written in writer.fields() {
            if is_required(&written) && reader.get_field(written.number()).is_none() {
                let reason = "the reader lacks this required field";
                self.report(written.full_name(), "REQUIRED_FIELD_REMOVED", reason, "keep the field");
            }
        }

        for read in reader.fields() {
            let written = writer.get_field(read.number());
            if is_required(&read) && !written.as_ref().is_some_and(is_required) {
                let reason = "the reader requires this field, and the writer does not";
                self.report(read.full_name(), "REQUIRED_FIELD_ADDED", reason, "make it optional");
            }
            if let Some(written) = written {
                self.compare_types(&read, &written);
            }
        }
    }

    /// Compares two fields that have the same number.
    fn compare_types(&mut self, reader: &FieldDescriptor, writer: &FieldDescriptor) {
        // A string must be UTF-8, and bytes need not be.
        let reads_bytes_as_string = reader.kind() == Kind::String && writer.kind() == Kind::Bytes;
        if Encoding::of(reader) != Encoding::of(writer) || reads_bytes_as_string {
            self.report_type_change("FIELD_KIND_CHANGED", reader, writer);
            return;
        }

        match (reader.kind(), writer.kind()) {
            (Kind::Message(read), Kind::Message(written)) => {
                if read.full_name() == written.full_name() || (is_map(reader) && is_map(writer)) {
                    self.pending.push((read, written));
                } else {
                    self.report_type_change("FIELD_NAMED_TYPE_CHANGED", reader, writer);
                }
            }
            (Kind::Enum(read), Kind::Enum(written)) if read.full_name() == written.full_name() => {}
            (Kind::Enum(_), Kind::Enum(_)) => {
                self.report_type_change("FIELD_NAMED_TYPE_CHANGED", reader, writer)
            }
            _ if Field::of(writer).is_packed && !reader.is_list() => {
                let reason = "the writer has a packed list, and the reader a single number";
                self.report(reader.full_name(), "FIELD_LABEL_CHANGED", reason, NEW_NUMBER_REMEDY);
            }
            _ => {}
        }
    }

    fn compare_oneofs(&mut self, reader: &MessageDescriptor, writer: &MessageDescriptor) {
        for written in writer.fields() {
            if is_in_declared_oneof(&written) && reader.get_field(written.number()).is_none() {
                let reason = "the reader lacks this field, so it would see the oneof as not set";
                self.report(
                    written.full_name(),
                    "ONEOF_FIELD_REMOVED",
                    reason,
                    "keep the field in the oneof",
                );
            }
        }

        let writer_oneofs: HashSet<String> = writer.oneofs().map(|oneof| oneof.name().to_owned()).collect();
        for oneof in reader.oneofs() {
            if oneof.fields().all(|field| is_in_declared_oneof(&field)) {
                self.check_moved_fields(&oneof, writer, writer_oneofs.contains(oneof.name()));
            }
        }
    }

    /// Reports a oneof of the reader whose fields the writer can set at the same time. The reader keeps only the last.
    fn check_moved_fields(
        &mut self,
        oneof: &OneofDescriptor,
        writer: &MessageDescriptor,
        writer_has_oneof: bool,
    ) {
        let written = oneof.fields().filter_map(|field| writer.get_field(field.number()));
        let slots: BTreeSet<_> = written.map(|field| Slot::of(&field)).collect();

        let has_field_outside_oneofs = slots.iter().any(|slot| matches!(slot, Slot::Field(_)));
        let joins_existing_oneof = writer_has_oneof && has_field_outside_oneofs;
        if slots.len() > 1 || joins_existing_oneof {
            let rule = if writer_has_oneof {
                "FIELD_MOVED_TO_EXISTING_ONEOF"
            } else {
                "MULTIPLE_FIELDS_MOVED_TO_ONEOF"
            };
            let reason = "the writer may set several of its fields, and the reader would keep only one";
            self.report(oneof.full_name(), rule, reason, "add fields with new numbers to the oneof");
        }
    }

    fn report_type_change(&mut self, rule: &'static str, reader: &FieldDescriptor, writer: &FieldDescriptor) {
        let reason = format!(
            "number {} is {} for the reader, and {} for the writer",
            reader.number(),
            type_name(reader),
            type_name(writer)
        );
        self.report(reader.full_name(), rule, &reason, NEW_NUMBER_REMEDY);
    }

    fn report(&mut self, path: &str, rule: &'static str, reason: &str, remedy: &'static str) {
        self.problems.push(Problem::new(path, rule, reason, remedy));
    }
}

/// How a field's values are written. Types with the same encoding can read each other.
#[derive(PartialEq)]
enum Encoding {
    Varint,
    Zigzag,
    Fixed32,
    Fixed64,
    Float,
    Double,
    Bytes,
    Group,
    Message,
}

impl Encoding {
    fn of(field: &FieldDescriptor) -> Self {
        match field.kind() {
            Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64 | Kind::Bool | Kind::Enum(_) => {
                Self::Varint
            }
            Kind::Sint32 | Kind::Sint64 => Self::Zigzag,
            Kind::Fixed32 | Kind::Sfixed32 => Self::Fixed32,
            Kind::Fixed64 | Kind::Sfixed64 => Self::Fixed64,
            Kind::Float => Self::Float,
            Kind::Double => Self::Double,
            Kind::String | Kind::Bytes => Self::Bytes,
            Kind::Message(_) if field.is_group() => Self::Group,
            Kind::Message(_) => Self::Message,
        }
    }
}

/// A part of a message that holds one value at most.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Slot {
    /// The oneof with this index.
    Oneof(i32),
    /// The field with this number, which is in no oneof.
    Field(u32),
}

impl Slot {
    fn of(field: &FieldDescriptor) -> Self {
        match field.field_descriptor_proto().oneof_index {
            Some(index) if is_in_declared_oneof(field) => Self::Oneof(index),
            _ => Self::Field(field.number()),
        }
    }
}

/// Whether a field is in a oneof other than the one that `optional` implies in proto3.
fn is_in_declared_oneof(field: &FieldDescriptor) -> bool {
    field.containing_oneof().is_some() && !field.field_descriptor_proto().proto3_optional()
}

fn is_required(field: &FieldDescriptor) -> bool {
    field.cardinality() == Cardinality::Required
}

fn is_map(field: &FieldDescriptor) -> bool {
    Field::of(field).map_fields().is_some()
}

fn type_name(field: &FieldDescriptor) -> String {
    match field.kind() {
        Kind::Message(_) if field.is_map() => "map".to_owned(),
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(enumeration) => enumeration.full_name().to_owned(),
        scalar => format!("{scalar:?}"),
    }
}
