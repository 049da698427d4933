//! Plans `--delete`. Something that the file lacks still stays while anything else that stays depends on it.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_service::operations::{
    queues::{DEAD_LETTER_EXCHANGE, DEAD_LETTERS},
    sqs::attributes,
};
use hyper::Method;
use serde_json::{Value, json};

use super::{
    execute::{Phase, Step},
    live_queues::amqp_key,
    model::{Entry, Key, Kind},
    plan::{Change, Plan, ends_of},
    settings::{AWAITED_GROUPS, Family, PROTECTION},
};
use crate::connection::{http::encoded, settings::Settings};

/// What must stay, and why.
type Needed = BTreeMap<Key, String>;

fn topic_key(name: &str) -> Key {
    (Kind::Topic, vec![Some(name.to_owned())])
}

impl Plan<'_> {
    fn is_unwanted(&self, key: &Key) -> bool {
        self.wanted.complete.contains(&key.0)
            && !self.wanted.entries.contains_key(key)
            && self.live.definitions.entries.contains_key(key)
    }

    pub(super) fn remove_others(&mut self, client: &Settings) {
        let live = self.live;
        let needed = self.needed();
        let mut deleted_queues = BTreeSet::new();
        for (key, entry) in &live.definitions.entries {
            if !self.is_unwanted(key) {
                continue;
            }
            let mut change = Change {
                deletes_records: entry.kind != Kind::User,
                resource: self.resource_of(entry),
                ..Change::new(entry, "delete")
            };
            let mut reason = needed.get(key).map(String::as_str);
            match entry.kind {
                Kind::Cluster | Kind::Group | Kind::Quota => self
                    .converge(&Entry::new(entry.kind, &entry.select(&["name", "user", "client_id", "ip"]))),
                Kind::Topic
                    if live.is_unread(Kind::Queue)
                        || live.is_unread(Kind::Group)
                        || live.is_unread(Kind::Cluster) =>
                {
                    reason = Some("the queues or settings that may depend on it could not be read");
                }
                Kind::Topic => change.steps.push((Phase::DeleteRest, Step::DeleteTopic)),
                Kind::Queue | Kind::AmqpQueue | Kind::SqsQueue
                    if deleted_queues.insert(change.resource.clone()) =>
                {
                    change
                        .details
                        .extend(self.ends_with(&change.resource).iter().map(|it| format!("with topic {it}")));
                    let path = format!("queues/{}", encoded(&change.resource));
                    change.http(Phase::DeleteQueues, Method::DELETE, &path, Value::Null);
                }
                Kind::Exchange => change.http(
                    Phase::DeleteRest,
                    Method::DELETE,
                    "amqp/exchanges",
                    entry.select(&["vhost", "name"]),
                ),
                Kind::Binding => {
                    change.http(Phase::Unbind, Method::DELETE, "amqp/bindings", entry.fields.clone())
                }
                Kind::User if client.credentials.as_ref().is_some_and(|it| it.user == change.resource) => {
                    reason = Some("it runs this command")
                }
                Kind::User => {
                    let user = live.users.iter().find(|it| *it.user == *change.resource);
                    change.steps.extend(user.map(|it| (Phase::DeleteRest, Step::DeleteUser(it.clone()))));
                }
                Kind::Queue | Kind::AmqpQueue | Kind::SqsQueue | Kind::Acl => {}
            }
            match reason {
                Some(reason) => {
                    self.warnings.push(format!("{} is not in the file, but stays: {reason}", entry.title()))
                }
                None if change.steps.is_empty() => {}
                None => self.changes.push(change),
            }
        }
    }

    /// The topics that the broker may delete with a queue.
    fn ends_with(&self, name: &str) -> Vec<String> {
        let queue = &self.live.queues[name];
        let dead = Some(format!("{name}.dead"))
            .filter(|it| *it == queue.dead_letter_topic && !self.live.queues.contains_key(it));
        queue.owns_topic.then(|| name.to_owned()).into_iter().chain(dead).collect()
    }

    fn needed(&self) -> Needed {
        let live = self.live;
        let mut needed = Needed::new();
        let mqtt = live.setting(Family::Cluster, "", "mqtt.topic");
        for name in [mqtt, &format!("{mqtt}.retained")] {
            needed.insert(topic_key(name), "MQTT uses it".to_owned());
        }
        needed.insert(
            topic_key(live.setting(Family::Cluster, "", "kafkastore.topic")),
            "the schema registry uses it".to_owned(),
        );
        for name in live.topics.keys().filter(|it| live.setting(Family::Topic, it, PROTECTION) == "true") {
            needed.insert(topic_key(name), format!("it has {PROTECTION}=true"));
        }
        for entry in self.wanted.entries.values() {
            self.add_dependencies(entry, &mut needed);
        }
        loop {
            let known = needed.len();
            for (key, entry) in &live.definitions.entries {
                // A group never loses its dead-letter topic by omission.
                if entry.kind == Kind::Group || !self.is_unwanted(key) || needed.contains_key(key) {
                    self.add_dependencies(entry, &mut needed);
                }
            }
            for (name, queue) in &live.queues {
                let Some(reason) = self.why_queue_stays(name, &needed) else { continue };
                for key in &queue.keys {
                    needed.entry(key.clone()).or_insert_with(|| reason.clone());
                }
                for key in [
                    topic_key(name),
                    self.dead_letter_key(&queue.dead_letter_topic),
                    queue.dead_letter_exchange.clone(),
                ] {
                    needed.entry(key).or_insert_with(|| format!("queue '{name}' uses it"));
                }
            }
            // Dead letters that find no route are dropped.
            let staying =
                live.queues.values().filter(|it| it.keys.iter().any(|key| needed.contains_key(key)));
            let mut unrouted: BTreeSet<_> = staying.map(|queue| &queue.dead_letter_exchange).collect();
            for binding in self.wanted.of(Kind::Binding) {
                unrouted.remove(&ends_of(binding)[0]);
            }
            for binding in live.definitions.of(Kind::Binding).filter(|it| unrouted.contains(&ends_of(it)[0]))
            {
                needed.insert(
                    binding.key(),
                    "the file has no other route for a queue's dead letters".to_owned(),
                );
            }
            if needed.len() == known {
                return needed;
            }
        }
    }

    /// A dead-letter topic, or its queue if it has one.
    fn dead_letter_key(&self, topic: &str) -> Key {
        self.live
            .queues
            .get(topic)
            .and_then(|it| it.keys.first().cloned())
            .unwrap_or_else(|| topic_key(topic))
    }

    fn why_queue_stays(&self, name: &str, needed: &Needed) -> Option<String> {
        let keys = &self.live.queues[name].keys;
        let awaited = self.given.get(&(Family::Topic, name.to_owned())).and_then(|it| it.get(AWAITED_GROUPS));
        if keys.iter().any(|it| !self.is_unwanted(it)) {
            Some("another declaration of the same queue stays".to_owned())
        } else if awaited.is_some_and(|it| it.split(',').any(|it| it.trim() == name)) {
            Some(format!("its topic has it in {AWAITED_GROUPS}"))
        } else {
            let of_topic = |topic: &String| {
                Some(format!("it would take topic '{topic}' with it, and {}", needed.get(&topic_key(topic))?))
            };
            keys.iter()
                .find_map(|it| needed.get(it).cloned())
                .or_else(|| self.ends_with(name).iter().find_map(of_topic))
        }
    }

    fn add_dependencies(&self, entry: &Entry, needed: &mut Needed) {
        let Entry { kind, fields } = entry;
        let sibling = |kind, name: &Value| amqp_key(kind, &fields["vhost"], name);
        let policy = |setting: &str, argument: &str| {
            fields["settings"].get(setting).unwrap_or(&fields["arguments"][argument])
        };
        let dead_letters = fields["settings"][DEAD_LETTERS].as_str();
        let mut keys: Vec<_> = dead_letters.map(|name| self.dead_letter_key(name)).into_iter().collect();
        keys.extend(kind.is_queue().then(|| topic_key(&self.resource_of(entry))));
        match kind {
            Kind::Topic => {
                _ = needed.entry(entry.key()).or_insert_with(|| "the file does not delete that".to_owned())
            }
            Kind::Queue if fields["dead_letters"] == true => {
                keys.push(topic_key(&format!("{}.dead", entry.text("name"))))
            }
            Kind::SqsQueue => {
                let parsed =
                    attributes::parse(entry.text("name"), &entry.configs("attributes"), &Default::default());
                keys.extend(parsed.ok().and_then(|it| it.redrive).map(|it| self.dead_letter_key(&it.queue)));
            }
            Kind::AmqpQueue => {
                keys.push(match policy(DEAD_LETTER_EXCHANGE, "x-dead-letter-exchange").as_str() {
                    Some("" | "amq.default") => sibling(
                        Kind::AmqpQueue,
                        policy("amqp.dead.letter.routing.key", "x-dead-letter-routing-key"),
                    ),
                    name => sibling(Kind::Exchange, &json!(name)),
                })
            }
            Kind::Exchange => keys.push(sibling(Kind::Exchange, &fields["arguments"]["alternate-exchange"])),
            Kind::Binding => keys.extend(ends_of(entry)),
            _ => {}
        }
        for key in keys {
            needed.entry(key).or_insert_with(|| format!("{} uses it", entry.title()));
        }
    }
}
