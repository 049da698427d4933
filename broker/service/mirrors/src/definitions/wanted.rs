//! Translates the definitions of the source's queues (settings, schedules, and AMQP and SQS declarations) into the
//! values that this cluster should store, with its own topic IDs and users. An `Item` names one definition.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_service_amqp::{
    portable::{self, PortableBinding},
    topology::{Destination, Name},
};
use alluvium_service_core::{
    access::{author::portable::LocalUsers, trail::listed},
    broker::{Broker, BrokerInternals},
    configs::{
        dead_letter_route::{author_in, set_author},
        group_settings::{
            self, DEAD_LETTER_EXCHANGE, DEAD_LETTERS, DELIVERY_LIMIT, LACKS_DEAD_LETTERS, QueueKind,
            TIME_TO_LIVE,
        },
        queue_policy::QueuePolicy,
        queue_topic::OWN_TOPIC,
    },
    rpc::kafka::client_id_for,
};
use alluvium_service_queues::jobs::schedules::{Stored, Ticks, is_schedule};
use alluvium_service_sqs::definition::{ENTRY as SQS_ENTRY, with_author};
use bytes::Bytes;
use replication::metadata::{
    Configs, MetadataImage, TopicInfo,
    features::{OVERRIDES_DECLARATION, PAUSED},
};

use super::{
    Definitions, DefinitionsRequest, GroupDefinition, JobSchedule, SqsQueue, TopicDefinitions,
    item::{Item, group_value},
};
use crate::view::Mirror;

#[derive(Default)]
pub(super) struct Wanted {
    pub(super) values: BTreeMap<Item, Bytes>,
    /// The topics and groups about which the source has said everything.
    topics: BTreeSet<String>,
    groups: BTreeSet<String>,
    /// Whether the source has listed its exchanges.
    has_exchanges: bool,
    denied_exchanges: BTreeSet<Name>,
    /// Those that this cluster cannot store.
    invalid: BTreeSet<Item>,
    /// The topics that are copied back after a failover, so that they are older than the mirror.
    pub(super) originals: BTreeSet<String>,
    pub(super) problems: Vec<String>,
}

impl Wanted {
    pub(super) fn new(
        broker: &Broker,
        mirror: &Mirror,
        request: &DefinitionsRequest,
        source: &Definitions,
    ) -> Self {
        let image = broker.node().metadata();
        let mut translator = Translator {
            broker,
            image: &image,
            mirror,
            source,
            users: LocalUsers::new(broker),
            wanted: Self { problems: source.problems.clone(), ..Self::default() },
        };

        if !source.has_only_groups {
            translator.add_topics(request);
            translator.add_exchanges();
        }
        for group in &request.groups {
            translator.add_group(group);
        }

        let Translator { users, mut wanted, .. } = translator;
        if !users.missing.is_empty() {
            let names: Vec<_> = users.missing.into_iter().collect();
            wanted.problems.push(format!(
                "routes or schedules would be suspended, because their users do not exist here: create {}",
                listed(&names)
            ));
        }
        wanted
    }

    /// Whether the source has said if it has this item. Any other stays as it is.
    pub(super) fn covers(&self, item: &Item) -> bool {
        let shows = |exchange: &Name| self.has_exchanges && !self.denied_exchanges.contains(exchange);
        let is_shown = match item {
            Item::Exchange(name) => shows(name),
            Item::AmqpQueue { topic, .. } | Item::CatalogEntry { topic, .. } => self.topics.contains(topic),
            Item::Group(group) => self.groups.contains(group),
            Item::Binding { topic, binding } => {
                let shows_destination = match &binding.destination {
                    Destination::Queue(_) => topic.as_ref().is_some_and(|topic| self.topics.contains(topic)),
                    Destination::Exchange(name) => shows(name),
                };
                shows_destination && shows(&binding.source)
            }
        };
        is_shown && !self.invalid.contains(item)
    }

    fn add(&mut self, item: Item, value: Result<Bytes, String>) {
        match value {
            Ok(value) => _ = self.values.insert(item, value),
            Err(reason) => {
                self.problems.push(format!("{item} is not copied: {reason}"));
                self.invalid.insert(item);
            }
        }
    }
}

struct Translator<'a> {
    broker: &'a Broker,
    image: &'a MetadataImage,
    mirror: &'a Mirror,
    source: &'a Definitions,
    users: LocalUsers<'a>,
    wanted: Wanted,
}

impl Translator<'_> {
    fn add_topics(&mut self, request: &DefinitionsRequest) {
        let mirror = self.mirror;
        let source = self.source;
        for topic in mirror.copied().filter(|topic| request.topics.contains(&**topic.name())) {
            let name = topic.name().to_string();
            if source.denied_topics.contains(&name) {
                self.wanted.problems.push(format!(
                    "the definitions of topic '{name}' are not copied: the source's user needs READ and DESCRIBE_CONFIGS on it"
                ));
                continue;
            }

            match source.topics.get(&name) {
                // The source has recreated the topic, which the partition leaders here report.
                Some(definitions) if definitions.id != topic.source_id => continue,
                Some(definitions) => self.add_topic(&topic.info, definitions),
                None => {}
            }
            if topic.since_ms().is_some_and(|since_ms| since_ms < mirror.created_ms()) {
                self.wanted.originals.insert(name.clone());
            }
            self.wanted.topics.insert(name);
        }
    }

    fn add_topic(&mut self, topic: &TopicInfo, definitions: &TopicDefinitions) {
        let name = topic.name.to_string();
        if let Some(queue) = &definitions.amqp {
            let item = Item::AmqpQueue { topic: name.clone(), name: queue.name.clone() };
            self.wanted.add(item, queue.value(topic, &mut self.users));
            for binding in &queue.bindings {
                self.add_binding(Some(name.clone()), binding);
            }
        }

        if let Some(queue) = &definitions.sqs {
            self.add_sqs_queue(&name, queue);
        }

        for (schedule_name, schedule) in definitions.schedules.iter().filter(|(name, _)| is_schedule(name)) {
            let value = self.schedule_value(schedule);
            self.wanted.add(Item::CatalogEntry { topic: name.clone(), name: schedule_name.clone() }, value);
        }
    }

    fn add_sqs_queue(&mut self, topic: &str, queue: &SqsQueue) {
        if let Some(redrive) = &queue.definition.attributes.redrive
            && self.mirror.source_of(&redrive.queue).is_err()
        {
            self.wanted.problems.push(format!(
                "the dead-letter queue '{}' of SQS queue '{topic}' is not mirrored: add it to the mirror's topics",
                redrive.queue
            ));
        }

        let author = queue.author.as_ref().map(|author| self.users.author(author));
        let value = with_author(&queue.definition, author).encode();
        self.wanted
            .add(Item::CatalogEntry { topic: topic.to_owned(), name: SQS_ENTRY.to_owned() }, Ok(value));
    }

    fn schedule_value(
        &mut self,
        JobSchedule { schedule, creator, created_ms }: &JobSchedule,
    ) -> Result<Bytes, String> {
        Ticks::parse(&schedule.cron, &schedule.time_zone)?;

        let creator =
            client_id_for(&self.users.client(creator)).map_err(|_| "its user's name is too long")?;
        let stored =
            Stored { schedule: schedule.clone(), creator: creator.to_string(), created_ms: *created_ms };
        Ok(postcard::to_vec(&stored).expect("a schedule can be encoded").into())
    }

    /// Adds the exchanges whose resource name in ACLs matches the mirror's topic patterns, and those that the mirrored
    /// queues depend on.
    fn add_exchanges(&mut self) {
        let source = self.source;
        self.wanted.has_exchanges = true;
        self.wanted.denied_exchanges.clone_from(&source.denied_exchanges);
        for name in &source.denied_exchanges {
            self.wanted.problems.push(format!(
                "exchange {name} is not followed: the source's user needs DESCRIBE on the topic {}",
                portable::exchange_resource(name)
            ));
        }

        let mut names = BTreeSet::new();
        if let Ok(settings) = &self.mirror.settings {
            let declared = source.exchanges.iter().map(|exchange| &exchange.name);
            let all = declared.chain(source.bindings.iter().map(|bound| &bound.binding.source));
            names.extend(
                all.filter(|name| settings.topics.contains(&portable::exchange_resource(name))).cloned(),
            );
        }
        for queue in source.topics.values().filter_map(|topic| topic.amqp.as_ref()) {
            names.extend(queue.bindings.iter().map(|bound| bound.binding.source.clone()));
            names.extend(queue.dead_letter_exchange.as_deref().map(|name| queue.name.sibling(name)));
        }
        // A queue that has stopped, or that the source has deleted, may have left one behind that is still in use here.
        for item in super::item::copied(self.image, &self.mirror.name) {
            if let Item::Exchange(name) = item {
                names.insert(name);
            }
        }
        portable::add_connected(&mut names, &source.exchanges, &source.bindings);

        for exchange in source.exchanges.iter().filter(|exchange| names.contains(&exchange.name)) {
            self.wanted.add(Item::Exchange(exchange.name.clone()), exchange.value(&mut self.users));
        }
        for bound in source.bindings.iter().filter(|bound| names.contains(&bound.binding.source)) {
            self.add_binding(None, bound);
        }
    }

    fn add_binding(&mut self, topic: Option<String>, bound: &PortableBinding) {
        let item = Item::Binding { topic, binding: bound.binding.clone() };
        self.wanted.add(item, Ok(bound.value(&mut self.users)));
    }

    fn add_group(&mut self, group: &str) {
        let source = self.source;
        if source.denied_groups.contains(group) {
            self.wanted.problems.push(format!(
                "the configuration of group '{group}' is not copied: the source's user needs DESCRIBE_CONFIGS on the group"
            ));
            return;
        }

        let keeps_settings = if source.has_only_groups {
            // DescribeConfigs does not tell a declaration's values from the group's own.
            !QueuePolicy::of(self.broker, self.image, group).declarations.is_empty()
        } else {
            // The records of a topic that the source has lost stay here, and so does what protects them.
            let is_at_source = self.wanted.topics.contains(group) && source.topics.contains_key(group);
            self.mirror.topics.contains_key(group) && !is_at_source
        };
        if keeps_settings {
            return;
        }

        self.wanted.groups.insert(group.to_owned());
        let Some(definition) = source.groups.get(group) else { return };
        let value = self.group_settings(group, definition).map(|settings| group_value(&settings));
        if let Some(value) = value.transpose() {
            self.wanted.add(Item::Group(group.to_owned()), value);
        }
    }

    fn group_settings(&mut self, group: &str, definition: &GroupDefinition) -> Result<Configs, String> {
        let mut settings = definition.settings.clone();
        settings.retain(|name, _| name != PAUSED && group_settings::find(name).is_ok());

        let obstacle = self.dead_letter_obstacle(group, &settings);
        if self.source.has_only_groups {
            settings.retain(|name, _| !name.starts_with("amqp."));
        }
        if let Some(reason) = &obstacle {
            // Without the destination, a time to live or a delivery limit would drop records.
            settings.retain(|name, _| ![DEAD_LETTERS, TIME_TO_LIVE, DELIVERY_LIMIT].contains(&name.as_str()));
            self.wanted.problems.push(format!(
                "group '{group}' has no dead-letter destination, time to live or delivery limit here: {reason}"
            ));
        }

        let topic = self.mirror.topics.get(group);
        let kind = if topic.is_some() { QueueKind::Named } else { QueueKind::Plain };
        let mut settings =
            group_settings::checked(&self.broker.config(), self.image, kind, &Configs::new(), settings)
                .map_err(|error| error.reason)?;

        let author = match &definition.author {
            Some(author) => Some(self.users.author(author)),
            None if self.source.has_only_groups && obstacle.is_none() => {
                self.image.group_configs.get(group).and_then(author_in)
            }
            None => None,
        };
        set_author(&mut settings, author);
        if obstacle.is_some() || definition.lacks_dead_letters {
            settings.insert(LACKS_DEAD_LETTERS.to_owned(), true.to_string());
        }
        if definition.overrides_declaration {
            settings.insert(OVERRIDES_DECLARATION.to_owned(), true.to_string());
        }
        if let Some(topic) = topic
            && definition.owns_topic
        {
            settings.insert(OWN_TOPIC.to_owned(), topic.id().to_string());
        }
        Ok(settings)
    }

    /// Why a group with these settings cannot forward its dead letters here.
    fn dead_letter_obstacle(&self, group: &str, settings: &Configs) -> Option<String> {
        let is_set = |name: &str| settings.get(name).filter(|value| !value.is_empty());
        if self.source.has_only_groups && is_set(DEAD_LETTER_EXCHANGE).is_some() {
            return Some("its dead-letter exchange is not copied".to_owned());
        }

        let destination = is_set(DEAD_LETTERS)?;
        let current = self.image.group_configs.get(group).and_then(|current| current.get(DEAD_LETTERS));
        let takes_dead_letters = group_settings::takes_dead_letters(self.image, destination);
        if current == Some(destination) && takes_dead_letters {
            return None;
        }

        // A route without a user would be exempt from this cluster's ACLs.
        let lacks_user = self.source.has_only_groups && self.broker.config().security.authorizer.is_some();
        if self.mirror.source_of(destination).is_err() {
            Some(format!(
                "its dead-letter topic '{destination}' is not mirrored; add it to the mirror's topics"
            ))
        } else if !takes_dead_letters {
            Some(format!("the topic '{destination}' takes no dead letters"))
        } else if lacks_user {
            Some(format!(
                "the source does not name the route's user; run 'alluvium group config {group} {DEAD_LETTERS}={destination}'"
            ))
        } else {
            None
        }
    }
}
