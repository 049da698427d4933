//! Endpoints for mirrors, which copy topics and group offsets from another cluster.

use std::{collections::BTreeMap, time::Duration};

use alluvium_api::{
    UnknownFields,
    mirrors::{
        Mirror, MirrorComparison, MirrorFailover, MirrorPlan, MirrorPlanTopic, MirrorProblem,
        MirrorPromotion, MirrorSettings, MirrorSwitch, MirrorTopic, MirrorUncopiedGroup, Mirrors, Severity,
        TopicState,
    },
};
use alluvium_service::{error::ServiceError, operations::mirrors};
use axum::{Json, http::StatusCode};
use bytes::Bytes;
use serde::Deserialize;

use super::{
    Reply, User,
    body::{self, Sent},
};
use crate::{
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query},
    settings::values_of,
};

const DEFAULT_PROMOTION_TIMEOUT_MS: u64 = 60_000;

routes! {
    get "/v1/mirrors" => list_mirrors,
    get "/v1/mirrors/{name}" => describe_mirror,
    put "/v1/mirrors/{name}" => create_mirror,
    patch "/v1/mirrors/{name}" => change_mirror,
    delete "/v1/mirrors/{name}" => delete_mirror,
    post "/v1/mirrors/{name}/pause" => pause_mirror,
    post "/v1/mirrors/{name}/resume" => resume_mirror,
    post "/v1/mirrors/{name}/promote" => promote_mirror,
    post "/v1/mirrors/{name}/failover" => fail_over_mirror,
    get "/v1/mirrors/{name}/topics/{topic}/partitions/{partition}/comparison" => compare_mirror,
}

/// List the mirrors with their status
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/mirrors", responses((status = 200, body = Mirrors), (status = "default", body = crate::Failure))))]
async fn list_mirrors(user: User) -> Reply<Mirrors> {
    let statuses = mirrors::list(&user).await?;
    Ok(Json(Mirrors { mirrors: statuses.into_iter().map(to_mirror).collect() }))
}

/// Show a mirror's status
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/mirrors/{name}", responses((status = 200, body = Mirror), (status = "default", body = crate::Failure))))]
async fn describe_mirror(user: User, Path(name): Path<String>) -> Reply<Mirror> {
    Ok(Json(to_mirror(mirrors::status(&user, &name).await?)))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct CreationParams {
    /// Only connect to the source and return the plan.
    dry_run: Option<bool>,
}

/// Create a mirror, and show what it copies
#[cfg_attr(feature = "openapi", utoipa::path(put, path = "/v1/mirrors/{name}", params(CreationParams), request_body = MirrorSettings,
    responses((status = 200, body = MirrorPlan), (status = "default", body = crate::Failure))))]
async fn create_mirror(
    user: User,
    Path(name): Path<String>,
    Query(query): Query<CreationParams>,
    body: Bytes,
) -> Reply<MirrorPlan> {
    let settings = parse_initial_settings(&body)?;
    let plan = mirrors::create(&user, &name, settings, query.dry_run == Some(true)).await?;

    let topics = plan.topics.into_iter().map(|topic| MirrorPlanTopic {
        name: topic.name,
        partitions: topic.partitions,
        problem: topic.problem,
    });
    Ok(Json(MirrorPlan {
        source_cluster_id: plan.source_cluster_id,
        topics: topics.collect(),
        groups: plan.groups,
        warnings: plan.warnings,
    }))
}

/// Change a mirror's settings
#[cfg_attr(feature = "openapi", utoipa::path(patch, path = "/v1/mirrors/{name}", request_body = MirrorSettings,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn change_mirror(user: User, Path(name): Path<String>, body: Bytes) -> Result<StatusCode, HttpError> {
    mirrors::alter(&user, &name, parse_settings(&body)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Delete a mirror whose topics are all stopped
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/mirrors/{name}", responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_mirror(user: User, Path(name): Path<String>) -> Result<StatusCode, HttpError> {
    mirrors::delete(&user, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Pause a mirror
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/pause", responses((status = 204), (status = "default", body = crate::Failure))))]
async fn pause_mirror(user: User, Path(name): Path<String>) -> Result<StatusCode, HttpError> {
    mirrors::set_paused(&user, &name, true).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Resume a paused mirror
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/resume", responses((status = 204), (status = "default", body = crate::Failure))))]
async fn resume_mirror(user: User, Path(name): Path<String>) -> Result<StatusCode, HttpError> {
    mirrors::set_paused(&user, &name, false).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Start to make mirrored topics writable, once nothing is missing
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/promote", request_body = MirrorPromotion,
    responses((status = 202, body = MirrorSwitch), (status = "default", body = crate::Failure))))]
async fn promote_mirror(
    user: User,
    Path(name): Path<String>,
    Sent(promotion): Sent<MirrorPromotion>,
) -> Result<(StatusCode, Json<MirrorSwitch>), HttpError> {
    let timeout = Duration::from_millis(promotion.timeout_ms.unwrap_or(DEFAULT_PROMOTION_TIMEOUT_MS));
    let topics = mirrors::promote(&user, &name, promotion.topics, timeout).await?;
    Ok((StatusCode::ACCEPTED, Json(MirrorSwitch { topics })))
}

/// Start to make mirrored topics writable, without what has not been copied
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/mirrors/{name}/failover", request_body = MirrorFailover,
    responses((status = 202, body = MirrorSwitch), (status = "default", body = crate::Failure))))]
async fn fail_over_mirror(
    user: User,
    Path(name): Path<String>,
    Sent(failover): Sent<MirrorFailover>,
) -> Result<(StatusCode, Json<MirrorSwitch>), HttpError> {
    let topics = mirrors::fail_over(&user, &name, failover.topics).await?;
    Ok((StatusCode::ACCEPTED, Json(MirrorSwitch { topics })))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct ComparisonParams {
    /// The `next` of the previous response.
    from: Option<i64>,
    /// The `end` of the previous response.
    end: Option<i64>,
}

/// Compare a partition's records with the source, for a few seconds
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/mirrors/{name}/topics/{topic}/partitions/{partition}/comparison", params(ComparisonParams),
    responses((status = 200, body = MirrorComparison), (status = "default", body = crate::Failure))))]
async fn compare_mirror(
    user: User,
    Path((name, topic, partition)): Path<(String, String, i32)>,
    Query(query): Query<ComparisonParams>,
) -> Reply<MirrorComparison> {
    let remaining = match (query.from, query.end) {
        (None, None) => None,
        (Some(from), Some(end)) if (0..=end).contains(&from) => Some((from, end)),
        _ => {
            let reason = "pass the previous response's next as 'from' and its end as 'end', or neither";
            return Err(ServiceError::invalid(reason).into());
        }
    };

    let mirrors::Comparison { equal, compacted, next, end, lag, difference } =
        mirrors::verify(&user, &name, &topic, partition, remaining).await?;
    Ok(Json(MirrorComparison { equal, compacted, next, end, lag, difference }))
}

/// Parses the settings of a new mirror, without those that are null.
pub(crate) fn parse_initial_settings(body: &[u8]) -> Result<BTreeMap<String, String>, ServiceError> {
    let settings = parse_settings(body)?;
    Ok(settings.into_iter().filter_map(|(name, value)| Some((name, value?))).collect())
}

/// Parses a `MirrorSettings`. `None` stands for the default.
fn parse_settings(body: &[u8]) -> Result<BTreeMap<String, Option<String>>, ServiceError> {
    // The parser's own error quotes a misplaced value, which may be a password or a key.
    let MirrorSettings { settings } = body::parse(body).map_err(|_| {
        ServiceError::invalid(r#"the body: expected JSON of the form {"settings": {"NAME": "VALUE", ..}}"#)
    })?;

    let values = values_of(settings)?.into_iter();
    Ok(values.map(|(name, value)| (name.to_string(), value.map(|text| text.to_string()))).collect())
}

fn to_mirror(mut mirror: mirrors::MirrorStatus) -> Mirror {
    let mut topics = Vec::new();
    for topic in std::mem::take(&mut mirror.topics) {
        let lag = mirror.lag_of(&topic);
        topics.push(to_topic(topic, lag));
    }

    Mirror {
        name: mirror.name,
        settings: mirror.settings,
        source_cluster_id: mirror.source_cluster_id,
        paused: mirror.is_paused,
        adds_topics: mirror.adds_topics,
        source_error: mirror.source_error,
        offsets_age_ms: mirror.offsets_age_ms,
        offsets_stale: mirror.are_offsets_stale,
        offsets_problem: mirror.offsets_problem,
        groups: mirror.groups,
        topics,
        skipped: mirror.skipped,
        uncopied_groups: mirror.uncopied_groups.into_iter().map(to_uncopied_group).collect(),
        groups_ahead: mirror.groups_ahead,
        definition_problems: mirror.definition_problems,
    }
}

fn to_uncopied_group(uncopied: mirrors::UncopiedGroup) -> MirrorUncopiedGroup {
    MirrorUncopiedGroup {
        group: uncopied.group,
        topics: uncopied.topics,
        reason: uncopied.reason,
        unknown: UnknownFields::new(),
    }
}

fn to_topic(topic: mirrors::TopicStatus, lag: Option<i64>) -> MirrorTopic {
    let state = match topic.state {
        mirrors::TopicState::Mirroring => TopicState::Mirroring,
        mirrors::TopicState::Promoting => TopicState::Promoting,
        mirrors::TopicState::Stopping => TopicState::Stopping,
        mirrors::TopicState::Stopped => TopicState::Stopped,
        mirrors::TopicState::Returning => TopicState::Returning,
        mirrors::TopicState::Returned => TopicState::Returned,
    };

    MirrorTopic {
        name: topic.name,
        state,
        partitions: topic.partitions,
        lag,
        lag_at_least: topic.last_lag,
        behind_ms: topic.behind_ms,
        missed: topic.missed,
        open_transactions: topic.open_transactions,
        note: topic.note,
        problems: topic.problems.into_iter().map(to_problem).collect(),
        ends: topic.ends,
        unknown: UnknownFields::new(),
    }
}

fn to_problem(problem: mirrors::PartitionProblem) -> MirrorProblem {
    let severity = match problem.severity {
        mirrors::Severity::Retrying => Severity::Retrying,
        mirrors::Severity::Failed => Severity::Failed,
        mirrors::Severity::Diverged => Severity::Diverged,
    };
    MirrorProblem {
        partition: problem.partition,
        severity,
        reason: problem.reason,
        unknown: UnknownFields::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_in_the_settings_quotes_no_value() {
        for body in [
            r#"{"settings": "sasl.password=hunter2"}"#,
            r#"{"settings": {"sasl.password": ["hunter2"]}}"#,
            r#"{"settings": {"sasl.password": hunter2}}"#,
            r#"{"sasl.password": "hunter2"}"#,
            r#""hunter2""#,
        ] {
            assert!(!parse_settings(body.as_bytes()).unwrap_err().reason.contains("hunter2"), "{body}");
        }
        let settings = parse_settings(br#"{"settings": {"a": 1, "b": null}}"#).unwrap();
        assert_eq!((settings["a"].as_deref(), settings["b"].as_deref()), (Some("1"), None));
    }
}
