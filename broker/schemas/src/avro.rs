//! Avro schemas, as the specification 1.12 defines them. A schema is a graph whose nodes are numbered, so recursion needs no
//! special case.

mod decode;
mod encode;
mod fields;
mod numbers;
mod parse;
mod resolution;

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::Value;

pub(crate) use self::parse::without_comments;
use crate::{
    limits::DEPTH,
    tree::{self, InlineBudget},
};

type Id = usize;

pub(crate) struct Avro {
    types: Vec<Type>,
    root: Id,
    /// The root, and the definition of each named type. They refer to named types by their full names.
    outline: tree::Value,
    definitions: BTreeMap<String, tree::Value>,
    /// At least the memory that the fields above take.
    pub(crate) memory: usize,
}

enum Type {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes(Option<Decimal>),
    String,
    Array(Id),
    Map(Id),
    Union(Vec<Id>),
    Fixed(Name, usize, Option<Decimal>),
    Enum(Name, Symbols),
    Record(Name, Vec<Field>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Decimal {
    precision: u32,
    scale: u32,
}

#[derive(Clone)]
struct Name {
    full: String,
    aliases: Vec<String>,
}

struct Symbols {
    names: Vec<String>,
    positions: HashMap<String, usize>,
    has_default: bool,
}

struct Field {
    name: String,
    aliases: Vec<String>,
    of: Id,
    /// Only a default that fits the type. Other registries store schemas with invalid ones, so they are no error.
    default: Option<tree::Value>,
}

impl Type {
    fn named(&self) -> Option<&Name> {
        match self {
            Self::Fixed(name, ..) | Self::Enum(name, _) | Self::Record(name, _) => Some(name),
            _ => None,
        }
    }

    /// The name by which a union tells its branches apart.
    fn name(&self) -> &str {
        match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Int => "int",
            Self::Long => "long",
            Self::Float => "float",
            Self::Double => "double",
            Self::Bytes(_) => "bytes",
            Self::String => "string",
            Self::Array(_) => "array",
            Self::Map(_) => "map",
            Self::Union(_) => "union",
            Self::Fixed(name, ..) | Self::Enum(name, _) | Self::Record(name, _) => &name.full,
        }
    }
}

fn unqualified(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or(name)
}

impl Avro {
    pub(crate) fn name(&self) -> &str {
        self.types[self.root].name()
    }

    pub(crate) fn identity(&self) -> String {
        serde_json::to_string(&(&self.outline, &self.definitions)).expect("the keys are strings")
    }

    /// Confluent's serializers write a value of the schema `bytes` without its length.
    fn is_raw(&self) -> bool {
        matches!(self.types[self.root], Type::Bytes(None))
    }

    /// Whether a union has one branch at most besides null.
    fn is_optional(&self, branches: &[Id]) -> bool {
        branches.len() < 2
            || branches.len() == 2 && branches.iter().any(|it| matches!(self.types[*it], Type::Null))
    }

    pub(crate) fn inlined(&self) -> Result<Value, String> {
        let mut room = InlineBudget::default();
        let mut outline = room.convert(&self.outline)?;
        self.expand(&mut outline, &mut HashSet::new(), &mut room, 0)?;
        Ok(outline)
    }

    /// Replaces the first use of each name by its definition.
    fn expand(
        &self,
        outline: &mut Value,
        defined: &mut HashSet<String>,
        room: &mut InlineBudget,
        depth: usize,
    ) -> Result<(), String> {
        if depth > 2 * DEPTH {
            return Err("its types are nested too deeply to be inlined".to_owned());
        }
        if let Some((name, definition)) = outline.as_str().and_then(|it| self.definitions.get_key_value(it))
            && defined.insert(name.clone())
        {
            *outline = room.convert(definition)?;
            let (namespace, short) = name.rsplit_once('.').unwrap_or(("", name));
            outline["name"] = short.into();
            if depth > 0 || !namespace.is_empty() {
                outline["namespace"] = namespace.into();
            }
        }
        let nested = match outline.get("type").and_then(Value::as_str) {
            Some("record" | "error") => {
                let fields = outline["fields"].as_array_mut().into_iter().flatten();
                fields.map(|it| &mut it["type"]).collect()
            }
            Some("array") => vec![&mut outline["items"]],
            Some("map") => vec![&mut outline["values"]],
            _ => outline.as_array_mut().into_iter().flatten().collect(),
        };
        nested.into_iter().try_for_each(|it| self.expand(it, defined, room, depth + 1))
    }
}
