//! Checks that a writer's values meet the reader's *assertions* (the keywords that contain no subschema), and its
//! keywords for the items of arrays.
//!
//! A `Writer` is a set of values that match several subschemas at once, so one of those is enough to meet a keyword.

use super::{Inclusion, Problems, WIDEN_REMEDY, writer::Writer};
use crate::{
    Problem,
    compatibility::{MAX_PROBLEMS, child_path},
    json::{
        Assertions, CountRange, Node, NodeId, Types,
        number::{Bound, Side, is_multiple},
    },
    tree::Number,
};

impl Inclusion<'_> {
    /// Reports each assertion of the reader that does not follow from one of the writer.
    pub(super) fn compare_assertions(&self, writer: &Writer, reader: &Assertions, path: &str) -> Problems {
        let mut problems = Vec::new();

        let rejected_types = writer.types.without(reader.types);
        if !rejected_types.is_empty() {
            let reason = format!(
                "the reader takes {}, but the writer may have {}",
                reader.types.describe(),
                rejected_types.describe()
            );
            problems.push(Problem::new(path, "TYPE_NARROWED", reason, WIDEN_REMEDY));
        }

        let length = self.count_range(writer, |assertions| assertions.length);
        let items = self.count_range(writer, |assertions| assertions.item_count);
        let properties = self.count_range(writer, |assertions| assertions.property_count);
        let meets_pattern = reader.pattern.is_none()
            || self.any_assertions(writer, |written| written.pattern == reader.pattern);
        let meets_uniqueness =
            !reader.is_unique || items.max < 2 || self.any_assertions(writer, |written| written.is_unique);

        // Each entry has a keyword, the types that it applies to, and whether the writer meets it. An `enum` is never
        // met, because a writer whose values can be listed does not get here.
        let keywords = [
            ("enum", Types::ANY, reader.values.is_none()),
            ("minimum", Types::NUMBER, self.meets_bound(writer, reader, Side::Minimum)),
            ("maximum", Types::NUMBER, self.meets_bound(writer, reader, Side::Maximum)),
            ("multipleOf", Types::NUMBER, self.meets_multiple_of(writer, reader)),
            ("minLength", Types::STRING, length.min >= reader.length.min),
            ("maxLength", Types::STRING, length.max <= reader.length.max),
            ("pattern", Types::STRING, meets_pattern),
            ("minItems", Types::ARRAY, items.min >= reader.item_count.min),
            ("maxItems", Types::ARRAY, items.max <= reader.item_count.max),
            ("uniqueItems", Types::ARRAY, meets_uniqueness),
            ("minProperties", Types::OBJECT, properties.min >= reader.property_count.min),
            ("maxProperties", Types::OBJECT, properties.max <= reader.property_count.max),
        ];
        for (keyword, applies_to, is_met) in keywords {
            if writer.types.intersects(applies_to) && !is_met {
                let reason = format!("the reader's '{keyword}' is new or stricter");
                problems.push(Problem::new(path, "CONSTRAINT_NARROWED", reason, WIDEN_REMEDY));
            }
        }
        problems
    }

    /// Compares `prefixItems`, `items` and `contains`.
    pub(super) fn compare_items(&mut self, writer: &Writer, reader: &Node, path: &str) -> Problems {
        let mut problems = Vec::new();
        if !(writer.types & reader.assertions.types).intersects(Types::ARRAY) {
            return problems;
        }

        // The index after the longest prefix stands for all further items.
        let writer_prefix = self.nodes_of(writer).map(|node| node.prefix_items.len()).max().unwrap_or(0);
        let longest_prefix = writer_prefix.max(reader.prefix_items.len());
        let max_items = self.count_range(writer, |assertions| assertions.item_count).max;
        for index in 0..=longest_prefix {
            if index as u64 >= max_items
                || problems.len() >= MAX_PROBLEMS
                || !self.steps.take(1 + writer.matched.len())
            {
                break;
            }
            let Some(reader_schema) = reader.item_schema(index) else { continue };

            let writer_schemas = self.nodes_of(writer).filter_map(|node| node.item_schema(index)).collect();
            let segment = if index < longest_prefix { index.to_string() } else { "items".to_owned() };
            problems.extend(self.compare_nested(writer_schemas, reader_schema, &child_path(path, &segment)));
        }

        if let Some(schema) = reader.contains
            && !self.meets_contains(writer, schema, reader.assertions.contains_count)
        {
            let reason = "the reader's 'contains' is new or changed";
            problems.push(Problem::new(path, "CONSTRAINT_NARROWED", reason, WIDEN_REMEDY));
        }
        problems
    }

    /// Whether the writer has the same `contains` as the reader, with a count that is within the reader's.
    fn meets_contains(&mut self, writer: &Writer, reader_schema: NodeId, allowed: CountRange) -> bool {
        self.nodes_of(writer).any(|node| {
            let count = node.assertions.contains_count;
            let is_within = count.min >= allowed.min && count.max <= allowed.max;
            is_within && node.contains.is_some_and(|schema| self.is_equal(schema, reader_schema))
        })
    }

    fn meets_bound(&self, writer: &Writer, reader: &Assertions, side: Side) -> bool {
        let Some(required) = bound_of(reader, side) else { return true };

        self.any_assertions(writer, |written| {
            bound_of(written, side).is_some_and(|bound| bound.implies(required, side))
        })
    }

    fn meets_multiple_of(&self, writer: &Writer, reader: &Assertions) -> bool {
        let Some(divisor) = &reader.multiple_of else { return true };

        // Every integer is a multiple of 1.
        if !writer.types.intersects(Types::FRACTION) && is_multiple(&Number::Whole(1), divisor) {
            return true;
        }
        self.any_assertions(writer, |written| {
            written.multiple_of.as_ref().is_some_and(|factor| is_multiple(factor, divisor))
        })
    }

    /// The range that all of the writer's subschemas allow for one count.
    fn count_range(&self, writer: &Writer, range_of: fn(&Assertions) -> CountRange) -> CountRange {
        let ranges = self.nodes_of(writer).map(|node| range_of(&node.assertions));
        ranges.fold(CountRange::ANY, CountRange::intersection)
    }

    fn any_assertions(&self, writer: &Writer, predicate: impl Fn(&Assertions) -> bool) -> bool {
        self.nodes_of(writer).any(|node| predicate(&node.assertions))
    }
}

fn bound_of(assertions: &Assertions, side: Side) -> Option<&Bound> {
    match side {
        Side::Minimum => assertions.minimum.as_ref(),
        Side::Maximum => assertions.maximum.as_ref(),
    }
}
