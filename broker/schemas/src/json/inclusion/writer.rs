//! Represents the values that the writer's schema allows, for the check that a reader's schema accepts them all. Splits
//! them into *cases*, by branch or by type, about each of which more is known.

use std::collections::{BTreeSet, HashSet};

use super::Inclusion;
use crate::{
    json::{ListedValues, Node, NodeId, Types, validate::Validator},
    tree::Value,
};

/// Comparing every pair of this many branches is cheap.
const FEW_BRANCHES: usize = 16;

/// A set of values that the writer can produce.
#[derive(Clone)]
pub(super) struct Writer {
    /// The values match all of these subschemas.
    pub(super) matched: Vec<NodeId>,
    /// The values match none of these subschemas, which come from `not`.
    excluded: Vec<NodeId>,
    pub(super) types: Types,
    /// The choices by which the values have been split, each with the branch that these values match.
    chosen: Vec<(Choice, NodeId)>,
}

impl Writer {
    /// The subschemas that the values do not match: `excluded`, and the other branches of each chosen `oneOf`.
    pub(super) fn exclusions<'n>(&'n self, nodes: &'n [Node]) -> impl Iterator<Item = NodeId> {
        let exclusive = self.chosen.iter().filter(|(choice, _)| matches!(choice, Choice::OneOf(_)));
        let other_branches = exclusive.flat_map(move |(choice, chosen)| {
            choice.branches(nodes).iter().filter(move |branch| *branch != chosen)
        });
        self.excluded.iter().chain(other_branches).copied()
    }
}

/// The `oneOf` or the `anyOf` of a subschema.
#[derive(Clone, Copy, PartialEq)]
enum Choice {
    OneOf(NodeId),
    AnyOf(NodeId),
}

impl Choice {
    fn branches(self, nodes: &[Node]) -> &[NodeId] {
        match self {
            Self::OneOf(id) => &nodes[id].one_of,
            Self::AnyOf(id) => &nodes[id].any_of,
        }
    }
}

impl<'a> Inclusion<'a> {
    /// The values that match all of these subschemas of the writer.
    pub(super) fn writer(&mut self, schemas: &[NodeId]) -> Writer {
        let anything =
            Writer { matched: Vec::new(), excluded: Vec::new(), types: Types::ANY, chosen: Vec::new() };
        self.narrowed(&anything, schemas)
    }

    /// The values of `writer` that also match `schemas`, and thus the `allOf` of those.
    pub(super) fn narrowed(&mut self, writer: &Writer, schemas: &[NodeId]) -> Writer {
        self.steps.take(writer.matched.len() + writer.excluded.len());

        let mut narrowed = writer.clone();
        let mut pending = schemas.to_vec();
        let mut seen: HashSet<NodeId> = writer.matched.iter().copied().collect();
        while let Some(id) = pending.pop()
            && self.steps.take(1)
        {
            if seen.insert(id) {
                let node = &self.writer_nodes[id];
                narrowed.matched.push(id);
                narrowed.types &= node.assertions.types;
                narrowed.excluded.extend(node.not);
                pending.extend(&node.all_of);
            }
        }
        narrowed
    }

    /// The nodes that the writer's values match. The iterator does not borrow `self`.
    pub(super) fn nodes_of(&self, writer: &Writer) -> std::vec::IntoIter<&'a Node> {
        let nodes: Vec<_> = writer.matched.iter().map(|id| &self.writer_nodes[*id]).collect();
        nodes.into_iter()
    }

    /// The writer's subschemas for a property.
    pub(super) fn property_schemas(&mut self, writer: &Writer, name: &str) -> Vec<NodeId> {
        self.steps.take(writer.matched.len());
        self.nodes_of(writer).flat_map(|node| node.property_schemas(name, &mut self.steps)).collect()
    }

    /// The values that the writer can give a property.
    pub(super) fn property_writer(&mut self, writer: &Writer, name: &str) -> Writer {
        let schemas = self.property_schemas(writer, name);
        self.writer(&schemas)
    }

    pub(super) fn never_has_property(&mut self, writer: &Writer, name: &str) -> bool {
        self.property_writer(writer, name).types.is_empty()
    }

    pub(super) fn required_properties(&mut self, writer: &Writer) -> BTreeSet<&'a String> {
        self.collect_names(self.nodes_of(writer).flat_map(|node| &node.assertions.required))
    }

    /// Collects names at one step each. Once the steps are used up, the remaining names are left out.
    pub(super) fn collect_names<'n>(
        &mut self,
        names: impl Iterator<Item = &'n String>,
    ) -> BTreeSet<&'n String> {
        let mut collected = Vec::new();
        for name in names {
            if !self.steps.take(1) {
                break;
            }
            collected.push(name);
        }
        collected.into_iter().collect()
    }

    /// The first `enum` or `const` among the writer's subschemas. The other subschemas may reject some of its values.
    pub(super) fn listed_values(&self, writer: &Writer) -> Option<&'a ListedValues> {
        self.nodes_of(writer).find_map(|node| node.assertions.values.as_ref())
    }

    /// All values of the writer, if they can be enumerated.
    pub(super) fn values_of(&mut self, writer: &Writer) -> Option<Vec<Value>> {
        let null_and_booleans = [Value::Null, Value::Bool(true), Value::Bool(false)];
        let candidates: Vec<_> = match self.listed_values(writer) {
            Some(values) => values.values().collect(),
            None if writer.types.without(Types::NULL | Types::BOOLEAN).is_empty() => {
                null_and_booleans.iter().collect()
            }
            None => return None,
        };
        self.steps.take(candidates.len());

        let nodes = self.writer_nodes;
        let mut validator = Validator { nodes, steps: &mut self.steps };
        let mut values = Vec::new();
        for value in candidates {
            if writer.types.intersects(Types::of(value))
                && writer.matched.iter().all(|id| validator.accepts(*id, value))
                && !writer.exclusions(nodes).any(|id| validator.accepts(id, value))
            {
                values.push(value.clone());
            }
        }
        Some(values)
    }

    /// Whether the writer has an `anyOf` or `oneOf` that is not split yet. Its branches may declare more properties.
    pub(super) fn has_open_choice(&self, writer: &Writer) -> bool {
        self.open_choice(writer).is_some()
    }

    /// Whether to compare only the writer's cases, and not the writer as a whole.
    ///
    /// If the reader has many branches, the whole would be split again for each of them. Splits multiply, so this holds
    /// only while the earlier ones have made few cases: choices of 3 and 4 branches have made 12.
    pub(super) fn should_split_first(&self, writer: &Writer, reader: NodeId) -> bool {
        let branch_counts = writer.chosen.iter().map(|(choice, _)| choice.branches(self.writer_nodes).len());
        self.reader_nodes[reader].alternatives() > FEW_BRANCHES
            && branch_counts.fold(1, usize::saturating_mul) <= FEW_BRANCHES
            && self.has_open_choice(writer)
    }

    /// Splits the writer's values by the branches of an `anyOf` or `oneOf`, or else by type if the reader has branches.
    pub(super) fn split_into_cases(&mut self, writer: &Writer, reader: NodeId) -> Option<Vec<Writer>> {
        if let Some(choice) = self.open_choice(writer) {
            return self.split_by_choice(writer, choice);
        }
        if self.reader_nodes[reader].alternatives() == 0 {
            return None;
        }

        let mut cases = Vec::new();
        for types in [Types::NULL, Types::BOOLEAN, Types::OBJECT, Types::ARRAY, Types::STRING, Types::NUMBER]
        {
            if writer.types.intersects(types) {
                cases.push(Writer { types: writer.types & types, ..writer.clone() });
            }
        }
        (cases.len() > 1).then_some(cases)
    }

    /// Returns one case for each branch, or `None` if the steps are used up.
    fn split_by_choice(&mut self, writer: &Writer, choice: Choice) -> Option<Vec<Writer>> {
        let nodes = self.writer_nodes;

        let mut cases = Vec::new();
        for &branch in choice.branches(nodes) {
            let mut case = self.narrowed(writer, &[branch]);
            case.chosen.push((choice, branch));
            if !self.steps.take(4 + case.chosen.len()) {
                return None;
            }
            cases.push(case);
        }
        Some(cases)
    }

    fn open_choice(&self, writer: &Writer) -> Option<Choice> {
        let is_open = |choice: &Choice| {
            !choice.branches(self.writer_nodes).is_empty()
                && writer.chosen.iter().all(|(chosen, _)| chosen != choice)
        };
        writer.matched.iter().flat_map(|id| [Choice::OneOf(*id), Choice::AnyOf(*id)]).find(is_open)
    }
}
