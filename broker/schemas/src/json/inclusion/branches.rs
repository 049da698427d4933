//! Finds the branches of a long `oneOf` or `anyOf` that are worth comparing. Those of an event schema differ in a required
//! property, so most can be ruled out with one lookup each.

use std::collections::BTreeMap;

use super::{Inclusion, writer::Writer};
use crate::{
    json::{Id, Node, OBJECT, resolved},
    tree::Value,
};

/// A longer list of values is not used to tell branches apart.
const MAX_VALUES: usize = 8;

/// A property that the writer always has, and its values if they are few.
struct Discriminator<'a> {
    name: &'a str,
    values: Option<&'a BTreeMap<String, Value>>,
}

impl Discriminator<'_> {
    fn rules_out(&self, branch: &Node, nodes: &[Node]) -> bool {
        match branch.properties.get(self.name) {
            Some(id) => {
                let both = self.values.zip(nodes[resolved(nodes, *id)].is.values.as_ref());
                both.is_some_and(|(theirs, ours)| !theirs.keys().any(|it| ours.contains_key(it)))
            }
            None => {
                branch.pattern_properties.is_empty()
                    && branch.additional_properties.is_some_and(|it| nodes[it].is.types == 0)
            }
        }
    }
}

impl Inclusion<'_> {
    /// The reader's branches, without some that certainly reject every value of the writer.
    pub(super) fn candidates(&mut self, writer: &Writer, branches: &[Id]) -> Vec<Id> {
        if branches.len() < 2 || writer.types & OBJECT == 0 {
            return branches.to_vec();
        }
        let mut discriminators = Vec::new();
        for name in self.required_of(writer) {
            let schemas = self.property_of(writer, name);
            let value = self.writer(&schemas);
            let values = self.nodes(&value).find_map(|it| it.is.values.as_ref());
            discriminators.push(Discriminator { name, values: values.filter(|it| it.len() <= MAX_VALUES) });
        }
        let mut candidates = Vec::new();
        for id in branches {
            let branch = &self.readers[resolved(self.readers, *id)];
            let usable = if writer.types & branch.is.types == OBJECT { &discriminators[..] } else { &[] };
            match usable.iter().position(|it| !self.steps.take(1) || it.rules_out(branch, self.readers)) {
                // It will probably rule out the next branch too.
                Some(at) => discriminators.swap(0, at),
                None => candidates.push(*id),
            }
        }
        candidates
    }
}
