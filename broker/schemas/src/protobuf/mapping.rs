//! What the wire format and the JSON mapping need to know about a field or an extension.

use prost_reflect::{
    ExtensionDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor,
    prost_types::{
        FieldDescriptorProto,
        field_descriptor_proto::{Label, Type},
    },
};

use super::{
    adapt::is_proto3,
    payload::{GROUP, SIZED},
};

pub(super) const MAX_NUMBER: u32 = (1 << 29) - 1;

pub(super) struct Field {
    pub(super) number: u32,
    pub(super) kind: Kind,
    /// That of a single value.
    pub(super) wire_type: u64,
    pub(super) is_repeated: bool,
    pub(super) is_packed: bool,
    /// Whether a default value differs from none.
    pub(super) has_presence: bool,
    pub(super) oneof: Option<i32>,
}

impl Field {
    pub(super) fn of(field: &FieldDescriptor) -> Self {
        Self::new(field.field_descriptor_proto(), field.kind(), &field.parent_file())
    }

    pub(super) fn of_extension(extension: &ExtensionDescriptor) -> Self {
        Self::new(extension.field_descriptor_proto(), extension.kind(), &extension.parent_file())
    }

    fn new(proto: &FieldDescriptorProto, kind: Kind, file: &FileDescriptor) -> Self {
        let is_message = kind.as_message().is_some();
        let wire_type =
            if is_message && proto.r#type() == Type::Group { GROUP } else { kind.wire_type() as u64 };
        let is_repeated = proto.label() == Label::Repeated;
        let is_proto3 = is_proto3(file);
        let packs = proto.options.as_ref().and_then(|it| it.packed).unwrap_or(is_proto3);
        let is_tracked = is_message || !is_proto3 || proto.oneof_index.is_some() || proto.extendee.is_some();
        Self {
            number: proto.number().cast_unsigned(),
            kind,
            wire_type,
            is_repeated,
            is_packed: is_repeated && packs && ![SIZED, GROUP].contains(&wire_type),
            has_presence: is_tracked && !is_repeated,
            oneof: proto.oneof_index,
        }
    }

    /// The key and the value, if this is a map. Any message can claim to be a map's entry.
    pub(super) fn map(&self) -> Option<[Self; 2]> {
        let entry = self.kind.as_message().filter(|it| self.is_repeated && it.is_map_entry())?;
        let pair = [Self::of(&entry.get_field(1)?), Self::of(&entry.get_field(2)?)];
        let is_key = !matches!(
            pair[0].kind,
            Kind::Message(_) | Kind::Enum(_) | Kind::Bytes | Kind::Float | Kind::Double
        );
        let is_plain =
            self.wire_type == SIZED && pair.iter().all(|it| !it.is_repeated && it.wire_type != GROUP);
        (is_key && is_plain && entry.fields().len() == 2).then_some(pair)
    }
}

/// How a message looks as JSON.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Form {
    Fields,
    Any,
    /// The value of its field 1.
    Wrapper,
    /// The value of the field that is set.
    Value,
    /// A string, which prost-reflect converts.
    Text,
}

impl Form {
    pub(super) fn of(message: &MessageDescriptor) -> Self {
        match message.full_name().strip_prefix("google.protobuf.").unwrap_or_default() {
            "Any" => Self::Any,
            "Value" => Self::Value,
            "Duration" | "FieldMask" | "Timestamp" => Self::Text,
            "Struct" | "ListValue" | "BoolValue" | "BytesValue" | "StringValue" | "DoubleValue"
            | "FloatValue" | "Int32Value" | "Int64Value" | "UInt32Value" | "UInt64Value" => Self::Wrapper,
            _ => Self::Fields,
        }
    }
}

/// A schema may have its own definition of a well-known type.
pub(super) fn well_known(name: &str) -> MessageDescriptor {
    prost_reflect::DescriptorPool::global().get_message_by_name(name).expect("the type is built in")
}

pub(super) fn is_null(kind: &Kind) -> bool {
    kind.as_enum().is_some_and(|it| it.full_name() == "google.protobuf.NullValue")
}
