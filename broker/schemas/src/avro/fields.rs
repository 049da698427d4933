//! Describes the types of an Avro record's fields.
//!
//! Most logical types are only in the schema's JSON (its *outline*), so that is traversed along with the parsed types.

use std::collections::BTreeSet;

use super::{Avro, Type, TypeId};
use crate::{
    JsonStyle,
    fields::{Branch, FieldType, Kind, Presence},
    tree::Value,
};

const UUID_BYTES: usize = 16;

/// A type that is not a union, and the JSON with its attributes.
struct Alternative<'a> {
    avro_type: &'a Type,
    outline: &'a Value,
}

impl Avro {
    pub(crate) fn field_names(&self) -> Vec<String> {
        let mut names = Vec::new();
        for alternative in self.alternatives(self.root, &self.outline) {
            if let Type::Record(_, fields) = alternative.avro_type {
                names.extend(fields.iter().map(|field| field.name.clone()));
            }
        }
        names
    }

    pub(crate) fn may_have_field(&self, path: &[String]) -> bool {
        // Each entry is a type, and how many names of the path lead to it.
        let mut pending = vec![(self.root, 0)];
        let mut seen = BTreeSet::new();
        while let Some((id, depth)) = pending.pop() {
            let Some(name) = path.get(depth) else { return true };
            if !seen.insert((id, depth)) {
                continue;
            }

            match &self.types[id] {
                Type::Record(_, fields) => {
                    let named = fields.iter().find(|field| field.name == *name);
                    pending.extend(named.map(|field| (field.type_id, depth + 1)));
                }
                Type::Map(values) => pending.push((*values, depth + 1)),
                Type::Array(items) => {
                    pending.push((*items, depth + usize::from(name.parse::<usize>().is_ok())))
                }
                Type::Union(branches) if self.omits_branch_name(branches, JsonStyle::Plain) => {
                    pending.extend(branches.iter().map(|branch| (*branch, depth)));
                }
                Type::Union(branches) => {
                    let named = branches.iter().find(|branch| self.types[**branch].name() == name);
                    pending.extend(named.map(|branch| (*branch, depth + 1)));
                }
                _ => {}
            }
        }
        false
    }

    /// The type of a top-level field, or of the whole value if `name` is `None`.
    pub(crate) fn field_type(&self, name: Option<&str>) -> Option<FieldType> {
        let Some(name) = name else {
            return Some(self.describe(self.root, &self.outline, Presence::Required));
        };

        let alternatives = self.alternatives(self.root, &self.outline);
        alternatives.iter().find_map(|alternative| self.field_type_in(alternative, name))
    }

    /// The type of a record's field, or of a map's values.
    fn field_type_in(&self, parent: &Alternative<'_>, name: &str) -> Option<FieldType> {
        match parent.avro_type {
            Type::Map(values) => Some(self.describe(*values, &parent.outline["values"], Presence::Optional)),
            Type::Record(_, fields) => {
                let outlines = parent.outline["fields"].as_array()?;
                let (field, outline) = fields.iter().zip(outlines).find(|(field, _)| field.name == name)?;

                let presence = if field.default.is_some() { Presence::Defaulted } else { Presence::Required };
                Some(self.describe(field.type_id, &outline["type"], presence))
            }
            _ => None,
        }
    }

    /// The branches of a union, or else the type itself.
    fn alternatives<'a>(&'a self, id: TypeId, outline: &'a Value) -> Vec<Alternative<'a>> {
        let avro_type = &self.types[id];
        if let Type::Union(branch_ids) = avro_type {
            let branches = branch_ids.iter().zip(outline.as_array().unwrap_or_default());
            return branches.flat_map(|(id, outline)| self.alternatives(*id, outline)).collect();
        }

        let definition = avro_type.named().and_then(|name| self.definitions.get(&name.full));
        vec![Alternative { avro_type, outline: definition.unwrap_or(outline) }]
    }

    fn describe(&self, id: TypeId, outline: &Value, presence: Presence) -> FieldType {
        let alternatives = self.alternatives(id, outline);
        let is_nullable = alternatives.iter().any(|alternative| alternative.avro_type.is_null());
        let has_several_types = alternatives.len() > 1 + usize::from(is_nullable);

        let mut branches = Vec::new();
        for Alternative { avro_type, outline } in alternatives {
            let logical_type = outline["logicalType"].as_str().unwrap_or_default();
            let Some(kind) = kind_of(avro_type, logical_type) else { continue };

            // Among several types, a scalar other than text must be written as `{BRANCH: value}`.
            let names_branch =
                has_several_types && !matches!(kind, Kind::Text | Kind::NonEmptyText | Kind::Nested);
            branches.push(Branch { kind, wrapper: names_branch.then(|| avro_type.name().to_owned()) });
        }

        FieldType { branches, is_nullable, presence }
    }
}

/// Returns `None` for null, and for the logical types that cannot be written as text.
pub(super) fn kind_of(avro_type: &Type, logical_type: &str) -> Option<Kind> {
    let (without_unit, unit_ns) = match logical_type.rsplit_once('-') {
        Some((name, "millis")) => (name, 1_000_000),
        Some((name, "micros")) => (name, 1_000),
        Some((name, "nanos")) => (name, 1),
        _ => ("", 1),
    };

    let kind = match (avro_type, logical_type) {
        (Type::Null, _) => return None,
        (Type::Boolean, _) => Kind::Boolean,
        (Type::Int, "date") => Kind::Date,
        (Type::Int, "time-millis") | (Type::Long, "time-micros") => Kind::Time { unit_ns },
        (Type::Long, _) if without_unit == "timestamp" => Kind::Timestamp { unit_ns },
        (Type::Long, _) if without_unit == "local-timestamp" => Kind::LocalTimestamp { unit_ns },
        (Type::Int, _) => Kind::integer(i32::MIN, i32::MAX),
        (Type::Long, _) => Kind::integer(i64::MIN, i64::MAX),
        (Type::Float, _) => Kind::Float,
        (Type::Double, _) => Kind::Double,
        (Type::Bytes(Some(_)) | Type::Fixed { decimal: Some(_), .. }, _) => Kind::Decimal,
        // The encoder would store the characters of the text, and readers would see another value.
        (Type::Bytes(_), "big-decimal") | (Type::Fixed { .. }, "duration") => return None,
        (Type::Fixed { size: UUID_BYTES, .. }, "uuid") => Kind::UuidBytes,
        (Type::Fixed { size: 1.., .. }, _) | (Type::String, "uuid") => Kind::NonEmptyText,
        (Type::String | Type::Bytes(_) | Type::Fixed { .. }, _) => Kind::Text,
        (Type::Enum(_, symbols), _) => Kind::Enum(symbols.names.clone()),
        (Type::Array(_) | Type::Map(_) | Type::Record(..) | Type::Union(_), _) => Kind::Nested,
    };
    Some(kind)
}
