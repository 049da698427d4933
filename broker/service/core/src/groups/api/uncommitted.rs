//! Gives a running group an offset in each partition that has none, before a pause.
//!
//! A consumer forgets its position when it gives a partition up. Without a committed offset it then starts by its
//! `auto.offset.reset`, and `latest` would skip all that was written during the pause. The broker cannot see that setting.
//! An empty partition has only one right offset; for the others, the caller must choose.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use alluvium_security::Principal;
use consumer_groups::request::{OffsetCommit, PartitionCommit};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::routed;
use crate::{
    access::{AccessCheck, trail::listed},
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals, END, START},
    error::ServiceError,
    groups::{Groups, coordinator_of},
    read::api::leader_offsets,
    rpc::{self, Call, CallId},
};

/// How long a group that has just begun to read may take for its first commits. Auto-commit runs every five seconds.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<CommitIfAbsent>(broker);
}

/// Where a group continues in a partition that has records, but no committed offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Uncommitted {
    Start,
    /// The end as of now, before the pause.
    End,
}

/// A partition without a committed offset.
struct Gap {
    topic: Arc<str>,
    topic_id: Uuid,
    partition: i32,
    start: i64,
    end: i64,
}

/// Covers all of the `subscribed` topics, because an eager rebalance takes even the partitions that are not paused. A
/// `choice` requires READ on the group and on the topics that it concerns.
pub(super) async fn fill(
    caller: &Caller,
    group: &str,
    subscribed: &BTreeSet<String>,
    choice: Option<Uncommitted>,
) -> Result<(), ServiceError> {
    let broker = &caller.broker;
    let deadline = Instant::now() + FIRST_COMMIT_TIMEOUT;
    let gaps = loop {
        let gaps = find_gaps(broker, group, subscribed).await?;
        if choice.is_some() || gaps.iter().all(Gap::is_empty) {
            break gaps;
        }
        if Instant::now() >= deadline {
            return Err(needs_choice(caller, group, &gaps));
        }
        sleep(POLL_INTERVAL).await;
    };

    let access = AccessCheck::new(broker, &caller.context);
    let mut offsets = Vec::new();
    for gap in gaps {
        if !gap.is_empty() {
            access.require_group_read(group)?;
            access.reads(&gap.topic)?;
        }
        let offset = if choice == Some(Uncommitted::End) { gap.end } else { gap.start };
        offsets.push(FirstOffset { topic_id: gap.topic_id, partition: gap.partition, offset });
    }

    if !offsets.is_empty() {
        CommitIfAbsent { group: group.to_owned(), offsets }
            .send_with_retries(broker, coordinator_of(group))
            .await?;
    }
    Ok(())
}

impl Gap {
    fn is_empty(&self) -> bool {
        self.start >= self.end
    }
}

/// Leaves out offline partitions: nobody is reading them, and they must not hold up a pause.
async fn find_gaps(
    broker: &Arc<Broker>,
    group: &str,
    topics: &BTreeSet<String>,
) -> Result<Vec<Gap>, ServiceError> {
    let caller = Caller::of(broker);
    let committed = routed::committed(&caller, group).await?;

    let mut gaps = Vec::new();
    for name in topics {
        let Some(topic) = broker.partitions.topic(name) else { continue };
        let has_offset = |index: &i32| committed.get(name).is_some_and(|commits| commits.contains_key(index));
        let missing: Vec<i32> =
            (0..topic.partition_count() as i32).filter(|index| !has_offset(index)).collect();
        if missing.is_empty() {
            continue;
        }

        let reads_committed = true;
        let starts = leader_offsets(&caller, &topic.info, missing.clone(), START, reads_committed).await;
        let ends = leader_offsets(&caller, &topic.info, missing, END, reads_committed).await;
        for (partition, start) in starts {
            if let Some(&end) = ends.get(&partition) {
                let end = end.max(start);
                gaps.push(Gap {
                    topic: Arc::clone(topic.name()),
                    topic_id: topic.id(),
                    partition,
                    start,
                    end,
                });
            }
        }
    }
    Ok(gaps)
}

fn needs_choice(caller: &Caller, group: &str, gaps: &[Gap]) -> ServiceError {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    let mut names = Vec::new();
    for gap in gaps {
        if !gap.is_empty() && access.may_describe_topic(&gap.topic) {
            names.push(format!("{}:{}", gap.topic, gap.partition));
        }
    }

    let places = if names.is_empty() { "some partitions".to_owned() } else { listed(&names) };
    ServiceError::invalid(format!(
        "group '{group}' has no committed offset in {places}, so a pause could make it skip records there. Set 'uncommitted' \
         to 'start', which skips nothing, or to 'end', which skips what its consumers have not read yet. Or, if they commit there at \
         all, wait until they have"
    ))
}

#[derive(Clone, Serialize, Deserialize)]
struct FirstOffset {
    topic_id: Uuid,
    partition: i32,
    offset: i64,
}

/// A member's own commit takes precedence, whether it comes before or after.
#[derive(Clone, Serialize, Deserialize)]
struct CommitIfAbsent {
    group: String,
    offsets: Vec<FirstOffset>,
}

impl Call for CommitIfAbsent {
    type Response = ();
    const ID: CallId = CallId::Plain(58);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let image = broker.node.metadata();
        let mut offsets = Vec::new();
        for FirstOffset { topic_id, partition, offset } in self.offsets {
            let Some(topic) = image.topics_by_id.get(&topic_id) else { continue };
            let topic = Arc::clone(&topic.name);
            offsets.push(PartitionCommit {
                topic,
                topic_id,
                partition,
                offset,
                leader_epoch: -1,
                metadata: Arc::default(),
            });
        }

        let commit = OffsetCommit {
            group_id: self.group.as_str().into(),
            member_id: Arc::default(),
            instance_id: None,
            generation: -1,
            supports_group_not_found: true,
            retention_ms: None,
            offsets,
        };
        let stored = broker.state::<Groups>().execute(broker, &self.group, |coordinator, now_ms, outcome| {
            coordinator.commit_if_absent(commit, now_ms, outcome)
        });
        Ok(stored.await?)
    }
}
