//! The configured quotas of users, client IDs and IP addresses (KIP-546).

use std::{collections::HashSet, net::IpAddr};

use alluvium_protocol::{ErrorCode, Str};
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER, audit,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    context::Context,
    error::ServiceError,
};
use replication::metadata::access::{Access, AccessChange, Entity, Part, Quota, Rate, acl::Operation};

use super::remote;

const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const IP: &str = "ip";

/// Match types: exact name, the default entity, or any entity of the type.
const EXACT: i8 = 0;
const DEFAULT: i8 = 1;
const ANY: i8 = 2;

#[derive(PartialEq)]
pub struct EntityComponent {
    /// `user`, `client-id` or `ip`.
    pub entity_type: Str,
    /// `None` is the default entity.
    pub entity_name: Option<Str>,
}

/// A condition on one component of an entity.
pub struct QuotaFilter {
    pub entity_type: Str,
    /// What the filter matches: 0 for the entity called `name`, 1 for the default entity, or 2 for any entity of
    /// `entity_type`.
    pub match_type: i8,
    pub name: Option<Str>,
}

pub struct EntityQuotas {
    pub entity: Vec<EntityComponent>,
    pub values: Vec<(Quota, Rate)>,
}

pub struct QuotaAlteration {
    pub entity: Vec<EntityComponent>,
    pub changes: Vec<QuotaChange>,
}

pub struct QuotaChange {
    pub key: Str,
    /// Ignored if `remove` is set.
    pub value: f64,
    pub remove: bool,
}

/// Returns the quota entities that match all `filters`. If `strict` is set, omits entities that have a component that
/// no filter mentions. Requires DESCRIBE_CONFIGS on the cluster.
pub fn describe_quotas(
    broker: &Broker,
    context: &Context,
    filters: &[QuotaFilter],
    strict: bool,
) -> Result<Result<Vec<EntityQuotas>, ServiceError>, ErrorCode> {
    AccessCheck::new(broker, context).require(Operation::DescribeConfigs, CLUSTER)?;
    Ok(validate_filters(filters).map(|()| matching(&broker.node().metadata().access, filters, strict)))
}

/// Returns one result per entry. Requires ALTER_CONFIGS on the cluster.
pub async fn alter_quotas(
    broker: &Broker,
    context: &Context,
    entries: &[QuotaAlteration],
    validate_only: bool,
) -> Result<Vec<Result<(), ServiceError>>, ErrorCode> {
    AccessCheck::new(broker, context).require(Operation::AlterConfigs, CLUSTER)?;
    if !validate_only {
        for entry in entries {
            audit::change_requested(context, "change quotas", describe(entry));
        }
    }

    let local = async {
        let results = commit(broker, entries, validate_only).await;
        for (entry, result) in entries.iter().zip(&results) {
            if result.is_ok() && !validate_only {
                let change =
                    Change::new("quotas_changed", CLUSTER, format!("changed quotas: {}", describe(entry)));
                trail::record(broker, Actor::Client(context), change);
            }
        }
        Ok(results)
    };
    remote::alter_quotas(broker, context, entries, validate_only, local).await
}

/// Such as `user=ann producer_byte_rate=1024`. A quota that is removed has no value.
fn describe(alteration: &QuotaAlteration) -> String {
    let mut words = Vec::new();
    for part in &alteration.entity {
        words.push(format!("{}={}", part.entity_type, part.entity_name.as_deref().unwrap_or("<default>")));
    }
    for change in &alteration.changes {
        let value = if change.remove { String::new() } else { change.value.to_string() };
        words.push(format!("{}={value}", change.key));
    }
    words.join(" ")
}

/// Validates each entry, and commits the changes of the valid ones together. Returns a result for each entry: its own
/// error if it is invalid, or else the result of that commit.
async fn commit(
    broker: &Broker,
    entries: &[QuotaAlteration],
    validate_only: bool,
) -> Vec<Result<(), ServiceError>> {
    let mut seen = HashSet::new();
    let mut all_changes = Vec::new();
    let validations = entries.iter().map(|entry| {
        let entity = parse_entity(&entry.entity)?;
        if !seen.insert(entity.clone()) {
            return Err("duplicate entity in the request".to_owned());
        }

        let changes = parse_changes(&entity, &entry.changes)?;
        if !validate_only {
            all_changes.extend(changes);
        }
        Ok(())
    });
    // Collecting runs the closure, which fills `all_changes`.
    let validations: Vec<_> = validations.collect();

    // With `validate_only`, there are no changes, and this only checks that this node is the controller.
    let committed = broker.node().change_access(|_| (all_changes, ())).await.map_err(ServiceError::from);
    validations
        .into_iter()
        .map(|validation| validation.map_err(ServiceError::invalid).and(committed.clone()))
        .collect()
}

/// The changes that `alteration` would make.
pub(super) fn changes_of(alteration: &QuotaAlteration) -> Result<Vec<AccessChange>, String> {
    parse_changes(&parse_entity(&alteration.entity)?, &alteration.changes)
}

fn parse_entity(parts: &[EntityComponent]) -> Result<Entity, String> {
    let mut entity = Entity::default();
    for EntityComponent { entity_type, entity_name } in parts {
        let part = match entity_type.as_str() {
            USER => &mut entity.user,
            CLIENT_ID => &mut entity.client,
            IP if parts.len() == 1 => &mut entity.ip,
            IP => return Err(format!("'{IP}' cannot be combined with another entity type")),
            _ => return Err(format!("the entity types are '{USER}', '{CLIENT_ID}' and '{IP}'")),
        };

        if *part != Part::Absent {
            return Err(format!("duplicate entity type '{entity_type}'"));
        }
        *part = match entity_name.as_deref() {
            None => Part::Default,
            Some(name) if entity_type.as_str() == IP => {
                let address: IpAddr =
                    name.parse().map_err(|_| format!("'{name:.100}' is not an IP address"))?;
                Part::Named(address.to_canonical().to_string().into())
            }
            Some(name) => Part::Named(name.into()),
        };
    }

    if parts.is_empty() {
        return Err("the entity is empty".to_owned());
    }
    Ok(entity)
}

fn parse_changes(entity: &Entity, changes: &[QuotaChange]) -> Result<Vec<AccessChange>, String> {
    // An IP address has only the connection quota, and no other entity has that one.
    let applies = |quota: &Quota| (*quota == Quota::Connection) == (entity.ip != Part::Absent);
    let mut seen = HashSet::new();
    let changes = changes.iter().map(|QuotaChange { key, value, remove }| {
        let quota = Quota::from_name(key).filter(applies).ok_or_else(|| {
            let known: Vec<_> = Quota::VALUES.iter().copied().filter(applies).map(Quota::name).collect();
            format!(
                "invalid quota '{:.100}' for this entity; valid quotas: {}",
                key.as_str(),
                known.join(", ")
            )
        })?;

        if !seen.insert(quota) {
            return Err(format!("duplicate quota {key}"));
        }
        if *remove {
            return Ok(AccessChange::Quota(entity.clone(), quota, None));
        }

        let Some(rate) = Rate::new(*value) else { return Err(format!("{key} must be greater than 0")) };
        let is_integer = !matches!(quota, Quota::Request | Quota::Mutation);
        if is_integer && value.fract() != 0.0 {
            return Err(format!("{key} must be an integer"));
        }
        Ok(AccessChange::Quota(entity.clone(), quota, Some(rate)))
    });
    changes.collect()
}

fn matching(access: &Access, filters: &[QuotaFilter], strict: bool) -> Vec<EntityQuotas> {
    let mut entries: Vec<EntityQuotas> = Vec::new();
    for ((entity, quota), rate) in &access.quotas {
        let entity = parts(entity);
        let has = |filter: &QuotaFilter| {
            entity.iter().any(|part| {
                part.entity_type == filter.entity_type
                    && (filter.match_type == ANY || part.entity_name == filter.name)
            })
        };
        if !filters.iter().all(has) || (strict && entity.len() > filters.len()) {
            continue;
        }

        // The quotas are sorted by entity, so those of one entity follow each other.
        let value = (*quota, *rate);
        match entries.last_mut().filter(|last| last.entity == entity) {
            Some(last) => last.values.push(value),
            None => entries.push(EntityQuotas { entity, values: vec![value] }),
        }
    }
    entries
}

fn parts(Entity { user, client, ip }: &Entity) -> Vec<EntityComponent> {
    let parts = [(CLIENT_ID, client), (IP, ip), (USER, user)].into_iter().filter_map(|(kind, part)| {
        let entity_name = match part {
            Part::Absent => return None,
            Part::Default => None,
            Part::Named(name) => Some(Str::from(&**name)),
        };
        Some(EntityComponent { entity_type: Str::from_static(kind), entity_name })
    });
    parts.collect()
}

fn validate_filters(components: &[QuotaFilter]) -> Result<(), ServiceError> {
    let invalid = |reason: String| Err(ServiceError::invalid(reason));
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
            return Err(ServiceError::new(ErrorCode::UnsupportedVersion, reason));
        }

        match (component.match_type, &component.name) {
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
    Ok(())
}
