//! JSON Schema, drafts 4 to 2020-12, as a graph of numbered subschemas. `format` is an annotation, and asserts nothing.

mod documents;
mod fields;
mod inclusion;
mod inline;
mod number;
mod parse;
mod pattern;
mod validate;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use self::{number::Bound, pattern::Pattern};
use crate::tree::{Number, Value};

type Id = usize;

pub(crate) struct JsonSchema {
    nodes: Vec<Node>,
    root: Id,
    /// At least the memory that this schema takes.
    memory: usize,
    /// The length of the longest `anyOf` or `oneOf`.
    alternatives: usize,
    pub(crate) identity: String,
    pub(crate) title: Option<String>,
}

/// A set of JSON types, as bits. A number is either `INTEGER` or `FRACTION`.
type Types = u8;
const NULL: Types = 1;
const BOOLEAN: Types = 2;
const OBJECT: Types = 4;
const ARRAY: Types = 8;
const STRING: Types = 16;
const INTEGER: Types = 32;
const FRACTION: Types = 64;
const NUMBER: Types = INTEGER | FRACTION;
const ANY: Types = 127;
const TYPE_NAMES: [(&str, Types); 7] = [
    ("null", NULL),
    ("boolean", BOOLEAN),
    ("object", OBJECT),
    ("array", ARRAY),
    ("string", STRING),
    ("number", NUMBER),
    ("integer", INTEGER),
];

/// The lower and upper limit of a count, both included.
type Count = (u64, u64);
const ANY_COUNT: Count = (0, u64::MAX);

/// The keywords that contain no subschema.
#[derive(Clone, PartialEq)]
struct Assertions {
    types: Types,
    /// `enum` and `const`, by `number::canonical`.
    values: Option<BTreeMap<String, Value>>,
    minimum: Option<Bound>,
    maximum: Option<Bound>,
    multiple_of: Option<Number>,
    length: Count,
    pattern: Option<Arc<Pattern>>,
    item_count: Count,
    contains_count: Count,
    is_unique: bool,
    property_count: Count,
    required: BTreeSet<String>,
    dependent_required: BTreeMap<String, Vec<String>>,
}

impl Default for Assertions {
    fn default() -> Self {
        Self {
            types: ANY,
            values: None,
            minimum: None,
            maximum: None,
            multiple_of: None,
            length: ANY_COUNT,
            pattern: None,
            item_count: ANY_COUNT,
            contains_count: (1, u64::MAX),
            is_unique: false,
            property_count: ANY_COUNT,
            required: BTreeSet::new(),
            dependent_required: BTreeMap::new(),
        }
    }
}

#[derive(Default)]
struct Node {
    is: Assertions,
    has_default: bool,
    prefix_items: Vec<Id>,
    items: Option<Id>,
    contains: Option<Id>,
    unevaluated_items: Option<Id>,
    properties: BTreeMap<String, Id>,
    pattern_properties: Vec<(Arc<Pattern>, Id)>,
    additional_properties: Option<Id>,
    property_names: Option<Id>,
    unevaluated_properties: Option<Id>,
    dependent_schemas: BTreeMap<String, Id>,
    /// Includes the target of `$ref`.
    all_of: Vec<Id>,
    any_of: Vec<Id>,
    one_of: Vec<Id>,
    /// See `resolved`.
    alias_of: Option<Id>,
    not: Option<Id>,
    /// `if`, `then` and `else`.
    condition: Option<(Id, Option<Id>, Option<Id>)>,
}

impl Node {
    /// The subschemas that apply to the same value.
    fn in_place(&self) -> impl Iterator<Item = Id> {
        let condition =
            self.condition.iter().flat_map(|(test, then, other)| [Some(*test), *then, *other]).flatten();
        let lists = [&self.all_of, &self.any_of, &self.one_of].into_iter().flatten();
        lists.chain(self.dependent_schemas.values()).chain(&self.not).copied().chain(condition)
    }

    /// At least the memory of its lists and maps. Its values share their contents with the schema's tree.
    fn memory(&self) -> usize {
        /// A B-tree allocates for 11 entries at once, and may be half empty.
        fn map<'a>(keys: impl ExactSizeIterator<Item = &'a String>, entry: usize) -> usize {
            keys.len().div_ceil(5) * (11 * entry + 32) + keys.map(String::capacity).sum::<usize>()
        }
        let needs = self.is.dependent_required.values().flatten();
        64 * self.edges().len()
            + map(self.properties.keys(), 32)
            + map(self.dependent_schemas.keys(), 32)
            + map(self.is.required.iter(), 24)
            + map(self.is.dependent_required.keys(), 48)
            + self.is.values.as_ref().map_or(0, |it| map(it.keys(), 48))
            + needs.map(|it| 96 + it.len()).sum::<usize>()
    }

    /// The subschema that this one only refers to.
    fn target(&self) -> Option<Id> {
        let first = *self.all_of.first()?;
        let only_refers = self.is == Assertions::default() && self.edges().len() == 1;
        only_refers.then_some(first)
    }

    /// All subschemas, each with its keyword and key.
    fn edges(&self) -> Vec<((&'static str, &str), Id)> {
        let mut edges = Vec::new();
        let (test, then, other) = self.condition.map_or((None, None, None), |it| (Some(it.0), it.1, it.2));
        let single = [
            ("items", self.items),
            ("contains", self.contains),
            ("unevaluatedItems", self.unevaluated_items),
            ("additionalProperties", self.additional_properties),
            ("propertyNames", self.property_names),
            ("unevaluatedProperties", self.unevaluated_properties),
            ("not", self.not),
            ("if", test),
            ("then", then),
            ("else", other),
        ];
        edges.extend(single.into_iter().filter_map(|(keyword, id)| Some(((keyword, ""), id?))));
        for (keyword, ids) in [
            ("prefixItems", &self.prefix_items),
            ("allOf", &self.all_of),
            ("anyOf", &self.any_of),
            ("oneOf", &self.one_of),
        ] {
            edges.extend(ids.iter().map(|id| ((keyword, ""), *id)));
        }
        for (keyword, ids) in
            [("properties", &self.properties), ("dependentSchemas", &self.dependent_schemas)]
        {
            edges.extend(ids.iter().map(|(key, id)| ((keyword, key.as_str()), *id)));
        }
        edges.extend(
            self.pattern_properties.iter().map(|(it, id)| (("patternProperties", it.source.as_str()), *id)),
        );
        edges
    }
}

impl JsonSchema {
    pub(crate) fn memory(&self) -> usize {
        self.memory
    }
}

/// Follows the subschemas that only refer to another.
fn resolved(nodes: &[Node], id: Id) -> Id {
    std::iter::successors(Some(id), |it| nodes[*it].alias_of).last().unwrap_or(id)
}

fn type_of(value: &Value) -> Types {
    match value {
        Value::Null => NULL,
        Value::Bool(_) => BOOLEAN,
        Value::Object(_) => OBJECT,
        Value::Array(_) => ARRAY,
        Value::String(_) => STRING,
        Value::Number(number) if number.is_integer() => INTEGER,
        Value::Number(_) => FRACTION,
    }
}

fn names_of(mut types: Types) -> String {
    let mut names = Vec::new();
    for (name, bits) in TYPE_NAMES {
        if types & bits != 0 && (bits != NUMBER || types & FRACTION != 0) {
            names.push(name);
            types &= !bits;
        }
    }
    if names.is_empty() { "nothing".to_owned() } else { names.join(" or ") }
}
