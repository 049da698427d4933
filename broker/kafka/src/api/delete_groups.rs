//! DeleteGroups (42), versions 0 to 2: removes empty groups with their offsets (KIP-229). Version 2 uses the flexible
//! encoding.

use std::sync::Arc;

use alluvium_protocol::messages::delete_groups::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::groups,
};

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let results = groups::delete(broker, context, request.groups_names).await;
    let results = results
        .into_iter()
        .map(|(group_id, code)| DeletableGroupResult { group_id, error_code: code.number() });
    DeleteGroupsResponse { results: results.collect(), ..DeleteGroupsResponse::default() }
}
