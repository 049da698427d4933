//! The types of a Protobuf message's fields.

use prost_reflect::{Cardinality, FieldDescriptor, Kind as Type, MessageDescriptor};

use super::{Protobuf, mapping::Field};
use crate::{
    fields::{Branch, FieldType, Kind, Presence},
    wire::{Framed, SchemaKey},
};

const WRAPPERS: [&str; 9] =
    ["Bool", "Bytes", "Double", "Float", "Int32", "Int64", "String", "UInt32", "UInt64"];

impl Protobuf {
    pub(crate) fn field_names(&self, indexes: &[u8]) -> Vec<String> {
        let names = |it: MessageDescriptor| {
            it.descriptor_proto().field.iter().map(|it| it.name().to_owned()).collect()
        };
        self.indexed(indexes).map(names).unwrap_or_default()
    }

    pub(crate) fn field_type(&self, indexes: &[u8], name: Option<&str>) -> Option<FieldType> {
        let message = self.indexed(indexes)?;
        let Some(name) = name else {
            return Some(FieldType {
                branches: of_message(&message),
                is_nullable: false,
                presence: Presence::Required,
            });
        };
        if let Some(extension) = message.get_extension_by_json_name(name) {
            let branches =
                if extension.is_list() { vec![Kind::Nested.into()] } else { of_type(&extension.kind()) };
            return Some(FieldType { branches, is_nullable: false, presence: Presence::Optional });
        }
        message
            .get_field_by_name(name)
            .or_else(|| message.get_field_by_json_name(name))
            .map(|it| of_field(&it))
    }

    fn indexed(&self, indexes: &[u8]) -> Option<MessageDescriptor> {
        let framed = Framed { key: SchemaKey::Id(0), indexes: Some(indexes), payload: &[] };
        self.message_of(&framed).ok().map(|it| it.0)
    }
}

fn of_field(field: &FieldDescriptor) -> FieldType {
    let (mut branches, presence) = match field.cardinality() {
        Cardinality::Repeated => (vec![Kind::Nested.into()], Presence::Optional),
        Cardinality::Required => (of_type(&field.kind()), Presence::Required),
        Cardinality::Optional if Field::of(field).has_presence => {
            (of_type(&field.kind()), Presence::Optional)
        }
        Cardinality::Optional => (of_type(&field.kind()), Presence::Defaulted),
    };
    // A table has a column for each member of a oneof, and all but one are empty.
    if field.containing_oneof().is_some_and(|it| it.fields().len() > 1) {
        for branch in &mut branches {
            if branch.kind == Kind::Text {
                branch.kind = Kind::NonEmptyText;
            }
        }
    }
    let is_value = field.kind().as_message().is_some_and(|it| it.full_name() == "google.protobuf.Value");
    FieldType { branches, is_nullable: is_value && !field.is_list(), presence }
}

fn of_type(of: &Type) -> Vec<Branch> {
    let kind = match of {
        Type::Bool => Kind::Boolean,
        Type::Float => Kind::Float,
        Type::Double => Kind::Double,
        Type::Int32 | Type::Sint32 | Type::Sfixed32 => Kind::integer(i32::MIN, i32::MAX),
        Type::Int64 | Type::Sint64 | Type::Sfixed64 => Kind::integer(i64::MIN, i64::MAX),
        Type::Uint32 | Type::Fixed32 => Kind::integer(0, u32::MAX),
        Type::Uint64 | Type::Fixed64 => Kind::integer(0, u64::MAX),
        Type::String | Type::Bytes => Kind::Text,
        Type::Enum(it) => {
            let names = Kind::Enum(it.values().map(|it| it.name().to_owned()).collect());
            return vec![names.into(), Kind::integer(i32::MIN, i32::MAX).into()];
        }
        Type::Message(it) => return of_message(it),
    };
    vec![kind.into()]
}

fn of_message(message: &MessageDescriptor) -> Vec<Branch> {
    let name = message.full_name();
    let wrapped = name.strip_prefix("google.protobuf.").and_then(|it| it.strip_suffix("Value"));
    if wrapped.is_some_and(|it| WRAPPERS.contains(&it))
        && let Some(of) = message.get_field(1).map(|it| it.kind()).filter(|it| it.as_message().is_none())
    {
        return of_type(&of);
    }
    let nested = Branch::from(Kind::Nested);
    match name {
        "google.protobuf.Timestamp" => vec![Kind::TimestampText.into()],
        "google.protobuf.Duration" => vec![Kind::NonEmptyText.into()],
        "google.protobuf.FieldMask" | "google.protobuf.Value" => vec![Kind::Text.into()],
        "google.type.Date" => vec![Kind::DateMessage.into(), nested],
        "google.type.TimeOfDay" => vec![Kind::TimeMessage.into(), nested],
        "google.type.Decimal" => {
            vec![Branch { kind: Kind::DecimalText, wrapper: Some("value".to_owned()) }, nested]
        }
        "confluent.type.Decimal" => vec![Kind::DecimalMessage.into(), nested],
        _ => vec![nested],
    }
}
