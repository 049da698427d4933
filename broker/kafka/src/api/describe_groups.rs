//! DescribeGroups (15), versions 0 to 6: members and state of groups.
//!
//! DescribeGroups v4 adds static members and v5 the flexible encoding. From version 6 an unknown group gets
//! GROUP_ID_NOT_FOUND; earlier versions report state Dead without an error. A group listed twice is described once, so
//! that a small request cannot produce a huge response.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        describe_groups::{
            DescribeGroupsRequest, DescribeGroupsResponse, DescribedGroup, DescribedGroupMember,
        },
        metadata::OPERATIONS_NOT_ASKED,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::groups::{Described, describe_classic},
};
use consumer_groups::request::GroupDescription;

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let groups =
        describe_classic(broker, context, request.groups, request.include_authorized_operations).await;

    let groups = groups.into_iter().map(|Described { group_id, result, authorized_operations }| {
        let group = match result {
            Ok(Some(description)) => described(description),
            Ok(None) => unknown(context.version, &group_id),
            Err(error) => {
                let (error_code, error_message) = error.fields();
                DescribedGroup { error_code, error_message, ..DescribedGroup::default() }
            }
        };
        DescribedGroup {
            group_id,
            authorized_operations: authorized_operations.unwrap_or(OPERATIONS_NOT_ASKED),
            ..group
        }
    });
    DescribeGroupsResponse { groups: groups.collect(), ..DescribeGroupsResponse::default() }
}

fn unknown(version: i16, group_id: &str) -> DescribedGroup {
    let mut group = DescribedGroup { group_state: Str::from_static("Dead"), ..DescribedGroup::default() };
    if version >= 6 {
        group.error_code = ErrorCode::GroupIdNotFound.number();
        group.error_message = Some(Str::from(format!("there is no group '{group_id}'")));
    }
    group
}

fn described(description: GroupDescription) -> DescribedGroup {
    DescribedGroup {
        group_state: Str::from_static(description.state.name()),
        protocol_type: Str::from(&*description.protocol_type),
        protocol_data: Str::from(&*description.protocol),
        members: description
            .members
            .into_iter()
            .map(|member| DescribedGroupMember {
                member_id: Str::from(&*member.member_id),
                group_instance_id: member.instance_id.as_deref().map(Str::from),
                client_id: Str::from(&*member.client_id),
                client_host: Str::from(&*member.client_host),
                member_metadata: member.metadata,
                member_assignment: member.assignment,
            })
            .collect(),
        ..DescribedGroup::default()
    }
}
