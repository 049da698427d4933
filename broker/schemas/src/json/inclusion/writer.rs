//! What is known about a value of the writer.

use std::collections::{BTreeSet, HashSet};

use super::Inclusion;
use crate::{
    json::{
        ANY, ARRAY, BOOLEAN, Id, NULL, NUMBER, Node, OBJECT, STRING, Types, type_of, validate::Validator,
    },
    tree::Value,
};

/// Comparing every pair of this many branches is cheap.
const FEW_BRANCHES: usize = 16;

#[derive(Clone)]
pub(super) struct Writer {
    /// The value fits all of these, and none of `excluded`.
    pub(super) all: Vec<Id>,
    excluded: Vec<Id>,
    pub(super) types: Types,
    /// The `anyOf` and `oneOf` (true) for which a branch has been chosen, with that branch.
    chosen: Vec<((Id, bool), Id)>,
}

impl Writer {
    /// `excluded`, and the other branches of each `oneOf`.
    fn exclusions<'n>(&'n self, nodes: &'n [Node]) -> impl Iterator<Item = Id> {
        let exclusive = self.chosen.iter().filter(|it| it.0.1);
        let others = exclusive
            .flat_map(move |((id, _), chosen)| nodes[*id].one_of.iter().filter(move |it| *it != chosen));
        self.excluded.iter().chain(others).copied()
    }
}

impl<'a> Inclusion<'a> {
    pub(super) fn writer(&mut self, ids: &[Id]) -> Writer {
        self.narrowed(&Writer { all: Vec::new(), excluded: Vec::new(), types: ANY, chosen: Vec::new() }, ids)
    }

    pub(super) fn narrowed(&mut self, writer: &Writer, ids: &[Id]) -> Writer {
        self.steps.take(writer.all.len() + writer.excluded.len());
        let (mut writer, mut open) = (writer.clone(), ids.to_vec());
        let mut seen: HashSet<Id> = writer.all.iter().copied().collect();
        while let Some(id) = open.pop()
            && self.steps.take(1)
        {
            if seen.insert(id) {
                let node = &self.writers[id];
                writer.all.push(id);
                writer.types &= node.is.types;
                writer.excluded.extend(node.not);
                open.extend(&node.all_of);
            }
        }
        writer
    }

    pub(super) fn nodes(&self, writer: &Writer) -> std::vec::IntoIter<&'a Node> {
        let nodes: Vec<_> = writer.all.iter().map(|id| &self.writers[*id]).collect();
        nodes.into_iter()
    }

    pub(super) fn property_of(&mut self, writer: &Writer, name: &str) -> Vec<Id> {
        self.steps.take(writer.all.len());
        self.nodes(writer).flat_map(|it| it.schemas_of(name, &mut self.steps)).collect()
    }

    pub(super) fn required_of(&mut self, writer: &Writer) -> BTreeSet<&'a String> {
        self.collect_names(self.nodes(writer).flat_map(|node| &node.is.required))
    }

    /// Takes a step for each name, and leaves out the rest once the steps are used up.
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

    /// Whether the writer never has this property.
    pub(super) fn lacks(&mut self, writer: &Writer, name: &str) -> bool {
        let schemas = self.property_of(writer, name);
        self.writer(&schemas).types == 0
    }

    /// All values, if they can be listed.
    pub(super) fn values_of(&mut self, writer: &Writer) -> Option<Vec<Value>> {
        let few = [Value::Null, Value::Bool(true), Value::Bool(false)];
        let listed: Vec<_> = match self.nodes(writer).find_map(|node| node.is.values.as_ref()) {
            Some(values) => values.values().collect(),
            None if writer.types & !(NULL | BOOLEAN) == 0 => few.iter().collect(),
            None => return None,
        };
        self.steps.take(listed.len());
        let mut validator = Validator { nodes: self.writers, steps: &mut self.steps };
        let is_written = |value: &&Value| {
            let mut fits = |id: &Id| validator.check(*id, value, None, 0).is_ok();
            writer.types & type_of(value) != 0
                && writer.all.iter().all(&mut fits)
                && !writer.exclusions(self.writers).any(|it| fits(&it))
        };
        Some(listed.into_iter().filter(is_written).cloned().collect())
    }

    /// Whether a branch that has not been chosen yet may declare more properties.
    pub(super) fn has_open_choice(&self, writer: &Writer) -> bool {
        self.open_choice(writer).is_some()
    }

    fn branches(&self, (id, is_exclusive): (Id, bool)) -> &'a [Id] {
        if is_exclusive { &self.writers[id].one_of } else { &self.writers[id].any_of }
    }

    fn open_choice(&self, writer: &Writer) -> Option<(Id, bool)> {
        let mut choices = writer.all.iter().flat_map(|id| [(*id, true), (*id, false)]);
        choices
            .find(|it| !self.branches(*it).is_empty() && writer.chosen.iter().all(|chosen| chosen.0 != *it))
    }

    /// Whether to compare only the writer's cases. As a whole, it would be split again for each of the reader's many branches.
    pub(super) fn splits_first(&self, writer: &Writer, reader: Id) -> bool {
        let reader = &self.readers[reader];
        let chosen = writer.chosen.iter().map(|it| self.branches(it.0).len());
        reader.any_of.len().max(reader.one_of.len()) > FEW_BRANCHES
            && chosen.fold(1, usize::saturating_mul) <= FEW_BRANCHES
            && self.has_open_choice(writer)
    }

    /// Splits the writer's values by the branches of an `anyOf` or `oneOf`, or by type if the reader has branches.
    pub(super) fn cases(&mut self, writer: &Writer, reader: Id) -> Option<Vec<Writer>> {
        if let Some(choice) = self.open_choice(writer) {
            let branches = self.branches(choice);
            let case = |branch: &Id| {
                let mut case = self.narrowed(writer, &[*branch]);
                case.chosen.push((choice, *branch));
                self.steps.take(4 + case.chosen.len()).then_some(case)
            };
            return branches.iter().map(case).collect();
        }
        let reader = &self.readers[reader];
        let kinds = [NULL, BOOLEAN, OBJECT, ARRAY, STRING, NUMBER]
            .map(|it| it & writer.types)
            .into_iter()
            .filter(|it| *it != 0);
        let cases: Vec<_> = kinds.map(|types| Writer { types, ..writer.clone() }).collect();
        (cases.len() > 1 && !(reader.any_of.is_empty() && reader.one_of.is_empty())).then_some(cases)
    }

    /// Whether the reader's subschema certainly rejects every value of the writer.
    pub(super) fn is_disjoint(&mut self, writer: &Writer, id: Id, nesting: usize) -> bool {
        let reader = &self.readers[id];
        if !self.steps.take(1 + writer.all.len()) || writer.types & reader.is.types == 0 {
            return true;
        }
        if let Some(values) = self.values_of(writer) {
            return !values.iter().any(|it| self.reader_accepts(id, it));
        }
        let mut rejects_all = |branches: &[Id]| {
            !branches.is_empty() && branches.iter().all(|it| self.is_disjoint(writer, *it, nesting))
        };
        rejects_all(&reader.any_of)
            || rejects_all(&reader.one_of)
            || reader.all_of.iter().any(|it| self.is_disjoint(writer, *it, nesting))
            || writer.types & reader.is.types == OBJECT
                && nesting < 2
                && self.has_disjoint_property(writer, reader, nesting)
            || writer.exclusions(self.writers).any(|it| self.is_equal(it, id))
    }

    /// A property that either side requires, and whose values differ.
    fn has_disjoint_property(&mut self, writer: &Writer, reader: &'a Node, nesting: usize) -> bool {
        self.required_of(writer).into_iter().chain(&reader.is.required).any(|name| {
            let schemas = self.property_of(writer, name);
            let value = self.writer(&schemas);
            value.types == 0
                || reader
                    .schemas_of(name, &mut self.steps)
                    .any(|it| self.is_disjoint(&value, it, nesting + 1))
        })
    }
}
