//! ListGroups (16), versions 0 to 5: the groups that this broker coordinates. Version 3 adds the flexible encoding,
//! version 4 a filter by group state (KIP-518), and version 5 a filter by group type (KIP-848).

use std::sync::Arc;

use alluvium_protocol::{
    Str,
    messages::list_groups::{ListGroupsRequest, ListGroupsResponse, ListedGroup},
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::groups,
};
use consumer_groups::request;

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: ListGroupsRequest,
) -> ListGroupsResponse {
    let filter = request::ListGroups {
        states: request.states_filter.iter().map(|state| Arc::from(&**state)).collect(),
        types: request.types_filter.iter().map(|kind| Arc::from(&**kind)).collect(),
    };
    let (groups, code) = groups::list(broker, context, filter).await;

    let groups = groups.into_iter().map(|group| ListedGroup {
        group_id: Str::from(&*group.group_id),
        protocol_type: Str::from(&*group.protocol_type),
        group_state: Str::from_static(group.state.name()),
        group_type: Str::from_static(group.kind),
    });
    ListGroupsResponse { groups: groups.collect(), error_code: code.number(), ..Default::default() }
}
