//! Fetches a group's description and committed offsets over Kafka's protocol.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::Failure,
    group_member::{decode_assignment, encode_assignment},
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        consumer_group_describe::ConsumerGroupDescribeRequest,
        describe_groups::{DescribeGroupsRequest, DescribedGroup, DescribedGroupMember},
    },
};

/// The description and committed offsets of an existing group.
pub(crate) struct GroupDetails {
    pub(super) described: DescribedGroup,
    pub(crate) committed: BTreeMap<TopicPartition, i64>,
}

impl GroupDetails {
    /// The partitions that are assigned to a member or have a committed offset.
    pub(super) fn partitions(&self) -> BTreeSet<TopicPartition> {
        let members = self.described.members.iter();
        let assigned = members.flat_map(|member| decode_assignment(&member.member_assignment));
        assigned.chain(self.committed.keys().cloned()).collect()
    }
}

/// Fetches a group's description and committed offsets from its coordinator.
///
/// Fails with GROUP_ID_NOT_FOUND if the group does not exist.
pub(crate) async fn known(client: &Client, group: &str) -> Result<GroupDetails, Failure> {
    let described = described(client, group).await?;
    let committed = client.committed(group).await?;
    if &*described.group_state == "Dead" && committed.is_empty() {
        return Err(not_found(client, group).await);
    }
    Ok(GroupDetails { described, committed })
}

/// Describes a classic or consumer-protocol (KIP-848) group. The state is `Dead` if the group does not exist.
pub(crate) async fn described(client: &Client, group: &str) -> Result<DescribedGroup, Failure> {
    let not_found = ErrorCode::GroupIdNotFound.number();
    let request = DescribeGroupsRequest { groups: vec![Str::from(group)], ..Default::default() };
    let mut response = client
        .request_coordinator(group, &request, |response| {
            let code = response.groups.first().map_or(0, |described| described.error_code);
            if code == not_found { 0 } else { code }
        })
        .await?;

    let classic = response.groups.pop().unwrap_or_default();
    if classic.error_code != not_found {
        return Ok(classic);
    }
    Ok(described_as_consumer_group(client, group, classic).await)
}

/// Fills `classic` in from ConsumerGroupDescribe, for a group that DescribeGroups does not know. Returns it unchanged if
/// that request fails.
async fn described_as_consumer_group(
    client: &Client,
    group: &str,
    classic: DescribedGroup,
) -> DescribedGroup {
    let request = ConsumerGroupDescribeRequest { group_ids: vec![Str::from(group)], ..Default::default() };
    let response = client
        .request_coordinator(group, &request, |response| {
            response.groups.first().map_or(0, |described| described.error_code)
        })
        .await;
    let Some(described) = response.ok().and_then(|mut response| response.groups.pop()) else {
        return classic;
    };

    let mut members = Vec::new();
    for member in described.members {
        let mut assigned = Vec::new();
        for topic in &member.assignment.topic_partitions {
            for &partition in &topic.partitions {
                assigned.push(TopicPartition { topic: (*topic.topic_name).into(), partition });
            }
        }

        members.push(DescribedGroupMember {
            member_id: member.member_id,
            client_id: member.client_id,
            client_host: member.client_host,
            member_assignment: encode_assignment(&assigned),
            ..Default::default()
        });
    }
    DescribedGroup {
        group_state: described.group_state,
        protocol_data: described.assignor_name,
        members,
        ..classic
    }
}

/// The failure for a missing group. If a share group has that name, it points to the command for queues.
async fn not_found(client: &Client, group: &str) -> Failure {
    let failure =
        kafka_failure(ErrorCode::GroupIdNotFound.number(), group, &format!("group '{group}'"), None);

    let share_offsets = client.share_group_offsets(group, false).await;
    if share_offsets.is_ok_and(|offsets| !offsets.is_empty()) {
        return failure
            .with_message(format!("'{group}' is a share group"))
            .hint(format!("alluvium queue describe {group}"));
    }
    failure
}
