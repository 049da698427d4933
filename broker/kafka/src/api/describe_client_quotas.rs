//! DescribeClientQuotas (48), versions 0 and 1: quotas of users, clients and addresses (KIP-546).
//!
//! An entity matches if it has every component in the filter. With `strict`, it must have no other components.

use std::{collections::HashSet, sync::Arc};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::describe_client_quotas::{
        ComponentData, DescribeClientQuotasRequest, DescribeClientQuotasResponse, EntityData, EntryData,
        ValueData,
    },
};
use alluvium_service::broker::{Broker, Context};
use replication::access::{Access, Entity, Part};

pub(super) const USER: &str = "user";
pub(super) const CLIENT_ID: &str = "client-id";
pub(super) const IP: &str = "ip";

/// Match types: exact name, the default entity, or any entity of the type.
const EXACT: i8 = 0;
const DEFAULT: i8 = 1;
const ANY: i8 = 2;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    match refusal(&request.components) {
        None => DescribeClientQuotasResponse {
            // On success, Kafka returns an empty message rather than null.
            error_message: Some(Str::default()),
            entries: Some(entries(&broker.node.metadata().access, &request)),
            ..DescribeClientQuotasResponse::default()
        },
        Some((error, reason)) => DescribeClientQuotasResponse {
            error_code: error.number(),
            error_message: Some(Str::from(reason)),
            ..DescribeClientQuotasResponse::default()
        },
    }
}

fn entries(access: &Access, filter: &DescribeClientQuotasRequest) -> Vec<EntryData> {
    let mut entries: Vec<EntryData> = Vec::new();
    for ((entity, quota), rate) in &access.quotas {
        let entity = parts(entity);
        let has = |wanted: &ComponentData| {
            entity.iter().any(|part| {
                part.entity_type == wanted.entity_type
                    && (wanted.match_type == ANY || part.entity_name == wanted.matched)
            })
        };
        if !filter.components.iter().all(has) || (filter.strict && entity.len() > filter.components.len()) {
            continue;
        }
        let value = ValueData { key: Str::from_static(quota.name()), value: rate.value() };
        match entries.last_mut().filter(|last| last.entity == entity) {
            Some(last) => last.values.push(value),
            None => entries.push(EntryData { entity, values: vec![value] }),
        }
    }
    entries
}

fn parts(Entity { user, client, ip }: &Entity) -> Vec<EntityData> {
    let parts = [(CLIENT_ID, client), (IP, ip), (USER, user)].into_iter().filter_map(|(kind, part)| {
        let entity_name = match part {
            Part::Absent => return None,
            Part::Default => None,
            Part::Named(name) => Some(Str::from(&**name)),
        };
        Some(EntityData { entity_type: Str::from_static(kind), entity_name })
    });
    parts.collect()
}

/// Returns the error code and message if the filter is invalid.
fn refusal(components: &[ComponentData]) -> Option<(ErrorCode, String)> {
    let invalid = |reason: String| Some((ErrorCode::InvalidRequest, reason));
    let mut types = HashSet::new();
    for component in components {
        let kind = component.entity_type.as_str();
        if kind.is_empty() {
            return invalid("a filter component has an empty entity type".to_owned());
        }
        if !types.insert(kind) {
            return invalid(format!("duplicate entity type '{kind}' in the filter"));
        }
        if ![USER, CLIENT_ID, IP].contains(&kind) {
            let reason = format!("unknown entity type '{kind}': expected '{USER}', '{CLIENT_ID}' or '{IP}'");
            return Some((ErrorCode::UnsupportedVersion, reason));
        }
        match (component.match_type, &component.matched) {
            (EXACT, Some(_)) | (DEFAULT | ANY, None) => {}
            (EXACT, None) => return invalid(format!("match type {EXACT} needs the name of the {kind}")),
            (DEFAULT | ANY, Some(_)) => {
                return invalid(format!("match type {} takes no name", component.match_type));
            }
            (other, _) => return invalid(format!("unknown match type {other}")),
        }
    }
    if types.contains(IP) && types.len() > 1 {
        return invalid(format!("'{IP}' cannot be combined with another entity type"));
    }
    None
}
