//! Parses the JSON of an Avro schema.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::{Avro, Decimal, Field, Id, Name, Symbols, Type};
use crate::{
    limits::{Mismatch, NAME_BYTES, PARTS, Steps},
    source::{Dependencies, parse_json},
};

type Object = Map<String, Value>;
/// A type, and its outline.
type Parsed = Result<(Id, Value), Mismatch>;

struct Parser {
    avro: Avro,
    /// Each named type, and the number of the document that defines it.
    names: HashMap<String, (Id, usize)>,
    document: usize,
    parts: usize,
}

impl Avro {
    pub(crate) fn parse(text: &str, dependencies: &Dependencies) -> Result<Self, String> {
        let avro = Self { types: Vec::new(), root: 0, outline: Value::Null, definitions: Default::default() };
        let mut parser = Parser { avro, names: HashMap::new(), document: 0, parts: 0 };
        for (reference, source) in dependencies {
            parser.document(&source.text).map_err(|reason| format!("{reference}: {reason}"))?;
        }
        (parser.avro.root, parser.avro.outline) = parser.document(text)?;
        parser.avro.drop_invalid_defaults()?;
        Ok(parser.avro)
    }

    fn drop_invalid_defaults(&mut self) -> Result<(), String> {
        let mut steps = Steps::for_schemas();
        // A default may rely on those of its own record type, so repeat until none is dropped.
        loop {
            let mut invalid = Vec::new();
            for (id, of) in self.types.iter().enumerate() {
                let Type::Record(_, fields) = of else { continue };
                for (at, field) in fields.iter().enumerate() {
                    if field.default.as_ref().is_some_and(|it| !self.is_default(field.of, it, &mut steps)) {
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

/// Java's parser allows comments, so files with a licence header are common. Lines and columns stay as they are.
pub(crate) fn without_comments(text: &str) -> String {
    let (mut out, mut rest, mut is_quoted) = (String::new(), text, false);
    while let Some(char) = rest.chars().next() {
        let comment = match rest.get(..2).filter(|_| !is_quoted) {
            Some("//") => Some(rest.find(['\n', '\r']).unwrap_or(rest.len())),
            Some("/*") => rest[2..].find("*/").map(|it| it + 4).or(Some(rest.len())),
            _ => None,
        };
        let escaped = rest.chars().nth(1).filter(|_| is_quoted && char == '\\').map_or(0, char::len_utf8);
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
    match is_valid && name.len() <= NAME_BYTES {
        true => Ok(()),
        false => Err(Mismatch::new(format!(
            "'{name:.100}' is not a valid name: use up to {NAME_BYTES} letters, digits and '_', and no digit first"
        ))),
    }
}

fn qualified(name: &str, namespace: &str) -> String {
    match name.contains('.') || namespace.is_empty() {
        true => name.trim_start_matches('.').to_owned(),
        false => format!("{namespace}.{name}"),
    }
}

/// The specification says to ignore an invalid logical type.
fn decimal(object: &Object) -> Option<Decimal> {
    let number = |key| object.get(key)?.as_u64().and_then(|it| u32::try_from(it).ok());
    let (precision, scale) = (number("precision")?, number("scale").unwrap_or(0));
    (object.get("logicalType")? == "decimal" && scale <= precision).then_some(Decimal { precision, scale })
}

/// A copy of the attributes, without those that hold nested types.
fn without(object: &Object, keys: &[&str]) -> Value {
    let kept = object.iter().filter(|(key, _)| !keys.contains(&key.as_str()));
    Value::Object(kept.map(|(key, value)| (key.clone(), value.clone())).collect())
}

impl Parser {
    fn document(&mut self, text: &str) -> Result<(Id, Value), String> {
        self.document += 1;
        let json = match primitive(text.trim()) {
            Some(_) => text.trim().into(),
            None => parse_json(&without_comments(text))?,
        };
        Ok(self.schema(&json, "")?)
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
        let found = self.names.get_key_value(&qualified(name, namespace)).or(self.names.get_key_value(name));
        found.map(|(full, (id, _))| (*id, full.as_str().into())).ok_or_else(|| {
            Mismatch::new(format!("the type '{name:.100}' is not defined before its use, nor in a reference"))
        })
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
        Ok((self.add(Type::Union(ids)), outlines.into()))
    }

    fn complex(&mut self, object: &Object, namespace: &str) -> Parsed {
        let Value::String(kind) = required(object, "type")? else {
            return self.schema(&object["type"], namespace).map_err(|it| it.within("type"));
        };
        match kind.as_str() {
            "record" | "error" | "enum" | "fixed" => self.named(kind, object, namespace),
            "array" | "map" => {
                let key = if kind == "array" { "items" } else { "values" };
                let mut outline = without(object, &[key]);
                let nested;
                (nested, outline[key]) =
                    self.schema(required(object, key)?, namespace).map_err(|it| it.within(key))?;
                Ok((self.add(if kind == "array" { Type::Array(nested) } else { Type::Map(nested) }), outline))
            }
            name => match primitive(name).filter(|_| object.len() > 1) {
                Some(Type::Bytes(_)) => Ok((self.add(Type::Bytes(decimal(object))), without(object, &[]))),
                Some(other) => Ok((self.add(other), without(object, &[]))),
                None => self.by_name(name, namespace),
            },
        }
    }

    fn named(&mut self, kind: &str, object: &Object, namespace: &str) -> Parsed {
        let own = object.get("namespace").and_then(Value::as_str).unwrap_or(namespace);
        let full = qualified(text(object, "name")?, own);
        let (namespace, short) = full.rsplit_once('.').unwrap_or(("", &full));
        check_name(short)?;
        if primitive(&full).is_some() || full.len() > NAME_BYTES {
            return Err(Mismatch::new(format!("a type cannot be named '{full:.100}'")));
        }
        let name = Name { full: full.clone(), aliases: texts(object, "aliases")? };
        // The fields of a record can refer to the record.
        let id = self.add(Type::Record(name.clone(), Vec::new()));
        let earlier = self.names.insert(full.clone(), (id, self.document));
        let mut outline = without(object, &["fields", "namespace"]);
        outline["name"] = full.as_str().into();
        self.avro.types[id] = match kind {
            "fixed" => {
                let size = required(object, "size")?.as_u64().filter(|it| *it <= i32::MAX as u64);
                let size = size.ok_or_else(|| Mismatch::new("'size' must be a number of bytes"))?;
                Type::Fixed(name, size as usize, decimal(object))
            }
            "enum" => Type::Enum(name, symbols(object)?),
            _ => {
                let fields;
                (fields, outline["fields"]) = self.fields(object, namespace)?;
                Type::Record(name, fields)
            }
        };
        // Two references may each contain the same definition.
        if let Some((_, document)) = earlier
            && (document == self.document || self.avro.definitions.get(&full) != Some(&outline))
        {
            return Err(Mismatch::new(format!("the type '{full:.100}' is defined twice")));
        }
        self.avro.definitions.insert(full.clone(), outline);
        Ok((id, full.into()))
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
                let (of, mut outline);
                outline = without(object, &["type"]);
                (of, outline["type"]) = self.schema(required(object, "type")?, namespace)?;
                let (aliases, default) = (texts(object, "aliases")?, object.get("default").cloned());
                fields.push(Field { name: name.to_owned(), aliases, of, default });
                outlines.push(outline);
                Ok(())
            };
            parse().map_err(|it| it.within(name))?;
        }
        Ok((fields, outlines.into()))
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
    let default = object.get("default").filter(|it| !it.is_null());
    if default.is_some_and(|it| it.as_str().is_none_or(|it| !positions.contains_key(it))) {
        return Err(Mismatch::new("the default of an enum must be one of its symbols"));
    }
    Ok(Symbols { names, positions, has_default: default.is_some() })
}
