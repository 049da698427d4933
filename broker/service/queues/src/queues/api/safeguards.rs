//! Gives a share group the defaults of a queue once a worker receives from it over HTTP or gRPC.
//!
//! A plain share group has Kafka's defaults, on which Kafka's clients rely: it delivers aborted records, and drops
//! those that fail. No other worker expects that. So the group gets `read_committed` and a dead-letter topic, or else
//! the mark `LACKS_DEAD_LETTERS`, which lifts its delivery limit. Retention waits for it in the topics listed in
//! `WORKED_TOPICS`.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    access::{AccessCheck, author::Author},
    broker::{Broker, BrokerInternals},
    caller::Caller,
    configs::{
        dead_letter_route::set_author,
        group_settings::{
            DEAD_LETTERS, ISOLATION, LACKS_DEAD_LETTERS, QueueKind, WORKED_TOPICS, takes_dead_letters,
        },
        queue_policy::QueuePolicy,
    },
    error::ServiceError,
    rpc::{Call, CallId, routing::RouteTarget},
    topics::api::name_error,
};
use replication::metadata::{
    Configs,
    access::acl::{Operation, ResourceType},
};
use serde::{Deserialize, Serialize};

use super::manage::create_dead_letter_topic;

/// Workers need no permission to add these settings, so their number has a limit.
const MAX_GROUPS_WITH_SETTINGS: usize = 100_000;

/// Stores the settings that the group lacks. The caller may read the group and the topic.
pub(crate) async fn add_missing(caller: &Caller, group: &str, topic: &str) -> Result<(), ServiceError> {
    let broker = &caller.broker;
    let image = broker.node().metadata();
    let policy = QueuePolicy::on_topic(broker, &image, group, topic);
    if !policy.declarations.is_empty() || policy.group.kind == QueueKind::Named {
        return Ok(());
    }

    let is_plain = policy.group.kind == QueueKind::Plain;
    let mut settings = Configs::new();
    if !policy.group.is_set(DEAD_LETTERS) {
        if let Some(dead_letters) = dead_letter_topic(caller, group, topic).await {
            settings.insert(DEAD_LETTERS.to_owned(), dead_letters);
            set_author(&mut settings, Author::of(broker, &caller.context));
        } else if is_plain && !policy.group.is_set(LACKS_DEAD_LETTERS) {
            settings.insert(LACKS_DEAD_LETTERS.to_owned(), true.to_string());
        }
    }
    if is_plain && !policy.group.is_set(ISOLATION) {
        settings.insert(ISOLATION.to_owned(), "read_committed".to_owned());
    }
    if is_plain && !policy.group.text(WORKED_TOPICS).split(',').any(|worked| worked == topic) {
        settings.insert(WORKED_TOPICS.to_owned(), topic.to_owned());
    }
    if settings.is_empty() {
        return Ok(());
    }

    let call = AddSettings { group: group.to_owned(), settings };
    match call.send_with_retries(broker, RouteTarget::Controller).await {
        // The first receive after the controller's upgrade adds them.
        Err(error) if error.error == ErrorCode::UnsupportedVersion => Ok(()),
        result => result,
    }
}

/// Finds or creates `GROUP.dead`, if the caller may write there. On the broker's own authority, the queue could copy
/// records to a topic that more users may read.
async fn dead_letter_topic(caller: &Caller, group: &str, topic: &str) -> Option<String> {
    let image = caller.broker.node().metadata();
    let access = AccessCheck::new(&caller.broker, &caller.context);
    let name = format!("{group}.dead");
    let is_allowed = |operation| access.is_allowed(operation, (ResourceType::Topic, &name));
    if takes_dead_letters(&image, topic) || name_error(&name).is_some() || !is_allowed(Operation::Write) {
        return None;
    }

    if !image.topics.contains_key(&*name)
        && caller.broker.config().auto_create_topics
        && is_allowed(Operation::Create)
    {
        create_dead_letter_topic(caller, &name).await.ok()?;
    }
    takes_dead_letters(&caller.broker.node().metadata(), &name).then_some(name)
}

/// Asks the controller to add settings to a group. What an operator has set in the meantime stays.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct AddSettings {
    group: String,
    settings: Configs,
}

impl Call for AddSettings {
    type Response = ();
    const ID: CallId = CallId::Plain(202);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let Self { group, mut settings } = self;
        let image = broker.node().metadata();
        let is_full = image.group_configs.len() >= MAX_GROUPS_WITH_SETTINGS;

        let add = move |current: &Configs| {
            if is_full && current.is_empty() {
                let reason = format!(
                    "{MAX_GROUPS_WITH_SETTINGS} groups have settings: remove unused ones with 'alluvium queue delete'"
                );
                return Err(ServiceError::new(ErrorCode::PolicyViolation, reason));
            }
            // The worker must not become the author of a dead-letter route that somebody else has set.
            if current.contains_key(DEAD_LETTERS) {
                set_author(&mut settings, None);
            }
            let added = settings.remove(WORKED_TOPICS);
            settings.extend(current.clone());

            if let Some(added) = added {
                let known = current.get(WORKED_TOPICS).into_iter().flat_map(|topics| topics.split(','));
                let mut topics: BTreeSet<&str> =
                    known.filter(|topic| image.topics.contains_key(*topic)).collect();
                topics.insert(&added);
                settings.insert(WORKED_TOPICS.to_owned(), topics.into_iter().collect::<Vec<_>>().join(","));
            }
            Ok(settings)
        };
        broker.node().alter_group(group, add).await
    }
}

/// Makes retention stop waiting for a group that is being deleted. No client may change that setting.
pub(super) async fn release_topics(broker: &Arc<Broker>, group: &str) -> Result<(), ServiceError> {
    let image = broker.node().metadata();
    if !image.group_configs.get(group).is_some_and(|settings| settings.contains_key(WORKED_TOPICS)) {
        return Ok(());
    }
    ReleaseTopics { group: group.to_owned() }.send_with_retries(broker, RouteTarget::Controller).await
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct ReleaseTopics {
    group: String,
}

impl Call for ReleaseTopics {
    type Response = ();
    const ID: CallId = CallId::Plain(214);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let remove = |current: &Configs| {
            let mut settings = current.clone();
            settings.remove(WORKED_TOPICS);
            Ok(settings)
        };
        broker.node().alter_group(self.group, remove).await
    }
}
