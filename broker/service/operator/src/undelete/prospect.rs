//! Says before a change whether the records that it deletes can be undeleted. The command line and the console print this.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use alluvium_formats::time::Rfc3339;
use alluvium_service_core::{
    access::AccessCheck,
    broker::{Broker, BrokerInternals},
    caller::Caller,
    partitions::Topic,
};

use super::{is_bucket_reachable, is_undoable, saves_last_records};
use crate::tier::status::{self, PartitionStatus};

/// Of more topics than this, the others are only counted.
const MAX_NAMES: usize = 10;

/// How a change removes records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// A deletion or a trim, which is refused unless the records can be uploaded first.
    Deletion,
    /// A lowered retention, which goes ahead even without the upload.
    Retention,
    /// The bucket does not keep the records, as after compaction.
    Final,
}

pub(crate) struct PlannedRemoval {
    pub(crate) topic: Arc<Topic>,
    pub(crate) removal: Removal,
    /// The offset after the last removed record, for each partition that loses any.
    pub(crate) ends: BTreeMap<i32, i64>,
    /// Whether `ends` lacks partitions, because their leaders have not responded.
    pub(crate) is_incomplete: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UndoOutcome {
    Undoable,
    /// Only some of the records can be undeleted.
    Partial,
    Final,
    /// It depends on an upload that may fail.
    Unknown,
    /// The broker would refuse the change, because it could not be undone.
    Refused,
}

impl UndoOutcome {
    pub fn name(self) -> &'static str {
        match self {
            Self::Undoable => "undoable",
            Self::Partial => "partial",
            Self::Final => "final",
            Self::Unknown => "unknown",
            Self::Refused => "refused",
        }
    }
}

pub struct Prospect {
    pub outcome: UndoOutcome,
    /// In whole sentences.
    pub text: String,
}

/// Returns `None` if nothing is removed. Names only the topics that the caller may describe.
pub(crate) async fn prospect(caller: &Caller, planned: &[PlannedRemoval]) -> Option<Prospect> {
    if planned.is_empty() {
        return None;
    }

    let broker = &caller.broker;
    let uploads = Uploads::before(broker, planned).await;
    let mut topics: BTreeMap<UndoOutcome, BTreeSet<&str>> = BTreeMap::new();
    for removal in planned {
        topics.entry(outcome_of(broker, removal, &uploads)).or_default().insert(removal.topic.name());
    }

    let image = broker.node().metadata();
    let until = Rfc3339(broker.clock.now_ms().saturating_add(image.remote_delete_delay_ms(broker.node_id)));
    let (&worst, worst_topics) = topics.last_key_value()?;
    let names = names_of(caller, worst_topics);
    let text = match worst {
        UndoOutcome::Undoable => format!("Deleted records can be undeleted until {until}."),
        UndoOutcome::Partial if image.is_archive_paused() => {
            "Uploads are paused, so the records that are not in the bucket yet cannot be restored.".to_owned()
        }
        UndoOutcome::Partial => {
            format!("The last records of {names} may not reach the bucket, and then cannot be restored.")
        }
        UndoOutcome::Final if topics.len() == 1 => "Deleted records cannot be restored.".to_owned(),
        UndoOutcome::Final => {
            let others = if topics.contains_key(&UndoOutcome::Partial) {
                "Of the others, those that are in the bucket"
            } else {
                "The others"
            };
            let text = format!(
                "Deleted records of {names} cannot be restored. {others} can be undeleted until {until}."
            );
            return Some(Prospect { outcome: UndoOutcome::Partial, text });
        }
        UndoOutcome::Unknown => format!(
            "The last records of {names} may not be in the bucket, and the deletion is refused unless they can be uploaded."
        ),
        UndoOutcome::Refused => format!(
            "The deletion is refused, because it could not be undone: the bucket is unavailable, and lacks the last records \
             of {names}. Try again later, or pass --purge on the command line."
        ),
    };
    Some(Prospect { outcome: worst, text })
}

/// The state of the uploads that would precede the removals.
struct Uploads {
    is_bucket_reachable: bool,
    by_topic: BTreeMap<Arc<str>, Vec<PartitionStatus>>,
}

impl Uploads {
    async fn before(broker: &Arc<Broker>, planned: &[PlannedRemoval]) -> Self {
        let mut topics: Vec<Arc<Topic>> = planned.iter().map(|removal| Arc::clone(&removal.topic)).collect();
        topics.retain(|topic| saves_last_records(broker, topic));
        topics.sort_by_key(|topic| topic.id());
        topics.dedup_by_key(|topic| topic.id());
        if topics.is_empty() {
            return Self { is_bucket_reachable: true, by_topic: BTreeMap::new() };
        }

        let (is_bucket_reachable, status) =
            tokio::join!(is_bucket_reachable(broker), status::gather(broker, &topics));
        let mut by_topic: BTreeMap<Arc<str>, Vec<PartitionStatus>> = BTreeMap::new();
        for partition in status.partitions {
            by_topic.entry(Arc::clone(&partition.topic)).or_default().push(partition);
        }
        Self { is_bucket_reachable, by_topic }
    }
}

fn outcome_of(broker: &Broker, planned: &PlannedRemoval, uploads: &Uploads) -> UndoOutcome {
    if planned.removal == Removal::Final || !is_undoable(broker, &planned.topic) {
        return UndoOutcome::Final;
    }
    if !saves_last_records(broker, &planned.topic) {
        return UndoOutcome::Partial;
    }

    let mut will_fail = false;
    let mut may_fail = planned.is_incomplete;
    for partition in uploads.by_topic.get(&**planned.topic.name()).into_iter().flatten() {
        let Some(&end) = planned.ends.get(&partition.partition) else { continue };
        let Ok(storage) = &partition.storage else {
            may_fail = true;
            continue;
        };

        let is_uploaded = end <= storage.uploaded_end.unwrap_or(storage.local_start);
        if !is_uploaded {
            will_fail |= !uploads.is_bucket_reachable;
            may_fail |= storage.problem.is_some();
        }
    }

    if !will_fail && !may_fail {
        UndoOutcome::Undoable
    } else if planned.removal == Removal::Retention {
        UndoOutcome::Partial
    } else if will_fail {
        UndoOutcome::Refused
    } else {
        UndoOutcome::Unknown
    }
}

/// Such as "topic 'a', topic 'b' and 3 more".
fn names_of(Caller { broker, context }: &Caller, topics: &BTreeSet<&str>) -> String {
    let access = AccessCheck::new(broker, context);
    let visible = topics.iter().filter(|topic| access.may_describe_topic(topic));
    let named: Vec<String> = visible.take(MAX_NAMES).map(|topic| format!("topic '{topic}'")).collect();

    match topics.len() - named.len() {
        0 => named.join(", "),
        _ if named.is_empty() => "topics that you may not describe".to_owned(),
        others => format!("{} and {others} more", named.join(", ")),
    }
}
