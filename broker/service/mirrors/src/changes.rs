//! Changes of mirrors and of their topics' states. They run on the controller, and each is safe to repeat.
//!
//! A promotion or a failover *stops* topics, which turns them from copies into ordinary ones. One of the whole mirror
//! also *closes* the mirror, which then adds no more topics.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
};
use log_store::config::{MIRROR_STATE, MirrorState};
use replication::metadata::{MetadataError, MetadataImage, mirrors::MirrorEdits};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    Mirrors,
    group_notes::{self, GroupNotes},
    settings::{SETTING_NAMES, Settings, unknown_setting},
    stored::{self, StoredMirror, StoredTopic},
    view::{self, Mirror, MirroredTopic, View},
};

/// The limit for a cluster. Each mirror has its own connections and polls its source.
pub(super) const MAX_MIRRORS: usize = 64;

/// An operator's request.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Change {
    Create { settings: BTreeMap<String, String>, source_cluster_id: String },
    Alter(BTreeMap<String, Option<String>>),
    Pause(bool),
    Delete,
    Promote { topics: Vec<String>, timeout_ms: i64 },
    FailOver { topics: Vec<String> },
}

type Plan = Box<dyn FnOnce(&MetadataImage, &View, &mut MirrorEdits) -> Result<(), ServiceError> + Send>;

/// Commits the edits that `plan` makes, given the controller's current state.
pub(super) async fn commit(broker: &Broker, plan: Plan) -> Result<(), ServiceError> {
    let _guard = broker.node().controller_guard().await.ok_or(ErrorCode::NotController)?;
    let earlier = view::current(broker);
    let plan = move |image: &Arc<MetadataImage>| {
        let mut edits = MirrorEdits::default();
        match plan(image, &View::of(image, &earlier), &mut edits) {
            Ok(()) => Ok(edits),
            Err(error) => Err(MetadataError::Rejected { code: error.error.number(), reason: error.reason }),
        }
    };
    Ok(broker.node().change_mirrors(Box::new(plan)).await?)
}

/// Returns the topics that a promotion or a failover has yet to stop.
pub(super) async fn apply(
    broker: &Broker,
    name: String,
    change: Change,
) -> Result<Vec<String>, ServiceError> {
    let state = broker.state::<Mirrors>();
    let _changing = state.changing.lock().await;

    let stopping = match &change {
        Change::Promote { topics, .. } | Change::FailOver { topics } => {
            let view = view::current(broker);
            chosen(view.mirror(&name)?, topics)?
                .iter()
                .map(|topic| topic.name().to_string())
                .collect::<Vec<_>>()
        }
        _ => Vec::new(),
    };

    let now_ms = broker.clock.now_ms();
    commit(broker, Box::new(move |image, view, edits| plan(&name, change, now_ms, image, view, edits)))
        .await?;
    state.stop_requested.notify_one();
    Ok(stopping)
}

fn plan(
    name: &str,
    change: Change,
    now_ms: i64,
    image: &MetadataImage,
    view: &View,
    edits: &mut MirrorEdits,
) -> Result<(), ServiceError> {
    let mirror = view.mirror(name);
    match change {
        Change::Create { settings, source_cluster_id } => match mirror {
            Ok(existing) if existing.stored.settings == settings => {}
            Ok(_) => return Err(already_exists(name)),
            Err(_) if view.mirrors.len() >= MAX_MIRRORS => {
                return Err(rejected(format!("a cluster has at most {MAX_MIRRORS} mirrors")));
            }
            Err(_) => {
                let new = StoredMirror {
                    settings,
                    source_cluster_id,
                    created_ms: now_ms,
                    ..StoredMirror::default()
                };
                edits.stored.push(stored::entry(stored::mirror_key(name), &new));
            }
        },
        Change::Alter(changes) => alter(mirror?, changes, edits)?,
        Change::Pause(is_paused) => store_mirror(mirror?, edits, |stored| stored.is_paused = is_paused),
        Change::Delete => delete(image, mirror?, edits)?,
        Change::Promote { topics, timeout_ms } => promote(mirror?, &topics, now_ms + timeout_ms, edits)?,
        Change::FailOver { topics } => {
            let mirror = mirror?;
            if topics.is_empty() {
                store_mirror(mirror, edits, |stored| stored.is_closed = true);
            }
            for topic in chosen(mirror, &topics)? {
                set_state(topic, MirrorState::Stopping, edits);
            }
        }
    }
    Ok(())
}

fn alter(
    mirror: &Mirror,
    changes: BTreeMap<String, Option<String>>,
    edits: &mut MirrorEdits,
) -> Result<(), ServiceError> {
    let mut settings = mirror.stored.settings.clone();
    super::settings::check_changes(&settings, &changes)?;

    for (name, value) in changes {
        if !SETTING_NAMES.contains(&&*name) {
            return Err(ServiceError::new(ErrorCode::InvalidConfig, unknown_setting(&name)));
        }
        match value {
            Some(value) => settings.insert(name, value),
            None => settings.remove(&name),
        };
    }

    Settings::parse(&settings)?;
    store_mirror(mirror, edits, |stored| stored.settings = settings);
    Ok(())
}

/// Removes a mirror and its entries, unless it still has a mirrored topic.
fn delete(image: &MetadataImage, mirror: &Mirror, edits: &mut MirrorEdits) -> Result<(), ServiceError> {
    super::returns::forget(image, mirror, edits)?;
    if let Some(topic) = mirror.topics.keys().next() {
        return Err(rejected(format!(
            "topic '{topic}' is still mirrored: promote the topics, fail them over, or pause the mirror and delete them"
        )));
    }
    super::reverse::plan_deletion(image, mirror, edits)?;

    let name = mirror.name.as_str();
    let prefix = stored::stopped_key(name, "");
    edits.removed.extend(stored::under(image, &prefix).map(|(topic, _)| format!("{prefix}{topic}")));
    group_notes::replace(image, name, &GroupNotes::new(), edits);
    super::copied::forget(image, name, edits);
    edits.removed.extend(super::start::keys(image, name));
    edits.removed.push(stored::mirror_key(name));
    Ok(())
}

fn promote(
    mirror: &Mirror,
    names: &[String],
    deadline_ms: i64,
    edits: &mut MirrorEdits,
) -> Result<(), ServiceError> {
    let mut topics = chosen(mirror, names)?;
    topics.retain(|topic| topic.state.is_copying());
    if topics.is_empty() && mirror.stopped.is_empty() && mirror.topics.is_empty() {
        return Err(rejected(format!("mirror '{}' has no topics yet", mirror.name)));
    }

    if topics.is_empty() && names.is_empty() {
        store_mirror(mirror, edits, |stored| stored.is_closed = true);
    }
    for topic in topics {
        require_unpaused(mirror)?;
        if let Some((index, reason)) =
            topic.indexes().find_map(|index| Some((index, topic.divergence(index)?)))
        {
            return Err(rejected(format!("{}-{index} cannot be promoted: {reason}", topic.name())));
        }
        begin_promotion(topic, deadline_ms, names.is_empty(), edits);
    }
    Ok(())
}

pub(super) fn begin_promotion(
    topic: &MirroredTopic,
    deadline_ms: i64,
    closes_mirror: bool,
    edits: &mut MirrorEdits,
) {
    store_topic(topic, edits, |stored| {
        stored.promotion_ms = deadline_ms;
        stored.closes_mirror = closes_mirror;
        stored.note = None;
    });
    set_state(topic, MirrorState::Promoting, edits);
}

/// Stops the topics of the promotion whose deadline is `promotion`. `checked` has the partition count of each topic
/// that the caller has found complete. Nothing happens if the promotion has ended, or has gained a topic or a partition
/// since.
pub(super) fn finish_promotion(
    mirror: &Mirror,
    promotion: i64,
    checked: &HashMap<Uuid, usize>,
    edits: &mut MirrorEdits,
) {
    let topics: Vec<_> =
        mirror.topics.values().filter(|topic| topic.promotion() == Some(promotion)).collect();
    if !topics.iter().all(|topic| checked.get(&topic.id()) == Some(&topic.indexes().len())) {
        return;
    }

    if topics.iter().any(|topic| topic.closes_mirror()) {
        // The mirror has found a new topic, which must join the promotion first.
        if mirror.copied().count() > topics.len() {
            return;
        }
        store_mirror(mirror, edits, |stored| stored.is_closed = true);
    }
    for topic in topics {
        set_state(topic, MirrorState::Stopping, edits);
    }
}

/// The named topics that are not stopped, or all of those if there is no name.
fn chosen<'a>(mirror: &'a Mirror, names: &[String]) -> Result<Vec<&'a Arc<MirroredTopic>>, ServiceError> {
    for name in names {
        // This fails if the mirror has no such topic.
        mirror.source_of(name)?;
    }

    let names: HashSet<&str> = names.iter().map(String::as_str).collect();
    Ok(mirror.topics.values().filter(|topic| names.is_empty() || names.contains(&**topic.name())).collect())
}

fn store_mirror(mirror: &Mirror, edits: &mut MirrorEdits, change: impl FnOnce(&mut StoredMirror)) {
    let mut changed = mirror.stored.clone();
    change(&mut changed);
    edits.stored.push(stored::entry(stored::mirror_key(&mirror.name), &changed));
}

pub(super) fn store_topic(
    topic: &MirroredTopic,
    edits: &mut MirrorEdits,
    change: impl FnOnce(&mut StoredTopic),
) {
    let mut changed = topic.stored.clone();
    change(&mut changed);
    edits.stored.push(stored::entry(stored::topic_key(topic.id()), &changed));
}

pub(super) fn set_state(topic: &MirroredTopic, state: MirrorState, edits: &mut MirrorEdits) {
    let mut configs = topic.info.configs.clone();
    configs.insert(MIRROR_STATE.to_owned(), state.name().to_owned());
    edits.topics.push((topic.id(), configs));
}

pub(super) fn already_exists(name: &str) -> ServiceError {
    let reason =
        format!("mirror '{name}' exists with other settings: change them with 'alluvium mirror set'");
    ServiceError::new(ErrorCode::DuplicateResource, reason)
}

pub(super) fn require_unpaused(mirror: &Mirror) -> Result<(), ServiceError> {
    if mirror.is_paused() {
        return Err(rejected(format!("mirror '{}' is paused: resume it first", mirror.name)));
    }
    Ok(())
}

fn rejected(reason: String) -> ServiceError {
    ServiceError::new(ErrorCode::PolicyViolation, reason)
}
