//! Where a promoted or failed-over topic was copied from, and up to which offsets. The cluster of the original asks for
//! that with DescribeConfigs, before it copies the topic back.
//!
//! While the mirror exists, its `StoppedTopic` entry has the origin. When it is deleted, the origin moves to the
//! metadata entry `origin/ID`, with the topic's ID.

use alluvium_service_core::broker::Broker;
use log_store::config::{MIRROR_STATE, RETURN_STATE};
use replication::metadata::{MetadataImage, TopicInfo, mirrors::MirrorEdits};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{
    stored::{self, StoppedTopic},
    view::{self, Mirror, View},
};

/// A read-only topic setting, which is described only if a request names it. Its value is an `Origin` in JSON.
pub(crate) const ORIGIN_SETTING: &str = "internal.mirror.origin";
const ORIGINS: &str = "origin/";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Origin {
    pub(super) source_cluster_id: String,
    pub(super) source_id: Uuid,
    /// Where the copy of each partition ends.
    pub(super) ends: Vec<i64>,
    /// When the topic stopped. If an older version has stopped it, when its mirror was created.
    pub(super) stopped_ms: i64,
}

impl Origin {
    fn of(mirror: &Mirror, stopped: &StoppedTopic) -> Self {
        Self {
            source_cluster_id: mirror.source_cluster_id().to_owned(),
            source_id: stopped.source_id,
            ends: stopped.ends.clone(),
            stopped_ms: stopped.stopped_ms.max(mirror.created_ms()),
        }
    }

    fn stored(image: &MetadataImage, id: Uuid) -> Option<Self> {
        image.mirrors.get(&key(id)).map(|value| stored::decode(Some(value)))
    }

    /// That of the topic's last copy. `None` while the topic is mirrored, or if it has returned to its source.
    pub(super) fn find(image: &MetadataImage, view: &View, topic: &TopicInfo) -> Option<Self> {
        if topic.configs.contains_key(MIRROR_STATE) || topic.configs.contains_key(RETURN_STATE) {
            return None;
        }

        let mut origins: Vec<_> = Self::stored(image, topic.id).into_iter().collect();
        for mirror in view.mirrors.values() {
            if let Some(stopped) = mirror.stopped.get(&*topic.name)
                && stopped.id == topic.id
            {
                origins.push(Self::of(mirror, stopped));
            }
        }
        origins.into_iter().max_by_key(|origin| origin.stopped_ms)
    }

    /// For two topics that were each copied from the other. The later copy includes the earlier one, so the clusters'
    /// clocks matter only if nothing was written in between.
    pub(super) fn is_later_than(&self, other: &Self) -> bool {
        let order = |origin: &Self| (origin.ends.iter().sum::<i64>(), origin.stopped_ms);
        order(self) > order(other)
    }
}

fn key(id: Uuid) -> String {
    format!("{ORIGINS}{id}")
}

/// The topic's `ORIGIN_SETTING`, if it was a copy.
pub(crate) fn describe(broker: &Broker, image: &MetadataImage, topic: &TopicInfo) -> Option<String> {
    let origin = Origin::find(image, &view::current(broker), topic)?;
    serde_json::to_string(&origin).ok()
}

/// Keeps the origins of a mirror's stopped topics, whose entries are about to be removed.
pub(super) fn keep(image: &MetadataImage, mirror: &Mirror, edits: &mut MirrorEdits) {
    for stopped in mirror.stopped.values() {
        let origin = Origin::of(mirror, stopped);
        let has_later =
            Origin::stored(image, stopped.id).is_some_and(|other| other.stopped_ms > origin.stopped_ms);
        if image.topics_by_id.contains_key(&stopped.id) && !has_later {
            edits.stored.push(stored::entry(key(stopped.id), &origin));
        }
    }
}

/// The keys of the origins of deleted topics.
pub(super) fn unused(image: &MetadataImage) -> Vec<String> {
    let mut keys = Vec::new();
    for (id, _) in stored::under(image, ORIGINS) {
        if let Ok(id) = id.parse::<Uuid>()
            && !image.topics_by_id.contains_key(&id)
        {
            keys.push(key(id));
        }
    }
    keys
}
