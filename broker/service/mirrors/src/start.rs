//! The start position of a mirror, which lets its copies begin at a time or at the source's end. It is turned into
//! offsets once, at the creation, so that every leader begins at the same ones, and nothing that is written afterwards
//! is skipped.

use std::{collections::BTreeMap, sync::Arc};

pub use alluvium_config::mirror::StartPosition;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::Broker,
    error::ServiceError,
    rpc::{Call, CallId},
};
use replication::metadata::{MetadataImage, mirrors::MirrorEdits};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    changes, stored,
    view::{Mirror, View},
};

/// Where the copy of a topic begins.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TopicStart {
    pub(crate) source_id: Uuid,
    /// For each partition that the source had at the creation.
    pub(crate) offsets: Vec<i64>,
}

#[derive(Default)]
pub(crate) struct Starts {
    pub(crate) topics: BTreeMap<String, TopicStart>,
    /// The topics that are copied whole, and the groups that would skip records.
    pub(crate) warnings: Vec<String>,
}

impl Mirror {
    /// The offset below which the start position leaves out a partition's records, if it applies to the partition.
    pub fn start_offset(&self, topic: &str, index: i32) -> Option<i64> {
        let start = self.starts.get(topic)?;
        // The start position does not apply to a topic that the source has recreated since.
        if self.source_of(topic).ok()?.source_id != start.source_id {
            return None;
        }
        start.offsets.get(usize::try_from(index).ok()?).copied()
    }
}

fn prefix(mirror: &str) -> String {
    format!("start/{mirror}/")
}

pub(super) fn load(
    image: &MetadataImage,
    mirror: &str,
    position: StartPosition,
) -> BTreeMap<String, TopicStart> {
    // A creation that failed may have left entries.
    if position == StartPosition::Start {
        return BTreeMap::new();
    }
    let prefix = prefix(mirror);
    stored::under(image, &prefix)
        .map(|(topic, value)| (topic.to_owned(), stored::decode(Some(value))))
        .collect()
}

/// The keys of a mirror's entries.
pub(super) fn keys(image: &MetadataImage, mirror: &str) -> Vec<String> {
    let prefix = prefix(mirror);
    stored::under(image, &prefix).map(|(topic, _)| format!("{prefix}{topic}")).collect()
}

/// To the controller, before the mirror is created. It changes nothing if the mirror exists.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StoreStarts {
    pub(super) mirror: String,
    pub(super) topics: BTreeMap<String, TopicStart>,
}

impl Call for StoreStarts {
    type Response = ();
    const ID: CallId = CallId::Plain(170);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let plan = move |image: &MetadataImage, view: &View, edits: &mut MirrorEdits| {
            if view.mirrors.contains_key(&self.mirror) {
                return Ok(());
            }

            let prefix = prefix(&self.mirror);
            for (topic, _) in stored::under(image, &prefix) {
                if !self.topics.contains_key(topic) {
                    edits.removed.push(format!("{prefix}{topic}"));
                }
            }
            for (topic, start) in &self.topics {
                edits.stored.push(stored::entry(format!("{prefix}{topic}"), start));
            }
            Ok(())
        };
        changes::commit(broker, Box::new(plan)).await
    }
}
