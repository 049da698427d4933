//! Decides whether a reader's schema accepts every value that a writer's schema accepts.
//!
//! Each keyword of the reader must follow from a keyword of the writer. That is sound but not complete: what cannot be shown
//! counts as incompatible. Recursive schemas are compared by assuming that a pair holds while it is being checked.
//!
//! One exception follows Confluent: a reader may require a property for which it has a default.

mod branches;
mod keywords;
mod writer;

use std::collections::{HashMap, HashSet};

use self::writer::Writer;
use super::{Id, JsonSchema, Node, resolved, validate::Validator};
use crate::{
    Policy, Problem,
    compatibility::MAX_PROBLEMS,
    limits::{DEPTH, Steps},
    tree::Value,
};

/// Empty if the reader accepts everything.
type Problems = Vec<Problem>;
type Pair = (Vec<Id>, Id);

const WIDEN: &str = "the reader must accept at least what the writer does";

struct Inclusion<'a> {
    readers: &'a [Node],
    writers: &'a [Node],
    policy: Policy,
    steps: Steps,
    depth: usize,
    /// The pairs that hold or are being checked, also in order. A failure withdraws those that may have relied on it.
    assumed: (HashSet<Pair>, Vec<Pair>),
    failed: HashMap<Pair, Problems>,
    equal: HashMap<(Id, Id), bool>,
}

impl JsonSchema {
    pub(crate) fn problems_reading(&self, writer: &Self, policy: Policy) -> Problems {
        let (assumed, failed, equal) = Default::default();
        let steps = Steps::for_schemas();
        let mut it = Inclusion {
            readers: &self.nodes,
            writers: &writer.nodes,
            policy,
            steps,
            depth: 0,
            assumed,
            failed,
            equal,
        };
        let mut problems = it.nested(vec![writer.root], self.root, "");
        problems.dedup();
        if it.steps.are_used_up() { vec![Problem::too_complex()] } else { problems }
    }
}

impl<'a> Inclusion<'a> {
    /// Compares the schemas of a nested value. The writer's value fits all of `writers`.
    fn nested(&mut self, writers: Vec<Id>, reader: Id, path: &str) -> Problems {
        let pair: Pair = (
            writers.into_iter().map(|it| resolved(self.writers, it)).collect(),
            resolved(self.readers, reader),
        );
        if let Some(problems) = self.failed.get(&pair) {
            return problems.iter().take(1).cloned().collect();
        }
        if !self.steps.take(5 + pair.0.len()) || !self.assumed.0.insert(pair.clone()) {
            return Vec::new();
        }
        let before = self.assumed.1.len();
        self.assumed.1.push(pair.clone());
        let writer = self.writer(&pair.0);
        let problems = self.includes(&writer, reader, path);
        if !problems.is_empty() {
            for assumption in self.assumed.1.drain(before..) {
                self.assumed.0.remove(&assumption);
            }
            self.steps.take(20);
            self.failed.insert(pair, problems[..1].to_vec());
        }
        problems
    }

    fn includes(&mut self, writer: &Writer, reader: Id, path: &str) -> Problems {
        let cost = if self.depth > 8 * DEPTH { usize::MAX } else { 2 + writer.all.len() };
        if !self.steps.take(cost)
            || writer.types == 0
            || writer.all.iter().any(|it| self.is_equal(*it, reader))
        {
            return Vec::new();
        }
        self.depth += 1;
        let mut problems = self.listed_values(writer, reader, path).unwrap_or_else(|| {
            let splits_first = self.splits_first(writer, reader);
            let whole = if splits_first { Vec::new() } else { self.each_keyword(writer, reader, path) };
            if whole.is_empty() && !splits_first {
                return whole;
            }
            let Some(cases) = self.cases(writer, reader) else { return whole };
            cases.iter().flat_map(|it| self.includes(it, reader, path)).take(MAX_PROBLEMS).collect()
        });
        self.depth -= 1;
        problems.truncate(MAX_PROBLEMS);
        problems
    }

    /// The exact answer for a writer that has a finite list of values.
    fn listed_values(&mut self, writer: &Writer, reader: Id, path: &str) -> Option<Problems> {
        let values = self.values_of(writer)?;
        let rejected = values.iter().filter(|it| !self.reader_accepts(reader, it)).take(10).map(Value::brief);
        let rejected = rejected.collect::<Vec<_>>().join(", ");
        if rejected.is_empty() {
            return Some(Vec::new());
        }
        Some(vec![Problem::new(path, "VALUES_NARROWED", format!("the reader rejects {rejected}"), WIDEN)])
    }

    fn reader_accepts(&mut self, reader: Id, value: &Value) -> bool {
        Validator { nodes: self.readers, steps: &mut self.steps }.check(reader, value, None, 0).is_ok()
    }

    fn each_keyword(&mut self, writer: &Writer, id: Id, path: &str) -> Problems {
        let reader = &self.readers[id];
        let mut problems = self.assertions(writer, reader, path);
        problems.extend(self.items(writer, reader, path));
        problems.extend(self.properties(writer, reader, path));
        problems
            .extend(reader.all_of.iter().flat_map(|it| self.includes(writer, *it, path)).take(MAX_PROBLEMS));
        problems.extend(self.alternatives(writer, &reader.any_of, false, path));
        problems.extend(self.alternatives(writer, &reader.one_of, self.policy == Policy::Strict, path));
        problems.extend(self.conditions(writer, reader, path));
        problems
    }

    fn alternatives(&mut self, writer: &Writer, branches: &[Id], is_exclusive: bool, path: &str) -> Problems {
        let mut nearest: Option<Problems> = None;
        let candidates = self.candidates(writer, branches);
        let is_only = candidates.len() == 1;
        for (at, branch) in candidates.iter().enumerate() {
            if !is_only && self.is_disjoint(writer, *branch, 0) {
                continue;
            }
            let mut problems = self.includes(writer, *branch, path);
            if is_only && !problems.is_empty() && self.is_disjoint(writer, *branch, 0) {
                continue;
            }
            let mut others = candidates.iter().enumerate().filter(|it| it.0 != at);
            if problems.is_empty() && is_exclusive && !others.all(|it| self.is_disjoint(writer, *it.1, 0)) {
                let remedy = "give each branch a required property with its own 'const', use 'anyOf', or set compatibilityPolicy to LENIENT";
                problems.push(Problem::new(
                    path,
                    "ONE_OF_OVERLAPS",
                    "a value of the writer may match several branches of the reader's 'oneOf'",
                    remedy,
                ));
            }
            if problems.is_empty() || self.steps.are_used_up() {
                return problems;
            }
            nearest = nearest.filter(|it| it.len() <= problems.len()).or(Some(problems));
        }
        let missing = || {
            Problem::new(
                path,
                "MISSING_BRANCH",
                "no branch of the reader's 'anyOf' or 'oneOf' accepts the writer's value",
                WIDEN,
            )
        };
        nearest.unwrap_or_else(|| if branches.is_empty() { Vec::new() } else { vec![missing()] })
    }

    /// `not`, `if` and the keywords that depend on what other subschemas evaluated.
    fn conditions(&mut self, writer: &Writer, reader: &'a Node, path: &str) -> Problems {
        let undecidable = |keyword: &str| {
            let reason = format!("the reader's '{keyword}' may reject a value of the writer");
            Problem::new(path, "UNDECIDABLE_CHANGE", reason, "leave that part of the schema as it is")
        };
        let mut problems = Vec::new();
        problems
            .extend(reader.not.filter(|it| !self.is_disjoint(writer, *it, 0)).map(|_| undecidable("not")));
        if let Some((test, then, other)) = reader.condition {
            let same = self.nodes(writer).filter_map(|it| it.condition).find(|it| self.is_equal(it.0, test));
            let cases = [
                (then, same.into_iter().flat_map(|it| [Some(it.0), it.1]).flatten().collect()),
                (other, same.and_then(|(_, _, otherwise)| otherwise).into_iter().collect::<Vec<_>>()),
            ];
            for (at, (branch, known)) in cases.into_iter().enumerate() {
                let Some(branch) = branch else { continue };
                if at == 0 && self.is_disjoint(writer, test, 0) {
                    continue;
                }
                let narrower = self.narrowed(writer, &known);
                problems.extend(self.includes(&narrower, branch, path));
            }
        }
        let unevaluated = [
            ("unevaluatedItems", reader.unevaluated_items, super::ARRAY),
            ("unevaluatedProperties", reader.unevaluated_properties, super::OBJECT),
        ];
        for (keyword, id, types) in unevaluated {
            if id.is_some_and(|id| writer.types & types != 0 && !self.nested(Vec::new(), id, path).is_empty())
            {
                problems.push(undecidable(keyword));
            }
        }
        problems
    }

    /// Whether a subschema of the writer and one of the reader have the same keywords throughout.
    fn is_equal(&mut self, writer: Id, reader: Id) -> bool {
        let (mut open, mut seen) = (vec![(writer, reader)], HashSet::from([(writer, reader)]));
        while let Some(pair) = open.pop() {
            let is_same = self.steps.take(1)
                && self.equal.get(&pair).copied().unwrap_or_else(|| {
                    let (theirs, ours) = (
                        &self.writers[resolved(self.writers, pair.0)],
                        &self.readers[resolved(self.readers, pair.1)],
                    );
                    if theirs.one_of.len() != ours.one_of.len() || theirs.any_of.len() != ours.any_of.len() {
                        return false;
                    }
                    let edges = [theirs.edges(), ours.edges()];
                    self.steps.take(
                        (edges[0].len()
                            + edges[1].len()
                            + ours.is.required.len()
                            + ours.is.values.as_ref().map_or(0, |it| it.len()))
                            / 4,
                    );
                    let is_same = theirs.is == ours.is
                        && edges[0].iter().map(|it| it.0).eq(edges[1].iter().map(|it| it.0));
                    let nested = edges[0].iter().zip(&edges[1]).map(|(theirs, ours)| (theirs.1, ours.1));
                    open.extend(nested.filter(|it| is_same && seen.insert(*it)));
                    is_same
                });
            if !is_same {
                self.equal.extend([(pair, false), ((writer, reader), false)]);
                return false;
            }
        }
        self.equal.extend(seen.into_iter().map(|it| (it, true)));
        true
    }
}
