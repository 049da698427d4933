//! Parses the JSON of an Avro schema.

use std::collections::{HashMap, HashSet};

use super::{Avro, Decimal, Field, Id, Name, Symbols, Type, unqualified};
use crate::{
    limits::{DERIVED_BYTES, Mismatch, NAME_BYTES, Origin, PARTS, Steps},
    source::{Dependencies, TreeParser},
    tree::{Object, Value},
    work::Turn,
};

/// What a type or a field takes in memory, and an alias or a symbol, without their text.
const PART_BYTES: usize = size_of::<Type>() + size_of::<Field>() + 100;
const WORD_BYTES: usize = 128;

/// A type, and its outline.
type Parsed = Result<(Id, Value), Mismatch>;

struct Parser {
    avro: Avro,
    /// The named types so far, and those that the current document defines further on.
    names: HashMap<String, Id>,
    later: HashMap<String, Id>,
    trees: TreeParser,
    parts: usize,
    name_bytes: usize,
    origin: Origin,
}

impl Avro {
    pub(crate) fn parse(
        text: &str,
        dependencies: &Dependencies,
        origin: Origin,
        mut turn: Turn,
    ) -> Result<Self, String> {
        let avro = Self {
            types: Vec::new(),
            root: 0,
            outline: Value::Null,
            definitions: Default::default(),
            memory: 0,
        };
        let mut parser = Parser {
            avro,
            names: HashMap::new(),
            later: HashMap::new(),
            trees: TreeParser::new(origin),
            parts: 0,
            name_bytes: 0,
            origin,
        };
        for (reference, source) in dependencies {
            parser.document(&source.text).map_err(|reason| format!("{reference}: {reason}"))?;
        }
        (parser.avro.root, parser.avro.outline) = parser.document(text)?;
        parser.avro.drop_invalid_defaults(&mut turn)?;
        parser.avro.types.shrink_to_fit();
        let words: usize = parser.avro.types.iter().map(memory_of_words).sum();
        parser.avro.memory = parser.trees.memory + PART_BYTES * parser.parts + 5 * parser.name_bytes + words;
        Ok(parser.avro)
    }

    fn drop_invalid_defaults(&mut self, turn: &mut Turn) -> Result<(), String> {
        let mut steps = Steps::for_schemas();
        // A default may rely on those of its own record type, so repeat until none is dropped.
        loop {
            let mut invalid = Vec::new();
            for (id, of) in self.types.iter().enumerate() {
                let Type::Record(_, fields) = of else { continue };
                for (at, field) in fields.iter().enumerate() {
                    if field
                        .default
                        .as_ref()
                        .is_some_and(|it| !self.is_default(field.of, it, &mut steps, turn))
                    {
                        invalid.push((id, at));
                    }
                }
            }
            if !steps.take(self.types.len()) {
                return Err("its defaults take too many steps to check".to_owned());
            }
            if invalid.is_empty() {
                return Ok(());
            }
            for (id, at) in invalid {
                if let Type::Record(_, fields) = &mut self.types[id] {
                    fields[at].default = None;
                }
            }
        }
    }
}

fn memory_of_words(of: &Type) -> usize {
    let memory = |words: &[String]| words.iter().map(|it| WORD_BYTES + 2 * it.len()).sum::<usize>();
    let nested = match of {
        Type::Enum(_, symbols) => memory(&symbols.names),
        Type::Record(_, fields) => fields.iter().map(|it| it.name.len() + memory(&it.aliases)).sum(),
        _ => 0,
    };
    nested + of.named().map_or(0, |it| memory(&it.aliases))
}

/// Java's parser allows comments, so files with a licence header are common. Lines and columns stay as they are.
pub(crate) fn without_comments(text: &str) -> String {
    let (mut out, mut rest, mut is_quoted) = (String::new(), text, false);
    while let Some(char) = rest.chars().next() {
        let comment = match rest.get(..2) {
            _ if is_quoted => None,
            Some("//") => Some(rest.find(['\n', '\r']).unwrap_or(rest.len())),
            Some("/*") => rest[2..].find("*/").map(|it| it + 4).or(Some(rest.len())),
            _ => None,
        };
        let is_escape = is_quoted && char == '\\';
        let escaped = if is_escape { rest.chars().nth(1).map_or(0, char::len_utf8) } else { 0 };
        let taken;
        (taken, rest) = rest.split_at(comment.unwrap_or(char.len_utf8() + escaped));
        out.extend(taken.chars().map(|it| if comment.is_none() || it == '\n' { it } else { ' ' }));
        is_quoted ^= char == '"';
    }
    out
}

fn primitive(name: &str) -> Option<Type> {
    Some(match name {
        "null" => Type::Null,
        "boolean" => Type::Boolean,
        "int" => Type::Int,
        "long" => Type::Long,
        "float" => Type::Float,
        "double" => Type::Double,
        "bytes" => Type::Bytes(None),
        "string" => Type::String,
        _ => return None,
    })
}

fn required<'a>(object: &'a Object, key: &str) -> Result<&'a Value, Mismatch> {
    object.get(key).ok_or_else(|| Mismatch::new(format!("'{key}' is missing")))
}

fn text<'a>(object: &'a Object, key: &str) -> Result<&'a str, Mismatch> {
    required(object, key)?.as_str().ok_or_else(|| Mismatch::new(format!("'{key}' must be a string")))
}

fn texts(object: &Object, key: &str) -> Result<Vec<String>, Mismatch> {
    let Some(list) = object.get(key).filter(|it| !it.is_null()) else { return Ok(Vec::new()) };
    let all = list.as_array().and_then(|it| it.iter().map(|it| it.as_str().map(str::to_owned)).collect());
    all.ok_or_else(|| Mismatch::new(format!("'{key}' must be a list of strings")))
}

fn check_name(name: &str) -> Result<(), Mismatch> {
    let is_valid = name.starts_with(|it: char| it.is_alphabetic() || it == '_')
        && name.chars().all(|it| it.is_alphanumeric() || it == '_');
    if !is_valid || name.len() > NAME_BYTES {
        return Err(Mismatch::new(format!(
            "'{name:.100}' is not a valid name: use up to {NAME_BYTES} letters, digits and '_', and no digit first"
        )));
    }
    Ok(())
}

fn qualified(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() {
        name.trim_start_matches('.').to_owned()
    } else {
        format!("{namespace}.{name}")
    }
}

/// The specification says to ignore an invalid logical type.
fn decimal(object: &Object) -> Option<Decimal> {
    let number = |key| object.get(key)?.as_u64().and_then(|it| u32::try_from(it).ok());
    let (precision, scale) = (number("precision")?, number("scale").unwrap_or(0));
    (object.get("logicalType")?.as_str()? == "decimal" && scale <= precision)
        .then_some(Decimal { precision, scale })
}

fn full_name(object: &Object, namespace: &str) -> Result<String, Mismatch> {
    let own = object.get("namespace").and_then(Value::as_str).unwrap_or(namespace);
    let full = qualified(text(object, "name")?, own);
    check_name(unqualified(&full))?;
    if primitive(&full).is_some() || full.len() > NAME_BYTES {
        return Err(Mismatch::new(format!("a type cannot be named '{full:.100}'")));
    }
    Ok(full)
}

fn namespace_of(full: &str) -> &str {
    full.rsplit_once('.').map_or("", |it| it.0)
}

impl Parser {
    fn document(&mut self, text: &str) -> Result<(Id, Value), String> {
        let json = match primitive(text.trim()) {
            Some(_) => text.trim().into(),
            None => self.trees.parse(&without_comments(text))?,
        };
        self.declare(&json, "")?;
        Ok(self.schema(&json, "")?)
    }

    /// Numbers the named types, so that they can be used before their definitions. `schema` reports what is invalid.
    fn declare(&mut self, json: &Value, namespace: &str) -> Result<(), Mismatch> {
        let Value::Object(object) = json else {
            return json.as_array().into_iter().flatten().try_for_each(|it| self.declare(it, namespace));
        };
        match json["type"].as_str() {
            None => self.declare(&json["type"], namespace),
            Some("array") => self.declare(&json["items"], namespace),
            Some("map") => self.declare(&json["values"], namespace),
            Some(kind @ ("record" | "error" | "enum" | "fixed")) => {
                let Ok(full) = full_name(object, namespace) else { return Ok(()) };
                self.count_name(&full)?;
                if !self.names.contains_key(&full)
                    && !self.later.contains_key(&full)
                    && self.later.len() < PARTS
                {
                    let id = self.add_placeholder(&full);
                    self.later.insert(full.clone(), id);
                }
                if matches!(kind, "record" | "error")
                    && let Some(fields) = json["fields"].as_array()
                {
                    for field in fields {
                        self.declare(&field["type"], namespace_of(&full))?;
                    }
                }
                Ok(())
            }
            Some(_) => Ok(()),
        }
    }

    /// A long namespace is written once, and repeated in every full name.
    fn count_name(&mut self, full: &str) -> Result<(), Mismatch> {
        self.name_bytes += full.len();
        if self.name_bytes > self.origin.limit(DERIVED_BYTES) {
            return Err(Mismatch::new(format!(
                "the full names of the types have more than {} MiB",
                DERIVED_BYTES >> 20
            )));
        }
        Ok(())
    }

    fn add_placeholder(&mut self, full: &str) -> Id {
        self.add(Type::Record(Name { full: full.to_owned(), aliases: Vec::new() }, Vec::new()))
    }

    fn add(&mut self, new: Type) -> Id {
        self.avro.types.push(new);
        self.avro.types.len() - 1
    }

    fn schema(&mut self, json: &Value, namespace: &str) -> Parsed {
        self.parts += 1;
        match json {
            _ if self.parts > PARTS => Err(Mismatch::new(format!("the schema has more than {PARTS} types"))),
            Value::String(name) => self.by_name(name, namespace),
            Value::Array(branches) => self.union(branches, namespace),
            Value::Object(object) => self.complex(object, namespace),
            _ => Err(Mismatch::new("a type must be a name, an object or a list")),
        }
    }

    fn by_name(&mut self, name: &str, namespace: &str) -> Parsed {
        if let Some(primitive) = primitive(name) {
            return Ok((self.add(primitive), name.into()));
        }
        let full = qualified(name, namespace);
        let mut scopes = std::iter::once(&self.names).chain(Some(&self.later));
        let id = *scopes.find_map(|it| it.get(&full).or(it.get(name))).ok_or_else(|| {
            Mismatch::new(format!("the type '{name:.100}' is not defined in the schema, nor in a reference"))
        })?;
        self.count_name(&full)?;
        Ok((id, self.avro.types[id].name().into()))
    }

    fn union(&mut self, branches: &[Value], namespace: &str) -> Parsed {
        let (mut ids, mut outlines, mut names) = (Vec::new(), Vec::new(), HashSet::new());
        for (at, branch) in branches.iter().enumerate() {
            let (id, outline) = self.schema(branch, namespace).map_err(|it| it.within(at))?;
            let of = &self.avro.types[id];
            if matches!(of, Type::Union(_)) {
                return Err(Mismatch::new("a union cannot contain a union").within(at));
            }
            if !names.insert(of.name().to_owned()) {
                return Err(
                    Mismatch::new(format!("the union contains '{:.100}' twice", of.name())).within(at)
                );
            }
            ids.push(id);
            outlines.push(outline);
        }
        Ok((self.add(Type::Union(ids)), Value::Array(outlines.into())))
    }

    fn complex(&mut self, object: &Object, namespace: &str) -> Parsed {
        let Some(kind) = required(object, "type")?.as_str() else {
            return self.schema(required(object, "type")?, namespace).map_err(|it| it.within("type"));
        };
        match kind {
            "record" | "error" | "enum" | "fixed" => self.named(kind, object, namespace),
            "array" | "map" => {
                let key = if kind == "array" { "items" } else { "values" };
                let (nested, outline) =
                    self.schema(required(object, key)?, namespace).map_err(|it| it.within(key))?;
                let outline = Value::Object(object.with(key, &outline));
                Ok((self.add(if kind == "array" { Type::Array(nested) } else { Type::Map(nested) }), outline))
            }
            name if object.len() <= 1 => self.by_name(name, namespace),
            name => match primitive(name) {
                Some(Type::Bytes(_)) => {
                    Ok((self.add(Type::Bytes(decimal(object))), Value::Object(object.clone())))
                }
                Some(other) => Ok((self.add(other), Value::Object(object.clone()))),
                None => self.by_name(name, namespace),
            },
        }
    }

    fn named(&mut self, kind: &str, object: &Object, namespace: &str) -> Parsed {
        let full = full_name(object, namespace)?;
        let name = Name { full: full.clone(), aliases: texts(object, "aliases")? };
        // The fields of a record can refer to the record.
        let id = self.later.remove(&full).unwrap_or_else(|| self.add_placeholder(&full));
        let is_repeated = self.names.insert(full.clone(), id).is_some();
        let reference = Value::from(full.as_str());
        let dropped: &[_] =
            if matches!(kind, "fixed" | "enum") { &["namespace", "fields"] } else { &["namespace"] };
        let mut outline = object.without(dropped).with("name", &reference);
        self.avro.types[id] = match kind {
            "fixed" => {
                let size = required(object, "size")?.as_u64().filter(|it| *it <= i32::MAX as u64);
                let size = size.ok_or_else(|| Mismatch::new("'size' must be a number of bytes"))?;
                Type::Fixed(name, size as usize, decimal(object))
            }
            "enum" => Type::Enum(name, symbols(object)?),
            _ => {
                let (fields, outlines) = self.fields(object, namespace_of(&full))?;
                outline = outline.with("fields", &outlines);
                Type::Record(name, fields)
            }
        };
        // Java accepts an equal definition again, which two references may each contain.
        let essence = |it: &Object| it.without(&["doc", "aliases"]);
        if is_repeated
            && self.avro.definitions.get(&full).and_then(Value::as_object).map(essence)
                != Some(essence(&outline))
        {
            return Err(Mismatch::new(format!("the type '{full:.100}' is defined twice")));
        }
        self.avro.definitions.insert(full, Value::Object(outline));
        Ok((id, reference))
    }

    fn fields(&mut self, record: &Object, namespace: &str) -> Result<(Vec<Field>, Value), Mismatch> {
        let listed = required(record, "fields")?.as_array();
        let (mut fields, mut outlines, mut names) = (Vec::new(), Vec::new(), HashSet::new());
        for (at, field) in listed.ok_or_else(|| Mismatch::new("'fields' must be a list"))?.iter().enumerate()
        {
            let object = field.as_object().ok_or_else(|| Mismatch::new("a field must be an object"));
            let (name, object) = object
                .and_then(|it| Ok((text(it, "name")?, it)))
                .map_err(|it| it.within(at).within("fields"))?;
            let mut parse = || {
                check_name(name)?;
                if !names.insert(name) {
                    return Err(Mismatch::new("two fields have this name"));
                }
                let (of, outline) = self.schema(required(object, "type")?, namespace)?;
                let (aliases, default) = (texts(object, "aliases")?, object.get("default").cloned());
                fields.push(Field { name: name.to_owned(), aliases, of, default });
                outlines.push(Value::Object(object.with("type", &outline)));
                Ok(())
            };
            parse().map_err(|it| it.within(name))?;
        }
        fields.shrink_to_fit();
        Ok((fields, Value::Array(outlines.into())))
    }
}

fn symbols(object: &Object) -> Result<Symbols, Mismatch> {
    required(object, "symbols")?;
    let (names, mut positions) = (texts(object, "symbols")?, HashMap::new());
    for (at, name) in names.iter().enumerate() {
        check_name(name)?;
        if positions.insert(name.clone(), at).is_some() {
            return Err(Mismatch::new(format!("the symbol '{name:.100}' is listed twice")));
        }
    }
    // Java ignores a default that is no string.
    let default = object.get("default").and_then(Value::as_str);
    if default.is_some_and(|it| !positions.contains_key(it)) {
        return Err(Mismatch::new("the default of an enum must be one of its symbols"));
    }
    Ok(Symbols { names, positions, has_default: default.is_some() })
}
