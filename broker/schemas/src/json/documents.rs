//! Finds the subschemas of a schema and of its references, and resolves `$ref` among them. No URI is ever fetched.

use std::{collections::HashMap, rc::Rc};

use percent_encoding::percent_decode_str;

use super::Id;
use crate::{
    limits::{DERIVED_BYTES, NAME_BYTES, Origin, PARTS},
    source::{Dependencies, TreeParser},
    tree::Value,
};

/// The keywords whose value is a subschema or a list of them, and those whose value maps names to subschemas.
pub(super) const WITH_SCHEMAS: [&str; 15] = [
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
pub(super) const WITH_MAPS: [&str; 6] =
    ["$defs", "definitions", "dependencies", "dependentSchemas", "patternProperties", "properties"];
pub(super) const REFERRING: [&str; 3] = ["$ref", "$dynamicRef", "$recursiveRef"];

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

pub(super) struct Place<'a> {
    pub(super) value: &'a Value,
    pub(super) draft: Draft,
    base: Rc<str>,
    parent: Option<Id>,
    /// The keyword and key that lead here from the parent.
    segments: [&'a str; 2],
}

#[derive(Default)]
pub(super) struct Documents<'a> {
    pub(super) places: Vec<Place<'a>>,
    by_address: HashMap<*const Value, Id>,
    /// The roots of documents, subschemas with an `$id`, and anchors.
    by_uri: HashMap<String, Id>,
    uri_bytes: usize,
    max_uri_bytes: usize,
}

/// The JSON of a schema, with an empty name, and of each reference.
pub(super) fn parse_all<'a>(
    text: &str,
    dependencies: &'a Dependencies,
    trees: &mut TreeParser,
) -> Result<Vec<(&'a str, Value)>, String> {
    let mut all = vec![("", trees.parse(text)?)];
    for (reference, source) in dependencies.iter().rev() {
        all.push((
            &reference.name,
            trees.parse(&source.text).map_err(|reason| format!("{reference}: {reason}"))?,
        ));
    }
    Ok(all)
}

pub(super) fn is_schema(value: &Value) -> bool {
    matches!(value, Value::Object(_) | Value::Bool(_))
}

/// RFC 3986, section 5.2, for references without a fragment.
fn join(base: &str, reference: &str) -> String {
    let has_scheme = |uri: &str| uri.split_once(':').is_some_and(|it| !it.0.contains('/'));
    if reference.is_empty() || has_scheme(reference) {
        return if reference.is_empty() { base } else { reference }.to_owned();
    }
    let path_at =
        base.find("://").map_or(0, |at| base[at + 3..].find('/').map_or(base.len(), |it| at + 3 + it));
    let (origin, path) = base.split_at(path_at);
    if reference.starts_with("//") {
        return format!("{}{reference}", origin.find("//").map_or("", |at| &origin[..at]));
    }
    let mut segments = if reference.starts_with('/') { Vec::new() } else { path.split('/').collect() };
    segments.pop();
    for segment in reference.split('/') {
        match segment {
            "." => {}
            ".." => _ = segments.pop_if(|it| !it.is_empty()),
            other => segments.push(other),
        }
    }
    let slash = if origin.is_empty() || segments.first() == Some(&"") { "" } else { "/" };
    format!("{origin}{slash}{}", segments.join("/"))
}

impl<'a> Documents<'a> {
    /// The first document gets the ID 0.
    pub(super) fn of(all: &'a [(&'a str, Value)], origin: Origin) -> Result<Self, String> {
        let mut this = Self { max_uri_bytes: origin.limit(DERIVED_BYTES), ..Self::default() };
        for (name, value) in all {
            let uri = name.trim_end_matches('#');
            let base = this.places.first().map_or(String::new(), |root| join(&root.base, uri));
            let (id, draft) = (this.places.len(), Draft::Undeclared);
            for uri in [uri, &base] {
                this.by_uri.entry(uri.to_owned()).or_insert(id);
            }
            this.scan(Place { value, draft, base: base.into(), parent: None, segments: [name, ""] })?;
        }
        Ok(this)
    }

    pub(super) fn id_of(&self, value: &Value) -> Option<Id> {
        self.by_address.get(&std::ptr::from_ref(value)).copied()
    }

    pub(super) fn path(&self, id: Id) -> String {
        let places = std::iter::successors(Some(&self.places[id]), |it| Some(&self.places[it.parent?]));
        let mut segments: Vec<_> = places.flat_map(|place| place.segments.into_iter().rev()).collect();
        let document = segments.drain(segments.len() - 2..).next_back().unwrap_or_default();
        let path: String =
            segments.iter().rev().filter(|it| !it.is_empty()).map(|it| format!("/{it:.100}")).collect();
        format!("{document:.100}#{path:.500}")
    }

    /// A long base is written once, and repeated in every absolute URI.
    fn add_uri(&mut self, uri: String, id: Id) -> Result<(), String> {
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

    fn scan(&mut self, mut place: Place<'a>) -> Result<Id, String> {
        let (id, value) = (self.places.len(), place.value);
        if let Some(known) = self.id_of(value) {
            return Ok(known);
        }
        if id == PARTS {
            return Err(format!("the schema has more than {PARTS} subschemas"));
        }
        let text = |keyword: &str| value.get(keyword).and_then(Value::as_str);
        let drafts = [
            ("draft-04", Draft::Four),
            ("draft-0", Draft::Seven),
            ("2019-09", Draft::Of2019),
            ("2020-12", Draft::Of2020),
        ];
        let declared = text("$schema").and_then(|uri| drafts.into_iter().find(|it| uri.contains(it.0)));
        place.draft = declared.map_or(place.draft, |it| it.1);
        let is_only_ref = place.draft <= Draft::Seven && place.parent.is_some() && text("$ref").is_some();
        let id_keyword = if place.draft == Draft::Four { "id" } else { "$id" };
        let own = if is_only_ref { None } else { text(id_keyword) };
        let (uri, anchor) = own.map_or(("", ""), |it| it.split_once('#').unwrap_or((it, "")));
        if !uri.is_empty() {
            place.base = join(&place.base, uri).into();
            self.add_uri(place.base.to_string(), id)?;
        }
        if place.base.len() > NAME_BYTES {
            return Err(format!("the URI '{:.100}..' is longer than {NAME_BYTES} bytes", place.base));
        }
        for anchor in [Some(anchor), text("$anchor"), text("$dynamicAnchor")]
            .into_iter()
            .flatten()
            .filter(|it| !it.is_empty())
        {
            self.add_uri(format!("{}#{anchor}", place.base), id)?;
        }
        let (draft, base) = (place.draft, Rc::clone(&place.base));
        self.places.push(place);
        self.by_address.insert(value, id);
        for (keyword, nested) in value.entries() {
            let children = match nested {
                Value::Object(map) if WITH_MAPS.contains(&keyword) => map.iter().collect(),
                _ if !WITH_SCHEMAS.contains(&keyword) => continue,
                Value::Array(list) => list.iter().map(|it| ("", it)).collect(),
                one => vec![("", one)],
            };
            for (key, value) in children.into_iter().filter(|it| is_schema(it.1)) {
                self.scan(Place {
                    value,
                    draft,
                    base: Rc::clone(&base),
                    parent: Some(id),
                    segments: [keyword, key],
                })?;
            }
        }
        Ok(id)
    }

    /// The target of one of the keywords in `REFERRING`. A dynamic reference prefers the anchor of the root document, and
    /// ignores those of the documents in between.
    pub(super) fn resolve(&mut self, from: Id, keyword: &str, reference: &str) -> Result<Id, String> {
        let (uri, fragment) = reference.split_once('#').unwrap_or((reference, ""));
        let fragment = percent_decode_str(fragment).decode_utf8_lossy();
        let document = self.by_uri.get(&join(&self.places[from].base, uri)).or(self.by_uri.get(uri)).copied();
        if document.is_none()
            && ["http", "https"].iter().any(|it| uri.starts_with(&format!("{it}://json-schema.org/")))
        {
            // Validators have the meta-schemas built in. Here, any value passes for a schema.
            static ANYTHING: Value = Value::Bool(true);
            return self.scan(Place {
                value: &ANYTHING,
                draft: Draft::Seven,
                base: "".into(),
                parent: Some(from),
                segments: ["$ref", ""],
            });
        }
        let document = document.ok_or_else(|| {
            format!("'{reference:.200}' is not among the schema's references, and the registry fetches nothing: register it, and add a reference with this name")
        })?;
        let missing = || format!("'{reference:.200}' does not lead to a schema");
        let anchor_in = |id: Id| self.by_uri.get(&format!("{}#{fragment}", self.places[id].base)).copied();
        let has = |id: &Id, anchor: &str| {
            self.places[*id].value.get(anchor).is_some_and(|it| it.as_bool() != Some(false))
        };
        if !fragment.is_empty() && !fragment.starts_with('/') {
            let near = anchor_in(document).ok_or_else(missing)?;
            let is_dynamic = |id: &Id| {
                keyword == "$dynamicRef"
                    && self.places[*id].value["$dynamicAnchor"].as_str() == Some(&*fragment)
            };
            return Ok(anchor_in(0).filter(|it| is_dynamic(it) && is_dynamic(&near)).unwrap_or(near));
        }
        if keyword == "$recursiveRef" && has(&document, "$recursiveAnchor") && has(&0, "$recursiveAnchor") {
            return Ok(0);
        }
        let Place { value, draft, base, .. } = &self.places[document];
        let value = value.pointer(&fragment).filter(|it| is_schema(it)).ok_or_else(missing)?;
        self.scan(Place {
            value,
            draft: *draft,
            base: Rc::clone(base),
            parent: Some(document),
            segments: ["..", ""],
        })
    }
}
