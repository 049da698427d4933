//! Checks a JSON value against a schema.

use std::collections::HashSet;

use super::{
    Assertions, CountRange, JsonSchema, Node, NodeId, ROOT, Types,
    number::{Side, canonical, is_multiple},
};
use crate::{
    limits::{DEPTH, Mismatch, Steps},
    tree::{Counted, LEVELS, Number, Object, Value},
    work,
};

/// The deepest recursion. Several subschemas can be nested on each level of a value.
const MAX_DEPTH: usize = 10 * DEPTH;

impl JsonSchema {
    pub(crate) fn validate(&self, json: &[u8]) -> Result<(), String> {
        let counted = Counted::new(json, LEVELS)?;
        // Besides the tree, `uniqueItems` keeps the text of every item.
        // The guard keeps other large operations from running meanwhile.
        let _turn = work::turn(3 * counted.memory());
        let value = counted.parse()?;

        let mut steps = Steps::for_record_with(json.len(), self.most_alternatives);
        let result = Validator { nodes: &self.nodes, steps: &mut steps }.check(ROOT, &value, None, 0);

        // Within `not`, a check that ran out of steps would count as a success.
        if steps.are_used_up() {
            return Err(steps.mismatch().into());
        }
        Ok(result?)
    }
}

pub(super) struct Validator<'a> {
    pub(super) nodes: &'a [Node],
    /// The work that the check may still do. Cheap work costs a step for every few bytes or items.
    pub(super) steps: &'a mut Steps,
}

impl Validator<'_> {
    pub(super) fn accepts(&mut self, id: NodeId, value: &Value) -> bool {
        self.check(id, value, None, 0).is_ok()
    }

    /// Checks `value` against a subschema. On success, adds the items or properties that it evaluated to `outer`, which
    /// an enclosing `unevaluatedItems` or `unevaluatedProperties` needs.
    fn check(
        &mut self,
        id: NodeId,
        value: &Value,
        outer: Option<&mut Evaluated>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        // Recursing too deeply uses up all steps.
        let cost =
            if depth > MAX_DEPTH { usize::MAX } else { 1 + value.as_number().map_or(0, Number::steps) };
        if !self.steps.take(cost) {
            return Err(Mismatch::too_costly());
        }

        let node = &self.nodes[id];
        let unevaluated_schema =
            if value.as_array().is_some() { node.unevaluated_items } else { node.unevaluated_properties };
        let mut evaluated = (outer.is_some() || unevaluated_schema.is_some()).then(Evaluated::default);

        self.check_assertions(&node.assertions, value)?;
        match value {
            Value::Array(items) => self.check_items(node, items, evaluated.as_mut(), depth + 1)?,
            Value::Object(object) => self.check_properties(node, object, evaluated.as_mut(), depth + 1)?,
            _ => {}
        }
        self.check_in_place(node, value, &mut evaluated, depth + 1)?;

        let Some(mut evaluated) = evaluated else { return Ok(()) };
        if let Some(schema) = unevaluated_schema {
            self.check_unevaluated(schema, value, &mut evaluated, depth + 1)?;
        }
        if let Some(outer) = outer {
            self.steps.take(evaluated.words.len());
            outer.merge(evaluated);
        }
        Ok(())
    }

    fn check_assertions(&mut self, assertions: &Assertions, value: &Value) -> Result<(), Mismatch> {
        if assertions.types.is_empty() {
            return Err(Mismatch::new("the schema allows no value here"));
        }
        if !assertions.types.intersects(Types::of(value)) {
            return Err(Mismatch::new(format!(
                "expected {}, not {}",
                assertions.types.describe(),
                value.brief()
            )));
        }
        if let Some(values) = &assertions.values
            && !values.contains_key(&self.canonical(value))
        {
            return Err(Mismatch::new(format!("{} is not among the allowed values", value.brief())));
        }

        match value {
            Value::Number(number) => self.check_number(assertions, number),
            Value::String(text) => self.check_string(assertions, text, value),
            Value::Array(items) => self.check_array(assertions, items),
            Value::Object(object) => self.check_object(assertions, object),
            Value::Null | Value::Bool(_) => Ok(()),
        }
    }

    fn check_number(&mut self, assertions: &Assertions, number: &Number) -> Result<(), Mismatch> {
        for (side, bound) in [(Side::Minimum, &assertions.minimum), (Side::Maximum, &assertions.maximum)] {
            let Some(bound) = bound else { continue };

            self.steps.take(bound.limit.steps());
            if !bound.admits(number, side) {
                return Err(Mismatch::new(format!(
                    "{number} does not meet the {} {}",
                    side.keyword(),
                    bound.limit
                )));
            }
        }

        if let Some(divisor) = &assertions.multiple_of {
            self.steps.take(divisor.steps());
            if !is_multiple(number, divisor) {
                return Err(Mismatch::new(format!("{number} is no multiple of {divisor}")));
            }
        }
        Ok(())
    }

    /// Checks `text`, which is the contents of `value`.
    fn check_string(&mut self, assertions: &Assertions, text: &str, value: &Value) -> Result<(), Mismatch> {
        if assertions.length != CountRange::ANY && self.steps.take(text.len() / 64) {
            check_count(text.chars().count(), assertions.length, "characters")?;
        }

        if let Some(pattern) = &assertions.pattern
            && !pattern.matches(text, self.steps)
        {
            return Err(Mismatch::new(format!("{} does not match '{:.100}'", value.brief(), pattern.source)));
        }
        Ok(())
    }

    fn check_array(&mut self, assertions: &Assertions, items: &[Value]) -> Result<(), Mismatch> {
        check_count(items.len(), assertions.item_count, "items")?;
        if !assertions.is_unique {
            return Ok(());
        }

        let capacity = if self.steps.take(items.len() / 64) { items.len() } else { 0 };
        let mut seen = HashSet::with_capacity(capacity);
        for item in items {
            if !seen.insert(self.canonical(item).into_boxed_str()) {
                return Err(Mismatch::new("its items are not unique"));
            }
        }
        Ok(())
    }

    fn check_object(&mut self, assertions: &Assertions, object: &Object) -> Result<(), Mismatch> {
        check_count(object.len(), assertions.property_count, "properties")?;

        self.steps.take(assertions.dependent_required.len());
        let dependencies = assertions.dependent_required.iter().filter(|(name, _)| object.contains_key(name));
        let required_by_others = dependencies.flat_map(|(_, required)| required);
        for name in assertions.required.iter().chain(required_by_others) {
            if !self.steps.take(1) || !object.contains_key(name) {
                return Err(Mismatch::new("the required property is missing").within(name));
            }
        }
        Ok(())
    }

    /// Applies `prefixItems`, `items` and `contains`.
    fn check_items(
        &mut self,
        node: &Node,
        items: &[Value],
        mut evaluated: Option<&mut Evaluated>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        self.steps.take(items.len() / 16);

        let mut contained = 0;
        for (index, item) in items.iter().enumerate() {
            let item_schema = node.item_schema(index);
            if let Some(schema) = item_schema {
                self.check(schema, item, None, depth).map_err(|mismatch| mismatch.within(index))?;
            }

            let is_contained =
                node.contains.is_some_and(|schema| self.check(schema, item, None, depth).is_ok());
            contained += usize::from(is_contained);

            if (item_schema.is_some() || is_contained)
                && let Some(evaluated) = &mut evaluated
            {
                evaluated.insert(index);
            }
        }

        if node.contains.is_some() {
            check_count(contained, node.assertions.contains_count, "items that match 'contains'")?;
        }
        Ok(())
    }

    /// Applies `propertyNames`, `properties`, `patternProperties` and `additionalProperties`.
    fn check_properties(
        &mut self,
        node: &Node,
        object: &Object,
        mut evaluated: Option<&mut Evaluated>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        for (index, (name, value)) in object.iter().enumerate() {
            if !self.steps.take(1 + name.len() / 64) {
                return Err(Mismatch::too_costly());
            }

            if let Some(schema) = node.property_names {
                self.check(schema, &name.into(), None, depth).map_err(|mismatch| mismatch.within(name))?;
            }

            for schema in node.property_schemas(name, self.steps) {
                self.check(schema, value, None, depth).map_err(|mismatch| mismatch.within(name))?;
                if let Some(evaluated) = &mut evaluated {
                    evaluated.insert(index);
                }
            }
        }
        Ok(())
    }

    /// Applies the subschemas that concern the value itself, and not its items or properties.
    fn check_in_place(
        &mut self,
        node: &Node,
        value: &Value,
        evaluated: &mut Option<Evaluated>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        self.steps.take(node.dependent_schemas.len() + node.any_of.len() / 16 + node.one_of.len() / 16);

        for schema in &node.all_of {
            self.check(*schema, value, evaluated.as_mut(), depth)?;
        }
        for (property, schema) in &node.dependent_schemas {
            if value.get(property).is_some() {
                self.check(*schema, value, evaluated.as_mut(), depth)?;
            }
        }

        if !node.any_of.is_empty() {
            // Every branch that matches adds to `evaluated`. Otherwise the first match is enough.
            let enough = if evaluated.is_some() { usize::MAX } else { 1 };
            if self.count_matches(&node.any_of, enough, value, evaluated, depth) == 0 {
                return Err(Mismatch::new(format!("{} matches no schema of 'anyOf'", value.brief())));
            }
        }

        if !node.one_of.is_empty() {
            let count = self.count_matches(&node.one_of, usize::MAX, value, evaluated, depth);
            if count != 1 {
                return Err(Mismatch::new(format!("{} matches {count} schemas of 'oneOf'", value.brief())));
            }
        }

        if let Some(schema) = node.not
            && self.check(schema, value, None, depth).is_ok()
        {
            return Err(Mismatch::new(format!("{} matches the schema of 'not'", value.brief())));
        }

        if let Some(condition) = node.condition {
            let holds = self.check(condition.test, value, evaluated.as_mut(), depth).is_ok();
            let outcome = if holds { condition.then } else { condition.otherwise };
            if let Some(schema) = outcome {
                self.check(schema, value, evaluated.as_mut(), depth)?;
            }
        }
        Ok(())
    }

    /// Counts the branches that accept `value`, and stops once there are `enough`.
    fn count_matches(
        &mut self,
        branches: &[NodeId],
        enough: usize,
        value: &Value,
        evaluated: &mut Option<Evaluated>,
        depth: usize,
    ) -> usize {
        let mut count = 0;
        for branch in branches {
            count += usize::from(self.check(*branch, value, evaluated.as_mut(), depth).is_ok());
            if count == enough {
                break;
            }
        }
        count
    }

    /// Applies `schema` to the items or properties that no other subschema has evaluated.
    fn check_unevaluated(
        &mut self,
        schema: NodeId,
        value: &Value,
        evaluated: &mut Evaluated,
        depth: usize,
    ) -> Result<(), Mismatch> {
        for (index, item) in value.as_array().unwrap_or_default().iter().enumerate() {
            if self.steps.take(1) && evaluated.insert(index) {
                self.check(schema, item, None, depth).map_err(|mismatch| mismatch.within(index))?;
            }
        }

        for (index, (name, property)) in value.entries().enumerate() {
            if self.steps.take(1) && evaluated.insert(index) {
                self.check(schema, property, None, depth).map_err(|mismatch| mismatch.within(name))?;
            }
        }
        Ok(())
    }

    /// Returns the canonical text of a value, and charges for it.
    fn canonical(&mut self, value: &Value) -> String {
        let text = canonical(value);
        self.steps.take(text.len() / 4);
        text
    }
}

/// Checks the number of a value's characters, items or properties, which `what` names.
fn check_count(count: usize, range: CountRange, what: &str) -> Result<(), Mismatch> {
    let CountRange { min, max } = range;
    if (count as u64) < min {
        return Err(Mismatch::new(format!("it has {count} {what}, but needs at least {min}")));
    }
    if count as u64 > max {
        return Err(Mismatch::new(format!("it has {count} {what}, but may have at most {max}")));
    }
    Ok(())
}

/// The indexes of the items or properties that subschemas have evaluated.
///
/// Only `unevaluatedItems` and `unevaluatedProperties` need them. Each index is one bit, because each of a hundred
/// nested subschemas can have a set for the same array.
#[derive(Default)]
struct Evaluated {
    words: Vec<u64>,
}

impl Evaluated {
    /// Adds an index, and returns whether it is new.
    fn insert(&mut self, index: usize) -> bool {
        let word = index / 64;
        let bit = 1_u64 << (index % 64);
        self.grow_to(word + 1);

        let is_new = self.words[word] & bit == 0;
        self.words[word] |= bit;
        is_new
    }

    fn merge(&mut self, other: Self) {
        self.grow_to(other.words.len());
        for (word, other_word) in self.words.iter_mut().zip(other.words) {
            *word |= other_word;
        }
    }

    fn grow_to(&mut self, words: usize) {
        self.words.resize(self.words.len().max(words), 0);
    }
}
