//! Checks a JSON value against a schema.

use std::{cmp::Ordering, collections::HashSet};

use super::{
    ANY_COUNT, Assertions, Count, Id, JsonSchema, Node, names_of,
    number::{canonical, is_multiple},
    type_of,
};
use crate::{
    limits::{DEPTH, Mismatch, Steps},
    tree::{Counted, LEVELS, Object, Value},
    work,
};

/// The positions of the items or properties that subschemas have evaluated. Only `unevaluated..` keywords need them.
type Evaluated<'a> = Option<&'a mut Positions>;

/// A bit for each position, because each of a hundred nested subschemas can have a set for the same array.
#[derive(Default)]
pub(super) struct Positions(Vec<u64>);

impl Positions {
    /// Whether the position is new.
    fn insert(&mut self, at: usize) -> bool {
        self.0.resize(self.0.len().max(at / 64 + 1), 0);
        let before = self.0[at / 64];
        self.0[at / 64] |= 1 << (at % 64);
        self.0[at / 64] != before
    }

    fn extend(&mut self, other: Self) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        for (ours, theirs) in self.0.iter_mut().zip(other.0) {
            *ours |= theirs;
        }
    }
}

pub(super) struct Validator<'a> {
    pub(super) nodes: &'a [Node],
    pub(super) steps: &'a mut Steps,
}

impl JsonSchema {
    pub(crate) fn validate(&self, json: &[u8]) -> Result<(), String> {
        let counted = Counted::new(json, LEVELS)?;
        // `uniqueItems` keeps the text of every item.
        let _turn = work::turn(3 * counted.memory());
        let value = counted.parse()?;
        let steps = &mut Steps::for_record_with(json.len(), self.alternatives);
        let result = Validator { nodes: &self.nodes, steps }.check(self.root, &value, None, 0);
        // Below `not`, a check that was cut short would count as a success.
        Ok(if steps.are_used_up() { Err(steps.mismatch()) } else { result }?)
    }
}

fn require(holds: bool, reason: impl FnOnce() -> String) -> Result<(), Mismatch> {
    if holds { Ok(()) } else { Err(Mismatch::new(reason())) }
}

fn within(count: usize, (lower, upper): Count, what: &str) -> Result<(), Mismatch> {
    require(count as u64 >= lower, || format!("it has {count} {what}, but needs at least {lower}"))?;
    require(count as u64 <= upper, || format!("it has {count} {what}, but may have at most {upper}"))
}

impl Validator<'_> {
    pub(super) fn check(
        &mut self,
        id: Id,
        value: &Value,
        outer: Evaluated<'_>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        if !self.steps.take(if depth > 10 * DEPTH {
            usize::MAX
        } else {
            1 + value.as_number().map_or(0, |it| it.steps())
        }) {
            return Err(Mismatch::too_costly());
        }
        let node = &self.nodes[id];
        let rest =
            if value.as_array().is_some() { node.unevaluated_items } else { node.unevaluated_properties };
        let mut own = (outer.is_some() || rest.is_some()).then(Positions::default);
        self.assertions(&node.is, value)?;
        match value {
            Value::Array(items) => self.items(node, items, own.as_mut(), depth + 1)?,
            Value::Object(object) => self.properties(node, object, own.as_mut(), depth + 1)?,
            _ => {}
        }
        self.in_place(node, value, &mut own, depth + 1)?;
        if let (Some(rest), Some(evaluated)) = (rest, &mut own) {
            let items = value.as_array().into_iter().flatten().map(|it| (None, it));
            let properties = value.entries().map(|(name, it)| (Some(name), it));
            for (at, (name, nested)) in items.chain(properties).enumerate() {
                if self.steps.take(1) && evaluated.insert(at) {
                    self.check(rest, nested, None, depth + 1)
                        .map_err(|it| it.within(name.map_or(at.to_string(), str::to_owned)))?;
                }
            }
        }
        if let (Some(outer), Some(own)) = (outer, own) {
            self.steps.take(own.0.len());
            outer.extend(own);
        }
        Ok(())
    }

    fn canonical(&mut self, value: &Value) -> String {
        let text = canonical(value);
        self.steps.take(text.len() / 4);
        text
    }

    fn assertions(&mut self, is: &Assertions, value: &Value) -> Result<(), Mismatch> {
        require(is.types != 0, || "the schema allows no value here".to_owned())?;
        require(is.types & type_of(value) != 0, || {
            format!("expected {}, not {}", names_of(is.types), value.brief())
        })?;
        if let Some(values) = &is.values {
            require(values.contains_key(&self.canonical(value)), || {
                format!("{} is not among the allowed values", value.brief())
            })?;
        }
        match value {
            Value::Number(number) => {
                for (bound, side, name) in
                    [(&is.minimum, Ordering::Greater, "minimum"), (&is.maximum, Ordering::Less, "maximum")]
                {
                    if let Some(bound) = bound {
                        self.steps.take(bound.limit.steps());
                        require(bound.admits(number, side), || {
                            format!("{number} does not meet the {name} {}", bound.limit)
                        })?;
                    }
                }
                is.multiple_of.iter().try_for_each(|it| {
                    self.steps.take(it.steps());
                    require(is_multiple(number, it), || format!("{number} is no multiple of {it}"))
                })
            }
            Value::String(text) => {
                if is.length != ANY_COUNT && self.steps.take(text.len() / 64) {
                    within(text.chars().count(), is.length, "characters")?;
                }
                let mut patterns = is.pattern.iter();
                patterns.try_for_each(|it| {
                    require(it.matches(text, self.steps), || {
                        format!("{} does not match '{:.100}'", value.brief(), it.source)
                    })
                })
            }
            Value::Array(items) => {
                within(items.len(), is.item_count, "items")?;
                let mut seen = HashSet::with_capacity(if is.is_unique && self.steps.take(items.len() / 64) {
                    items.len()
                } else {
                    0
                });
                require(
                    !is.is_unique || items.iter().all(|it| seen.insert(self.canonical(it).into_boxed_str())),
                    || "its items are not unique".to_owned(),
                )
            }
            Value::Object(object) => {
                within(object.len(), is.property_count, "properties")?;
                self.steps.take(is.dependent_required.len());
                let dependent =
                    is.dependent_required.iter().filter(|it| object.contains_key(it.0)).flat_map(|it| it.1);
                match is
                    .required
                    .iter()
                    .chain(dependent)
                    .find(|it| !self.steps.take(1) || !object.contains_key(it))
                {
                    Some(name) => Err(Mismatch::new("the required property is missing").within(name)),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    fn items(
        &mut self,
        node: &Node,
        items: &[Value],
        mut evaluated: Evaluated<'_>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        let mut matching = 0;
        self.steps.take(items.len() / 16);
        for (at, item) in items.iter().enumerate() {
            let id = node.prefix_items.get(at).copied().or(node.items);
            id.map_or(Ok(()), |id| self.check(id, item, None, depth)).map_err(|it| it.within(at))?;
            let is_matching = node.contains.is_some_and(|id| self.check(id, item, None, depth).is_ok());
            matching += usize::from(is_matching);
            if (id.is_some() || is_matching)
                && let Some(evaluated) = &mut evaluated
            {
                evaluated.insert(at);
            }
        }
        node.contains
            .map_or(Ok(()), |_| within(matching, node.is.contains_count, "items that match 'contains'"))
    }

    fn properties(
        &mut self,
        node: &Node,
        object: &Object,
        mut evaluated: Evaluated<'_>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        for (at, (name, value)) in object.iter().enumerate() {
            if !self.steps.take(1 + name.len() / 64) {
                return Err(Mismatch::too_costly());
            }
            if let Some(id) = node.property_names {
                self.check(id, &name.into(), None, depth).map_err(|it| it.within(name))?;
            }
            for id in node.schemas_of(name, self.steps) {
                self.check(id, value, None, depth).map_err(|it| it.within(name))?;
                if let Some(evaluated) = &mut evaluated {
                    evaluated.insert(at);
                }
            }
        }
        Ok(())
    }

    fn in_place(
        &mut self,
        node: &Node,
        value: &Value,
        evaluated: &mut Option<Positions>,
        depth: usize,
    ) -> Result<(), Mismatch> {
        self.steps.take(node.dependent_schemas.len() + node.any_of.len() / 16 + node.one_of.len() / 16);
        let dependent = node.dependent_schemas.iter().filter(|it| value.get(it.0).is_some()).map(|it| it.1);
        node.all_of
            .iter()
            .chain(dependent)
            .try_for_each(|id| self.check(*id, value, evaluated.as_mut(), depth))?;
        if !node.any_of.is_empty() {
            let wanted = if evaluated.is_some() { usize::MAX } else { 1 };
            let matching =
                node.any_of.iter().filter(|id| self.check(**id, value, evaluated.as_mut(), depth).is_ok());
            require(matching.take(wanted).count() > 0, || {
                format!("{} matches no schema of 'anyOf'", value.brief())
            })?;
        }
        if !node.one_of.is_empty() {
            let count = node
                .one_of
                .iter()
                .filter(|id| self.check(**id, value, evaluated.as_mut(), depth).is_ok())
                .count();
            require(count == 1, || format!("{} matches {count} schemas of 'oneOf'", value.brief()))?;
        }
        if let Some(id) = node.not {
            require(self.check(id, value, None, depth).is_err(), || {
                format!("{} matches the schema of 'not'", value.brief())
            })?;
        }
        let Some((test, then, other)) = node.condition else { return Ok(()) };
        let chosen = if self.check(test, value, evaluated.as_mut(), depth).is_ok() { then } else { other };
        chosen.map_or(Ok(()), |id| self.check(id, value, evaluated.as_mut(), depth))
    }
}

impl Node {
    /// The subschemas that apply to a property.
    pub(super) fn schemas_of(&self, name: &str, steps: &mut Steps) -> impl Iterator<Item = Id> + use<> {
        let listed = self.properties.get(name).copied();
        let matching: Vec<_> = self
            .pattern_properties
            .iter()
            .filter(|(pattern, _)| pattern.matches(name, steps))
            .map(|(_, id)| *id)
            .collect();
        let additional = if matching.is_empty() { self.additional_properties } else { None };
        listed.or(additional).into_iter().chain(matching)
    }
}
