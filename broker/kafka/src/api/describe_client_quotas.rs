//! DescribeClientQuotas (48), versions 0 and 1: quotas of users, clients and addresses (KIP-546).
//!
//! An entity matches if it has every component in the filter. With `strict`, it must have no other components.

use std::sync::Arc;

use alluvium_protocol::{
    Str,
    messages::describe_client_quotas::{
        DescribeClientQuotasRequest, DescribeClientQuotasResponse, EntryData, ValueData,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::security::{self, EntityQuotas, QuotaFilter},
};

use super::error_response::ErrorResponse;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    let filters = request.components.iter().map(|component| QuotaFilter {
        entity_type: component.entity_type.clone(),
        match_type: component.match_type,
        name: component.matched.clone(),
    });
    let filters: Vec<_> = filters.collect();

    match security::describe_quotas(broker, context, &filters, request.strict) {
        Ok(Ok(entities)) => DescribeClientQuotasResponse {
            // On success, Kafka returns an empty message rather than null.
            error_message: Some(Str::default()),
            entries: Some(entities.into_iter().map(entry).collect()),
            ..DescribeClientQuotasResponse::default()
        },
        Ok(Err(error)) => {
            let (error_code, error_message) = error.fields();
            DescribeClientQuotasResponse { error_code, error_message, ..Default::default() }
        }
        Err(code) => request.error_response(code.number()),
    }
}

fn entry(EntityQuotas { entity, values }: EntityQuotas) -> EntryData {
    let values = values
        .into_iter()
        .map(|(quota, rate)| ValueData { key: Str::from_static(quota.name()), value: rate.value() });
    EntryData { entity: entity.iter().map(Into::into).collect(), values: values.collect() }
}
