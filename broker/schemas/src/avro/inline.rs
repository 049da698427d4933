//! Rewrites a schema and its references as one self-contained schema.
//!
//! The rewrite starts from the schema's *outline*: its JSON, in which each named type is replaced by its full name.

use std::collections::HashSet;

use serde_json::Value;

use super::Avro;
use crate::{limits::DEPTH, tree::InlineBudget};

impl Avro {
    pub(crate) fn inlined(&self) -> Result<Value, String> {
        let mut inliner = Inliner { avro: self, defined: HashSet::new(), budget: InlineBudget::default() };

        let mut outline = inliner.budget.convert(&self.outline)?;
        inliner.expand(&mut outline, 0)?;
        Ok(outline)
    }
}

struct Inliner<'a> {
    avro: &'a Avro,
    /// The full names of the types that the output defines already.
    defined: HashSet<&'a str>,
    budget: InlineBudget,
}

impl Inliner<'_> {
    /// Replaces the first use of each name within `outline` by its definition.
    fn expand(&mut self, outline: &mut Value, depth: usize) -> Result<(), String> {
        if depth > 2 * DEPTH {
            return Err("its types are nested too deeply to be inlined".to_owned());
        }

        let avro = self.avro;
        if let Some(name) = outline.as_str()
            && let Some((full_name, definition)) = avro.definitions.get_key_value(name)
            && self.defined.insert(full_name.as_str())
        {
            *outline = self.budget.convert(definition)?;

            let (namespace, short_name) = full_name.rsplit_once('.').unwrap_or(("", full_name));
            outline["name"] = short_name.into();
            // A nested type would inherit a namespace, so it must state even an empty one.
            if depth > 0 || !namespace.is_empty() {
                outline["namespace"] = namespace.into();
            }
        }

        for nested in nested_types(outline) {
            self.expand(nested, depth + 1)?;
        }
        Ok(())
    }
}

/// The types of a record's fields, of an array's items, of a map's values or of a union's branches.
fn nested_types(outline: &mut Value) -> Vec<&mut Value> {
    match outline.get("type").and_then(Value::as_str) {
        Some("record" | "error") => {
            let fields = outline["fields"].as_array_mut().into_iter().flatten();
            fields.map(|field| &mut field["type"]).collect()
        }
        Some("array") => vec![&mut outline["items"]],
        Some("map") => vec![&mut outline["values"]],
        _ => outline.as_array_mut().into_iter().flatten().collect(),
    }
}
