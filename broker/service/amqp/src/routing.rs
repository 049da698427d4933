//! Finds the queues that a message goes to.
//!
//! A binding or an alternate exchange is a *route*, or `Hop`. It is open while one of its *authors*, the users who
//! declared it, is authorized for it. Otherwise it is *unsubscribed*, which routes as if it were deleted, or *blocked*,
//! if others depend on it.

use std::{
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
    topology::{Binding, Bindings, Destination, Exchange, Name, Queue, Topology},
};

/// AMQP's limit for a routing key. A longer key matches no pattern.
const MAX_KEY_BYTES: usize = 255;

pub(crate) struct Routed<'a> {
    /// Each queue appears once.
    pub(crate) queues: Vec<Arc<Queue>>,
    /// The bindings that the message has matched.
    pub(crate) bindings: Vec<&'a Arc<Binding>>,
    /// The worst state among the routes that it has matched.
    pub(crate) state: HopState,
}

/// Routes a message through bindings and alternate exchanges, visiting each exchange once.
///
/// `relaying` has the authors of the route that has brought it to the default exchange, if one has.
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

        // Without a fixed key, or with headers to match, any binding may apply.
        let is_exact = key.is_some() && exchange.routing_type() != "headers";
        let kind = if is_exact { exchange.routing_type() } else { "fanout" };
        let matches = topology
            .outbound
            .get(&name)
            .map(|by_key| matching(by_key, kind, key.as_slice(), &Message::default()))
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

    queues.iter().filter_map(|name| topology.queues.get(name)).cloned().collect()
}

/// The routing key, and those in the headers `CC` and `BCC`.
pub(crate) fn routing_keys(message: &Message) -> impl Iterator<Item = &str> {
    let listed =
        message.properties.headers.iter().flat_map(|headers| headers.texts("CC").chain(headers.texts("BCC")));
    [&*message.routing_key].into_iter().chain(listed)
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
    relaying: &'a [Author],
    at_blocked: AtBlockedRoute,
) -> Routed<'a> {
    let mut keys: Vec<_> = routing_keys(message).collect();
    keys.sort_unstable();
    keys.dedup();

    let has_authors = !topology.authors.is_empty();
    let mut walk = Walk {
        broker,
        topology,
        message,
        keys,
        metadata_offset: has_authors.then(|| broker.node().metadata().next_offset),
        ignores_blocks: at_blocked == AtBlockedRoute::Continue,
        relaying,
        unvisited: Vec::new(),
        routed: Routed { queues: Vec::new(), bindings: Vec::new(), state: HopState::Open },
    };

    // Most messages visit only the first exchange, for which `visited` and `unvisited` allocate nothing.
    let mut visited = BTreeSet::new();
    walk.visit(exchange);
    while let Some(name) = walk.unvisited.pop() {
        if name != *exchange && visited.insert(name.clone()) {
            walk.visit(&name);
        }
    }

    let mut routed = walk.routed;
    routed.queues.sort_unstable_by_key(Arc::as_ptr);
    routed.queues.dedup_by_key(|queue| Arc::as_ptr(queue));
    routed.bindings.sort_unstable_by_key(|binding| Arc::as_ptr(binding));
    routed.bindings.dedup_by_key(|binding| Arc::as_ptr(binding));
    routed
}

/// One message's way through the exchanges.
struct Walk<'a, 'm> {
    broker: &'m Broker,
    topology: &'a Topology,
    message: &'m Message,
    /// The message's distinct routing keys.
    keys: Vec<&'m str>,
    /// `None` if no route has an author, so that none can be suspended.
    metadata_offset: Option<i64>,
    ignores_blocks: bool,
    /// The authors of the route that leads to the default exchange.
    relaying: &'a [Author],
    unvisited: Vec<Name>,
    /// The result so far, which may have duplicates.
    routed: Routed<'a>,
}

impl Walk<'_, '_> {
    fn visit(&mut self, name: &Name) {
        if name.name.is_empty() {
            self.visit_default_exchange(name);
        } else if let Some(exchange) = self.topology.exchange(name) {
            self.visit_exchange(name, &exchange);
        }
    }

    /// The default exchange routes to the queues that the keys name.
    fn visit_default_exchange(&mut self, name: &Name) {
        for key in &self.keys {
            let Some(queue) = self.topology.queues.get(&name.sibling(key)) else { continue };
            if self.ignores_blocks || may_relay(self.broker, self.relaying, &queue.name) {
                self.routed.queues.push(Arc::clone(queue));
            } else {
                self.routed.state = HopState::Blocked;
            }
        }
    }

    fn visit_exchange(&mut self, name: &Name, exchange: &Exchange) {
        let topology = self.topology;
        let mut matches = match topology.outbound.get(name) {
            Some(by_key) => matching(by_key, exchange.routing_type(), &self.keys, self.message),
            None => Vec::new(),
        };

        // A blocked binding forwards nothing, but still keeps the message from the alternate exchange.
        let mut is_matched = false;
        matches.retain(|binding| {
            let state = self.check(|| Hop::Binding(Arc::clone(binding)));
            is_matched |= state != HopState::Unsubscribed;
            state == HopState::Open
        });
        if !is_matched && let Some(alternate) = exchange.alternate() {
            self.follow_alternate(name, alternate);
        }

        for binding in &matches {
            match &binding.destination {
                Destination::Queue(queue) => self.routed.queues.extend(topology.queues.get(queue).cloned()),
                Destination::Exchange(next) => self.unvisited.push(next.clone()),
            }
        }
        if self.routed.bindings.is_empty() {
            self.routed.bindings = matches;
        } else {
            self.routed.bindings.extend(matches);
        }
    }

    fn follow_alternate(&mut self, source: &Name, alternate: &str) {
        let hop = || Hop::Alternate(source.clone());
        if self.check(hop) != HopState::Open {
            return;
        }

        if alternate.is_empty() {
            let topology = self.topology;
            self.relaying =
                topology.authors.get(&hop()).map(|authors| authors.all.as_slice()).unwrap_or_default();
        }
        self.unvisited.push(source.sibling(alternate));
    }

    /// Notes the state of a hop that the message has matched, and returns the state to route by.
    fn check(&mut self, hop: impl FnOnce() -> Hop) -> HopState {
        let Some(metadata_offset) = self.metadata_offset else { return HopState::Open };

        let state = hop().state(self.broker, self.topology, metadata_offset);
        self.routed.state = self.routed.state.max(state);
        if self.ignores_blocks && state == HopState::Blocked { HopState::Open } else { state }
    }
}

/// The bindings of an exchange of type `kind` that a message with these keys matches.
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
            let distinct =
                patterns.filter(|bindings| keys.len() == 1 || seen.insert(std::ptr::from_ref(*bindings)));
            distinct.flatten().collect()
        }
        "headers" => all.filter(|binding| has_headers(message, &binding.arguments)).collect(),
        _ => all.collect(),
    }
}

/// The values of the patterns that match `key`, in which `*` stands for one word and `#` for any number.
///
/// The sorted patterns serve as a trie: a state is a prefix of whole words that some pattern has, and the number of the
/// key's words that it has matched. Each state is visited once, so `#` causes no exponential backtracking.
///
/// For the pattern `a.#.c` and the key `a.b.c`, the state `("", 0)` leads to `("a.", 1)`, and that to `("a.#.", n)` for
/// `n` from 1 to 3. From `("a.#.", 2)`, the word `c` uses up the key, and completes the pattern.
fn matching_patterns<'a, T: Clone>(patterns: &'a OrdMap<String, T>, key: &str) -> Vec<&'a T> {
    if key.len() > MAX_KEY_BYTES {
        return Vec::new();
    }
    let words = if key.is_empty() { Vec::new() } else { key.split('.').collect() };
    let mut found = Vec::new();
    if key.is_empty() {
        found.extend(patterns.get(""));
    }

    // A prefix is empty or ends with a dot.
    let mut states = vec![(String::new(), 0)];
    let mut visited = HashSet::new();
    while let Some((prefix, matched)) = states.pop() {
        // Each step is a pattern's next word, and the numbers of the key's words that may be matched after it.
        let one_word = words
            .get(matched)
            .map(|word| [(*word, matched + 1..matched + 2), ("*", matched + 1..matched + 2)]);
        // A key's word `#` must not be taken for the wildcard, which has more ends.
        let one_word = one_word.into_iter().flatten().filter(|(word, _)| *word != "#");
        let any_words = ("#", matched..words.len() + 1);

        for (word, ends) in one_word.chain([any_words]) {
            let mut next_prefix = [&prefix, word].concat();
            // This step can use up the key, so a pattern that ends with it matches.
            if ends.end > words.len() && !next_prefix.is_empty() {
                found.extend(patterns.get(&next_prefix));
            }

            next_prefix.push('.');
            // Go on only if some pattern continues after this word.
            let first_pattern =
                patterns.range::<_, str>((Bound::Included(&*next_prefix), Bound::Unbounded)).next();
            if first_pattern.is_some_and(|(pattern, _)| pattern.starts_with(&next_prefix)) {
                // A `#` that has reached one end has reached all later ones too.
                let unvisited = ends
                    .map(|end| (next_prefix.clone(), end))
                    .take_while(|state| visited.insert(state.clone()));
                states.extend(unvisited);
            }
        }
    }
    found
}

/// Whether a message matches the arguments of a binding of a headers exchange.
///
/// `x-match` says whether `any` or `all` arguments must equal the header of their name. An argument without a value only
/// needs that header to exist. Those that begin with `x-` count only in the modes that end in `-with-x`.
fn has_headers(message: &Message, arguments: &Table) -> bool {
    let mode = match_mode(arguments).unwrap_or_default();
    let is_compared =
        |name: &[u8]| !name.starts_with(b"x-") || (mode.ends_with("-with-x") && name != b"x-match");
    let mut results = arguments.iter().filter(|(name, _)| is_compared(name)).map(|(name, wanted)| {
        let value = message.properties.headers.as_ref().and_then(|headers| headers.get(name));
        value.is_some_and(|value| wanted == Value::Void || wanted.is_equivalent(&value))
    });
    if mode.starts_with("any") { results.any(|is_match| is_match) } else { results.all(|is_match| is_match) }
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
            let by_pattern: OrdMap<String, String> = patterns.iter().map(|pattern| (pattern.clone(), pattern.clone())).collect();
            let expected = BTreeSet::from_iter(patterns.iter().filter(|pattern| matches(&words(pattern), &words(&key))));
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
