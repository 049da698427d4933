//! Checks that one branch of the reader's `anyOf` or `oneOf` accepts all values of a `Writer`, which is a set of values
//! that the writer's schema allows.
//!
//! An event schema can have very many branches. They differ in a required property, so most of them can be ruled out
//! with one lookup each.
//!
//! 1. Drop the branches that a required property rules out: a writer with `"kind": "a"` rules out one with `"kind": "b"`.
//! 2. Of the remaining *candidates*, skip those that reject all of the writer's values.
//! 3. The first candidate that accepts all values is enough. For a `oneOf` under the strict policy, all other candidates
//!    must also reject all values.

use super::{Inclusion, Problems, WIDEN_REMEDY, writer::Writer};
use crate::{
    Policy, Problem,
    json::{ListedValues, Node, NodeId, Types, resolve_aliases},
};

/// A longer list of values is not used to tell branches apart.
const MAX_DISCRIMINATOR_VALUES: usize = 8;

/// Whether a value of the writer may match several of the reader's branches.
#[derive(Clone, Copy, PartialEq)]
enum Overlap {
    Allowed,
    Forbidden,
}

impl Inclusion<'_> {
    pub(super) fn compare_any_of(&mut self, writer: &Writer, reader: &Node, path: &str) -> Problems {
        self.compare_branches(writer, &reader.any_of, Overlap::Allowed, path)
    }

    pub(super) fn compare_one_of(&mut self, writer: &Writer, reader: &Node, path: &str) -> Problems {
        let overlap = match self.policy {
            Policy::Strict => Overlap::Forbidden,
            Policy::Lenient => Overlap::Allowed,
        };
        self.compare_branches(writer, &reader.one_of, overlap, path)
    }

    /// If no branch accepts the writer, returns the problems of the branch that has the fewest.
    fn compare_branches(
        &mut self,
        writer: &Writer,
        branches: &[NodeId],
        overlap: Overlap,
        path: &str,
    ) -> Problems {
        if branches.is_empty() {
            return Vec::new();
        }

        let candidates = self.candidates(writer, branches);
        let is_only_candidate = candidates.len() == 1;
        let mut fewest: Option<Problems> = None;
        for (index, &branch) in candidates.iter().enumerate() {
            // Skip a branch that is disjoint, which means that it rejects all of the writer's values. An only candidate
            // probably matches, so it gets that test only after it has failed.
            if !is_only_candidate && self.is_disjoint(writer, branch) {
                continue;
            }
            let mut problems = self.compare(writer, branch, path);
            if is_only_candidate && !problems.is_empty() && self.is_disjoint(writer, branch) {
                continue;
            }

            if problems.is_empty()
                && overlap == Overlap::Forbidden
                && self.may_match_others(writer, &candidates, index)
            {
                let reason = "a value of the writer may match several branches of the reader's 'oneOf'";
                let remedy = "give each branch a required property with its own 'const', use 'anyOf', or set compatibilityPolicy to LENIENT";
                problems.push(Problem::new(path, "ONE_OF_OVERLAPS", reason, remedy));
            }
            if problems.is_empty() || self.steps.are_used_up() {
                return problems;
            }

            if fewest.as_ref().is_none_or(|fewest| problems.len() < fewest.len()) {
                fewest = Some(problems);
            }
        }

        fewest.unwrap_or_else(|| {
            let reason = "no branch of the reader's 'anyOf' or 'oneOf' accepts the writer's value";
            vec![Problem::new(path, "MISSING_BRANCH", reason, WIDEN_REMEDY)]
        })
    }

    /// Whether a value of the writer may match any of `branches` but the one at `own_index`.
    fn may_match_others(&mut self, writer: &Writer, branches: &[NodeId], own_index: usize) -> bool {
        branches
            .iter()
            .enumerate()
            .any(|(index, branch)| index != own_index && !self.is_disjoint(writer, *branch))
    }

    /// The reader's branches, without those that a required property of the writer rules out.
    fn candidates(&mut self, writer: &Writer, branches: &[NodeId]) -> Vec<NodeId> {
        if branches.len() < 2 || !writer.types.intersects(Types::OBJECT) {
            return branches.to_vec();
        }

        let mut discriminators = Vec::new();
        for name in self.required_properties(writer) {
            let property = self.property_writer(writer, name);
            let values =
                self.listed_values(&property).filter(|values| values.len() <= MAX_DISCRIMINATOR_VALUES);
            discriminators.push(Discriminator { name, values });
        }

        let nodes = self.reader_nodes;
        let mut candidates = Vec::new();
        for id in branches {
            // A property rules out only objects.
            let branch = &nodes[resolve_aliases(nodes, *id)];
            if writer.types & branch.assertions.types != Types::OBJECT {
                candidates.push(*id);
                continue;
            }

            let ruling_out = discriminators
                .iter()
                .position(|discriminator| !self.steps.take(1) || discriminator.rules_out(branch, nodes));
            match ruling_out {
                // It will probably rule out the next branch too, so try it first.
                Some(index) => discriminators.swap(0, index),
                None => candidates.push(*id),
            }
        }
        candidates
    }
}

/// A property that the writer always has.
struct Discriminator<'a> {
    name: &'a str,
    /// The values of the property, if there are few.
    values: Option<&'a ListedValues>,
}

impl Discriminator<'_> {
    /// Whether `branch` allows none of the property's values, or forbids the property.
    fn rules_out(&self, branch: &Node, reader_nodes: &[Node]) -> bool {
        let Some(schema) = branch.properties.get(self.name) else {
            return branch.pattern_properties.is_empty()
                && branch.forbids_additional_properties(reader_nodes);
        };

        let property = &reader_nodes[resolve_aliases(reader_nodes, *schema)];
        match (self.values, &property.assertions.values) {
            (Some(written), Some(allowed)) => !written.keys().any(|text| allowed.contains_key(text)),
            _ => false,
        }
    }
}
