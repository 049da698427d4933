//! What the wire format and the JSON mapping need to know about fields and well-known types.

use prost_reflect::{
    DescriptorPool, ExtensionDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor,
    prost_types::{
        FieldDescriptorProto,
        field_descriptor_proto::{Label, Type},
    },
};

use super::{
    adapt::is_proto3,
    wire_format::{GROUP, SIZED, is_packable},
};

/// The field numbers of a map's entry, of `google.protobuf.Any` and of the wrapper types.
pub(super) const MAP_KEY: u32 = 1;
pub(super) const MAP_VALUE: u32 = 2;
pub(super) const ANY_TYPE_URL: u32 = 1;
pub(super) const ANY_VALUE: u32 = 2;
pub(super) const WRAPPED_VALUE: u32 = 1;

/// A field or an extension. Its properties follow the file's original syntax, which `adapt` may have rewritten.
pub(super) struct Field {
    pub(super) number: u32,
    pub(super) kind: Kind,
    /// The wire type of a single value.
    pub(super) wire_type: u64,
    pub(super) is_repeated: bool,
    pub(super) is_packed: bool,
    /// Whether a field with the default value differs from one that is not set.
    pub(super) has_presence: bool,
    /// The index of the oneof that the field is in.
    pub(super) oneof: Option<i32>,
}

/// The two fields of a map's entry.
pub(super) struct MapFields {
    pub(super) key: Field,
    pub(super) value: Field,
}

impl Field {
    pub(super) fn of(field: &FieldDescriptor) -> Self {
        Self::new(field.field_descriptor_proto(), field.kind(), &field.parent_file())
    }

    pub(super) fn of_extension(extension: &ExtensionDescriptor) -> Self {
        Self::new(extension.field_descriptor_proto(), extension.kind(), &extension.parent_file())
    }

    /// The fields of the entry, if this is a valid map. Any message can claim to be a map's entry.
    pub(super) fn map_fields(&self) -> Option<MapFields> {
        let entry = self.kind.as_message()?;
        if !self.is_repeated || !entry.is_map_entry() {
            return None;
        }
        let key = Self::of(&entry.get_field(MAP_KEY)?);
        let value = Self::of(&entry.get_field(MAP_VALUE)?);

        let is_plain = |field: &Self| !field.is_repeated && field.wire_type != GROUP;
        let is_valid = self.wire_type == SIZED
            && entry.fields().len() == 2
            && is_plain(&key)
            && is_plain(&value)
            && !matches!(
                key.kind,
                Kind::Message(_) | Kind::Enum(_) | Kind::Bytes | Kind::Float | Kind::Double
            );
        is_valid.then_some(MapFields { key, value })
    }

    fn new(proto: &FieldDescriptorProto, kind: Kind, file: &FileDescriptor) -> Self {
        let is_message = kind.as_message().is_some();
        let is_group = is_message && proto.r#type() == Type::Group;
        let wire_type = if is_group { GROUP } else { kind.wire_type() as u64 };

        let is_proto3 = is_proto3(file);
        let is_repeated = proto.label() == Label::Repeated;
        let asks_for_packing = proto.options.as_ref().and_then(|options| options.packed).unwrap_or(is_proto3);
        let tracks_presence =
            is_message || !is_proto3 || proto.oneof_index.is_some() || proto.extendee.is_some();

        Self {
            number: proto.number().cast_unsigned(),
            kind,
            wire_type,
            is_repeated,
            is_packed: is_repeated && asks_for_packing && is_packable(wire_type),
            has_presence: tracks_presence && !is_repeated,
            oneof: proto.oneof_index,
        }
    }
}

/// How a message looks as JSON.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum JsonForm {
    /// An object with its fields.
    Fields,
    /// An object with `@type` and the contents of the packed message.
    Any,
    /// The value of its only field.
    Wrapper,
    /// The value of the field that is set, for `google.protobuf.Value`.
    Value,
    /// A string, which prost-reflect converts.
    Text,
}

impl JsonForm {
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

/// The library's definition of a well-known type. A schema may have a different one under the same name.
pub(super) fn well_known(name: &str) -> MessageDescriptor {
    DescriptorPool::global().get_message_by_name(name).expect("the type is built in")
}

/// Whether this is the enum whose only value is `null` in JSON.
pub(super) fn is_null_value(kind: &Kind) -> bool {
    kind.as_enum().is_some_and(|enumeration| enumeration.full_name() == "google.protobuf.NullValue")
}
