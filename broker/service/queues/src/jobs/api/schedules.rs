//! The cron schedules of a job queue. Changing one requires WRITE on the job topic, and reading them requires READ.
//!
//! A tick is a time that a schedule's pattern matches. At each, the broker submits a job.

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::mutations,
    append::api::authorize_append,
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    partitions::Topic,
    rpc::{
        Call,
        kafka::{client_id_for, context_of},
        routing::RouteTarget,
    },
};
use bytes::Bytes;

use super::{authorize_read, find, find_or_create};
pub use crate::jobs::schedules::{Schedule, Ticks};
use crate::jobs::{
    calls::SetSchedule,
    schedules::{Stored, TimeSlice, stored_form, warning},
};

const MAX_NAME_BYTES: usize = 200;
const MAX_PAYLOAD_BYTES: usize = 4 << 10;

pub struct Described {
    pub name: String,
    pub schedule: Schedule,
    /// The principal that submits the jobs.
    pub creator: String,
    pub next_ms: Option<i64>,
    /// How an ambiguous pattern is read.
    pub warning: Option<&'static str>,
}

fn described(caller: &Caller, name: &str, Stored { schedule, creator, .. }: Stored) -> Described {
    let ticks = Ticks::parse(&schedule.cron, &schedule.time_zone).ok();
    let creator =
        context_of(&creator).map(|context| context.principal.as_str().to_owned()).unwrap_or_default();
    Described {
        name: name.to_owned(),
        warning: warning(&schedule.cron),
        schedule,
        creator,
        next_ms: ticks.and_then(|ticks| ticks.after(caller.broker.clock.now_ms())),
    }
}

async fn stored(caller: &Caller, topic: &Topic, name: &str) -> Result<Option<Stored>, ServiceError> {
    let image = caller.broker.node().confirmed_metadata().await?;
    Ok(image.catalog.get(topic.id(), name).and_then(|value| postcard::from_bytes(value).ok()))
}

/// Creates or replaces a schedule, and creates its queue as a submission would.
pub async fn set(
    caller: &Caller,
    queue: &str,
    name: &str,
    mut schedule: Schedule,
) -> Result<Described, ServiceError> {
    authorize_append(caller, queue)?;
    let now_ms = caller.broker.clock.now_ms();
    check(name, &schedule, now_ms).map_err(ServiceError::invalid)?;
    schedule.cron = stored_form(&schedule.cron);

    let topic = find_or_create(caller, queue).await?;
    mutations::admit(caller).await;
    // A permission may have been revoked during that wait.
    authorize_append(caller, queue)?;

    // If only the payload changes, a tick that is due at this moment must still run.
    let has_same_ticks =
        |old: &Stored| old.schedule.cron == schedule.cron && old.schedule.time_zone == schedule.time_zone;
    let before = stored(caller, &topic, name).await?.filter(has_same_ticks);
    let created_ms = before.map_or(caller.broker.clock.now_ms(), |old| old.created_ms);

    let mut creator = caller.context.clone();
    creator.groups = creator.groups.shortened();
    let stored = Stored { schedule, creator: client_id_for(&creator)?.to_string(), created_ms };
    let value = postcard::to_vec(&stored).expect("a schedule can be encoded");
    store(caller, &topic, name, Some(value.into())).await?;
    Ok(described(caller, name, stored))
}

fn check(name: &str, schedule: &Schedule, now_ms: i64) -> Result<(), String> {
    let is_legal = |character: char| character.is_alphanumeric() || "._-".contains(character);
    if !(1..=MAX_NAME_BYTES).contains(&name.len())
        || !name.chars().all(is_legal)
        || name.chars().all(|character| character == '.')
    {
        return Err(format!(
            "a schedule's name has 1 to {MAX_NAME_BYTES} bytes: letters, digits, '.', '_' and '-'"
        ));
    }
    if let Some(payload) = schedule.payload.as_ref()
        && payload.len() > MAX_PAYLOAD_BYTES
    {
        return Err(format!(
            "a schedule's payload has at most {MAX_PAYLOAD_BYTES} bytes, not {}",
            payload.len()
        ));
    }

    let ticks = Ticks::parse(&schedule.cron, &schedule.time_zone)?;
    if ticks.after(now_ms).is_none() {
        return Err(format!("the cron pattern '{}' matches no future time", schedule.cron));
    }
    Ok(())
}

async fn store(caller: &Caller, topic: &Topic, name: &str, value: Option<Bytes>) -> Result<(), ServiceError> {
    SetSchedule { topic: topic.id(), name: name.to_owned(), value }
        .send_with_retries(&caller.broker, RouteTarget::Controller)
        .await
}

pub async fn list(caller: &Caller, queue: &str) -> Result<Vec<Described>, ServiceError> {
    authorize_read(caller, queue)?;
    let topic = find(caller, queue).await?;
    let image = caller.broker.node().confirmed_metadata().await?;

    let mut all = Vec::new();
    let mut slice = TimeSlice::start();
    let stored: Vec<_> = image.catalog.of_topic(topic.id()).collect();
    for (name, value) in stored {
        if let Ok(schedule) = postcard::from_bytes(value) {
            all.push(described(caller, name, schedule));
        }
        slice.yield_if_over().await;
    }
    Ok(all)
}

pub async fn get(caller: &Caller, queue: &str, name: &str) -> Result<Described, ServiceError> {
    authorize_read(caller, queue)?;
    let stored = stored(caller, &*find(caller, queue).await?, name).await?;
    Ok(described(caller, name, stored.ok_or_else(|| unknown(queue, name))?))
}

pub async fn delete(caller: &Caller, queue: &str, name: &str) -> Result<(), ServiceError> {
    authorize_append(caller, queue)?;
    let topic = find(caller, queue).await?;
    stored(caller, &topic, name).await?.ok_or_else(|| unknown(queue, name))?;
    store(caller, &topic, name, None).await
}

fn unknown(queue: &str, name: &str) -> ServiceError {
    ServiceError::new(ErrorCode::ResourceNotFound, format!("queue '{queue}' has no schedule '{name:.200}'"))
}
