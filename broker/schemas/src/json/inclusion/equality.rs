//! Decides whether a subschema of the writer and one of the reader are the same, which makes them compatible.

use std::collections::HashSet;

use super::Inclusion;
use crate::json::{NodeId, resolve_aliases};

/// A search through the pairs of subschemas that must be equal. Each pair has the writer's subschema first.
struct Search {
    pending: Vec<(NodeId, NodeId)>,
    seen: HashSet<(NodeId, NodeId)>,
}

impl Inclusion<'_> {
    /// Whether the two subschemas, and all those within them, have the same keywords.
    pub(super) fn is_equal(&mut self, writer: NodeId, reader: NodeId) -> bool {
        let start = (writer, reader);
        let mut search = Search { pending: vec![start], seen: HashSet::from([start]) };

        while let Some(pair) = search.pending.pop() {
            if !self.steps.take(1) || !self.has_same_keywords(pair, &mut search) {
                self.equal.extend([(pair, false), (start, false)]);
                return false;
            }
        }

        self.equal.extend(search.seen.into_iter().map(|pair| (pair, true)));
        true
    }

    /// Compares the keywords of one pair. If they are the same, adds the pairs of their subschemas to the search.
    fn has_same_keywords(&mut self, pair: (NodeId, NodeId), search: &mut Search) -> bool {
        if let Some(is_equal) = self.equal.get(&pair) {
            return *is_equal;
        }

        let (writer_id, reader_id) = pair;
        let writer = &self.writer_nodes[resolve_aliases(self.writer_nodes, writer_id)];
        let reader = &self.reader_nodes[resolve_aliases(self.reader_nodes, reader_id)];
        if writer.one_of.len() != reader.one_of.len() || writer.any_of.len() != reader.any_of.len() {
            return false;
        }

        // An edge leads to a direct subschema, and is labelled with its keyword and property name.
        let writer_edges = writer.edges();
        let reader_edges = reader.edges();
        let listed_values = reader.assertions.values.as_ref().map_or(0, |values| values.len());
        let size = writer_edges.len() + reader_edges.len() + reader.assertions.required.len() + listed_values;
        // Charge the budget of work: four compared items count as one step.
        self.steps.take(size / 4);

        let writer_labels = writer_edges.iter().map(|edge| (edge.keyword, edge.key));
        let reader_labels = reader_edges.iter().map(|edge| (edge.keyword, edge.key));
        if writer.assertions != reader.assertions || !writer_labels.eq(reader_labels) {
            return false;
        }

        for (writer_edge, reader_edge) in writer_edges.iter().zip(&reader_edges) {
            let nested = (writer_edge.target, reader_edge.target);
            if search.seen.insert(nested) {
                search.pending.push(nested);
            }
        }
        true
    }
}
