//! Creates the copies of the source's topics on the controller, and keeps their partition counts and settings current.
//!
//! Clients cannot auto-create a topic that a mirror has found at its source.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use alluvium_config::topic_names;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::{compaction::Survey as ReleaseSurvey, mirrored, protection, tiering, topic_settings},
    error::ServiceError,
    lock,
    topics::{
        self, MAX_PARTITIONS,
        creation::{self, NameClaim},
    },
};
use futures_util::future::join_all;
use log_store::config::{
    MIRROR_NAME, MIRROR_SINCE, MIRROR_SOURCE_ID, MIRROR_STATE, MirrorState, SettingError, TopicSetting,
    WRITE_CACHING, normalized,
};
use replication::metadata::{Configs, MetadataError, NewTopic};
use uuid::Uuid;

use super::{
    Mirrors,
    copying::requests::Survey,
    report::{Plan, PlannedTopic},
    safeguards,
    settings::Settings,
    view::{self, Mirror, MirroredTopic},
};

/// An operator's request waits while topics are created, so each step creates about this many partitions.
const PARTITIONS_AT_A_TIME: usize = 256;
const SHORT_TOMBSTONE_RETENTION_MS: i64 = 3_600_000;
const KEY_INDEX: &str = "key.index.enable";

/// A topic as the source describes it.
#[derive(Clone, Debug, Default)]
pub struct SourceTopic {
    pub name: String,
    /// Nil if the source has no topic IDs.
    pub id: Uuid,
    pub partitions: usize,
    /// The effective settings.
    pub settings: Configs,
    /// The names of those that are set on the topic itself.
    pub overridden: BTreeSet<String>,
    /// Why the topic or its settings cannot be read.
    pub problem: Option<String>,
}

pub(super) fn is_selected(settings: &Settings, name: &str) -> bool {
    settings.topics.contains(name)
        && !topic_names::is_listed_as_internal(name)
        && !super::exclusions::is_left_out(settings, name)
}

/// Keeps a client from creating a topic automatically before its copy exists.
pub(super) struct WantedNames;

impl NameClaim for WantedNames {
    fn claimant(&self, broker: &Broker, topic: &str) -> Option<String> {
        let view = view::current(broker);
        let reports = lock(&broker.state::<Mirrors>().reports);
        let claims = |mirror: &&Arc<Mirror>| {
            mirror.wants(topic)
                && reports.get(&mirror.name).is_some_and(|report| report.wanted.contains(topic))
        };
        view.mirrors.values().find(claims).map(|mirror| format!("mirror '{}'", mirror.name))
    }
}

/// A topic's overrides after following its source.
struct Followed {
    configs: Configs,
    /// The source's settings that cannot be applied.
    unsupported: Vec<String>,
}

impl Followed {
    fn new(broker: &Broker, source: &SourceTopic, current: &Configs) -> Self {
        let effective = mirrored::effective(broker, current);
        let mut configs = current.clone();

        // A source lists Alluvium's own settings only while they are set.
        let is_own = |name: &str| log_store::config::extra_settings().any(|setting| setting.name == name);
        configs.retain(|name, _| {
            !mirrored::is_copied(name) || !is_own(name) || source.settings.contains_key(name)
        });

        let mut unsupported = Vec::new();
        for (name, value) in &source.settings {
            let is_overridden = source.overridden.contains(name);
            match TopicSetting::find(name).and_then(|setting| setting.normalize(value)) {
                Ok(value)
                    if mirrored::is_copied(name)
                        && (is_overridden || effective.get(name) != Some(&value)) =>
                {
                    configs.insert(name.clone(), value);
                }
                Ok(value) if is_overridden && is_unsupported(broker, current, name, &value) => {
                    unsupported.push(format!("{name}={value}"));
                }
                Ok(_) | Err(SettingError::Removed { .. }) => {}
                Err(_) if is_overridden || mirrored::is_copied(name) => {
                    unsupported.push(format!("{name}={value}"))
                }
                Err(_) => {}
            }
        }

        Self { configs, unsupported }
    }

    fn note(&self) -> Option<String> {
        if self.unsupported.is_empty() {
            return None;
        }
        Some(format!("unsupported settings are not copied: {}", self.unsupported.join(", ")))
    }
}

/// Whether an override of the source, which is not among the copied settings, deserves a note.
fn is_unsupported(broker: &Broker, current: &Configs, name: &str, value: &str) -> bool {
    let lacks_bucket = tiering::enables(name, Some(value)) && !broker.config().has_bucket();
    // Write caching is not copied. The copy syncs its writes unless an operator chooses otherwise here.
    let keeps_syncing = name == WRITE_CACHING && value == "true" && !current.contains_key(name);
    lacks_bucket || keeps_syncing || TopicSetting::find(name).is_ok_and(|setting| !setting.is_stored())
}

/// Checks that a topic can be created, and returns its overrides.
fn prepare(broker: &Broker, source: &SourceTopic) -> Result<Followed, String> {
    let image = broker.node().metadata();
    if let Some(existing) = image.topics.get(&*source.name).or_else(|| image.colliding(&source.name)) {
        return Err(match existing.configs.get(MIRROR_NAME) {
            Some(other) => format!("the name is in use: mirror '{other}' has the topic '{}'", existing.name),
            None => format!("the name is in use: delete the topic '{}' here, or exclude it", existing.name),
        });
    }
    if let Some(reason) = source.problem.clone().or_else(|| topic_names::creation_error(&source.name)) {
        return Err(reason);
    }
    if !(1..=10 * MAX_PARTITIONS as usize).contains(&source.partitions) {
        return Err(format!("the source reports {} partitions", source.partitions));
    }

    let followed = Followed::new(broker, source, &Configs::new());
    normalized(&followed.configs).map_err(|error| error.to_string())?;
    Ok(followed)
}

/// What a mirror of this name would do with the surveyed source.
pub(super) fn plan(broker: &Broker, name: &str, survey: Survey) -> Plan {
    let Survey { cluster_id, topics, groups, mut warnings, principals, .. } = survey;
    let view = view::current(broker);

    let mut planned = Vec::new();
    for topic in topics.iter().filter(|topic| !topic_names::is_listed_as_internal(&topic.name)) {
        let is_known = view.mirrors.get(name).is_some_and(|mirror| mirror.source_of(&topic.name).is_ok());
        let prepared = prepare(broker, topic);
        warnings.extend(
            prepared.iter().filter_map(Followed::note).map(|note| format!("topic '{}': {note}", topic.name)),
        );
        warnings.extend(warn_of_tombstones(topic));

        let problem = if is_known { None } else { prepared.err() };
        planned.push(PlannedTopic { name: topic.name.clone(), partitions: topic.partitions, problem });
    }

    if planned.is_empty() {
        warnings.push("no topic that the source shows to this user matches the patterns".to_owned());
    }
    warnings.extend(warn_of_missing_users(broker, &principals));

    Plan { source_cluster_id: cluster_id, topics: planned, groups, warnings }
}

/// Warns if the source may drop a compacted topic's tombstones before they are copied.
fn warn_of_tombstones(topic: &SourceTopic) -> Option<String> {
    let setting = |name: &str| topic.settings.get(name).map_or("", String::as_str);
    let retention_ms: i64 = setting("delete.retention.ms").parse().ok()?;
    if retention_ms >= SHORT_TOMBSTONE_RETENTION_MS || !setting("cleanup.policy").contains("compact") {
        return None;
    }

    Some(format!(
        "topic '{}' has delete.retention.ms={retention_ms}, and fails if its copy takes longer: raise that at the \
         source, or set tombstone.check.enable=false",
        topic.name
    ))
}

/// Warns if the source's ACLs name users that this cluster lacks.
fn warn_of_missing_users(broker: &Broker, principals: &[String]) -> Option<String> {
    let image = broker.node().metadata();
    let users: BTreeSet<_> = image.access.users.keys().map(|(user, _)| &**user).collect();
    let names = principals.iter().filter_map(|principal| principal.strip_prefix("User:"));
    let missing: Vec<_> =
        names.filter(|name| !users.contains(name) && !["*", "ANONYMOUS"].contains(name)).collect();
    if missing.is_empty() {
        return None;
    }

    Some(format!(
        "the source has ACLs for principals without a user here, and passwords cannot be copied: {}",
        missing.join(", ")
    ))
}

/// The result of following the source's topics, by topic.
#[derive(Default)]
pub(super) struct Synced {
    pub(super) skipped: BTreeMap<String, String>,
    pub(super) notes: BTreeMap<String, String>,
}

/// Updates the existing copies, and creates the missing ones in steps.
pub(super) async fn sync(broker: &Arc<Broker>, name: &str, sources: &[SourceTopic]) -> Synced {
    let mut synced = Synced::default();
    // A lower retention must not arrive before the groups that it waits for.
    if !learn_safeguards(broker, name, sources).await {
        return synced;
    }

    let Some(mirror) = view::current(broker).mirrors.get(name).cloned() else { return synced };
    let mut new = Vec::new();
    for source in sources {
        match mirror.topics.get(&*source.name) {
            // The source has recreated the topic, which the partition leaders here report.
            Some(topic) if topic.source_id != source.id && !topic.source_id.is_nil() => {}
            Some(topic) => {
                let note = follow(broker, topic, source).await.unwrap_or_else(|error| Some(error.reason));
                synced.notes.extend(note.map(|note| (source.name.clone(), note)));
            }
            None => new.push(source),
        }
    }

    let mut rest = &new[..];
    while !rest.is_empty() {
        let mut partitions = 0;
        let fitting = rest.iter().take_while(|source| {
            partitions += source.partitions;
            partitions <= PARTITIONS_AT_A_TIME
        });
        let (step, later) = rest.split_at(fitting.count().max(1));
        rest = later;

        let _changing = broker.state::<Mirrors>().changing.lock().await;
        let Some(mirror) = view::current(broker).mirrors.get(name).cloned() else { break };
        let wanted = step.iter().filter(|source| mirror.wants(&source.name) && !mirror.is_paused());
        let creations: Vec<_> = wanted
            .map(|source| async { (source.name.clone(), create(broker, &mirror, source).await) })
            .collect();
        let results = join_all(creations).await.into_iter();
        synced.skipped.extend(results.filter_map(|(topic, result)| Some((topic, result.err()?))));
    }

    learn_safeguards(broker, name, sources).await;
    synced
}

/// Stores the source's settings that keep retention from deleting too much, and returns whether that has succeeded. If
/// not, the next round tries again.
async fn learn_safeguards(broker: &Broker, name: &str, sources: &[SourceTopic]) -> bool {
    let learned = safeguards::learn(broker, name, sources).await;
    if let Err(error) = &learned {
        tracing::debug!(mirror = name, error.reason, "failed to store the source's safeguards; will retry");
    }
    learned.is_ok()
}

async fn create(broker: &Broker, mirror: &Mirror, source: &SourceTopic) -> Result<(), String> {
    let mut configs = prepare(broker, source)?.configs;
    safeguards::add_to_new(mirror, source, &mut configs);
    configs.insert(MIRROR_NAME.to_owned(), mirror.name.clone());
    configs.insert(MIRROR_SINCE.to_owned(), broker.clock.now_ms().to_string());
    configs.insert(MIRROR_SOURCE_ID.to_owned(), source.id.to_string());
    configs.insert(MIRROR_STATE.to_owned(), MirrorState::Mirroring.name().to_owned());

    let factor = topic_settings::default_factor(broker);
    let partitions =
        topics::place_topic(broker, source.partitions as i32, factor).map_err(|error| error.to_string())?;
    let topic =
        NewTopic { name: source.name.clone(), partitions, configs, is_pinned: false, is_automatic: false };
    let created = creation::create_within_limits(broker, vec![topic], false).await.pop();
    created.unwrap_or(Err(MetadataError::UnknownTopic)).map(drop).map_err(|error| error.to_string())
}

/// Adds the source's new partitions, and applies its settings. Returns a note about those that are left out.
async fn follow(
    broker: &Arc<Broker>,
    topic: &MirroredTopic,
    source: &SourceTopic,
) -> Result<Option<String>, ServiceError> {
    if source.partitions > topic.indexes().len() {
        // A topic must not grow during a promotion or a failover. Its new partitions would lack the record that ends the
        // mirror's transactions and producers.
        let _changing = broker.state::<Mirrors>().changing.lock().await;
        let current = broker
            .partitions()
            .topic_by_id(topic.id())
            .filter(|local| local.config.mirror.is_some_and(MirrorState::is_copying));
        let Some(current) = current else { return Ok(None) };

        let total = source.partitions.min(current.partition_count() + MAX_PARTITIONS as usize);
        let added = topics::place_added(broker, &current.info, total as i32)?;
        creation::add_partitions_within_limits(broker, topic.id(), total, added, false).await?;
    }

    if source.problem.is_some() {
        return Ok(source.problem.clone());
    }

    let followed = Followed::new(broker, source, &topic.info.configs);
    if followed.configs != topic.info.configs {
        let releases = ReleaseSurvey::of_topic(broker, &topic.info, &followed.configs).await;
        let own = Arc::clone(broker);
        let source = source.clone();
        let change = move |current: &Configs| -> Result<Configs, ServiceError> {
            let state = current.get(MIRROR_STATE).and_then(|state| MirrorState::parse(state));
            if !state.is_some_and(MirrorState::is_copying) {
                return Ok(current.clone());
            }

            let mut next = Followed::new(&own, &source, current).configs;
            // The key index is fixed at a topic's creation.
            next.remove(KEY_INDEX);
            next.extend(current.get_key_value(KEY_INDEX).map(|(name, value)| (name.clone(), value.clone())));

            topic_settings::check_settings(Some(current), &next)?;
            protection::check_topic(&own, &source.name, current, &next)?;
            tiering::check_topic(&own, &source.name, Some(current), &next)?;
            releases.check_topic(&own, &source.name, current, &next)?;
            normalized(&next).map_err(|error| ServiceError::invalid(error.to_string()))
        };
        let altered = broker.node().alter_topic::<ServiceError>(topic.id(), change).await;
        altered.map_err(|error| error.of("the source's settings are not applied"))?;
    }
    Ok(followed.note())
}
