//! AlterClientQuotas (49), versions 0 and 1: sets and removes quotas (KIP-546).
//!
//! An invalid entry fails with INVALID_REQUEST and leaves its entity unchanged; the other entries are still applied. An
//! `ip` entity must be an IP address, not a host name.

use alluvium_protocol::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, QuotaAlterationResult,
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::security::{self, QuotaAlteration},
};

use super::error_response::{ErrorResponse, error_fields};

pub(super) async fn handle(
    broker: &Broker,
    context: &Context,
    request: AlterClientQuotasRequest,
) -> AlterClientQuotasResponse {
    let entries = request.entries.iter().map(|entry| QuotaAlteration {
        entity: entry.entity.iter().map(Into::into).collect(),
        changes: entry.ops.iter().map(Into::into).collect(),
    });
    let entries: Vec<_> = entries.collect();
    let results = match security::alter_quotas(broker, context, &entries, request.validate_only).await {
        Ok(results) => results,
        Err(code) => return request.error_response(code.number()),
    };

    let entries = request.entries.into_iter().zip(results).map(|(entry, result)| {
        let (error_code, error_message) = error_fields(&result);
        QuotaAlterationResult { error_code, error_message, entity: entry.entity }
    });
    AlterClientQuotasResponse { throttle_time_ms: 0, entries: entries.collect() }
}
