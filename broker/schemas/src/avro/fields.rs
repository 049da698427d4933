//! The types of an Avro record's fields. Logical types are only in the outline, so it is read along with the graph.

use super::{Avro, Id, Type};
use crate::{
    fields::{Branch, FieldType, Kind, Presence},
    tree::Value,
};

impl Avro {
    pub(crate) fn field_names(&self) -> Vec<String> {
        let fields = self.alternatives(self.root, &self.outline).into_iter().flat_map(|(of, _)| match of {
            Type::Record(_, fields) => &fields[..],
            _ => &[],
        });
        fields.map(|it| it.name.clone()).collect()
    }

    pub(crate) fn field_type(&self, name: Option<&str>) -> Option<FieldType> {
        let Some(name) = name else {
            return Some(self.described(self.root, &self.outline, Presence::Required));
        };
        self.alternatives(self.root, &self.outline).into_iter().find_map(|(of, outline)| match of {
            Type::Map(values) => Some(self.described(*values, &outline["values"], Presence::Optional)),
            Type::Record(_, fields) => {
                let (field, outline) =
                    fields.iter().zip(outline["fields"].as_array()?).find(|it| it.0.name == name)?;
                let presence = if field.default.is_some() { Presence::Defaulted } else { Presence::Required };
                Some(self.described(field.of, &outline["type"], presence))
            }
            _ => None,
        })
    }

    /// The branches of a union, or else the type itself, each with its attributes.
    fn alternatives<'a>(&'a self, id: Id, outline: &'a Value) -> Vec<(&'a Type, &'a Value)> {
        match &self.types[id] {
            Type::Union(ids) => ids
                .iter()
                .zip(outline.as_array().into_iter().flatten())
                .flat_map(|(id, it)| self.alternatives(*id, it))
                .collect(),
            of => vec![(of, of.named().and_then(|it| self.definitions.get(&it.full)).unwrap_or(outline))],
        }
    }

    fn described(&self, id: Id, outline: &Value, presence: Presence) -> FieldType {
        let all = self.alternatives(id, outline);
        let is_nullable = all.iter().any(|(of, _)| matches!(of, Type::Null));
        let has_several = all.len() > 1 + usize::from(is_nullable);
        let branches = all.into_iter().filter_map(|(of, outline)| {
            let kind = kind_of(of, outline["logicalType"].as_str().unwrap_or_default())?;
            let is_named = has_several && !matches!(kind, Kind::Text | Kind::NonEmptyText | Kind::Nested);
            Some(Branch { kind, wrapper: is_named.then(|| of.name().to_owned()) })
        });
        FieldType { branches: branches.collect(), is_nullable, presence }
    }
}

fn kind_of(of: &Type, logical: &str) -> Option<Kind> {
    let (name, unit_ns) = match logical.rsplit_once('-') {
        Some((name, "millis")) => (name, 1_000_000),
        Some((name, "micros")) => (name, 1_000),
        Some((name, "nanos")) => (name, 1),
        _ => ("", 1),
    };
    Some(match (of, logical) {
        (Type::Null, _) => return None,
        (Type::Boolean, _) => Kind::Boolean,
        (Type::Int, "date") => Kind::Date,
        (Type::Int, "time-millis") | (Type::Long, "time-micros") => Kind::Time { unit_ns },
        (Type::Long, _) if name == "timestamp" => Kind::Timestamp { unit_ns },
        (Type::Long, _) if name == "local-timestamp" => Kind::LocalTimestamp { unit_ns },
        (Type::Int, _) => Kind::integer(i32::MIN, i32::MAX),
        (Type::Long, _) => Kind::integer(i64::MIN, i64::MAX),
        (Type::Float, _) => Kind::Float,
        (Type::Double, _) => Kind::Double,
        (Type::Bytes(Some(_)) | Type::Fixed(_, _, Some(_)), _) => Kind::Decimal,
        // The encoder would store the characters of the text, and readers would see another value.
        (Type::Bytes(_), "big-decimal") | (Type::Fixed(..), "duration") => return None,
        (Type::Fixed(_, 16, _), "uuid") => Kind::UuidBytes,
        (Type::Fixed(_, 1.., _), _) | (Type::String, "uuid") => Kind::NonEmptyText,
        (Type::String | Type::Bytes(_) | Type::Fixed(..), _) => Kind::Text,
        (Type::Enum(_, symbols), _) => Kind::Enum(symbols.names.clone()),
        (Type::Array(_) | Type::Map(_) | Type::Record(..) | Type::Union(_), _) => Kind::Nested,
    })
}
