//! Lists, sets and deletes the cron schedules of job queues.

use alluvium_api::{
    UnknownFields,
    schedules::{NewSchedule, Schedule, Schedules},
};
use alluvium_formats::records::json::{bytes_to_json, parse_value};
use alluvium_service::{
    error::ServiceError,
    operations::jobs::schedules::{self, Described},
};
use axum::{Json, http::StatusCode};

use crate::{Reply, User, body::Sent, failure::HttpError, openapi::routes, parameters::Path};

routes! {
    get "/v1/jobs/{queue}/schedules" => list_schedules,
    put "/v1/jobs/{queue}/schedules/{name}" => set_schedule,
    get "/v1/jobs/{queue}/schedules/{name}" => show_schedule,
    delete "/v1/jobs/{queue}/schedules/{name}" => delete_schedule,
}

/// List the schedules of a job queue
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/jobs/{queue}/schedules",
    responses((status = 200, body = Schedules), (status = "default", body = crate::Failure))))]
async fn list_schedules(user: User, Path(queue): Path<String>) -> Reply<Schedules> {
    let listed = schedules::list(&user, &queue).await?;
    Ok(Json(Schedules { schedules: listed.into_iter().map(schedule_body).collect() }))
}

/// Create or replace a schedule, which submits the job `NAME@TIME` at each tick
#[cfg_attr(feature = "openapi", utoipa::path(put, path = "/v1/jobs/{queue}/schedules/{name}", request_body = NewSchedule,
    responses((status = 200, body = Schedule), (status = "default", body = crate::Failure))))]
async fn set_schedule(
    user: User,
    Path((queue, name)): Path<(String, String)>,
    Sent(new): Sent<NewSchedule>,
) -> Reply<Schedule> {
    let payload = match new.payload {
        Some(json) => parse_value("payload", &json).map_err(ServiceError::invalid)?,
        None => None,
    };
    let schedule = schedules::Schedule {
        cron: new.cron.trim().to_owned(),
        time_zone: new.time_zone.unwrap_or_else(|| "UTC".to_owned()),
        payload,
        priority: new.priority.unwrap_or(0),
    };

    Ok(Json(schedule_body(schedules::set(&user, &queue, &name, schedule).await?)))
}

/// Show a schedule
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/jobs/{queue}/schedules/{name}",
    responses((status = 200, body = Schedule), (status = "default", body = crate::Failure))))]
async fn show_schedule(user: User, Path((queue, name)): Path<(String, String)>) -> Reply<Schedule> {
    Ok(Json(schedule_body(schedules::get(&user, &queue, &name).await?)))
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

fn schedule_body(Described { name, schedule, creator, next_ms, warning }: Described) -> Schedule {
    Schedule {
        name,
        cron: schedule.cron,
        time_zone: schedule.time_zone,
        payload: bytes_to_json(schedule.payload.as_deref()),
        priority: schedule.priority,
        creator,
        next_at: next_ms,
        warning: warning.map(str::to_owned),
        unknown: UnknownFields::new(),
    }
}
