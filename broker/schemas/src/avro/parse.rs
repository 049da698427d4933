//! Parses the JSON of an Avro schema and of its references.
//!
//! Each document is read twice. `declare` gives its named types their IDs, so that they can be used before they are
//! defined. `parse_type` then builds the types, and reports what is invalid.

mod attributes;

use std::collections::{BTreeMap, HashMap, HashSet};

use self::attributes::{check_name, qualified, required, required_string, string_list};
use super::{Avro, Field, Name, Type, TypeId, times::TimeType, without_comments};
use crate::{
    limits::{DERIVED_BYTES, Mismatch, Origin, PARTS},
    source::{Dependencies, TreeParser},
    tree::{Object, Value},
    work::Turn,
};

/// The memory of a type or a field, without its text.
const PART_BYTES: usize = size_of::<Type>() + size_of::<Field>() + 100;
/// The memory of an alias or a symbol, without its text.
const WORD_BYTES: usize = 128;
/// The memory that is counted for each byte of a full name, which is stored in several places.
const NAME_COPIES: usize = 5;

impl Avro {
    /// `origin` tells whether the limits for new schemas apply. `turn` is the lock that keeps large operations from
    /// running at once.
    pub(crate) fn parse(
        text: &str,
        dependencies: &Dependencies,
        origin: Origin,
        mut turn: Turn,
    ) -> Result<Self, String> {
        let mut parser = Parser::new(origin);
        for (reference, source) in dependencies {
            parser.parse_document(&source.text).map_err(|reason| format!("{reference}: {reason}"))?;
        }
        let root = parser.parse_document(text)?;

        let memory = parser.memory();
        let mut avro = Self {
            types: parser.types,
            root: root.id,
            times: parser.times,
            outline: root.outline,
            definitions: parser.definitions,
            memory,
        };
        avro.drop_invalid_defaults(&mut turn)?;
        avro.types.shrink_to_fit();
        Ok(avro)
    }
}

struct ParsedType {
    id: TypeId,
    /// The type's JSON, in which each named type is replaced by its full name.
    outline: Value,
}

struct Parser {
    types: Vec<Type>,
    times: BTreeMap<TypeId, TimeType>,
    /// The outline of each named type's definition, by its full name.
    definitions: BTreeMap<String, Value>,
    /// The named types whose definitions have begun, by their full names.
    defined: HashMap<String, TypeId>,
    /// The named types that the current document defines further on.
    declared: HashMap<String, TypeId>,
    /// Parses JSON, and counts its memory.
    trees: TreeParser,
    /// The number of types that were parsed, including each use of a name.
    parts: usize,
    /// The total length of the full names that were declared or used.
    name_bytes: usize,
    origin: Origin,
}

impl Parser {
    fn new(origin: Origin) -> Self {
        Self {
            types: Vec::new(),
            times: BTreeMap::new(),
            definitions: BTreeMap::new(),
            defined: HashMap::new(),
            declared: HashMap::new(),
            trees: TreeParser::new(origin),
            parts: 0,
            name_bytes: 0,
            origin,
        }
    }

    /// An upper bound on the memory of the schema.
    fn memory(&self) -> usize {
        let word_bytes: usize = self.types.iter().map(memory_of_words).sum();
        self.trees.memory + PART_BYTES * self.parts + NAME_COPIES * self.name_bytes + word_bytes
    }

    fn parse_document(&mut self, text: &str) -> Result<ParsedType, String> {
        // The name of a primitive may lack its quotes.
        let json = if primitive(text.trim()).is_some() {
            Value::from(text.trim())
        } else {
            self.trees.parse(&without_comments(text))?
        };

        self.declare(&json, "")?;
        Ok(self.parse_type(&json, "")?)
    }

    /// Gives an ID to each named type within `json`. Invalid parts are skipped.
    fn declare(&mut self, json: &Value, namespace: &str) -> Result<(), Mismatch> {
        let Value::Object(object) = json else {
            for branch in json.as_array().unwrap_or_default() {
                self.declare(branch, namespace)?;
            }
            return Ok(());
        };

        let kind = match json["type"].as_str() {
            None => return self.declare(&json["type"], namespace),
            Some("array") => return self.declare(&json["items"], namespace),
            Some("map") => return self.declare(&json["values"], namespace),
            Some(kind @ ("record" | "error" | "enum" | "fixed")) => kind,
            Some(_) => return Ok(()),
        };

        let Ok(full_name) = attributes::full_name(object, namespace) else { return Ok(()) };
        self.count_name(&full_name)?;

        let is_new = !self.defined.contains_key(&full_name) && !self.declared.contains_key(&full_name);
        if is_new && self.declared.len() < PARTS {
            let id = self.add_placeholder(&full_name);
            self.declared.insert(full_name.clone(), id);
        }

        if matches!(kind, "record" | "error") {
            for field in json["fields"].as_array().unwrap_or_default() {
                self.declare(&field["type"], namespace_of(&full_name))?;
            }
        }
        Ok(())
    }

    fn parse_type(&mut self, json: &Value, namespace: &str) -> Result<ParsedType, Mismatch> {
        self.parts += 1;
        if self.parts > PARTS {
            return Err(Mismatch::new(format!("the schema has more than {PARTS} types")));
        }

        match json {
            Value::String(name) => self.resolve_name(name, namespace),
            Value::Array(branches) => self.parse_union(branches, namespace),
            Value::Object(object) => self.parse_object(object, namespace),
            _ => Err(Mismatch::new("a type must be a name, an object or a list")),
        }
    }

    /// Looks up a primitive or a named type. A name that is not in `namespace` may be in the empty one.
    fn resolve_name(&mut self, name: &str, namespace: &str) -> Result<ParsedType, Mismatch> {
        if let Some(primitive) = primitive(name) {
            return Ok(ParsedType { id: self.add(primitive), outline: name.into() });
        }

        let full_name = qualified(name, namespace);
        let find_in = |types: &HashMap<String, TypeId>| types.get(&full_name).or(types.get(name)).copied();
        let Some(id) = find_in(&self.defined).or_else(|| find_in(&self.declared)) else {
            let reason = format!("the type '{name:.100}' is not defined in the schema, nor in a reference");
            return Err(Mismatch::new(reason));
        };

        self.count_name(&full_name)?;
        Ok(ParsedType { id, outline: self.types[id].name().into() })
    }

    fn parse_union(&mut self, branches: &[Value], namespace: &str) -> Result<ParsedType, Mismatch> {
        let mut ids = Vec::new();
        let mut outlines = Vec::new();
        let mut names = HashSet::new();
        for (index, json) in branches.iter().enumerate() {
            let branch = self.parse_type(json, namespace).map_err(|mismatch| mismatch.within(index))?;

            let branch_type = &self.types[branch.id];
            if matches!(branch_type, Type::Union(_)) {
                return Err(Mismatch::new("a union cannot contain a union").within(index));
            }
            if !names.insert(branch_type.name().to_owned()) {
                let reason = format!("the union contains '{:.100}' twice", branch_type.name());
                return Err(Mismatch::new(reason).within(index));
            }

            ids.push(branch.id);
            outlines.push(branch.outline);
        }

        Ok(ParsedType { id: self.add(Type::Union(ids)), outline: Value::Array(outlines.into()) })
    }

    fn parse_object(&mut self, object: &Object, namespace: &str) -> Result<ParsedType, Mismatch> {
        let inner = required(object, "type")?;
        let Some(kind) = inner.as_str() else {
            return self.parse_type(inner, namespace).map_err(|mismatch| mismatch.within("type"));
        };

        match kind {
            "record" | "error" | "enum" | "fixed" => self.parse_named(kind, object, namespace),
            "array" => self.parse_collection(object, "items", Type::Array, namespace),
            "map" => self.parse_collection(object, "values", Type::Map, namespace),
            _ => match primitive(kind) {
                Some(primitive) if object.len() > 1 => Ok(self.add_with_attributes(primitive, object)),
                _ => self.resolve_name(kind, namespace),
            },
        }
    }

    /// Adds a primitive whose outline keeps its attributes, such as a logical type.
    fn add_with_attributes(&mut self, mut primitive: Type, object: &Object) -> ParsedType {
        if let Type::Bytes(decimal) = &mut primitive {
            *decimal = attributes::decimal(object);
        }

        let logical_type = object.get("logicalType").and_then(Value::as_str).unwrap_or_default();
        let time_type = TimeType::of(&primitive, logical_type);
        let id = self.add(primitive);
        if let Some(time_type) = time_type {
            self.times.insert(id, time_type);
        }
        ParsedType { id, outline: Value::Object(object.clone()) }
    }

    /// Parses an array or a map, whose attribute `key` has the type of its items.
    fn parse_collection(
        &mut self,
        object: &Object,
        key: &str,
        collection_of: fn(TypeId) -> Type,
        namespace: &str,
    ) -> Result<ParsedType, Mismatch> {
        let item =
            self.parse_type(required(object, key)?, namespace).map_err(|mismatch| mismatch.within(key))?;

        let outline = Value::Object(object.with(key, &item.outline));
        Ok(ParsedType { id: self.add(collection_of(item.id)), outline })
    }

    /// Parses the definition of a record, an enum or a fixed type.
    fn parse_named(&mut self, kind: &str, object: &Object, namespace: &str) -> Result<ParsedType, Mismatch> {
        let full_name = attributes::full_name(object, namespace)?;
        let name = Name { full: full_name.clone(), aliases: string_list(object, "aliases")? };

        // Register the name first, because the fields of a record can refer to the record.
        let id = self.declared.remove(&full_name).unwrap_or_else(|| self.add_placeholder(&full_name));
        let is_redefinition = self.defined.insert(full_name.clone(), id).is_some();

        let outline = Value::from(full_name.as_str());
        let dropped_keys: &[_] =
            if matches!(kind, "fixed" | "enum") { &["namespace", "fields"] } else { &["namespace"] };
        let mut definition = object.without(dropped_keys).with("name", &outline);

        self.types[id] = match kind {
            "fixed" => {
                Type::Fixed { name, size: attributes::size(object)?, decimal: attributes::decimal(object) }
            }
            "enum" => Type::Enum(name, attributes::symbols(object)?),
            _ => {
                let (fields, outlines) = self.parse_fields(object, namespace_of(&full_name))?;
                definition = definition.with("fields", &outlines);
                Type::Record(name, fields)
            }
        };

        // Java accepts a repeated definition if it is equal. Two references may each contain it.
        if is_redefinition && !self.has_equal_definition(&full_name, &definition) {
            return Err(Mismatch::new(format!("the type '{full_name:.100}' is defined twice")));
        }
        self.definitions.insert(full_name, Value::Object(definition));
        Ok(ParsedType { id, outline })
    }

    fn has_equal_definition(&self, full_name: &str, definition: &Object) -> bool {
        const IGNORED_KEYS: &[&str] = &["doc", "aliases"];

        let earlier = self.definitions.get(full_name).and_then(Value::as_object);
        earlier.is_some_and(|earlier| earlier.without(IGNORED_KEYS) == definition.without(IGNORED_KEYS))
    }

    /// Returns the fields of a record, and the list of their outlines.
    fn parse_fields(&mut self, record: &Object, namespace: &str) -> Result<(Vec<Field>, Value), Mismatch> {
        let Some(list) = required(record, "fields")?.as_array() else {
            return Err(Mismatch::new("'fields' must be a list"));
        };

        let mut fields = Vec::new();
        let mut outlines = Vec::new();
        let mut names = HashSet::new();
        for (index, json) in list.iter().enumerate() {
            // Until the field's name is known, an error names its index.
            let at_index = |mismatch: Mismatch| mismatch.within(index).within("fields");
            let object =
                json.as_object().ok_or_else(|| at_index(Mismatch::new("a field must be an object")))?;
            let name = required_string(object, "name").map_err(at_index)?;

            let at_name = |mismatch: Mismatch| mismatch.within(name);
            check_name(name).map_err(at_name)?;
            if !names.insert(name) {
                return Err(at_name(Mismatch::new("two fields have this name")));
            }

            let (field, outline) = self.parse_field(name, object, namespace).map_err(at_name)?;
            fields.push(field);
            outlines.push(outline);
        }

        fields.shrink_to_fit();
        Ok((fields, Value::Array(outlines.into())))
    }

    /// Returns a field and its outline.
    fn parse_field(
        &mut self,
        name: &str,
        object: &Object,
        namespace: &str,
    ) -> Result<(Field, Value), Mismatch> {
        let field_type = self.parse_type(required(object, "type")?, namespace)?;
        let field = Field {
            name: name.to_owned(),
            aliases: string_list(object, "aliases")?,
            type_id: field_type.id,
            default: object.get("default").cloned(),
        };
        Ok((field, Value::Object(object.with("type", &field_type.outline))))
    }

    /// Charges for a full name. A long namespace is written once, but repeated in every full name.
    fn count_name(&mut self, full_name: &str) -> Result<(), Mismatch> {
        self.name_bytes += full_name.len();
        if self.name_bytes > self.origin.limit(DERIVED_BYTES) {
            let reason = format!("the full names of the types have more than {} MiB", DERIVED_BYTES >> 20);
            return Err(Mismatch::new(reason));
        }
        Ok(())
    }

    /// Reserves the ID of a named type, with an empty record that its definition replaces.
    fn add_placeholder(&mut self, full_name: &str) -> TypeId {
        self.add(Type::Record(Name { full: full_name.to_owned(), aliases: Vec::new() }, Vec::new()))
    }

    fn add(&mut self, new: Type) -> TypeId {
        self.types.push(new);
        self.types.len() - 1
    }
}

fn primitive(name: &str) -> Option<Type> {
    match name {
        "null" => Some(Type::Null),
        "boolean" => Some(Type::Boolean),
        "int" => Some(Type::Int),
        "long" => Some(Type::Long),
        "float" => Some(Type::Float),
        "double" => Some(Type::Double),
        "bytes" => Some(Type::Bytes(None)),
        "string" => Some(Type::String),
        _ => None,
    }
}

fn namespace_of(full_name: &str) -> &str {
    full_name.rsplit_once('.').map_or("", |(namespace, _)| namespace)
}

/// The memory of a type's aliases, symbols and field names.
fn memory_of_words(avro_type: &Type) -> usize {
    let memory_of = |words: &[String]| words.iter().map(|word| WORD_BYTES + 2 * word.len()).sum::<usize>();

    let members = match avro_type {
        Type::Enum(_, symbols) => memory_of(&symbols.names),
        Type::Record(_, fields) => {
            fields.iter().map(|field| field.name.len() + memory_of(&field.aliases)).sum()
        }
        _ => 0,
    };
    members + avro_type.named().map_or(0, |name| memory_of(&name.aliases))
}
