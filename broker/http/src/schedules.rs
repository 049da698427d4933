//! The cron schedules of job queues.

use alluvium_formats::records::json::{bytes_to_json, parse_value};
use alluvium_service::{
    error::ServiceError,
    operations::jobs::schedules::{self, Described},
};
use axum::{Json, http::StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, value::RawValue};

use super::{Reply, User, body::Sent, failure::HttpError};
use crate::{openapi::routes, parameters::Path};

routes! {
    get "/v1/jobs/{queue}/schedules" => list_schedules,
    put "/v1/jobs/{queue}/schedules/{name}" => set_schedule,
    get "/v1/jobs/{queue}/schedules/{name}" => show_schedule,
    delete "/v1/jobs/{queue}/schedules/{name}" => delete_schedule,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewSchedule {
    /// `[SECOND] MINUTE HOUR DAY MONTH WEEKDAY`, or a name such as `@daily`.
    cron: String,
    /// An IANA name, such as `Europe/Berlin`. The default is `UTC`.
    time_zone: Option<String>,
    /// The payload of each job, at most 4 KiB, written like a record's value.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    payload: Option<Box<RawValue>>,
    priority: Option<u8>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Schedule {
    name: String,
    cron: String,
    time_zone: String,
    payload: Value,
    priority: u8,
    /// The principal whose permissions the submissions need.
    creator: String,
    /// The next tick, in milliseconds since the Unix epoch.
    next_at: Option<i64>,
    /// How the pattern is read, if cron dialects disagree on it.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<&'static str>,
}

impl From<Described> for Schedule {
    fn from(Described { name, schedule, creator, next_ms, warning }: Described) -> Self {
        let schedules::Schedule { cron, time_zone, payload, priority } = schedule;
        Self {
            name,
            cron,
            time_zone,
            payload: bytes_to_json(payload.as_deref()),
            priority,
            creator,
            next_at: next_ms,
            warning,
        }
    }
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Schedules {
    schedules: Vec<Schedule>,
}

/// List the schedules of a job queue
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/jobs/{queue}/schedules",
    responses((status = 200, body = Schedules), (status = "default", body = crate::Failure))))]
async fn list_schedules(user: User, Path(queue): Path<String>) -> Reply<Schedules> {
    Ok(Json(Schedules {
        schedules: schedules::list(&user, &queue).await?.into_iter().map(Into::into).collect(),
    }))
}

/// Create or replace a schedule, which submits the job `NAME@TIME` at each tick
#[cfg_attr(feature = "openapi", utoipa::path(put, path = "/v1/jobs/{queue}/schedules/{name}", request_body = NewSchedule,
    responses((status = 200, body = Schedule), (status = "default", body = crate::Failure))))]
async fn set_schedule(
    user: User,
    Path((queue, name)): Path<(String, String)>,
    Sent(new): Sent<NewSchedule>,
) -> Reply<Schedule> {
    let payload =
        new.payload.map(|json| parse_value("payload", &json)).transpose().map_err(ServiceError::invalid)?;
    let schedule = schedules::Schedule {
        cron: new.cron.trim().to_owned(),
        time_zone: new.time_zone.unwrap_or_else(|| "UTC".to_owned()),
        payload: payload.flatten(),
        priority: new.priority.unwrap_or(0),
    };
    Ok(Json(schedules::set(&user, &queue, &name, schedule).await?.into()))
}

/// Show a schedule
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/jobs/{queue}/schedules/{name}",
    responses((status = 200, body = Schedule), (status = "default", body = crate::Failure))))]
async fn show_schedule(user: User, Path((queue, name)): Path<(String, String)>) -> Reply<Schedule> {
    Ok(Json(schedules::get(&user, &queue, &name).await?.into()))
}

/// Delete a schedule; the jobs that it has submitted stay
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/jobs/{queue}/schedules/{name}", responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_schedule(
    user: User,
    Path((queue, name)): Path<(String, String)>,
) -> Result<StatusCode, HttpError> {
    schedules::delete(&user, &queue, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}
