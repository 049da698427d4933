//! Endpoints for mirrors, which copy topics and group offsets from another cluster.

use std::{collections::BTreeMap, time::Duration};

use alluvium_service::{error::ServiceError, operations::mirrors};
use axum::{Json, http::StatusCode};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Reply, User,
    body::{self, Sent},
};
use crate::{
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query},
    settings::{Values, values_of},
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

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Mirrors {
    mirrors: Vec<Mirror>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Mirror {
    name: String,
    /// Secrets are replaced by `[hidden]`.
    settings: BTreeMap<String, String>,
    source_cluster_id: String,
    paused: bool,
    /// Whether new topics of the source are copied. That ends when the whole mirror is promoted or failed over.
    adds_topics: bool,
    /// Why the last request for the source's topics failed.
    source_error: Option<String>,
    /// How long ago the copied group offsets were read. Null if the current controller has copied none yet.
    offsets_age_ms: Option<i64>,
    /// Whether copying the group offsets has been held up for 5 minutes.
    offsets_stale: bool,
    /// What the next copy of the group offsets waits for, or why the last one was incomplete.
    offsets_problem: Option<String>,
    /// The number of groups at the source that have offsets in the mirrored topics.
    groups: usize,
    topics: Vec<MirrorTopic>,
    /// The source's topics that match the patterns and cannot be copied, with the reason.
    skipped: BTreeMap<String, String>,
    /// The groups that are in use in both clusters, so that their offsets here do not follow the source's.
    uncopied_groups: Vec<MirrorUncopiedGroup>,
    /// The stopped groups whose offsets were copied without waiting for a partition that has an error. After a failover, they
    /// may skip input whose output is missing.
    groups_ahead: Vec<String>,
    /// Why definitions of queues, or ACLs, do not follow the source.
    definition_problems: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorUncopiedGroup {
    group: String,
    topics: Vec<String>,
    /// A sentence that also says what to do.
    reason: String,
}

impl From<mirrors::UncopiedGroup> for MirrorUncopiedGroup {
    fn from(uncopied: mirrors::UncopiedGroup) -> Self {
        Self { group: uncopied.group, topics: uncopied.topics, reason: uncopied.reason }
    }
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorTopic {
    name: String,
    /// `mirroring`, `promoting`, `stopping`, `stopped`, `returning` or `returned`.
    state: &'static str,
    partitions: usize,
    /// The offsets that the source had at the last contact, and that are missing here. For a stopped topic, these are the
    /// source's later writes. Null if that is unknown for a partition.
    lag: Option<i64>,
    /// How long ago every partition had all that the source had. Null if one has never caught up, or the topic is stopped.
    behind_ms: Option<i64>,
    /// The offsets that the source's retention deleted before they were copied.
    missed: i64,
    /// The open transactions, counted in each partition. A failover aborts them.
    open_transactions: usize,
    /// What a promotion waits for, why the last one ended, or which of the source's settings are not copied. For a stopped
    /// topic, why it cannot be checked for late writes although the source is up.
    note: Option<String>,
    /// The partitions that are not being copied.
    problems: Vec<MirrorProblem>,
    /// For a stopped topic, the offset at which the copy of each partition ends, by partition.
    ends: Option<Vec<i64>>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorProblem {
    partition: i32,
    /// `retrying`, `failed` (until the cause is removed) or `diverged` (final).
    severity: &'static str,
    reason: String,
}

impl From<mirrors::MirrorStatus> for Mirror {
    fn from(mirror: mirrors::MirrorStatus) -> Self {
        Self {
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
            topics: mirror.topics.into_iter().map(MirrorTopic::from).collect(),
            skipped: mirror.skipped,
            uncopied_groups: mirror.uncopied_groups.into_iter().map(MirrorUncopiedGroup::from).collect(),
            groups_ahead: mirror.groups_ahead,
            definition_problems: mirror.definition_problems,
        }
    }
}

impl From<mirrors::TopicStatus> for MirrorTopic {
    fn from(topic: mirrors::TopicStatus) -> Self {
        let problems = topic.problems.into_iter().map(|it| MirrorProblem {
            partition: it.partition,
            severity: it.severity.name(),
            reason: it.reason,
        });
        Self {
            name: topic.name,
            state: topic.state.name(),
            partitions: topic.partitions,
            lag: topic.lag,
            behind_ms: topic.behind_ms,
            missed: topic.missed,
            open_transactions: topic.open_transactions,
            note: topic.note,
            problems: problems.collect(),
            ends: topic.ends,
        }
    }
}

/// List the mirrors with their status
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/mirrors", responses((status = 200, body = Mirrors), (status = "default", body = crate::Failure))))]
async fn list_mirrors(user: User) -> Reply<Mirrors> {
    Ok(Json(Mirrors { mirrors: mirrors::list(&user).await?.into_iter().map(Mirror::from).collect() }))
}

/// Show a mirror's status
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/mirrors/{name}", responses((status = 200, body = Mirror), (status = "default", body = crate::Failure))))]
async fn describe_mirror(user: User, Path(name): Path<String>) -> Reply<Mirror> {
    Ok(Json(mirrors::status(&user, &name).await?.into()))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct MirrorSettings {
    /// Values by setting name. Null stands for the default.
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, serde_json::Value>))]
    settings: Values,
}

pub(crate) fn parse_settings(body: &[u8]) -> Result<BTreeMap<String, Option<String>>, ServiceError> {
    // The parser's own error quotes a misplaced value, which may be a password or a key.
    let MirrorSettings { settings } = body::parse(body).map_err(|_| {
        ServiceError::invalid(r#"the body: expected JSON of the form {"settings": {"NAME": "VALUE", ..}}"#)
    })?;
    let values = values_of(settings)?.into_iter();
    Ok(values.map(|(name, value)| (name.to_string(), value.map(|it| it.to_string()))).collect())
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct CreationParams {
    /// Only connect to the source and return the plan.
    dry_run: Option<bool>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorPlan {
    source_cluster_id: String,
    topics: Vec<MirrorPlanTopic>,
    groups: Vec<String>,
    /// What will not work: permissions, settings, groups and users.
    warnings: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorPlanTopic {
    name: String,
    partitions: usize,
    /// Why the topic cannot be copied.
    problem: Option<String>,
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
    let settings = parse_settings(&body)?.into_iter().filter_map(|(name, value)| Some((name, value?)));
    let plan = mirrors::create(&user, &name, settings.collect(), query.dry_run == Some(true)).await?;
    let topics = plan.topics.into_iter().map(|it| MirrorPlanTopic {
        name: it.name,
        partitions: it.partitions,
        problem: it.problem,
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

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct MirrorPromotion {
    /// Empty for the whole mirror, which then copies no new topics either.
    #[serde(default)]
    topics: Vec<String>,
    /// After this time, the topics return to `mirroring`. The default is 60,000.
    timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct MirrorFailover {
    /// Empty for the whole mirror, which then copies no new topics either.
    #[serde(default)]
    topics: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorSwitch {
    /// The topics that are not `stopped` yet. The mirror's status shows their progress.
    topics: Vec<String>,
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

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct MirrorComparison {
    /// The records that are equal in both clusters.
    equal: u64,
    /// The records of a compacted topic that only one cluster still has.
    compacted: u64,
    /// The offset at which the next request continues, which can be the same as before. Null if the partition is finished.
    next: Option<i64>,
    /// Where the comparison ends: the lower of the two high watermarks, or last stable offsets in a compacted topic.
    end: i64,
    /// The source's offsets beyond this cluster's end. Those are not compared.
    lag: i64,
    /// The first difference, with its offset. It ends the comparison.
    difference: Option<String>,
}

/// Compare a partition's records with the source, for a few seconds
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/mirrors/{name}/topics/{topic}/partitions/{partition}/comparison", params(ComparisonParams),
    responses((status = 200, body = MirrorComparison), (status = "default", body = crate::Failure))))]
async fn compare_mirror(
    user: User,
    Path((name, topic, partition)): Path<(String, String, i32)>,
    Query(query): Query<ComparisonParams>,
) -> Reply<MirrorComparison> {
    let rest = match (query.from, query.end) {
        (None, None) => None,
        (Some(from), Some(end)) if (0..=end).contains(&from) => Some((from, end)),
        _ => {
            let reason = "pass the previous response's next as 'from' and its end as 'end', or neither";
            return Err(ServiceError::invalid(reason).into());
        }
    };
    let mirrors::Comparison { equal, compacted, next, end, lag, difference } =
        mirrors::verify(&user, &name, &topic, partition, rest).await?;
    Ok(Json(MirrorComparison { equal, compacted, next, end, lag, difference }))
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
