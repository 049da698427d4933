//! Checks that the writer's objects meet the reader's keywords for properties.
//!
//! A `Writer` is a set of values that match several subschemas (`Node`s) of the writer's schema at once.

use super::{Inclusion, Problems, WIDEN_REMEDY, writer::Writer};
use crate::{
    Policy, Problem,
    compatibility::{MAX_PROBLEMS, child_path},
    json::{Assertions, Node, NodeId, Types, pattern::Pattern},
};

/// A subschema of the reader for properties that it does not declare by name.
#[derive(Clone, Copy)]
struct Undeclared<'a> {
    /// A key of `patternProperties`, or `None` for `additionalProperties`.
    pattern: Option<&'a Pattern>,
    schema: NodeId,
}

impl Inclusion<'_> {
    pub(super) fn compare_properties(&mut self, writer: &Writer, reader: &Node, path: &str) -> Problems {
        if !(writer.types & reader.assertions.types).intersects(Types::OBJECT) {
            return Vec::new();
        }

        let mut problems = self.compare_required(writer, reader, path);
        self.compare_dependent_schemas(writer, reader, path, &mut problems);

        let declared_by_writer = self.nodes_of(writer).flat_map(|node| node.properties.keys());
        for name in self.collect_names(declared_by_writer.chain(reader.properties.keys())) {
            if problems.len() >= MAX_PROBLEMS {
                return problems;
            }
            problems.extend(self.compare_property(writer, reader, name, &child_path(path, name)));
        }

        for (pattern, schema) in &reader.pattern_properties {
            if !self.accepts_undeclared(
                writer,
                reader,
                Undeclared { pattern: Some(&**pattern), schema: *schema },
            ) {
                problems.push(undeclared_narrowed("patternProperties", path));
            }
        }
        if let Some(schema) = reader.additional_properties
            && !self.accepts_undeclared(writer, reader, Undeclared { pattern: None, schema })
        {
            problems.push(undeclared_narrowed("additionalProperties", path));
        }

        if let Some(reader_schema) = reader.property_names {
            let writer_schemas = self.nodes_of(writer).filter_map(|node| node.property_names).collect();
            problems.extend(self.compare_nested(
                writer_schemas,
                reader_schema,
                &child_path(path, "propertyNames"),
            ));
        }
        problems
    }

    /// Compares `required` and `dependentRequired`.
    fn compare_required(&mut self, writer: &Writer, reader: &Node, path: &str) -> Problems {
        let always_written = self.required_properties(writer);
        self.steps.take(reader.assertions.required.len());

        let mut added = Vec::new();
        for name in &reader.assertions.required {
            if !always_written.contains(name) && !self.has_default(reader, name) {
                added.push(name);
            }
        }

        // An object that has the property `trigger` must have `names` too.
        for (trigger, names) in &reader.assertions.dependent_required {
            if self.never_has_property(writer, trigger) {
                continue;
            }

            let lists =
                self.nodes_of(writer).filter_map(|node| node.assertions.dependent_required.get(trigger));
            let written_with_trigger = self.collect_names(lists.flatten());
            for name in names {
                if self.steps.take(1)
                    && !always_written.contains(name)
                    && !written_with_trigger.contains(name)
                {
                    added.push(name);
                }
            }
        }

        let reason = "the reader requires this property, and the writer may leave it out";
        let remedy = "make it optional in the reader, or give it a default";
        let problem =
            |name: &String| Problem::new(&child_path(path, name), "REQUIRED_PROPERTY_ADDED", reason, remedy);
        added.into_iter().take(MAX_PROBLEMS).map(problem).collect()
    }

    /// Whether the reader's subschema for a property, or one that it only refers to, has a default.
    fn has_default(&self, reader: &Node, property: &str) -> bool {
        let declared = reader.properties.get(property).copied();
        let mut aliases = std::iter::successors(declared, |id| self.reader_nodes[*id].alias_of);
        aliases.any(|id| self.reader_nodes[id].has_default)
    }

    fn compare_dependent_schemas(
        &mut self,
        writer: &Writer,
        reader: &Node,
        path: &str,
        problems: &mut Problems,
    ) {
        for (trigger, reader_schema) in &reader.dependent_schemas {
            if problems.len() >= MAX_PROBLEMS || self.never_has_property(writer, trigger) {
                continue;
            }

            let writer_schemas: Vec<_> = self
                .nodes_of(writer)
                .filter_map(|node| node.dependent_schemas.get(trigger).copied())
                .collect();
            let mut with_trigger = self.narrowed(writer, &writer_schemas);
            with_trigger.types &= Types::OBJECT;
            problems.extend(self.compare(&with_trigger, *reader_schema, path));
        }
    }

    /// Compares a property that either side declares. Adding or removing one has a problem of its own.
    fn compare_property(&mut self, writer: &Writer, reader: &Node, name: &str, path: &str) -> Problems {
        let writer_schemas = self.property_schemas(writer, name);
        let mut problems = Vec::new();
        for reader_schema in reader.property_schemas(name, &mut self.steps) {
            problems.extend(self.compare_nested(writer_schemas.clone(), reader_schema, path));
        }
        if problems.is_empty() {
            return problems;
        }

        let is_declared_by_writer = self.nodes_of(writer).any(|node| node.properties.contains_key(name));
        if !is_declared_by_writer && writer_schemas.iter().all(|id| has_no_keywords(&self.writer_nodes[*id]))
        {
            // The lenient policy assumes that data has only declared properties. But the branches of an `anyOf` or
            // `oneOf` that has not been examined yet may declare this one.
            if self.policy == Policy::Lenient && !self.has_open_choice(writer) {
                return Vec::new();
            }
            let reason = "the writer's object is open, so its data may have this property with any value";
            let remedy = "use \"additionalProperties\": false from the first version on, or set compatibilityPolicy to LENIENT";
            return vec![Problem::new(path, "PROPERTY_ADDED_TO_OPEN_CONTENT_MODEL", reason, remedy)];
        }

        if !reader.properties.contains_key(name) && reader.forbids_additional_properties(self.reader_nodes) {
            let reason = "the writer has this property, and the reader's object is closed to it";
            let remedy = "keep the property in the reader";
            return vec![Problem::new(path, "PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL", reason, remedy)];
        }
        problems
    }

    /// Whether `undeclared` accepts the writer's undeclared properties.
    ///
    /// It does if it accepts anything, or if one of the writer's subschemas restricts those properties enough.
    fn accepts_undeclared(&mut self, writer: &Writer, reader: &Node, undeclared: Undeclared<'_>) -> bool {
        self.accepts_all_of(None, undeclared.schema)
            || self.nodes_of(writer).any(|node| self.restricts_undeclared(node, reader, undeclared))
    }

    /// Whether `undeclared` accepts all that this one subschema of the writer allows in the properties that it covers.
    ///
    /// If the writer has the same pattern, only that pattern's subschema counts. Otherwise its `additionalProperties` and its
    /// patterns all do: for the reader's `^a`, the writer's `^b` must be accepted too, because patterns are compared as text.
    fn restricts_undeclared(&mut self, writer: &Node, reader: &Node, undeclared: Undeclared<'_>) -> bool {
        // Each pattern of the writer may be looked up among the reader's. Eight comparisons count as one step of the budget.
        self.steps.take(writer.pattern_properties.len() * (1 + reader.pattern_properties.len()) / 8);

        if let Some(pattern) = undeclared.pattern
            && let Some(writer_schema) = schema_for_pattern(writer, pattern)
        {
            return self.accepts_all_of(Some(writer_schema), undeclared.schema);
        }

        // Without the same pattern, any of the writer's subschemas for undeclared properties may apply.
        for (pattern, writer_schema) in &writer.pattern_properties {
            // The reader's `additionalProperties` does not apply to the names that match its own patterns.
            let is_exempt = undeclared.pattern.is_none() && schema_for_pattern(reader, pattern).is_some();
            if !is_exempt && !self.accepts_all_of(Some(*writer_schema), undeclared.schema) {
                return false;
            }
        }
        self.accepts_all_of(writer.additional_properties, undeclared.schema)
    }

    /// Whether `reader` accepts all values of `writer`, or any value at all if that is `None`.
    fn accepts_all_of(&mut self, writer: Option<NodeId>, reader: NodeId) -> bool {
        self.compare_nested(writer.into_iter().collect(), reader, "").is_empty()
    }
}

/// The subschema that a node's `patternProperties` has for exactly this pattern.
fn schema_for_pattern(node: &Node, wanted: &Pattern) -> Option<NodeId> {
    let (_, schema) = node.pattern_properties.iter().find(|(pattern, _)| pattern.source == wanted.source)?;
    Some(*schema)
}

fn has_no_keywords(node: &Node) -> bool {
    node.assertions == Assertions::default() && node.edges().is_empty()
}

fn undeclared_narrowed(keyword: &str, path: &str) -> Problem {
    let reason = format!("the reader's '{keyword}' rejects properties that the writer may have");
    Problem::new(path, "ADDITIONAL_PROPERTIES_NARROWED", reason, WIDEN_REMEDY)
}
