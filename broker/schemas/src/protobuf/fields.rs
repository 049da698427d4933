//! Describes the types of a Protobuf message's fields.

use prost_reflect::{Cardinality, FieldDescriptor, Kind as ProtobufKind, MessageDescriptor};

use super::{
    Protobuf,
    mapping::{Field, JsonForm, WRAPPED_VALUE},
};
use crate::fields::{Branch, FieldType, Kind, Presence};

/// The types that have a wrapper such as `google.protobuf.BoolValue`.
const WRAPPED_TYPES: [&str; 9] =
    ["Bool", "Bytes", "Double", "Float", "Int32", "Int64", "String", "UInt32", "UInt64"];

impl Protobuf {
    /// The names of the fields of the message that the encoded message `indexes` name, in the order of their
    /// declaration.
    pub(crate) fn field_names(&self, indexes: &[u8]) -> Vec<String> {
        let Some(message) = self.message_at(indexes) else { return Vec::new() };
        message.descriptor_proto().field.iter().map(|field| field.name().to_owned()).collect()
    }

    /// A record can be of any message of the file.
    pub(crate) fn may_have_field(&self, path: &[String]) -> bool {
        let mut pending: Vec<MessageDescriptor> = self.file.messages().collect();
        while let Some(message) = pending.pop() {
            if leads_to_field(message.clone(), path) {
                return true;
            }
            pending.extend(message.child_messages().filter(|child| !child.is_map_entry()));
        }
        false
    }

    /// The type of a field of that message, or of the whole message if `name` is `None`.
    pub(crate) fn field_type(&self, indexes: &[u8], name: Option<&str>) -> Option<FieldType> {
        let message = self.message_at(indexes)?;
        let Some(name) = name else {
            let branches = branches_of_message(&message);
            return Some(FieldType { branches, is_nullable: false, presence: Presence::Required });
        };

        if let Some(extension) = message.get_extension_by_json_name(name) {
            let branches =
                if extension.is_list() { vec![Kind::Nested.into()] } else { branches_of(&extension.kind()) };
            return Some(FieldType { branches, is_nullable: false, presence: Presence::Optional });
        }

        let field = message.get_field_by_name(name).or_else(|| message.get_field_by_json_name(name))?;
        Some(describe_field(&field))
    }
}

fn leads_to_field(mut message: MessageDescriptor, path: &[String]) -> bool {
    // A field's name cannot be a number, so a number is an index.
    let mut names = path.iter().filter(|name| name.parse::<usize>().is_err()).peekable();
    while let Some(name) = names.next() {
        // Types such as `Struct`, and maps, have names that the message does not declare.
        if JsonForm::of(&message) != JsonForm::Fields || message.is_map_entry() {
            return true;
        }

        match message.get_field_by_name(name).map(|field| field.kind()) {
            Some(ProtobufKind::Message(inner)) => message = inner,
            Some(_) => return names.peek().is_none(),
            None => return false,
        }
    }
    true
}

fn describe_field(field: &FieldDescriptor) -> FieldType {
    let kind = field.kind();
    let is_repeated = field.cardinality() == Cardinality::Repeated;
    let mut branches: Vec<Branch> = if is_repeated { vec![Kind::Nested.into()] } else { branches_of(&kind) };

    // Input such as CSV has a column for each member of a oneof, so empty text must mean that the member is not set.
    if field.containing_oneof().is_some_and(|oneof| oneof.fields().len() > 1) {
        for branch in &mut branches {
            if branch.kind == Kind::Text {
                branch.kind = Kind::NonEmptyText;
            }
        }
    }

    let presence = match field.cardinality() {
        Cardinality::Required => Presence::Required,
        Cardinality::Optional if !Field::of(field).has_presence => Presence::Defaulted,
        Cardinality::Optional | Cardinality::Repeated => Presence::Optional,
    };
    let is_any_value =
        kind.as_message().is_some_and(|message| message.full_name() == "google.protobuf.Value");
    FieldType { branches, is_nullable: is_any_value && !field.is_list(), presence }
}

fn branches_of(protobuf_kind: &ProtobufKind) -> Vec<Branch> {
    let kind = match protobuf_kind {
        ProtobufKind::Bool => Kind::Boolean,
        ProtobufKind::Float => Kind::Float,
        ProtobufKind::Double => Kind::Double,
        ProtobufKind::Int32 | ProtobufKind::Sint32 | ProtobufKind::Sfixed32 => {
            Kind::integer(i32::MIN, i32::MAX)
        }
        ProtobufKind::Int64 | ProtobufKind::Sint64 | ProtobufKind::Sfixed64 => {
            Kind::integer(i64::MIN, i64::MAX)
        }
        ProtobufKind::Uint32 | ProtobufKind::Fixed32 => Kind::integer(0, u32::MAX),
        ProtobufKind::Uint64 | ProtobufKind::Fixed64 => Kind::integer(0, u64::MAX),
        ProtobufKind::String | ProtobufKind::Bytes => Kind::Text,
        ProtobufKind::Enum(enumeration) => {
            let names = Kind::Enum(enumeration.values().map(|value| value.name().to_owned()).collect());
            return vec![names.into(), Kind::integer(i32::MIN, i32::MAX).into()];
        }
        ProtobufKind::Message(message) => return branches_of_message(message),
    };
    vec![kind.into()]
}

fn branches_of_message(message: &MessageDescriptor) -> Vec<Branch> {
    if let Some(scalar) = wrapped_scalar(message) {
        return branches_of(&scalar);
    }

    let nested = Branch::from(Kind::Nested);
    match message.full_name() {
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

/// The type in a wrapper message. A schema may have its own definition of one, so this checks that it is a scalar.
fn wrapped_scalar(message: &MessageDescriptor) -> Option<ProtobufKind> {
    let wrapped_type = message.full_name().strip_prefix("google.protobuf.")?.strip_suffix("Value")?;
    if !WRAPPED_TYPES.contains(&wrapped_type) {
        return None;
    }

    let kind = message.get_field(WRAPPED_VALUE)?.kind();
    kind.as_message().is_none().then_some(kind)
}
