//! Finds the subschemas of a schema and of its references, and resolves `$ref` among them. No URI is ever fetched.

mod uri;

use std::{collections::HashMap, rc::Rc};

use percent_encoding::percent_decode_str;

use super::{NodeId, ROOT};
use crate::{
    limits::{DERIVED_BYTES, NAME_BYTES, Origin, PARTS},
    source::{Dependencies, TreeParser},
    tree::Value,
};

/// The keywords whose value is a subschema, or a list of them.
pub(super) const SCHEMA_KEYWORDS: [&str; 15] = [
    "additionalItems",
    "additionalProperties",
    "allOf",
    "anyOf",
    "contains",
    "else",
    "if",
    "items",
    "not",
    "oneOf",
    "prefixItems",
    "propertyNames",
    "then",
    "unevaluatedItems",
    "unevaluatedProperties",
];
/// The keywords whose value maps names to subschemas.
pub(super) const MAP_KEYWORDS: [&str; 6] =
    ["$defs", "definitions", "dependencies", "dependentSchemas", "patternProperties", "properties"];
pub(super) const REFERENCE_KEYWORDS: [&str; 3] = ["$ref", "$dynamicRef", "$recursiveRef"];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Draft {
    Four,
    /// Like draft 7, with the keywords of later drafts too.
    Undeclared,
    /// Also draft 6.
    Seven,
    Of2019,
    Of2020,
}

impl Draft {
    /// Whether a `$ref` replaces the keywords beside it, as it does before 2019.
    pub(super) fn ignores_siblings_of_ref(self) -> bool {
        self <= Self::Seven
    }

    /// The draft that a subschema's `$schema` names.
    fn declared_by(schema: &Value) -> Option<Self> {
        let uri = schema["$schema"].as_str()?;
        let markers = [
            ("draft-04", Self::Four),
            ("draft-0", Self::Seven),
            ("2019-09", Self::Of2019),
            ("2020-12", Self::Of2020),
        ];
        markers.into_iter().find(|(marker, _)| uri.contains(*marker)).map(|(_, draft)| draft)
    }
}

/// The JSON of the schema or of one of its references.
pub(super) struct Document<'a> {
    /// The name of the reference. Empty for the schema itself.
    name: &'a str,
    pub(super) json: Value,
}

/// Parses the JSON of a schema, which comes first, and of each reference.
pub(super) fn parse_documents<'a>(
    text: &str,
    dependencies: &'a Dependencies,
    trees: &mut TreeParser,
) -> Result<Vec<Document<'a>>, String> {
    let mut documents = vec![Document { name: "", json: trees.parse(text)? }];
    for (reference, source) in dependencies.iter().rev() {
        let json = trees.parse(&source.text).map_err(|reason| format!("{reference}: {reason}"))?;
        documents.push(Document { name: &reference.name, json });
    }
    Ok(documents)
}

pub(super) struct Subschema<'a> {
    pub(super) value: &'a Value,
    pub(super) draft: Draft,
    /// The URI against which its references are resolved.
    base: Rc<str>,
    location: Location<'a>,
}

enum Location<'a> {
    Root {
        document: &'a str,
    },
    /// `key` is empty unless `keyword` has a map.
    Nested {
        parent: NodeId,
        keyword: &'a str,
        key: &'a str,
    },
}

/// The subschemas of all documents.
#[derive(Default)]
pub(super) struct Documents<'a> {
    pub(super) subschemas: Vec<Subschema<'a>>,
    /// A subschema is identified by the address of its JSON value.
    by_address: HashMap<*const Value, NodeId>,
    /// The roots of documents, the subschemas with an `$id`, and the anchors. The first to claim a URI keeps it.
    by_uri: HashMap<String, NodeId>,
    uri_bytes: usize,
    max_uri_bytes: usize,
}

impl<'a> Documents<'a> {
    /// Finds all subschemas. The root of the first document gets the ID `ROOT`.
    pub(super) fn scan(documents: &'a [Document<'a>], origin: Origin) -> Result<Self, String> {
        let mut found = Self { max_uri_bytes: origin.limit(DERIVED_BYTES), ..Self::default() };
        for document in documents {
            // A `$ref` may use the reference's name as it is, or as a URI relative to the schema's.
            let name = document.name.trim_end_matches('#');
            let base = found.subschemas.first().map_or(String::new(), |root| uri::join(&root.base, name));
            let id = found.subschemas.len();
            found.by_uri.entry(name.to_owned()).or_insert(id);
            found.by_uri.entry(base.clone()).or_insert(id);

            found.add(Subschema {
                value: &document.json,
                draft: Draft::Undeclared,
                base: base.into(),
                location: Location::Root { document: document.name },
            })?;
        }
        Ok(found)
    }

    /// The ID of the subschema at the address of `value`.
    pub(super) fn id_of(&self, value: &Value) -> Option<NodeId> {
        self.by_address.get(&std::ptr::from_ref(value)).copied()
    }

    /// Describes the location of a subschema for messages, as `DOCUMENT#/PATH`.
    pub(super) fn path(&self, mut id: NodeId) -> String {
        let mut segments = Vec::new();
        let document = loop {
            match self.subschemas[id].location {
                Location::Root { document } => break document,
                Location::Nested { parent, keyword, key } => {
                    segments.extend([key, keyword]);
                    id = parent;
                }
            }
        };

        let segments = segments.iter().rev().filter(|segment| !segment.is_empty());
        let path: String = segments.map(|segment| format!("/{segment:.100}")).collect();
        format!("{document:.100}#{path:.500}")
    }

    /// Finds the target of one of the `REFERENCE_KEYWORDS` in the subschema `from`. This can add subschemas.
    ///
    /// A dynamic reference prefers the anchor of the root document, and ignores those of the documents in between.
    pub(super) fn resolve(&mut self, from: NodeId, keyword: &str, reference: &str) -> Result<NodeId, String> {
        let (target, fragment) = reference.split_once('#').unwrap_or((reference, ""));
        let fragment = percent_decode_str(fragment).decode_utf8_lossy();

        let absolute = uri::join(&self.subschemas[from].base, target);
        let Some(document) = self.by_uri.get(&absolute).or(self.by_uri.get(target)).copied() else {
            if target.starts_with("http://json-schema.org/") || target.starts_with("https://json-schema.org/")
            {
                return self.add_meta_schema(from);
            }
            return Err(format!(
                "'{reference:.200}' is not among the schema's references, and the registry fetches nothing: register it, and add a reference with this name"
            ));
        };

        let missing = || format!("'{reference:.200}' does not lead to a schema");
        let is_anchor = !fragment.is_empty() && !fragment.starts_with('/');
        if is_anchor {
            return self.resolve_anchor(document, keyword, &fragment).ok_or_else(missing);
        }
        if keyword == "$recursiveRef"
            && self.has_recursive_anchor(document)
            && self.has_recursive_anchor(ROOT)
        {
            return Ok(ROOT);
        }

        // A pointer can lead to a value that no keyword marks as a subschema.
        let Subschema { value, draft, base, .. } = &self.subschemas[document];
        let value = value.pointer(&fragment).filter(|value| is_schema(value)).ok_or_else(missing)?;
        // Messages show the unknown part of its path as `..`.
        let location = Location::Nested { parent: document, keyword: "..", key: "" };
        self.add(Subschema { value, draft: *draft, base: Rc::clone(base), location })
    }

    fn resolve_anchor(&self, document: NodeId, keyword: &str, anchor: &str) -> Option<NodeId> {
        let anchor_in =
            |id: NodeId| self.by_uri.get(&format!("{}#{anchor}", self.subschemas[id].base)).copied();
        let is_dynamic = |id: NodeId| self.subschemas[id].value["$dynamicAnchor"].as_str() == Some(anchor);

        let nearest = anchor_in(document)?;
        if keyword == "$dynamicRef"
            && is_dynamic(nearest)
            && let Some(outermost) = anchor_in(ROOT)
            && is_dynamic(outermost)
        {
            return Some(outermost);
        }
        Some(nearest)
    }

    fn has_recursive_anchor(&self, id: NodeId) -> bool {
        let anchor = self.subschemas[id].value.get("$recursiveAnchor");
        anchor.is_some_and(|anchor| anchor.as_bool() != Some(false))
    }

    /// Adds a stand-in for the meta-schemas, which other validators have built in. It accepts any value.
    fn add_meta_schema(&mut self, parent: NodeId) -> Result<NodeId, String> {
        static ANYTHING: Value = Value::Bool(true);

        let location = Location::Nested { parent, keyword: "$ref", key: "" };
        self.add(Subschema { value: &ANYTHING, draft: Draft::Seven, base: "".into(), location })
    }

    /// Adds a subschema and those within it, unless it is known. It comes with the draft and the base that it inherits.
    fn add(&mut self, mut subschema: Subschema<'a>) -> Result<NodeId, String> {
        let value = subschema.value;
        if let Some(known) = self.id_of(value) {
            return Ok(known);
        }
        let id = self.subschemas.len();
        if id == PARTS {
            return Err(format!("the schema has more than {PARTS} subschemas"));
        }

        subschema.draft = Draft::declared_by(value).unwrap_or(subschema.draft);
        self.add_uris_of(&mut subschema, id)?;

        let draft = subschema.draft;
        let base = Rc::clone(&subschema.base);
        self.subschemas.push(subschema);
        self.by_address.insert(value, id);

        for (keyword, nested) in value.entries() {
            for (key, child) in children(keyword, nested) {
                if is_schema(child) {
                    let location = Location::Nested { parent: id, keyword, key };
                    self.add(Subschema { value: child, draft, base: Rc::clone(&base), location })?;
                }
            }
        }
        Ok(id)
    }

    /// Registers the `$id` and the anchors of a subschema, and makes the `$id` its base.
    fn add_uris_of(&mut self, subschema: &mut Subschema<'a>, id: NodeId) -> Result<(), String> {
        let value = subschema.value;
        let is_only_ref = subschema.draft.ignores_siblings_of_ref()
            && matches!(subschema.location, Location::Nested { .. })
            && value["$ref"].as_str().is_some();
        let id_keyword = if subschema.draft == Draft::Four { "id" } else { "$id" };
        let declared = if is_only_ref { "" } else { value[id_keyword].as_str().unwrap_or_default() };
        let (own_uri, fragment) = declared.split_once('#').unwrap_or((declared, ""));

        if !own_uri.is_empty() {
            subschema.base = uri::join(&subschema.base, own_uri).into();
            self.add_uri(subschema.base.to_string(), id)?;
        }
        if subschema.base.len() > NAME_BYTES {
            return Err(format!("the URI '{:.100}..' is longer than {NAME_BYTES} bytes", subschema.base));
        }

        let anchors = [Some(fragment), value["$anchor"].as_str(), value["$dynamicAnchor"].as_str()];
        for anchor in anchors.into_iter().flatten() {
            if !anchor.is_empty() {
                self.add_uri(format!("{}#{anchor}", subschema.base), id)?;
            }
        }
        Ok(())
    }

    /// Registers an absolute URI. Their size is limited, because a long base is written once but repeated in each.
    fn add_uri(&mut self, uri: String, id: NodeId) -> Result<(), String> {
        self.uri_bytes += uri.len();
        if self.uri_bytes > self.max_uri_bytes {
            return Err(format!(
                "the absolute URIs of the subschemas have more than {} MiB",
                DERIVED_BYTES >> 20
            ));
        }

        self.by_uri.entry(uri).or_insert(id);
        Ok(())
    }
}

/// The values within a keyword's `value` that may be subschemas, each with its key if it has one.
fn children<'a>(keyword: &str, value: &'a Value) -> Vec<(&'a str, &'a Value)> {
    match value {
        Value::Object(map) if MAP_KEYWORDS.contains(&keyword) => map.iter().collect(),
        _ if !SCHEMA_KEYWORDS.contains(&keyword) => Vec::new(),
        Value::Array(list) => list.iter().map(|item| ("", item)).collect(),
        single => vec![("", single)],
    }
}

fn is_schema(value: &Value) -> bool {
    matches!(value, Value::Object(_) | Value::Bool(_))
}
