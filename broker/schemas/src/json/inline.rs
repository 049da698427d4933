//! Rewrites a schema and its references as one schema of draft 7, which can be embedded in another document.
//!
//! The target of each reference becomes an entry of `definitions`.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::{
    JsonSchema, NodeId, ROOT,
    documents::{Documents, MAP_KEYWORDS, REFERENCE_KEYWORDS, SCHEMA_KEYWORDS, parse_documents},
};
use crate::{
    limits::Origin,
    source::{Dependencies, TreeParser},
    tree::{self, InlineBudget},
};

/// The keywords that describe the original documents, and that mean nothing in the result.
const DROPPED_KEYWORDS: [&str; 8] =
    ["$anchor", "$defs", "$dynamicAnchor", "$id", "$recursiveAnchor", "$schema", "definitions", "id"];

impl JsonSchema {
    /// Inlines the references of the schema `text`. `place` is the JSON pointer at which the result will be embedded.
    pub(crate) fn inlined(text: &str, dependencies: &Dependencies, place: &str) -> Result<Value, String> {
        let parsed = parse_documents(text, dependencies, &mut TreeParser::new(Origin::Stored))?;
        let mut inliner = Inliner {
            documents: Documents::scan(&parsed, Origin::Stored)?,
            place,
            pending_targets: Vec::new(),
            known_targets: HashSet::from([ROOT]),
            budget: InlineBudget::default(),
        };

        let mut root = inliner.copy(&parsed[0].json)?;
        while let Some(id) = inliner.pending_targets.pop() {
            let target = inliner.documents.subschemas[id].value;
            root["definitions"][format!("schema{id}")] = inliner.copy(target)?;
        }
        Ok(root)
    }
}

struct Inliner<'a> {
    documents: Documents<'a>,
    place: &'a str,
    /// The targets of references that are not yet in `definitions`.
    pending_targets: Vec<NodeId>,
    known_targets: HashSet<NodeId>,
    budget: InlineBudget,
}

impl Inliner<'_> {
    /// Copies a subschema, a list of subschemas, or any other value.
    fn copy(&mut self, value: &tree::Value) -> Result<Value, String> {
        match (value, self.documents.id_of(value)) {
            (tree::Value::Object(object), Some(id)) => self.copy_subschema(id, object),
            (tree::Value::Array(list), _) => list.iter().map(|item| self.copy(item)).collect(),
            _ => self.budget.convert(value),
        }
    }

    fn copy_subschema(&mut self, id: NodeId, object: &tree::Object) -> Result<Value, String> {
        self.budget.take_object(object)?;
        let is_only_ref =
            self.documents.subschemas[id].draft.ignores_siblings_of_ref() && object.contains_key("$ref");

        let mut copy = Map::new();
        let mut references = Vec::new();
        for (keyword, value) in object.iter() {
            if DROPPED_KEYWORDS.contains(&keyword) {
                continue;
            }

            if REFERENCE_KEYWORDS.contains(&keyword)
                && let Some(reference) = value.as_str()
            {
                references.push(self.rewrite_reference(id, keyword, reference)?);
            } else if !is_only_ref || matches!(keyword, "title" | "description") {
                copy.insert(keyword.to_owned(), self.copy_keyword(keyword, value)?);
            }
        }

        // Draft 7 ignores the keywords beside a `$ref`, so one that has any goes into `allOf`. The root may still get
        // `definitions`.
        if copy.is_empty() && references.len() == 1 && id != ROOT {
            return Ok(references.remove(0));
        }
        if !references.is_empty() {
            if let Some(Value::Array(all_of)) = copy.get("allOf") {
                references.extend_from_slice(all_of);
            }
            copy.insert("allOf".to_owned(), references.into());
        }

        convert_to_draft_7(&mut copy);
        Ok(copy.into())
    }

    fn copy_keyword(&mut self, keyword: &str, value: &tree::Value) -> Result<Value, String> {
        match value {
            tree::Value::Object(map) if MAP_KEYWORDS.contains(&keyword) => {
                self.budget.take_object(map)?;
                let entries = map.iter().map(|(key, subschema)| Ok((key.to_owned(), self.copy(subschema)?)));
                Ok(Value::Object(entries.collect::<Result<_, String>>()?))
            }
            _ if SCHEMA_KEYWORDS.contains(&keyword) => self.copy(value),
            _ => self.budget.convert(value),
        }
    }

    /// Returns a subschema that refers to the target's place in the result.
    fn rewrite_reference(&mut self, from: NodeId, keyword: &str, reference: &str) -> Result<Value, String> {
        let target = self.documents.resolve(from, keyword, reference)?;
        if self.known_targets.insert(target) {
            self.pending_targets.push(target);
        }

        let pointer = if target == ROOT {
            self.place.to_owned()
        } else {
            format!("{}/definitions/schema{target}", self.place)
        };
        Ok(json!({"$ref": pointer}))
    }
}

fn convert_to_draft_7(schema: &mut Map<String, Value>) {
    // In draft 4, the exclusive keyword is a flag of the inclusive one.
    for (inclusive, exclusive) in [("minimum", "exclusiveMinimum"), ("maximum", "exclusiveMaximum")] {
        let Some(is_exclusive) = schema.get(exclusive).and_then(Value::as_bool) else { continue };

        schema.remove(exclusive);
        if is_exclusive && let Some(limit) = schema.remove(inclusive) {
            schema.insert(exclusive.to_owned(), limit);
        }
    }

    // `prefixItems` and `items` of 2020-12 are `items` and `additionalItems` in draft 7.
    if let Some(prefix) = schema.remove("prefixItems")
        && let Some(rest) = schema.insert("items".to_owned(), prefix)
    {
        schema.insert("additionalItems".to_owned(), rest);
    }
}
