//! Sets a restored coordinator back to an earlier state, because the results of its groups' later work may be lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use uuid::Uuid;

use super::{Coordinator, offset_record};
use crate::{Carried, assigned::PartitionId, pending::OffsetKey, record::Record, request::CommittedOffset};

/// A topic of a restored cluster.
pub struct RestoredTopic {
    pub id: Uuid,
    /// By partition.
    pub logs: BTreeMap<i32, RestoredLog>,
}

#[derive(Clone, Copy)]
pub struct RestoredLog {
    pub start: i64,
    /// Its end at the time of the earlier state.
    pub earlier_end: i64,
    pub end: i64,
}

#[derive(Default)]
pub struct Rewound {
    pub records: Vec<Record>,
    /// The groups that had no offset in the earlier state, and now repeat records from before it.
    pub restarted: BTreeSet<Arc<str>>,
}

impl Coordinator {
    /// Sets all offsets and queues back to those of `earlier`.
    ///
    /// Where `earlier` has none, the group continues at the start of the log. Without an offset, a consumer with
    /// `auto.offset.reset=latest` would skip to the end, and nothing records where it had begun.
    pub fn rewind(&mut self, earlier: &Self, topics: &BTreeMap<Arc<str>, RestoredTopic>) -> Rewound {
        let mut rewound = Rewound::default();

        // For each topic that a group reads, one of its offsets.
        let mut readers = BTreeMap::new();
        for stored in earlier.offsets().chain(self.offsets()) {
            if topics.get(stored.topic).is_some_and(|topic| is_position_in(stored.committed, topic)) {
                readers.insert(
                    (Arc::clone(stored.group_id), Arc::clone(stored.topic)),
                    stored.committed.clone(),
                );
            }
        }

        for ((group_id, name), sibling) in readers {
            let topic = &topics[&name];
            for (&partition, log) in &topic.logs {
                let find = |state: &Self| {
                    let committed = state.find_offset(&group_id, &name, partition)?;
                    is_position_in(committed, topic).then(|| committed.clone())
                };
                let committed = match (find(earlier), find(self)) {
                    // A seek has gone back further.
                    (Some(before), Some(latest)) if latest.offset <= before.offset => continue,
                    (Some(before), _) => before,
                    (None, Some(latest)) if latest.offset <= log.start => continue,
                    // No record has arrived whose commit could be lost.
                    (None, None) if log.end <= log.earlier_end.max(log.start) => continue,
                    (None, latest) => {
                        if log.start < log.earlier_end {
                            rewound.restarted.insert(Arc::clone(&group_id));
                        }
                        moved_to(latest.as_ref().unwrap_or(&sibling), log.start)
                    }
                };

                let key = OffsetKey { group_id: Arc::clone(&group_id), topic: Arc::clone(&name), partition };
                self.put_offset(&key, committed.clone(), 0);
                rewound.records.push(offset_record(key, &committed));
            }
        }

        self.rewind_queues(earlier, topics, &mut rewound);
        rewound
    }

    fn rewind_queues(
        &mut self,
        earlier: &Self,
        topics: &BTreeMap<Arc<str>, RestoredTopic>,
        rewound: &mut Rewound,
    ) {
        let topics: BTreeMap<Uuid, _> = topics.values().map(|topic| (topic.id, topic)).collect();
        let log_of = |partition: PartitionId| topics.get(&partition.topic_id)?.logs.get(&partition.index);

        let groups: BTreeSet<_> = earlier.ledger.groups().chain(self.ledger.groups()).cloned().collect();
        for group in groups {
            let before = earlier.ledger.progress_by_partition(&group);
            for partition in before.keys() {
                if log_of(*partition).is_some() {
                    self.ledger.copy_from(&earlier.ledger, &group, *partition, &mut rewound.records);
                }
            }

            for (partition, progress) in self.ledger.progress_by_partition(&group) {
                let Some(log) = log_of(partition) else { continue };
                let has_progressed = progress.start > log.start || progress.finished > 0;
                if before.contains_key(&partition) || !has_progressed {
                    continue;
                }
                if log.start < log.earlier_end {
                    rewound.restarted.insert(Arc::clone(&group));
                }
                self.ledger.reset(&group, partition, log.start, &mut rewound.records);
            }
        }
    }
}

/// A negative offset means none, and that of a deleted topic says nothing about a new one with its name.
fn is_position_in(committed: &CommittedOffset, topic: &RestoredTopic) -> bool {
    committed.offset >= 0 && committed.is_of(topic.id)
}

fn moved_to(committed: &CommittedOffset, offset: i64) -> CommittedOffset {
    CommittedOffset {
        offset,
        leader_epoch: -1,
        metadata: "".into(),
        log_epoch: None,
        carried: Carried { seek: None, ..committed.carried },
        ..committed.clone()
    }
}
