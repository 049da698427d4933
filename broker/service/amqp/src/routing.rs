//! Finds the queues that a message goes to.

use std::{
    borrow::Cow,
    collections::{BTreeSet, HashSet},
    ops::Bound,
    sync::Arc,
};

use alluvium_formats::amqp::{
    message::Message,
    table::{Table, Value},
};
use alluvium_service_core::{
    access::author::Author,
    broker::{Broker, BrokerInternals},
};
use imbl::OrdMap;

use super::{
    arguments::match_mode,
    authors::{Hop, HopState, may_relay},
    topology::{Binding, Bindings, Destination, Name, Queue, Topology},
};

pub(crate) struct Routed<'a> {
    /// Each appears once.
    pub(crate) queues: Vec<Arc<Queue>>,
    /// The bindings that the message has matched.
    pub(crate) bindings: Vec<&'a Arc<Binding>>,
    /// The worst among the routes that it has matched.
    pub(crate) state: HopState,
}

/// The message follows bindings between exchanges and alternate exchanges, and visits each
/// exchange once. `relaying` has the authors of the route that has brought it to the default exchange, if one has.
pub(crate) fn route<'a>(
    broker: &Broker,
    topology: &'a Topology,
    exchange: &Name,
    message: &Message,
    relaying: &'a [Author],
) -> Routed<'a> {
    follow(broker, topology, exchange, message, relaying, AtBlockedRoute::Stop)
}

/// The queues that a published message would also reach if no route were blocked.
pub(crate) fn behind_blocked_routes(
    broker: &Broker,
    topology: &Topology,
    exchange: &Name,
    message: &Message,
    reached: &[Arc<Queue>],
) -> Vec<Arc<Queue>> {
    let mut queues = follow(broker, topology, exchange, message, &[], AtBlockedRoute::Continue).queues;
    let reached: HashSet<_> = reached.iter().map(Arc::as_ptr).collect();
    queues.retain(|queue| !reached.contains(&Arc::as_ptr(queue)));
    queues
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum AtBlockedRoute {
    Stop,
    Continue,
}

fn follow<'a>(
    broker: &Broker,
    topology: &'a Topology,
    exchange: &Name,
    message: &Message,
    mut relaying: &'a [Author],
    at_blocked: AtBlockedRoute,
) -> Routed<'a> {
    let ignores_blocks = at_blocked == AtBlockedRoute::Continue;
    let mut keys: Vec<_> = routing_keys(message).collect();
    keys.sort_unstable();
    keys.dedup();
    let offset = (!topology.authors.is_empty()).then(|| broker.node().metadata().next_offset);
    let mut state = HopState::Open;
    let mut is_denied = false;
    let mut check = |hop: &dyn Fn() -> Hop| {
        let own = offset.map_or(HopState::Open, |it| hop().state(broker, topology, it));
        state = state.max(own);
        if ignores_blocks && own == HopState::Blocked { HopState::Open } else { own }
    };
    let (mut queues, mut bindings) = (Vec::new(), Vec::new());
    // Most messages visit only the first exchange, for which these collections allocate nothing.
    let (mut next, mut visited, mut unvisited) = (Some(Cow::Borrowed(exchange)), BTreeSet::new(), Vec::new());
    while let Some(name) = next {
        if name.name.is_empty() {
            for queue in keys.iter().filter_map(|key| topology.queues.get(&name.sibling(key))) {
                if ignores_blocks || may_relay(broker, relaying, &queue.name) {
                    queues.push(Arc::clone(queue));
                } else {
                    is_denied = true;
                }
            }
        } else if let Some(definition) = topology.exchange(&name) {
            let (by_key, kind) = (topology.outbound.get(&*name), definition.routing_type());
            let mut matches = by_key.map(|it| matching(it, kind, &keys, message)).unwrap_or_default();
            let mut is_matched = false;
            matches.retain(|it| {
                let own = check(&|| Hop::Binding(Arc::clone(it)));
                is_matched |= own != HopState::Unsubscribed;
                own == HopState::Open
            });
            if !is_matched {
                let alternate = match definition.alternate() {
                    Some(alternate) if check(&|| Hop::Alternate(Name::clone(&name))) == HopState::Open => {
                        Some(alternate)
                    }
                    _ => None,
                };
                if alternate == Some("") {
                    let authors = topology.authors.get(&Hop::Alternate(Name::clone(&name)));
                    relaying = authors.map(|it| it.all.as_slice()).unwrap_or_default();
                }
                unvisited.extend(alternate.map(|it| name.sibling(it)));
            }
            for binding in &matches {
                match &binding.destination {
                    Destination::Queue(queue) => queues.extend(topology.queues.get(queue).cloned()),
                    Destination::Exchange(next) => unvisited.push(next.clone()),
                }
            }
            if bindings.is_empty() { bindings = matches } else { bindings.extend(matches) }
        }
        let is_new = |name: &Name| name != exchange && visited.insert(name.clone());
        next = std::iter::from_fn(|| unvisited.pop()).find(is_new).map(Cow::Owned);
    }
    queues.sort_unstable_by_key(Arc::as_ptr);
    queues.dedup_by_key(|it| Arc::as_ptr(it));
    bindings.sort_unstable_by_key(|it| Arc::as_ptr(it));
    bindings.dedup_by_key(|it| Arc::as_ptr(it));
    Routed { queues, bindings, state: if is_denied { HopState::Blocked } else { state } }
}

/// The queues that a dead letter of this queue may reach, whatever its headers.
pub(super) fn dead_letter_queues(topology: &Topology, queue: &Queue) -> Vec<Arc<Queue>> {
    let key = queue.options.dead_letter_key.as_deref();
    let mut unvisited: Vec<_> =
        queue.options.dead_letter_exchange.iter().map(|exchange| queue.name.sibling(exchange)).collect();
    let mut visited = BTreeSet::new();
    let mut queues = BTreeSet::new();
    while let Some(name) = unvisited.pop() {
        let Some(exchange) = topology.exchange(&name) else { continue };
        let is_first_visit = visited.insert(name.clone());
        if !is_first_visit {
            continue;
        }

        if name.name.is_empty() {
            queues.extend(key.map(|key| name.sibling(key)));
        }
        let is_exact = key.is_some() && exchange.routing_type() != "headers";
        let kind = if is_exact { exchange.routing_type() } else { "fanout" };
        let matches = topology
            .outbound
            .get(&name)
            .map(|it| matching(it, kind, key.as_slice(), &Message::default()))
            .unwrap_or_default();
        if matches.is_empty() || !is_exact {
            unvisited.extend(exchange.alternate().map(|alternate| name.sibling(alternate)));
        }
        for binding in matches {
            match &binding.destination {
                Destination::Queue(queue) => _ = queues.insert(queue.clone()),
                Destination::Exchange(next) => unvisited.push(next.clone()),
            }
        }
    }
    queues.iter().filter_map(|it| topology.queues.get(it)).cloned().collect()
}

/// The routing key, and those in the headers `CC` and `BCC`.
pub(crate) fn routing_keys(message: &Message) -> impl Iterator<Item = &str> {
    let listed = message.properties.headers.iter().flat_map(|it| it.texts("CC").chain(it.texts("BCC")));
    [&*message.routing_key].into_iter().chain(listed)
}

fn matching<'a>(
    by_key: &'a OrdMap<String, Bindings>,
    kind: &str,
    keys: &[&str],
    message: &Message,
) -> Vec<&'a Arc<Binding>> {
    let all = by_key.values().flatten();
    match kind {
        "direct" => keys.iter().filter_map(|key| by_key.get(*key)).flatten().collect(),
        "topic" => {
            // Thousands of keys in `CC` can all match a pattern that has thousands of bindings.
            let mut seen = BTreeSet::new();
            let patterns = keys.iter().flat_map(|key| matching_patterns(by_key, key));
            patterns.filter(|it| keys.len() == 1 || seen.insert(std::ptr::from_ref(*it))).flatten().collect()
        }
        "headers" => all.filter(|it| has_headers(message, &it.arguments)).collect(),
        _ => all.collect(),
    }
}

/// The values of the patterns that match `key`, in which `*` stands for one word and `#` for any number.
///
/// The sorted patterns serve as a trie: a state is a prefix of whole words that some pattern has, and the number of the
/// key's words that it has matched. Each state is visited once, so `#` causes no exponential backtracking.
fn matching_patterns<'a, T: Clone>(patterns: &'a OrdMap<String, T>, key: &str) -> Vec<&'a T> {
    if key.len() > 255 {
        return Vec::new();
    }
    let words = if key.is_empty() { Vec::new() } else { key.split('.').collect() };
    let mut found = Vec::new();
    if key.is_empty() {
        found.extend(patterns.get(""));
    }
    // A prefix is empty or ends with a dot.
    let (mut states, mut visited) = (vec![(String::new(), 0)], HashSet::new());
    while let Some((prefix, at)) = states.pop() {
        let next = words.get(at).map(|word| [(*word, at + 1..at + 2), ("*", at + 1..at + 2)]);
        // A key's word `#` must not be taken for the wildcard, which has more ends.
        for (word, ends) in
            next.into_iter().flatten().filter(|(word, _)| *word != "#").chain([("#", at..words.len() + 1)])
        {
            let mut longer = [&prefix, word].concat();
            if ends.end > words.len() && !longer.is_empty() {
                found.extend(patterns.get(&longer));
            }
            longer.push('.');
            let following = patterns.range::<_, str>((Bound::Included(&*longer), Bound::Unbounded)).next();
            if following.is_some_and(|(pattern, _)| pattern.starts_with(&longer)) {
                // A `#` that has reached one end has reached all later ones too.
                let new =
                    ends.map(|end| (longer.clone(), end)).take_while(|state| visited.insert(state.clone()));
                states.extend(new);
            }
        }
    }
    found
}

fn has_headers(message: &Message, arguments: &Table) -> bool {
    let mode = match_mode(arguments).unwrap_or_default();
    let is_compared =
        |name: &[u8]| !name.starts_with(b"x-") || mode.ends_with("-with-x") && name != b"x-match";
    let mut results = arguments.iter().filter(|(name, _)| is_compared(name)).map(|(name, wanted)| {
        let value = message.properties.headers.as_ref().and_then(|it| it.get(name));
        value.is_some_and(|value| wanted == Value::Void || wanted.is_equivalent(&value))
    });
    if mode.starts_with("any") { results.any(|it| it) } else { results.all(|it| it) }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn matches(pattern: &[&str], key: &[&str]) -> bool {
        match (pattern, key) {
            (["#", rest @ ..], _) => (0..=key.len()).any(|skipped| matches(rest, &key[skipped..])),
            ([first, pattern @ ..], [word, key @ ..]) => {
                (*first == "*" || first == word) && matches(pattern, key)
            }
            _ => pattern.is_empty() && key.is_empty(),
        }
    }

    fn words(text: &str) -> Vec<&str> {
        if text.is_empty() { Vec::new() } else { text.split('.').collect() }
    }

    proptest! {
        #[test]
        fn the_trie_finds_what_backtracking_finds(
            patterns in vec("(a|ab|\\*|#|)(\\.(a|ab|\\*|#|)){0,3}", 0..12),
            key in "(a|ab|#|)(\\.(a|ab|\\*|)){0,4}",
        ) {
            let by_pattern: OrdMap<String, String> = patterns.iter().map(|it| (it.clone(), it.clone())).collect();
            let expected = BTreeSet::from_iter(patterns.iter().filter(|it| matches(&words(it), &words(&key))));
            prop_assert_eq!(BTreeSet::from_iter(matching_patterns(&by_pattern, &key)), expected);
        }
    }

    #[test]
    fn a_binding_is_listed_once_however_many_keys_match_it() {
        let binding = Binding {
            source: Name::default(),
            destination: Destination::Queue(Name::default()),
            routing_key: "#".to_owned(),
            arguments: Table::default(),
        };
        let by_key = OrdMap::unit("#".to_owned(), Bindings::unit(Arc::new(binding)));
        assert_eq!(matching(&by_key, "topic", &["a", "b", "c"], &Message::default()).len(), 1);
    }

    #[test]
    fn a_key_may_contain_a_hash() {
        assert_eq!(matching_patterns(&OrdMap::unit("#.a.b".to_owned(), 1), "#.a.a.b"), [&1]);
    }

    #[test]
    fn many_hashes_do_not_take_exponential_time() {
        let patterns = OrdMap::unit(format!("{}b", "#.a.".repeat(60)), ());
        assert_eq!(
            [".b", ".c"].map(|end| matching_patterns(&patterns, &(["a"; 120].join(".") + end)).is_empty()),
            [false, true]
        );
    }
}
