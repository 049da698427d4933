//! Builds the graph of a schema, checks it for cycles, and simplifies it.

mod keywords;

use self::keywords::parse_node;
use super::{
    Assertions, JsonSchema, ListedValues, Node, NodeId, Types,
    documents::{Documents, parse_documents},
    pattern::Patterns,
    resolve_aliases,
};
use crate::{
    limits::{DEPTH, DERIVED_BYTES, Origin, Steps},
    source::{Dependencies, TreeParser},
    work::Turn,
};

/// The memory of a *listed value* (one in `enum` or `const`) as parsed JSON, for each byte of its text.
const TREE_BYTES_PER_BYTE: usize = 24;

impl JsonSchema {
    /// `origin` tells whether the limits for new schemas apply. `turn` is the lock that keeps large operations from
    /// running at once.
    pub(crate) fn parse(
        text: &str,
        dependencies: &Dependencies,
        origin: Origin,
        turn: Turn,
    ) -> Result<Self, String> {
        let mut trees = TreeParser::new(origin);
        let parsed = parse_documents(text, dependencies, &mut trees)?;
        let mut documents = Documents::scan(&parsed, origin)?;
        let mut patterns = Patterns::new(turn);

        let (mut nodes, listed_bytes) = parse_nodes(&mut documents, &mut patterns, origin)?;
        reject_cycles(&nodes, &documents)?;
        simplify(&mut nodes);

        let root = &parsed[0].json;
        let title = root["title"].as_str().map(str::to_owned);
        let identity = root.to_string();
        let most_alternatives = nodes.iter().map(Node::alternatives).max().unwrap_or(0);

        let node_bytes: usize = nodes.iter().map(|node| size_of::<Node>() + node.memory()).sum();
        // Only listed values keep parts of the trees alive.
        let tree_bytes = trees.memory.min(TREE_BYTES_PER_BYTE * listed_bytes);
        let memory = node_bytes + tree_bytes + patterns.memory() + identity.capacity();
        Ok(Self { nodes, memory, most_alternatives, identity, title })
    }
}

/// Returns a node for each subschema, and the size of the canonical text of all listed values.
fn parse_nodes(
    documents: &mut Documents<'_>,
    patterns: &mut Patterns,
    origin: Origin,
) -> Result<(Vec<Node>, usize), String> {
    let mut nodes = Vec::new();
    let mut listed_bytes = 0;

    // Resolving a reference can add subschemas.
    while nodes.len() < documents.subschemas.len() {
        let id = nodes.len();
        let node = parse_node(documents, patterns, id)
            .map_err(|reason| format!("{}: {reason}", documents.path(id)))?;

        // A `$ref` can lead into a listed value, whose text then counts again.
        if let Some(values) = &node.assertions.values {
            listed_bytes += values.keys().map(String::len).sum::<usize>();
        }
        if listed_bytes > origin.limit(DERIVED_BYTES) {
            return Err(format!(
                "the values of 'enum' and 'const' have more than {} MiB",
                DERIVED_BYTES >> 20
            ));
        }

        nodes.reserve(documents.subschemas.len() - id);
        nodes.push(node);
    }

    nodes.shrink_to_fit();
    Ok((nodes, listed_bytes))
}

/// Fails if validation could follow subschemas for ever, or for too long, without entering an item or a property.
fn reject_cycles(nodes: &[Node], documents: &Documents<'_>) -> Result<(), String> {
    let mut known_lengths = vec![None; nodes.len()];
    for id in 0..nodes.len() {
        if longest_chain(nodes, id, &mut known_lengths, 0).is_none() {
            return Err(format!(
                "{}: its references form a cycle, or a chain of more than {DEPTH}, that never enters a value",
                documents.path(id)
            ));
        }
    }
    Ok(())
}

/// The length of the longest chain of subschemas that apply to one value. `None` if it exceeds `DEPTH`.
fn longest_chain(
    nodes: &[Node],
    id: NodeId,
    known_lengths: &mut [Option<usize>],
    depth: usize,
) -> Option<usize> {
    if known_lengths[id].is_none() && depth <= DEPTH {
        let mut longest = 0_usize;
        for child in nodes[id].in_place() {
            longest = longest.max(1 + longest_chain(nodes, child, known_lengths, depth + 1)?);
        }
        known_lengths[id] = Some(longest);
    }

    known_lengths[id].filter(|length| *length <= DEPTH)
}

/// Marks the aliases (subschemas that only refer to another), and replaces each choice between constants by a list of
/// values.
fn simplify(nodes: &mut [Node]) {
    for node in nodes.iter_mut() {
        node.alias_of = alias_target(node);
    }

    let mut steps = Steps::for_schemas();
    for id in 0..nodes.len() {
        if let Some(values) = constants_of_branches(nodes, id, &mut steps) {
            let node = &mut nodes[id];
            node.assertions.values = Some(values);
            node.any_of = Vec::new();
            node.one_of = Vec::new();
        }
    }
}

/// The subschema that `node` refers to, if it does nothing else.
fn alias_target(node: &Node) -> Option<NodeId> {
    let first = *node.all_of.first()?;
    let only_refers = node.assertions == Assertions::default() && node.edges().len() == 1;
    only_refers.then_some(first)
}

/// The values of an `anyOf` or `oneOf` whose branches are different constants. That is how an enum gets titles.
fn constants_of_branches(nodes: &[Node], id: NodeId, steps: &mut Steps) -> Option<ListedValues> {
    let node = &nodes[id];
    let has_one_choice = node.any_of.is_empty() != node.one_of.is_empty();
    if !has_one_choice || node.assertions.values.is_some() {
        return None;
    }

    let mut constants = ListedValues::new();
    for branch_id in node.any_of.iter().chain(&node.one_of) {
        let branch = &nodes[resolve_aliases(nodes, *branch_id)];
        let only_value = branch.assertions.values.as_ref().filter(|values| values.len() == 1)?;
        let (text, value) = only_value.first_key_value()?;

        let is_constant = steps.take(10 + text.len() * 4)
            && branch.assertions.types.intersects(Types::of(value))
            && has_only_types_and_values(branch);
        if !is_constant || constants.insert(text.clone(), value.clone()).is_some() {
            return None;
        }
    }
    Some(constants)
}

fn has_only_types_and_values(node: &Node) -> bool {
    let other_assertions = Assertions { types: Types::ANY, values: None, ..node.assertions.clone() };
    other_assertions == Assertions::default() && node.edges().is_empty()
}
