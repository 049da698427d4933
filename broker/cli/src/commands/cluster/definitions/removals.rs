//! Plans `cluster apply --delete`: deletes the entries, such as topics and queues, that the cluster (`live`) has and the file
//! (`wanted`) lacks. This concerns only the sections that the file lists as complete.
//!
//! An entry stays while anything else that stays depends on it, as a queue does on its dead-letter topic. A queue has an
//! entry, or *declaration*, for each protocol that has declared it, and stays if one of those does.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_cli_connection::settings::Settings;
use alluvium_config::{
    group::{DEAD_LETTER_EXCHANGE, DEAD_LETTERS},
    sqs as attributes,
};
use serde_json::{Value, json};

use super::{
    change::{Action, Change, Phase, Step},
    http_step::HttpStep,
    model::{BindingEnds, Entry, Key},
    plan::Plan,
    sections::Kind,
    settings::{AWAITED_GROUPS, Family, PROTECTION},
};

/// What must stay, and why.
type Needed = BTreeMap<Key, String>;

impl Plan<'_> {
    /// Plans the deletion of each entry that the file lacks, or warns that it stays.
    pub(super) fn remove_others(&mut self, client: &Settings) {
        let live = self.live;
        let needed = self.needed();
        // A queue with several declarations is deleted once.
        let mut deleted_queues = BTreeSet::new();

        for (key, entry) in &live.definitions.entries {
            if !self.is_unwanted(key) {
                continue;
            }

            let mut change = Change::new(entry, Action::Delete);
            change.resource = self.resource_of(entry);
            change.deletes_records = entry.kind != Kind::User;
            if !entry.kind.is_queue() || deleted_queues.insert(change.resource.clone()) {
                self.add_deletion(entry, &mut change);
            }

            let obstacle = self.obstacle(entry, client);
            if let Some(reason) = obstacle.or(needed.get(key).map(String::as_str)) {
                self.warnings.push(format!("{} is not in the file, but stays: {reason}", entry.title()));
            } else if !change.steps.is_empty() {
                self.changes.push(change);
            }
        }
    }

    /// Whether the cluster has the entry, and the file lacks it in a complete section.
    fn is_unwanted(&self, key: &Key) -> bool {
        self.wanted.complete.contains(&key.kind)
            && !self.wanted.entries.contains_key(key)
            && self.live.definitions.entries.contains_key(key)
    }

    /// Adds the steps that delete `entry` to `change`. An entry that only has settings gets a separate change instead, which
    /// resets them.
    fn add_deletion(&mut self, entry: &Entry, change: &mut Change) {
        match entry.kind {
            Kind::Cluster | Kind::Group | Kind::Quota => self.converge(&entry.with_defaults()),
            Kind::Topic => change.add_step(Phase::DeleteRest, Step::DeleteTopic),
            Kind::Queue | Kind::AmqpQueue | Kind::SqsQueue => {
                for topic in self.topics_deleted_with(&change.resource) {
                    change.details.push(format!("with topic {topic}"));
                }
                change.add_step(Phase::DeleteQueues, HttpStep::DeleteQueue { name: change.resource.clone() });
            }
            Kind::Exchange => change.add_step(Phase::DeleteRest, HttpStep::delete_exchange(entry)),
            Kind::Binding => change.add_step(Phase::Unbind, HttpStep::unbind(entry)),
            Kind::User => {
                if let Some(known) = self.live.users.iter().find(|known| *known.user == *change.resource) {
                    change.add_step(Phase::DeleteRest, Step::DeleteUser(known.clone()));
                }
            }
            // `converge_acls` deletes these.
            Kind::Acl => {}
        }
    }

    /// Why `entry` cannot be deleted even if nothing is known to depend on it.
    fn obstacle(&self, entry: &Entry, client: &Settings) -> Option<&'static str> {
        let is_unread = |kind| self.live.is_unread(kind);
        let own_user = client.credentials.as_ref().map(|credentials| &*credentials.user);

        match entry.kind {
            Kind::Topic if [Kind::Queue, Kind::Group, Kind::Cluster].into_iter().any(is_unread) => {
                Some("the queues or settings that may depend on it could not be read")
            }
            Kind::User if own_user == Some(entry.text("name")) => Some("it runs this command"),
            _ => None,
        }
    }

    /// The topics that the broker may delete with a queue.
    fn topics_deleted_with(&self, name: &str) -> Vec<String> {
        let queue = &self.live.queues[name];
        let mut topics = Vec::new();
        if queue.owns_topic {
            topics.push(name.to_owned());
        }

        let usual_dead_letters = format!("{name}.dead");
        if queue.dead_letter_topic == usual_dead_letters
            && !self.live.queues.contains_key(&usual_dead_letters)
        {
            topics.push(usual_dead_letters);
        }
        topics
    }

    /// Finds what must stay, by following dependencies until no more turn up.
    fn needed(&self) -> Needed {
        let mut needed = self.reserved_topics();
        for entry in self.wanted.entries.values() {
            self.add_dependencies(entry, &mut needed);
        }

        loop {
            let count_before = needed.len();
            for (key, entry) in &self.live.definitions.entries {
                // A group that the file lacks keeps its setting of a dead-letter topic, so that topic is needed too.
                if entry.kind == Kind::Group || !self.is_unwanted(key) || needed.contains_key(key) {
                    self.add_dependencies(entry, &mut needed);
                }
            }
            self.add_staying_queues(&mut needed);
            self.add_dead_letter_routes(&mut needed);

            if needed.len() == count_before {
                return needed;
            }
        }
    }

    /// The topics that the broker uses itself, and the protected ones.
    fn reserved_topics(&self) -> Needed {
        let live = self.live;
        let mut needed = Needed::new();

        let mqtt = live.setting(Family::Cluster, "", "mqtt.topic");
        for name in [mqtt, &format!("{mqtt}.retained")] {
            needed.insert(Key::topic(name), "MQTT uses it".to_owned());
        }
        let schemas = live.setting(Family::Cluster, "", "kafkastore.topic");
        needed.insert(Key::topic(schemas), "the schema registry uses it".to_owned());

        for name in live.topics.keys() {
            if live.setting(Family::Topic, name, PROTECTION) == "true" {
                needed.insert(Key::topic(name), format!("it has {PROTECTION}=true"));
            }
        }
        needed
    }

    /// Adds all declarations of each queue that stays, with its topic and the destinations of its dead letters.
    fn add_staying_queues(&self, needed: &mut Needed) {
        for (name, queue) in &self.live.queues {
            let Some(reason) = self.why_queue_stays(name, needed) else { continue };
            for key in &queue.keys {
                needed.entry(key.clone()).or_insert_with(|| reason.clone());
            }

            let dead_letters = self.dead_letter_key(&queue.dead_letter_topic);
            for key in [Key::topic(name), dead_letters, queue.dead_letter_exchange.clone()] {
                needed.entry(key).or_insert_with(|| format!("queue '{name}' uses it"));
            }
        }
    }

    /// Keeps the bindings of a staying queue's dead-letter exchange if the file has none for it, because an exchange drops
    /// what it cannot route.
    fn add_dead_letter_routes(&self, needed: &mut Needed) {
        let staying =
            self.live.queues.values().filter(|queue| queue.keys.iter().any(|key| needed.contains_key(key)));
        let mut unrouted: BTreeSet<&Key> = staying.map(|queue| &queue.dead_letter_exchange).collect();
        for binding in self.wanted.of(Kind::Binding) {
            unrouted.remove(&binding.binding_ends().source);
        }

        for binding in self.live.definitions.of(Kind::Binding) {
            if unrouted.contains(&binding.binding_ends().source) {
                let reason = "the file has no other route for a queue's dead letters";
                needed.insert(binding.key(), reason.to_owned());
            }
        }
    }

    fn why_queue_stays(&self, name: &str, needed: &Needed) -> Option<String> {
        let keys = &self.live.queues[name].keys;
        if keys.iter().any(|key| !self.is_unwanted(key)) {
            return Some("another declaration of the same queue stays".to_owned());
        }

        if let Some(topic_settings) = self.given.get(&(Family::Topic, name.to_owned()))
            && let Some(awaited) = topic_settings.get(AWAITED_GROUPS)
            && awaited.split(',').any(|group| group.trim() == name)
        {
            return Some(format!("its topic has it in {AWAITED_GROUPS}"));
        }

        if let Some(reason) = keys.iter().find_map(|key| needed.get(key)) {
            return Some(reason.clone());
        }
        for topic in self.topics_deleted_with(name) {
            if let Some(reason) = needed.get(&Key::topic(&topic)) {
                return Some(format!("it would take topic '{topic}' with it, and {reason}"));
            }
        }
        None
    }

    /// Adds what `entry`, which stays, depends on.
    fn add_dependencies(&self, entry: &Entry, needed: &mut Needed) {
        if entry.kind == Kind::Topic {
            needed.entry(entry.key()).or_insert_with(|| "the file does not delete that".to_owned());
        }
        for key in self.dependencies(entry) {
            needed.entry(key).or_insert_with(|| format!("{} uses it", entry.title()));
        }
    }

    fn dependencies(&self, entry: &Entry) -> Vec<Key> {
        let Entry { kind, fields } = entry;
        let name = entry.text("name");

        let mut keys = Vec::new();
        if let Some(topic) = fields["settings"][DEAD_LETTERS].as_str() {
            keys.push(self.dead_letter_key(topic));
        }
        if kind.is_queue() {
            keys.push(Key::topic(&self.resource_of(entry)));
        }

        match kind {
            Kind::Queue if entry.flag("dead_letters") == Some(true) => {
                keys.push(Key::topic(&format!("{name}.dead")))
            }
            Kind::SqsQueue => {
                if let Ok(parsed) = attributes::parse(name, &entry.configs("attributes"), &Default::default())
                    && let Some(redrive) = parsed.redrive
                {
                    keys.push(self.dead_letter_key(&redrive.queue));
                }
            }
            Kind::AmqpQueue => keys.push(amqp_dead_letter_key(fields)),
            Kind::Exchange => {
                let alternate = &fields["arguments"]["alternate-exchange"];
                keys.push(Key::amqp(Kind::Exchange, &fields["vhost"], alternate));
            }
            Kind::Binding => {
                let BindingEnds { source, destination } = entry.binding_ends();
                keys.extend([source, destination]);
            }
            _ => {}
        }
        keys
    }

    /// A dead-letter topic, or its queue if it has one.
    fn dead_letter_key(&self, topic: &str) -> Key {
        let queue_key = self.live.queues.get(topic).and_then(|queue| queue.keys.first());
        queue_key.cloned().unwrap_or_else(|| Key::topic(topic))
    }
}

/// The exchange to which an AMQP queue sends its dead letters. For the default exchange, the queue that it routes them to.
fn amqp_dead_letter_key(fields: &Value) -> Key {
    // A setting overrides the argument.
    let in_effect = |setting: &str, argument: &str| {
        fields["settings"].get(setting).unwrap_or(&fields["arguments"][argument])
    };

    let vhost = &fields["vhost"];
    match in_effect(DEAD_LETTER_EXCHANGE, "x-dead-letter-exchange").as_str() {
        Some("" | "amq.default") => {
            let routing_key = in_effect("amqp.dead.letter.routing.key", "x-dead-letter-routing-key");
            Key::amqp(Kind::AmqpQueue, vhost, routing_key)
        }
        exchange => Key::amqp(Kind::Exchange, vhost, &json!(exchange)),
    }
}
