//! Rewrites a schema and its references as one draft 7 schema, for a place inside another document.

use serde_json::{Map, Value, json};

use super::{
    Id, JsonSchema,
    documents::{Documents, Draft, REFERRING, WITH_MAPS, WITH_SCHEMAS, parse_all},
};
use crate::{
    limits::Origin,
    source::{Dependencies, TreeParser},
    tree::{self, InlineBudget},
};

/// Keywords that name places, which no longer exist.
const DROPPED: [&str; 8] =
    ["$anchor", "$defs", "$dynamicAnchor", "$id", "$recursiveAnchor", "$schema", "definitions", "id"];

struct Inliner<'a> {
    documents: Documents<'a>,
    place: &'a str,
    /// The targets of references, which become `definitions`.
    targets: Vec<Id>,
    is_target: std::collections::HashSet<Id>,
    room: InlineBudget,
}

impl JsonSchema {
    pub(crate) fn inlined(text: &str, dependencies: &Dependencies, place: &str) -> Result<Value, String> {
        let all = parse_all(text, dependencies, &mut TreeParser::new(Origin::Stored))?;
        let mut inliner = Inliner {
            documents: Documents::of(&all, Origin::Stored)?,
            place,
            targets: Vec::new(),
            is_target: [0].into(),
            room: InlineBudget::default(),
        };
        let mut root = inliner.copy(&all[0].1)?;
        while let Some(id) = inliner.targets.pop() {
            root["definitions"][format!("schema{id}")] = inliner.copy(inliner.documents.places[id].value)?;
        }
        Ok(root)
    }
}

impl Inliner<'_> {
    fn copy(&mut self, value: &tree::Value) -> Result<Value, String> {
        let (Some(id), tree::Value::Object(object)) = (self.documents.id_of(value), value) else {
            return match value {
                tree::Value::Array(list) => list.iter().map(|it| self.copy(it)).collect(),
                other => self.room.convert(other),
            };
        };
        self.room.take_object(object)?;
        let (mut copy, mut references) = (Map::new(), Vec::new());
        let is_only_ref = self.documents.places[id].draft <= Draft::Seven && object.contains_key("$ref");
        for (keyword, nested) in object.iter().filter(|it| !DROPPED.contains(&it.0)) {
            let nested = match nested {
                tree::Value::String(reference) if REFERRING.contains(&keyword) => {
                    references.push(self.reference(id, keyword, reference)?);
                    continue;
                }
                _ if is_only_ref && !["title", "description"].contains(&keyword) => continue,
                tree::Value::Object(map) if WITH_MAPS.contains(&keyword) => {
                    self.room.take_object(map)?;
                    Value::Object(
                        map.iter()
                            .map(|(key, it)| Ok((key.to_owned(), self.copy(it)?)))
                            .collect::<Result<_, String>>()?,
                    )
                }
                _ if WITH_SCHEMAS.contains(&keyword) => self.copy(nested)?,
                _ => self.room.convert(nested)?,
            };
            copy.insert(keyword.to_owned(), nested);
        }
        if copy.is_empty() && references.len() == 1 && id != 0 {
            return Ok(references.remove(0));
        }
        if !references.is_empty() {
            references.extend(copy.get("allOf").and_then(Value::as_array).into_iter().flatten().cloned());
            copy.insert("allOf".to_owned(), references.into());
        }
        to_draft_7(&mut copy);
        Ok(copy.into())
    }

    fn reference(&mut self, from: Id, keyword: &str, reference: &str) -> Result<Value, String> {
        let target = self.documents.resolve(from, keyword, reference)?;
        self.targets.extend(self.is_target.insert(target).then_some(target));
        Ok(
            json!({"$ref": if target == 0 { self.place.to_owned() } else { format!("{}/definitions/schema{target}", self.place) }}),
        )
    }
}

fn to_draft_7(schema: &mut Map<String, Value>) {
    for (inclusive, exclusive) in [("minimum", "exclusiveMinimum"), ("maximum", "exclusiveMaximum")] {
        if schema.get(exclusive).is_some_and(Value::is_boolean)
            && schema.remove(exclusive) == Some(true.into())
            && let Some(limit) = schema.remove(inclusive)
        {
            schema.insert(exclusive.to_owned(), limit);
        }
    }
    if let Some(prefix) = schema.remove("prefixItems")
        && let Some(rest) = schema.insert("items".to_owned(), prefix)
    {
        schema.insert("additionalItems".to_owned(), rest);
    }
}
