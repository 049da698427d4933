//! Stores a note on each group whose offsets here are not a consistent copy of the source's. A failover must name these
//! groups even if the source is lost and the controller has changed.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
};
use replication::metadata::{MetadataImage, mirrors::MirrorEdits};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{changes, report::UncopiedGroup, stored, view::Mirror};

/// A group has an entry only while this differs from the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupNote {
    /// Whether its offsets were copied without waiting for a partition that has an error. They may then be ahead of the
    /// group's output here.
    pub is_ahead: bool,
    /// For each topic in which the group has other offsets here, the sum of the source's when the two last agreed. Another
    /// sum shows that the group has moved on at the source.
    pub source_sums: BTreeMap<Uuid, i64>,
    /// The topics of `source_sums` in which the group's progress at the source is not being copied.
    pub uncopied: BTreeSet<Uuid>,
}

pub type GroupNotes = BTreeMap<String, GroupNote>;

fn prefix(mirror: &str) -> String {
    format!("group/{mirror}/")
}

pub(super) fn read(image: &MetadataImage, mirror: &str) -> GroupNotes {
    let prefix = prefix(mirror);
    let entries = stored::under(image, &prefix);
    entries.map(|(group, value)| (group.to_owned(), stored::decode(Some(value)))).collect()
}

/// Makes `notes` the only ones of the mirror.
pub(super) fn replace(image: &MetadataImage, mirror: &str, notes: &GroupNotes, edits: &mut MirrorEdits) {
    let prefix = prefix(mirror);
    for (group, _) in stored::under(image, &prefix) {
        if !notes.contains_key(group) {
            edits.removed.push(format!("{prefix}{group}"));
        }
    }
    for (group, note) in notes {
        edits.stored.push(stored::entry(format!("{prefix}{group}"), note));
    }
}

pub(super) async fn store(broker: &Broker, mirror: &str, mut notes: GroupNotes) -> Result<(), ServiceError> {
    notes.retain(|_, note| *note != GroupNote::default());
    if notes == read(&broker.node().metadata(), mirror) {
        return Ok(());
    }

    let mirror = mirror.to_owned();
    changes::commit(
        broker,
        Box::new(move |image, view, edits| {
            view.mirror(&mirror)?;
            replace(image, &mirror, &notes, edits);
            Ok(())
        }),
    )
    .await
}

/// The notes that still apply, sorted by group.
#[derive(Default)]
pub struct NotedGroups {
    pub uncopied: Vec<UncopiedGroup>,
    pub(crate) ahead: Vec<String>,
}

pub fn current(broker: &Broker, mirror: &Mirror) -> NotedGroups {
    let mut noted = NotedGroups::default();
    for (group, note) in read(&broker.node().metadata(), &mirror.name) {
        if note.is_ahead && mirror.copied().next().is_some() {
            noted.ahead.push(group.clone());
        }

        let is_excluded = mirror.settings.as_ref().is_ok_and(|settings| !settings.groups.contains(&group));
        if is_excluded || note.uncopied.is_empty() {
            continue;
        }
        let topics = mirror.copied().filter(|topic| note.uncopied.contains(&topic.id()));
        let topics: Vec<_> = topics.map(|topic| topic.name().to_string()).collect();
        if !topics.is_empty() {
            let reason = mirror.explain_uncopied(&group);
            noted.uncopied.push(UncopiedGroup { group, topics, reason });
        }
    }
    noted
}

impl Mirror {
    pub fn explain_uncopied(&self, group: &str) -> String {
        format!(
            "the offsets of group '{group}' are not being copied, because it is in use both here and at the source. To \
             take the source's, stop its consumers here and run 'alluvium mirror recopy {} {group}'. To keep those \
             here, add it to groups.exclude",
            self.name
        )
    }
}
