//! Turns the keywords of each subschema into a `Node`.

use std::{cmp::Ordering, collections::BTreeMap};

use super::{
    ANY, Assertions, Count, Id, JsonSchema, Node, TYPE_NAMES, Types,
    documents::{Documents, Draft, REFERRING, parse_all},
    number::{Bound, canonical},
    pattern::Patterns,
    resolved, type_of,
};
use crate::{
    limits::{DEPTH, DERIVED_BYTES, Origin, Steps},
    source::{Dependencies, TreeParser},
    tree::{Number, Object, Value},
    work::Turn,
};

/// The keywords that mean nothing in a schema that declares draft 7 or an earlier one.
const NEWER: [&str; 7] = [
    "dependentRequired",
    "dependentSchemas",
    "maxContains",
    "minContains",
    "prefixItems",
    "unevaluatedItems",
    "unevaluatedProperties",
];

impl JsonSchema {
    pub(crate) fn parse(
        text: &str,
        dependencies: &Dependencies,
        origin: Origin,
        turn: Turn,
    ) -> Result<Self, String> {
        let mut trees = TreeParser::new(origin);
        let all = parse_all(text, dependencies, &mut trees)?;
        let mut documents = Documents::of(&all, origin)?;
        let mut patterns = Patterns::new(turn);
        let mut nodes = Vec::new();
        let mut listed_bytes = 0;
        // Resolving a reference can add places.
        while nodes.len() < documents.places.len() {
            let id = nodes.len();
            let node = match documents.places[id].value {
                Value::Object(object) => {
                    Keywords { documents: &mut documents, patterns: &mut patterns, id, object }.node()
                }
                Value::Bool(is_open) => {
                    let mut node = Node::default();
                    node.is.types *= Types::from(*is_open);
                    Ok(node)
                }
                _ => Err("a schema must be an object or a boolean".to_owned()),
            };
            let node = node.map_err(|reason| format!("{}: {reason}", documents.path(id)))?;
            // A `$ref` can lead into a listed value, whose text then counts again.
            listed_bytes += node.is.values.iter().flatten().map(|it| it.0.len()).sum::<usize>();
            if listed_bytes > origin.limit(DERIVED_BYTES) {
                return Err(format!(
                    "the values of 'enum' and 'const' have more than {} MiB",
                    DERIVED_BYTES >> 20
                ));
            }
            nodes.reserve(documents.places.len() - id);
            nodes.push(node);
        }
        nodes.shrink_to_fit();
        let mut heights = vec![None; nodes.len()];
        for id in 0..nodes.len() {
            height(&nodes, id, &mut heights, 0).ok_or_else(|| {
                format!("{}: its references form a cycle, or a chain of more than {DEPTH}, that never enters a value", documents.path(id))
            })?;
        }
        for node in &mut nodes {
            node.alias_of = node.target();
        }
        let mut steps = Steps::for_schemas();
        for id in 0..nodes.len() {
            list_constants(&mut nodes, id, &mut steps);
        }
        let alternatives = nodes.iter().map(|it| it.any_of.len().max(it.one_of.len())).max().unwrap_or(0);
        let root = &all[0].1;
        let title = root["title"].as_str().map(str::to_owned);
        let identity = root.to_string();
        let own: usize = nodes.iter().map(|it| size_of::<Node>() + it.memory()).sum();
        // Only listed values keep parts of the trees alive.
        let shared = trees.memory.min(24 * listed_bytes);
        let memory = own + shared + patterns.memory() + identity.capacity();
        Ok(Self { nodes, root: 0, memory, alternatives, identity, title })
    }
}

/// Replaces an `anyOf` or `oneOf` of different constants, which is how an enum gets titles, by a list of the values.
fn list_constants(nodes: &mut [Node], id: Id, steps: &mut Steps) {
    let (node, mut values) = (&nodes[id], BTreeMap::new());
    let ((branches @ [_, ..], []) | ([], branches @ [_, ..])) = (&node.any_of[..], &node.one_of[..]) else {
        return;
    };
    let is_list = node.is.values.is_none()
        && branches.iter().map(|it| &nodes[resolved(nodes, *it)]).all(|branch| {
            let Some((text, value)) =
                branch.is.values.as_ref().filter(|it| it.len() == 1).and_then(|it| it.first_key_value())
            else {
                return false;
            };
            steps.take(10 + text.len() * 4)
                && branch.is.types & type_of(value) != 0
                && Assertions { types: ANY, values: None, ..branch.is.clone() } == Assertions::default()
                && branch.edges().is_empty()
                && values.insert(text.clone(), value.clone()).is_none()
        });
    if is_list {
        (nodes[id].is.values, nodes[id].any_of, nodes[id].one_of) = (Some(values), Vec::new(), Vec::new());
    }
}

/// The longest chain of subschemas that apply to one value.
fn height(nodes: &[Node], id: Id, known: &mut [Option<usize>], depth: usize) -> Option<usize> {
    if known[id].is_none() && depth <= DEPTH {
        known[id] = nodes[id]
            .in_place()
            .try_fold(0, |most, it| Some(most.max(1 + height(nodes, it, known, depth + 1)?)));
    }
    known[id].filter(|it| *it <= DEPTH)
}

struct Keywords<'a, 'b> {
    documents: &'b mut Documents<'a>,
    patterns: &'b mut Patterns,
    id: Id,
    object: &'a Object,
}

fn strings(value: &Value) -> Option<Vec<String>> {
    value.as_array()?.iter().map(|it| it.as_str().map(str::to_owned)).collect()
}

impl<'a> Keywords<'a, '_> {
    fn get<T>(
        &self,
        keyword: &str,
        expected: &str,
        read: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let is_unknown = NEWER.contains(&keyword)
            && matches!(self.documents.places[self.id].draft, Draft::Four | Draft::Seven);
        if is_unknown {
            return Ok(None);
        }
        let Some(value) = self.object.get(keyword) else { return Ok(None) };
        read(value).map(Some).ok_or_else(|| format!("'{keyword}' must be {expected}"))
    }

    fn one(&self, keyword: &str) -> Result<Option<Id>, String> {
        self.get(keyword, "a schema", |it| self.documents.id_of(it))
    }

    fn list(&self, keyword: &str) -> Result<Vec<Id>, String> {
        let read = |list: &Value| {
            let list = list.as_array().filter(|it| !it.is_empty() || !keyword.ends_with("Of"))?;
            list.iter().map(|it| self.documents.id_of(it)).collect()
        };
        Ok(self.get(keyword, "a list of schemas", read)?.unwrap_or_default())
    }

    fn map(&self, keyword: &str) -> Result<BTreeMap<String, Id>, String> {
        let read = |map: &Value| {
            map.as_object()?
                .iter()
                .map(|(key, it)| Some((key.to_owned(), self.documents.id_of(it)?)))
                .collect()
        };
        Ok(self.get(keyword, "an object whose values are schemas", read)?.unwrap_or_default())
    }

    fn count(&self, [lower, upper]: [&str; 2], default: Count) -> Result<Count, String> {
        let read = |it: &Value| {
            it.as_u64().or(it
                .as_number()
                .map(Number::to_f64)
                .filter(|it| it.fract() == 0.0 && *it >= 0.0)
                .map(|it| it as u64))
        };
        let get = |keyword| self.get(keyword, "a whole number, 0 or more", read);
        Ok((get(lower)?.unwrap_or(default.0), get(upper)?.unwrap_or(default.1)))
    }

    fn bound(&self, [inclusive, exclusive]: [&str; 2], side: Ordering) -> Result<Option<Bound>, String> {
        let get = |keyword, is_exclusive| {
            self.get(keyword, "a number", |it| Some(Bound { limit: it.as_number()?.clone(), is_exclusive }))
        };
        // In draft 4, the exclusive keyword is a flag of the other.
        if let Some(Value::Bool(is_exclusive)) = self.object.get(exclusive) {
            return get(inclusive, *is_exclusive);
        }
        let both = get(inclusive, false)?.into_iter().chain(get(exclusive, true)?);
        Ok(both.reduce(|one, other| if one.implies(&other, side) { one } else { other }))
    }

    fn node(mut self) -> Result<Node, String> {
        let (mut node, draft) = (Node::default(), self.documents.places[self.id].draft);
        node.has_default = self.object.contains_key("default");
        for keyword in REFERRING {
            if let Some(reference) = self.get(keyword, "a string", Value::as_str)? {
                node.all_of.push(self.documents.resolve(self.id, keyword, reference)?);
            }
        }
        // Before 2019, a `$ref` replaces the keywords beside it.
        if draft <= Draft::Seven && !node.all_of.is_empty() {
            return Ok(node);
        }
        self.scalars(&mut node)?;
        self.arrays(&mut node)?;
        self.objects(&mut node)?;
        node.all_of.extend(self.list("allOf")?);
        (node.any_of, node.one_of, node.not) = (self.list("anyOf")?, self.list("oneOf")?, self.one("not")?);
        let (then, other) = (self.one("then")?, self.one("else")?);
        node.condition = self.one("if")?.map(|test| (test, then, other));
        // Where no other subschema evaluates anything, the simpler keywords mean the same.
        if node.in_place().next().is_none() {
            node.additional_properties = node.additional_properties.or(node.unevaluated_properties.take());
            if node.contains.is_none() {
                node.items = node.items.or(node.unevaluated_items.take());
            }
        }
        Ok(node)
    }

    fn scalars(&mut self, node: &mut Node) -> Result<(), String> {
        let bits = |name: &Value| TYPE_NAMES.iter().find(|it| name.as_str() == Some(it.0)).map(|it| it.1);
        let types = |it: &Value| {
            bits(it).or_else(|| it.as_array()?.iter().try_fold(0, |all, it| Some(all | bits(it)?)))
        };
        let expected = "null, boolean, object, array, string, number or integer, or a list of these";
        node.is.types = self.get("type", expected, types)?.unwrap_or(node.is.types);
        let entry = |value: &Value| (canonical(value), value.clone());
        node.is.values =
            self.get("enum", "a list", Value::as_array)?.map(|it| it.iter().map(entry).collect());
        if let Some(only) = self.object.get("const").map(entry) {
            let is_listed = node.is.values.as_ref().is_none_or(|it| it.contains_key(&only.0));
            node.is.values = Some(is_listed.then_some(only).into_iter().collect());
        }
        node.is.minimum = self.bound(["minimum", "exclusiveMinimum"], Ordering::Greater)?;
        node.is.maximum = self.bound(["maximum", "exclusiveMaximum"], Ordering::Less)?;
        node.is.multiple_of = self.get("multipleOf", "a number above 0", |it| {
            it.as_number().filter(|it| it.to_f64() > 0.0).cloned()
        })?;
        node.is.length = self.count(["minLength", "maxLength"], node.is.length)?;
        node.is.pattern = self
            .get("pattern", "a string", Value::as_str)?
            .map(|it| self.patterns.compile(it))
            .transpose()?;
        Ok(())
    }

    fn arrays(&self, node: &mut Node) -> Result<(), String> {
        (node.prefix_items, node.items) = match self.object.get("items") {
            Some(Value::Array(_)) => (self.list("items")?, self.one("additionalItems")?),
            _ => (self.list("prefixItems")?, self.one("items")?),
        };
        (node.contains, node.unevaluated_items) = (self.one("contains")?, self.one("unevaluatedItems")?);
        node.is.item_count = self.count(["minItems", "maxItems"], node.is.item_count)?;
        node.is.contains_count = self.count(["minContains", "maxContains"], node.is.contains_count)?;
        node.is.is_unique = self.get("uniqueItems", "a boolean", Value::as_bool)?.unwrap_or(false);
        Ok(())
    }

    fn objects(&mut self, node: &mut Node) -> Result<(), String> {
        (node.properties, node.dependent_schemas) = (self.map("properties")?, self.map("dependentSchemas")?);
        for (source, id) in self.map("patternProperties")? {
            node.pattern_properties.push((self.patterns.compile(&source)?, id));
        }
        node.additional_properties = self.one("additionalProperties")?;
        node.unevaluated_properties = self.one("unevaluatedProperties")?;
        node.property_names = self.one("propertyNames")?;
        node.is.property_count = self.count(["minProperties", "maxProperties"], node.is.property_count)?;
        node.is.required.extend(self.get("required", "a list of names", strings)?.unwrap_or_default());
        for keyword in ["dependencies", "dependentRequired"] {
            for (name, needs) in
                self.get(keyword, "an object", Value::as_object)?.into_iter().flat_map(Object::iter)
            {
                match (self.documents.id_of(needs), strings(needs)) {
                    (Some(id), _) => _ = node.dependent_schemas.insert(name.to_owned(), id),
                    (_, Some(names)) => {
                        node.is.dependent_required.entry(name.to_owned()).or_default().extend(names)
                    }
                    _ => return Err(format!("'{keyword}' must have a list of names for '{name:.100}'")),
                }
            }
        }
        Ok(())
    }
}
