//! *Safeguards* are the settings that keep a topic's retention from deleting too much, or give it a role. A copy needs
//! them as soon as it *stops*, at a promotion or a failover, and by then the source may be lost. So the controller
//! stores what the source has.
//!
//! | setting at the source | the copy gets it |
//! | --- | --- |
//! | a group in `retention.wait.for.groups` whose offsets are copied | at once |
//! | another group there, which would keep all records | once the copy no longer follows the source's log start |
//! | `deletion.protection`, with which the copy would not follow that log start | when the topic stops |
//! | `jobs.enable` | at once |
//! | `schema.registry.owner` | when the topic stops |
//!
//! Groups that an operator lists here stay.

use std::collections::HashMap;

use alluvium_service_core::{
    broker::Broker,
    configs::queue_topic::{self, AWAITED_GROUPS},
    error::ServiceError,
};
use log_store::config::{DELETION_PROTECTION, DISK_TARGET, SCHEMA_OWNER};
use replication::metadata::{Configs, MetadataImage, TopicInfo, mirrors::MirrorEdits};
use uuid::Uuid;

use super::{
    changes,
    stored::{self, Safeguards, StoppedTopic},
    topics::SourceTopic,
    view::{self, Mirror, MirroredTopic, View},
};

const JOBS_ENABLE: &str = "jobs.enable";

impl Safeguards {
    fn of(source: &SourceTopic) -> Self {
        let mut awaited_groups = awaited_groups(&source.settings);
        let has_jobs = is_on(&source.settings, JOBS_ENABLE);
        // Until the copy is a job topic, it must name the group for which the original waits.
        if has_jobs && !awaited_groups.contains(&source.name) {
            awaited_groups.push(source.name.clone());
        }

        Self {
            awaited_groups,
            is_protected: is_on(&source.settings, DELETION_PROTECTION),
            has_jobs,
            has_schemas: is_on(&source.settings, SCHEMA_OWNER),
        }
    }

    /// For a copy that an older version has made, if the source has not responded since.
    fn guess(image: &MetadataImage, topic: &TopicInfo) -> Self {
        let is_queue =
            queue_topic::has_queue_retention(topic) || image.group_configs.contains_key(&*topic.name);
        let awaited_groups = if is_queue { vec![topic.name.to_string()] } else { Vec::new() };
        Self { awaited_groups, ..Self::default() }
    }

    fn known(image: &MetadataImage, topic: &MirroredTopic) -> Self {
        topic.stored.safeguards.clone().unwrap_or_else(|| Self::guess(image, &topic.info))
    }

    /// Adds what a topic needs while it is mirrored.
    fn apply_while_mirrored(&self, mirror: &Mirror, configs: &mut Configs) {
        if self.has_jobs {
            configs.insert(JOBS_ENABLE.to_owned(), true.to_string());
        }

        // A protected copy does not follow the source's log start offset.
        let has_own_retention = is_on(configs, DELETION_PROTECTION);
        for group in &self.awaited_groups {
            let is_copied = mirror.settings.as_ref().is_ok_and(|settings| settings.groups.contains(group));
            if is_copied || has_own_retention {
                add_group(configs, group);
            }
        }
    }

    fn apply_all(&self, configs: &mut Configs) {
        for group in &self.awaited_groups {
            add_group(configs, group);
        }

        for (name, is_set) in [(JOBS_ENABLE, self.has_jobs), (SCHEMA_OWNER, self.has_schemas)] {
            if is_set {
                configs.insert(name.to_owned(), true.to_string());
            }
        }

        // What an operator has chosen here stays.
        if self.is_protected && !configs.contains_key(DELETION_PROTECTION) && !is_on(configs, DISK_TARGET) {
            configs.insert(DELETION_PROTECTION.to_owned(), true.to_string());
        }
    }
}

/// Completes the settings of a new copy.
pub(super) fn add_to_new(mirror: &Mirror, source: &SourceTopic, configs: &mut Configs) {
    Safeguards::of(source).apply_while_mirrored(mirror, configs);
}

/// Stores the safeguards of the source's topics where they have changed, and applies them.
pub(super) async fn learn(broker: &Broker, name: &str, sources: &[SourceTopic]) -> Result<(), ServiceError> {
    let view = view::current(broker);
    let mirror = view.mirror(name)?;
    let mut changed: HashMap<Uuid, Safeguards> = HashMap::new();
    for source in sources {
        let Some(topic) = mirror.topics.get(&*source.name) else { continue };
        let is_same_topic = topic.source_id == source.id || topic.source_id.is_nil();
        let safeguards = Safeguards::of(source);
        if is_same_topic && source.problem.is_none() && topic.stored.safeguards.as_ref() != Some(&safeguards)
        {
            changed.insert(topic.id(), safeguards);
        }
    }
    if changed.is_empty() {
        return Ok(());
    }

    let name = name.to_owned();
    let plan = move |_: &MetadataImage, view: &View, edits: &mut MirrorEdits| {
        let mirror = view.mirror(&name)?;
        for topic in mirror.topics.values() {
            if let Some(safeguards) = changed.get(&topic.id()) {
                replace(mirror, topic, safeguards, edits);
            }
        }
        Ok(())
    };
    changes::commit(broker, Box::new(plan)).await
}

/// Stores and applies `next`. An unprotected copy stops waiting for the groups that the source has stopped waiting for.
///
/// If the source's list goes from `a,b` to `a`, a copy with `a,b,c` keeps `a,c`, because `c` was added here.
fn replace(mirror: &Mirror, topic: &MirroredTopic, next: &Safeguards, edits: &mut MirrorEdits) {
    let mut configs = topic.info.configs.clone();
    if let Some(earlier) = &topic.stored.safeguards
        && !is_on(&configs, DELETION_PROTECTION)
    {
        let mut groups = awaited_groups(&configs);
        groups.retain(|group| next.awaited_groups.contains(group) || !earlier.awaited_groups.contains(group));
        set_groups(&mut configs, &groups);
    }
    next.apply_while_mirrored(mirror, &mut configs);

    changes::store_topic(topic, edits, |stored| stored.safeguards = Some(next.clone()));
    edits.topics.push((topic.id(), configs));
}

/// Adds what the mirror's topics lack, without asking the source. That includes the topics that an older version has stopped.
pub(super) fn restore_missing(image: &MetadataImage, mirror: &Mirror, edits: &mut MirrorEdits) {
    for topic in mirror.copied() {
        // Guessed safeguards are not needed yet while the copy only deletes what the source has deleted.
        let may_wait = topic.stored.safeguards.is_none() && !is_on(&topic.info.configs, DELETION_PROTECTION);
        let safeguards = Safeguards::known(image, topic);
        if may_wait || safeguards.awaited_groups.is_empty() {
            continue;
        }

        let mut configs = topic.info.configs.clone();
        safeguards.apply_while_mirrored(mirror, &mut configs);
        if configs != topic.info.configs {
            edits.topics.push((topic.id(), configs));
        }
    }

    for (name, stopped) in &mirror.stopped {
        let Some(topic) = image.topics_by_id.get(&stopped.id) else { continue };
        // An older version may have stopped a queue's topic without making its retention wait for the queue's group.
        if stopped.has_safeguards || topic.has_queue() || !queue_topic::has_queue_retention(topic) {
            continue;
        }

        let mut configs = topic.configs.clone();
        add_group(&mut configs, name);
        edits.topics.push((topic.id, configs));
        let repaired = StoppedTopic { has_safeguards: true, ..stopped.clone() };
        edits.stored.push(stored::entry(stored::stopped_key(&mirror.name, name), &repaired));
    }
}

/// Completes the settings with which a topic becomes an ordinary one.
pub(super) fn add_at_stop(image: &MetadataImage, topic: &MirroredTopic, configs: &mut Configs) {
    Safeguards::known(image, topic).apply_all(configs);
}

fn is_on(configs: &Configs, name: &str) -> bool {
    configs.get(name).is_some_and(|value| value == "true")
}

fn awaited_groups(configs: &Configs) -> Vec<String> {
    let list = configs.get(AWAITED_GROUPS).map_or("", String::as_str);
    list.split(',').map(str::trim).filter(|group| !group.is_empty()).map(str::to_owned).collect()
}

fn add_group(configs: &mut Configs, group: &str) {
    let mut groups = awaited_groups(configs);
    if !groups.iter().any(|listed| listed == group) {
        groups.push(group.to_owned());
        set_groups(configs, &groups);
    }
}

fn set_groups(configs: &mut Configs, groups: &[String]) {
    if groups.is_empty() {
        configs.remove(AWAITED_GROUPS);
    } else {
        configs.insert(AWAITED_GROUPS.to_owned(), groups.join(","));
    }
}
