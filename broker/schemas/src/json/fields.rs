//! The types of an object's properties. They are an estimate, which validation follows.

use std::collections::BTreeSet;

use super::{
    ANY, ARRAY, BOOLEAN, FRACTION, INTEGER, Id, JsonSchema, NULL, NUMBER, Node, OBJECT, STRING, Types,
    type_of,
};
use crate::{
    fields::{FieldType, Kind, Presence},
    limits::Steps,
};

/// The values that a subschema allows.
struct Allowed<'a> {
    types: Types,
    /// The strings, if they are listed.
    strings: Option<BTreeSet<&'a str>>,
    has_empty_string: bool,
}

impl<'a> Allowed<'a> {
    const ALL: Self = Self { types: ANY, strings: None, has_empty_string: true };

    fn of(node: &'a Node, steps: &mut Steps) -> Self {
        let is = &node.is;
        let listed = is.values.as_ref();
        steps.take(listed.map_or(0, |it| it.len()));
        let types = is.types & listed.map_or(ANY, |it| it.values().fold(0, |all, it| all | type_of(it)));
        if types & STRING == 0 {
            return Self { types, strings: Some(BTreeSet::new()), has_empty_string: false };
        }
        Self {
            types,
            strings: listed.map(|it| it.values().filter_map(|it| it.as_str()).collect()),
            has_empty_string: is.length.0 == 0 && is.pattern.as_ref().is_none_or(|it| it.matches("", steps)),
        }
    }

    fn and(self, other: Self) -> Self {
        Self {
            types: self.types & other.types,
            strings: self.strings.into_iter().chain(other.strings).reduce(|one, other| &one & &other),
            has_empty_string: self.has_empty_string && other.has_empty_string,
        }
    }

    fn or(self, other: Self) -> Self {
        let strings = self.strings.zip(other.strings).map(|(mut all, more)| {
            all.extend(more);
            all
        });
        Self {
            types: self.types | other.types,
            strings,
            has_empty_string: self.has_empty_string || other.has_empty_string,
        }
    }
}

impl JsonSchema {
    pub(crate) fn field_names(&self) -> Vec<String> {
        let nodes = self.reachable(|it| it.in_place().collect());
        let names: BTreeSet<_> = nodes.iter().flat_map(|node| node.properties.keys().cloned()).collect();
        names.into_iter().collect()
    }

    pub(crate) fn field_type(&self, name: Option<&str>) -> Option<FieldType> {
        let Allowed { types, strings, has_empty_string } =
            self.allowed(self.root, name, &mut Steps::for_schemas()).unwrap_or(Allowed::ALL);
        let text = match strings {
            Some(listed) => Kind::Enum(listed.into_iter().map(str::to_owned).collect()),
            None if has_empty_string => Kind::Text,
            None => Kind::NonEmptyText,
        };
        let number = match types & FRACTION {
            0 => (INTEGER, Kind::integer(i128::MIN, i128::MAX)),
            _ => (NUMBER, Kind::Decimal),
        };
        let kinds = [(STRING, text), number, (BOOLEAN, Kind::Boolean), (OBJECT | ARRAY, Kind::Nested)];
        let always = self.reachable(|it| it.all_of.clone());
        let is_required = name.is_none_or(|name| always.iter().any(|it| it.is.required.contains(name)));
        (types != 0).then(|| FieldType {
            branches: kinds.into_iter().filter(|it| types & it.0 != 0).map(|it| it.1.into()).collect(),
            is_nullable: types & NULL != 0,
            presence: if is_required { Presence::Required } else { Presence::Optional },
        })
    }

    /// The root, and the subschemas to which `next` leads from there.
    fn reachable(&self, next: fn(&Node) -> Vec<Id>) -> Vec<&Node> {
        let mut seen = BTreeSet::from([self.root]);
        let mut open = vec![self.root];
        while let Some(id) = open.pop() {
            open.extend(next(&self.nodes[id]).into_iter().filter(|it| seen.insert(*it)));
        }
        seen.into_iter().map(|id| &self.nodes[id]).collect()
    }

    /// What a subschema allows for a property, or for the value itself. `None` if it does not mention the property.
    fn allowed(&self, id: Id, property: Option<&str>, steps: &mut Steps) -> Option<Allowed<'_>> {
        let node = steps.take(10).then_some(&self.nodes[id])?;
        let mut all = match property {
            None => vec![Allowed::of(node, steps)],
            Some(name) => {
                let ids: Vec<_> = node.schemas_of(name, steps).collect();
                ids.into_iter().filter_map(|it| self.allowed(it, None, steps)).collect()
            }
        };
        all.extend(node.all_of.iter().filter_map(|it| self.allowed(*it, property, steps)));
        for branches in [&node.any_of, &node.one_of] {
            all.extend(
                branches.iter().filter_map(|it| self.allowed(*it, property, steps)).reduce(Allowed::or),
            );
        }
        // A conditional subschema applies to only some values, so it counts only if nothing else gives a type.
        all.into_iter().reduce(Allowed::and).or_else(|| {
            let outcomes = node.condition.iter().flat_map(|it| [it.1, it.2]).flatten();
            let conditional = outcomes.chain(node.dependent_schemas.values().copied());
            conditional.filter_map(|it| self.allowed(it, property, steps)).reduce(Allowed::or)
        })
    }
}
