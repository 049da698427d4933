//! AlterClientQuotas (49), versions 0 and 1: sets and removes quotas (KIP-546).
//!
//! An invalid entry fails with INVALID_REQUEST and leaves its entity unchanged; the other entries are still applied. An
//! `ip` entity must be an IP address, not a host name.

use std::{collections::HashSet, net::IpAddr};

use alluvium_protocol::{
    ErrorCode,
    messages::{
        alter_client_quotas::{
            AlterClientQuotasRequest, AlterClientQuotasResponse, OpData, QuotaAlterationResult,
        },
        describe_client_quotas::EntityData,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::ServiceError,
};
use replication::access::{AccessChange, Entity, Part, Quota, Rate};

use super::{
    alter_configs::outcome,
    describe_client_quotas::{CLIENT_ID, IP, USER},
};

pub(super) async fn handle(
    broker: &Broker,
    _: &Context,
    request: AlterClientQuotasRequest,
) -> AlterClientQuotasResponse {
    let (mut seen, mut all) = (HashSet::new(), Vec::new());
    let checked = request.entries.iter().map(|entry| {
        let entity = entity(&entry.entity)?;
        if !seen.insert(entity.clone()) {
            return Err("duplicate entity in the request".to_owned());
        }
        all.extend(changes(&entity, &entry.ops)?.into_iter().filter(|_| !request.validate_only));
        Ok(())
    });
    let checked: Vec<_> = checked.collect();
    let made = broker.node.change_access(|_| (all, ())).await.map_err(ServiceError::from);
    let entries = request.entries.into_iter().zip(checked).map(|(entry, checked)| {
        let checked = checked.map_err(|reason| ServiceError::new(ErrorCode::InvalidRequest, reason));
        let (error_code, error_message) = outcome(checked.and(made.clone()));
        QuotaAlterationResult { error_code, error_message, entity: entry.entity }
    });
    AlterClientQuotasResponse { throttle_time_ms: 0, entries: entries.collect() }
}

fn entity(parts: &[EntityData]) -> Result<Entity, String> {
    let mut entity = Entity::default();
    for EntityData { entity_type, entity_name } in parts {
        let part = match entity_type.as_str() {
            USER => &mut entity.user,
            CLIENT_ID => &mut entity.client,
            IP if parts.len() == 1 => &mut entity.ip,
            IP => return Err(format!("'{IP}' cannot be combined with another entity type")),
            _ => return Err(format!("the entity types are '{USER}', '{CLIENT_ID}' and '{IP}'")),
        };
        *part = match entity_name.as_deref() {
            _ if *part != Part::Absent => return Err(format!("duplicate entity type '{entity_type}'")),
            None => Part::Default,
            Some(name) if entity_type.as_str() == IP => {
                let address: IpAddr =
                    name.parse().map_err(|_| format!("'{name:.100}' is not an IP address"))?;
                Part::Named(address.to_canonical().to_string().into())
            }
            Some(name) => Part::Named(name.into()),
        };
    }
    if parts.is_empty() { Err("the entity is empty".to_owned()) } else { Ok(entity) }
}

fn changes(entity: &Entity, ops: &[OpData]) -> Result<Vec<AccessChange>, String> {
    let fits = |quota: &Quota| (*quota == Quota::Connection) == (entity.ip != Part::Absent);
    let mut seen = HashSet::new();
    let changes = ops.iter().map(|OpData { key, value, remove }| {
        let quota = Quota::from_name(key).filter(fits).ok_or_else(|| {
            let known: Vec<_> = Quota::VALUES.iter().copied().filter(fits).map(Quota::name).collect();
            format!(
                "invalid quota '{:.100}' for this entity; valid quotas: {}",
                key.as_str(),
                known.join(", ")
            )
        })?;
        let is_whole = !matches!(quota, Quota::Request | Quota::Mutation);
        let rate = match Rate::new(*value) {
            _ if !seen.insert(quota) => return Err(format!("duplicate quota {key}")),
            _ if *remove => None,
            None => return Err(format!("{key} must be greater than 0")),
            Some(_) if is_whole && value.fract() != 0.0 => return Err(format!("{key} must be an integer")),
            rate => rate,
        };
        Ok(AccessChange::Quota(entity.clone(), quota, rate))
    });
    changes.collect()
}
