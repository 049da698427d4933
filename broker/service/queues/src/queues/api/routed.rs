//! The operations on share offsets that find the coordinator themselves, and retry during a failover.

use std::collections::BTreeMap;

use alluvium_service_core::{
    caller::{Caller, only},
    error::ServiceError,
    groups::api::routed::on_coordinator,
    items::truncated,
};

use super::{ShareTopic, remote};

/// Returns the start offsets, lag and record counts of a share group, in the topics that the caller may describe.
pub async fn share_offsets(caller: &Caller, group: &str) -> Result<Vec<ShareTopic>, ServiceError> {
    let groups = vec![(truncated(group), None)];
    let local = move |Caller { broker, context }| async move {
        only(super::describe_share_offsets(&broker, &context, groups, true).await)?.1
    };
    let remote = |node| remote::share_offsets(caller, node, group);
    on_coordinator(caller, group, "DescribeShareGroupOffsets", local, remote).await
}

/// Sets the start offsets of an empty share group, by partition.
pub async fn alter_share_offsets(
    caller: &Caller,
    group: &str,
    topic: &str,
    offsets: &BTreeMap<i32, i64>,
) -> Result<(), ServiceError> {
    let group_id = truncated(group);
    let topics = vec![(topic.into(), offsets.clone().into_iter().collect())];
    let local = move |Caller { broker, context }| async move {
        let changes = super::alter_share_offsets(&broker, &context, &group_id, topics).await?;
        changes.result?;
        let (_, _, partitions) = only(changes.topics)?;
        partitions.into_iter().try_for_each(|(_, result)| result.map_err(|error| error.error.into()))
    };
    let remote = |node| remote::alter_share_offsets(caller, node, group, topic, offsets);
    on_coordinator(caller, group, "AlterShareGroupOffsets", local, remote).await
}
