//! Decides whether a subschema of the reader certainly rejects every value of the writer.
//!
//! A `Writer` is a set of values that the writer's schema allows. Once the budget of `steps` is used up, the caller
//! discards the answer.
//!
//! The two are disjoint if one of these holds:
//!
//! 1. They share no type.
//! 2. The writer's values can be listed, and the reader rejects each. If it accepts one, no further rule is tried.
//! 3. All branches of the reader's `anyOf` or of its `oneOf` are disjoint from the writer, or one of its `allOf` is.
//! 4. They share only objects, and no value for a required property, as with `"kind": "a"` and `"kind": "b"`.
//! 5. The writer excludes a subschema that equals the reader.

use super::{Inclusion, writer::Writer};
use crate::json::{Node, NodeId, Types};

/// How many levels of properties are searched for one whose values differ.
const MAX_PROPERTY_DEPTH: usize = 2;

impl Inclusion<'_> {
    pub(super) fn is_disjoint(&mut self, writer: &Writer, reader: NodeId) -> bool {
        self.is_disjoint_at(writer, reader, 0)
    }

    fn is_disjoint_at(&mut self, writer: &Writer, reader_id: NodeId, depth: usize) -> bool {
        let reader = &self.reader_nodes[reader_id];
        let shared_types = writer.types & reader.assertions.types;
        if !self.steps.take(1 + writer.matched.len()) || shared_types.is_empty() {
            return true;
        }
        if let Some(values) = self.values_of(writer) {
            return !values.iter().any(|value| self.reader_accepts(reader_id, value));
        }

        if self.are_all_branches_disjoint(writer, &reader.any_of, depth)
            || self.are_all_branches_disjoint(writer, &reader.one_of, depth)
            || reader.all_of.iter().any(|schema| self.is_disjoint_at(writer, *schema, depth))
        {
            return true;
        }

        let compares_properties = shared_types == Types::OBJECT && depth < MAX_PROPERTY_DEPTH;
        if compares_properties && self.has_disjoint_property(writer, reader, depth) {
            return true;
        }

        writer.exclusions(self.writer_nodes).any(|excluded| self.is_equal(excluded, reader_id))
    }

    fn are_all_branches_disjoint(&mut self, writer: &Writer, branches: &[NodeId], depth: usize) -> bool {
        !branches.is_empty() && branches.iter().all(|branch| self.is_disjoint_at(writer, *branch, depth))
    }

    /// Whether either side requires a property for which they share no value.
    fn has_disjoint_property(&mut self, writer: &Writer, reader: &Node, depth: usize) -> bool {
        let required_by_writer = self.required_properties(writer);
        for name in required_by_writer.into_iter().chain(&reader.assertions.required) {
            let property = self.property_writer(writer, name);
            if property.types.is_empty() {
                return true;
            }

            let mut reader_schemas = reader.property_schemas(name, &mut self.steps);
            if reader_schemas.any(|schema| self.is_disjoint_at(&property, schema, depth + 1)) {
                return true;
            }
        }
        false
    }
}
