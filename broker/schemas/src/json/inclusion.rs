//! Decides whether a reader's schema accepts every value that a writer's schema accepts.
//!
//! Each keyword of the reader must follow from a keyword of the writer. That is sound but not complete: what cannot be
//! shown counts as incompatible. Recursive schemas are compared by assuming that a pair of subschemas is compatible
//! while it is being checked.
//!
//! One exception follows Confluent: a reader may require a property for which it has a default.
//!
//! ```text
//! writer       what is known about the writer's values, and how they are split into cases
//! keywords     the keywords for scalars and arrays
//! objects      the keywords for objects
//! branches     anyOf and oneOf
//! disjoint     whether the reader rejects all of the writer's values
//! equality     whether two subschemas are the same
//! ```

mod branches;
mod disjoint;
mod equality;
mod keywords;
mod objects;
mod writer;

use std::collections::{HashMap, HashSet};

use self::writer::Writer;
use super::{Condition, JsonSchema, Node, NodeId, ROOT, Types, resolve_aliases, validate::Validator};
use crate::{
    Policy, Problem,
    compatibility::MAX_PROBLEMS,
    limits::{DEPTH, Steps},
    tree::Value,
};

/// The deepest recursion of `Inclusion::compare`.
const MAX_DEPTH: usize = 8 * DEPTH;
/// A problem lists at most this many rejected values.
const MAX_SHOWN_VALUES: usize = 10;
const WIDEN_REMEDY: &str = "the reader must accept at least what the writer does";

/// Empty if the reader accepts all of the writer's values.
type Problems = Vec<Problem>;

impl JsonSchema {
    pub(crate) fn problems_reading(&self, writer: &Self, policy: Policy) -> Problems {
        let mut inclusion = Inclusion {
            reader_nodes: &self.nodes,
            writer_nodes: &writer.nodes,
            policy,
            steps: Steps::for_schemas(),
            depth: 0,
            assumed: HashSet::new(),
            assumed_in_order: Vec::new(),
            failed: HashMap::new(),
            equal: HashMap::new(),
        };

        let mut problems = inclusion.compare_nested(vec![ROOT], ROOT, "");
        if inclusion.steps.are_used_up() {
            return vec![Problem::too_complex()];
        }

        problems.dedup();
        problems
    }
}

/// One comparison of two schemas. Its work is counted in rough `steps`. Once they are used up, its methods may return
/// anything.
struct Inclusion<'a> {
    reader_nodes: &'a [Node],
    writer_nodes: &'a [Node],
    policy: Policy,
    steps: Steps,
    depth: usize,
    /// The pairs that are compatible, or are being checked.
    assumed: HashSet<Pair>,
    /// The same pairs, oldest first. If a pair fails, the later ones are withdrawn, because they may have relied on it.
    assumed_in_order: Vec<Pair>,
    /// The first problem of each incompatible pair.
    failed: HashMap<Pair, Problem>,
    /// The results of `is_equal`, by the writer's and the reader's subschema.
    equal: HashMap<(NodeId, NodeId), bool>,
}

/// The subschemas that a value of the writer matches, and the reader's subschema for that value.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Pair {
    writers: Vec<NodeId>,
    reader: NodeId,
}

impl Inclusion<'_> {
    /// Compares the subschemas of the root, an item or a property, and remembers the result.
    ///
    /// The writer's value matches all of `writers`. If there are none, it can be anything.
    fn compare_nested(&mut self, writers: Vec<NodeId>, reader: NodeId, path: &str) -> Problems {
        let pair = Pair {
            writers: writers.into_iter().map(|id| resolve_aliases(self.writer_nodes, id)).collect(),
            reader: resolve_aliases(self.reader_nodes, reader),
        };
        if let Some(problem) = self.failed.get(&pair) {
            return vec![problem.clone()];
        }
        if !self.steps.take(5 + pair.writers.len()) || !self.assumed.insert(pair.clone()) {
            return Vec::new();
        }

        let earlier_assumptions = self.assumed_in_order.len();
        self.assumed_in_order.push(pair.clone());
        let writer = self.writer(&pair.writers);
        let problems = self.compare(&writer, reader, path);

        if let Some(first) = problems.first() {
            for assumption in self.assumed_in_order.drain(earlier_assumptions..) {
                self.assumed.remove(&assumption);
            }
            self.steps.take(20);
            self.failed.insert(pair, first.clone());
        }
        problems
    }

    /// Returns the reasons why the subschema `reader` may reject a value of `writer`, which is a set of values that the
    /// writer's schema allows.
    fn compare(&mut self, writer: &Writer, reader: NodeId, path: &str) -> Problems {
        // Recursing too deeply uses up all steps.
        let cost = if self.depth > MAX_DEPTH { usize::MAX } else { 2 + writer.matched.len() };
        if !self.steps.take(cost)
            || writer.types.is_empty()
            || writer.matched.iter().any(|id| self.is_equal(*id, reader))
        {
            return Vec::new();
        }

        self.depth += 1;
        let mut problems = match self.values_of(writer) {
            Some(values) => self.compare_values(&values, reader, path),
            None => self.compare_whole_or_cases(writer, reader, path),
        };
        self.depth -= 1;

        problems.truncate(MAX_PROBLEMS);
        problems
    }

    /// Validates each value that the writer can have, which gives an exact answer.
    fn compare_values(&mut self, values: &[Value], reader: NodeId, path: &str) -> Problems {
        let rejected = values.iter().filter(|value| !self.reader_accepts(reader, value));
        let rejected: Vec<_> = rejected.take(MAX_SHOWN_VALUES).map(Value::brief).collect();
        if rejected.is_empty() {
            return Vec::new();
        }

        let reason = format!("the reader rejects {}", rejected.join(", "));
        vec![Problem::new(path, "VALUES_NARROWED", reason, WIDEN_REMEDY)]
    }

    /// Compares the writer as a whole. If that fails, splits it into cases, about each of which more is known.
    fn compare_whole_or_cases(&mut self, writer: &Writer, reader: NodeId, path: &str) -> Problems {
        let mut problems_of_whole = Vec::new();
        if !self.should_split_first(writer, reader) {
            problems_of_whole = self.compare_keywords(writer, reader, path);
            if problems_of_whole.is_empty() {
                return problems_of_whole;
            }
        }

        let Some(cases) = self.split_into_cases(writer, reader) else { return problems_of_whole };
        let problems = cases.iter().flat_map(|case| self.compare(case, reader, path));
        problems.take(MAX_PROBLEMS).collect()
    }

    fn compare_keywords(&mut self, writer: &Writer, reader_id: NodeId, path: &str) -> Problems {
        let reader = &self.reader_nodes[reader_id];

        let mut problems = self.compare_assertions(writer, &reader.assertions, path);
        problems.extend(self.compare_items(writer, reader, path));
        problems.extend(self.compare_properties(writer, reader, path));

        let all_of_problems = reader.all_of.iter().flat_map(|schema| self.compare(writer, *schema, path));
        problems.extend(all_of_problems.take(MAX_PROBLEMS));
        problems.extend(self.compare_any_of(writer, reader, path));
        problems.extend(self.compare_one_of(writer, reader, path));

        if let Some(forbidden) = reader.not
            && !self.is_disjoint(writer, forbidden)
        {
            problems.push(undecidable("not", path));
        }
        if let Some(condition) = reader.condition {
            problems.extend(self.compare_condition(writer, condition, path));
        }
        problems.extend(self.compare_unevaluated(writer, reader, path));
        problems
    }

    /// Compares the reader's `then` and `else`. If the writer has the same `if`, its own outcomes narrow its values.
    fn compare_condition(&mut self, writer: &Writer, reader: Condition, path: &str) -> Problems {
        let mut conditions = self.nodes_of(writer).filter_map(|node| node.condition);
        let same = conditions.find(|condition| self.is_equal(condition.test, reader.test));

        let mut problems = Vec::new();
        if let Some(then) = reader.then
            && !self.is_disjoint(writer, reader.test)
        {
            let known: Vec<_> = same.iter().flat_map(|same| [Some(same.test), same.then]).flatten().collect();
            let narrowed = self.narrowed(writer, &known);
            problems.extend(self.compare(&narrowed, then, path));
        }

        if let Some(otherwise) = reader.otherwise {
            let known = same.and_then(|same| same.otherwise);
            let narrowed = self.narrowed(writer, known.as_slice());
            problems.extend(self.compare(&narrowed, otherwise, path));
        }
        problems
    }

    /// Checks the keywords that depend on what other subschemas have evaluated. They pass only if they accept anything.
    fn compare_unevaluated(&mut self, writer: &Writer, reader: &Node, path: &str) -> Problems {
        let keywords = [
            ("unevaluatedItems", reader.unevaluated_items, Types::ARRAY),
            ("unevaluatedProperties", reader.unevaluated_properties, Types::OBJECT),
        ];

        let mut problems = Vec::new();
        for (keyword, schema, applies_to) in keywords {
            if let Some(schema) = schema
                && writer.types.intersects(applies_to)
                && !self.compare_nested(Vec::new(), schema, path).is_empty()
            {
                problems.push(undecidable(keyword, path));
            }
        }
        problems
    }

    fn reader_accepts(&mut self, reader: NodeId, value: &Value) -> bool {
        Validator { nodes: self.reader_nodes, steps: &mut self.steps }.accepts(reader, value)
    }
}

fn undecidable(keyword: &str, path: &str) -> Problem {
    let reason = format!("the reader's '{keyword}' may reject a value of the writer");
    Problem::new(path, "UNDECIDABLE_CHANGE", reason, "leave that part of the schema as it is")
}
