//! `alluvium mirror status`, which is also the health check of mirrors.

use alluvium_client::failure::Failure;
use hyper::Method;
use serde_json::{Value, json};

use super::{items, late_writes, not_copied, number, text, unhealthy};
use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs, encoded},
    terminal::{
        notice::{note, warn},
        output::{Column, Report, count_of},
    },
};

const COLUMNS: [Column; 14] = [
    Column::left("MIRROR", "mirror"),
    Column::left("TOPIC", "topic"),
    Column::left("STATE", "state"),
    Column::right("PARTITIONS", "partitions"),
    Column::right("LAG", "lag"),
    Column::right("BEHIND-MS", "behind_ms").in_csv("behind_ms"),
    Column::right("MISSED", "missed"),
    Column::right("FAILED", "failed_partitions").in_csv("failed_partitions"),
    Column::right("OFFSETS-AGE-MS", "offsets_age_ms").in_csv("offsets_age_ms"),
    Column::right("OPEN-TRANSACTIONS", "open_transactions").in_csv("open_transactions").wide(),
    Column::left("PAUSED", "paused").wide(),
    Column::left("SOURCE", "source").wide(),
    Column::left("REASON", "reason"),
    Column::left("ENDS", "ends").wide(),
];
/// The fields of a mirror that each of its rows repeats.
const MIRROR_FIELDS: [&str; 10] = [
    "source_cluster_id",
    "paused",
    "adds_topics",
    "source_error",
    "offsets_age_ms",
    "offsets_problem",
    "groups",
    "uncopied_groups",
    "groups_ahead",
    "definition_problems",
];

pub(super) async fn run(context: &Context, name: Option<String>, urls: UrlArgs) -> Result<Report, Failure> {
    let api = Api::connect(context, &urls).await?;
    let path = name.as_ref().map_or_else(|| "mirrors".to_owned(), |it| format!("mirrors/{}", encoded(it)));
    let response = api.call(name.as_deref().unwrap_or("mirrors"), Request::new(Method::GET, path)).await?;
    let mirrors = if name.is_some() { std::slice::from_ref(&response) } else { items(&response["mirrors"]) };
    if mirrors.is_empty() {
        note("there is no mirror; `alluvium mirror create NAME --from HOST:PORT` creates one");
    }
    let mut report = Report::new("mirror status", &COLUMNS);
    for mirror in mirrors {
        let (rows, failures) = assess(mirror);
        for row in rows {
            report.row(row);
        }
        for failure in failures {
            report.fail(failure);
        }
        if let Some(problem) = mirror["offsets_problem"].as_str() {
            warn(format!("the group offsets of mirror '{}': {problem}", text(&mirror["name"])));
        }
    }
    Ok(report)
}

/// A mirror's rows, and what makes it unhealthy. A mirror without topics has one row.
fn assess(mirror: &Value) -> (Vec<Value>, Vec<Failure>) {
    let name = text(&mirror["name"]);
    let topics = items(&mirror["topics"]);
    let is_paused = mirror["paused"] == true;
    let source_error = if is_paused { None } else { mirror["source_error"].as_str() };
    let standstill = match source_error {
        Some(error) => Some(format!("the source is unavailable: {error}")),
        None => is_paused.then(|| "the mirror is paused".to_owned()),
    };
    let mut rows = Vec::new();
    let mut failures = Vec::new();
    let needs_source = topics.iter().any(|topic| !super::has_stopped(topic))
        || topics.is_empty() && mirror["adds_topics"] == true;
    if needs_source && let Some(error) = source_error {
        failures.push(unhealthy(
            "SOURCE_UNAVAILABLE",
            name,
            format!("the source of mirror '{name}' is unavailable: {error}"),
        ));
    }
    let are_offsets_stale = mirror["offsets_stale"] == true;
    if are_offsets_stale
        && standstill.is_none()
        && let Some(problem) = mirror["offsets_problem"].as_str()
    {
        failures.push(unhealthy(
            "OFFSETS_STALE",
            name,
            format!("mirror '{name}' has not copied all group offsets for over 5 minutes: {problem}"),
        ));
    }
    for topic in topics {
        let problems = items(&topic["problems"]);
        let failed = problems.iter().filter(|it| it["severity"] != "retrying").count();
        let problem = worst_problem(problems);
        if failed > 0
            && let Some(problem) = &problem
        {
            let topic = text(&topic["name"]);
            failures.push(unhealthy("PARTITION_FAILED", topic, format!("topic '{topic}': {problem}")));
        }
        let cause = match (text(&topic["state"]), number(&topic["lag"])) {
            ("stopped", lag @ 1..) => {
                failures.push(late_writes::failure(text(&topic["name"]), lag));
                Some(format!("the source has {} more: is a producer still writing there?", offsets(lag)))
            }
            ("stopped", _) if topic["note"].is_string() => {
                let message = format!("topic '{}': {}", text(&topic["name"]), text(&topic["note"]));
                let hint =
                    format!("if nobody can write to the source any more, run alluvium mirror pause {name}");
                failures.push(unhealthy("NOT_COMPARED", text(&topic["name"]), message).hint(hint));
                None
            }
            ("stopped" | "returned", _) => None,
            ("returning", _) => {
                let topic = text(&topic["name"]);
                let message = format!("topic '{topic}' is still returning, and rejects writes");
                let hint =
                    format!("unless it is running, repeat alluvium mirror return {name}, or add --cancel");
                failures.push(unhealthy("RETURNING", topic, message).hint(hint));
                Some("the return has not finished".to_owned())
            }
            _ => problem.or_else(|| standstill.clone()),
        };
        let reasons: Vec<_> = cause.as_deref().into_iter().chain(topic["note"].as_str()).collect();
        let mut row = topic.clone();
        row["topic"] = row.as_object_mut().and_then(|it| it.remove("name")).into();
        row["failed_partitions"] = failed.into();
        row["reason"] = (!reasons.is_empty()).then(|| reasons.join("; ")).into();
        rows.push(row);
    }
    for (topic, reason) in mirror["skipped"].as_object().into_iter().flatten() {
        rows.push(json!({"topic": topic, "state": "skipped", "reason": reason}));
        failures.push(unhealthy("SKIPPED", topic, not_copied(topic, text(reason))));
    }
    failures.extend(items(&mirror["uncopied_groups"]).iter().map(uncopied_group));
    if standstill.is_none() {
        for problem in items(&mirror["definition_problems"]) {
            failures.push(unhealthy(
                "DEFINITION_NOT_COPIED",
                name,
                format!("mirror '{name}': {}", text(problem)),
            ));
        }
    }
    if rows.is_empty() {
        rows.push(json!({"topic": null, "state": null, "reason": standstill.as_deref().unwrap_or("the mirror has no topics")}));
    }
    for row in &mut rows {
        row["mirror"] = name.into();
        row["source"] = mirror["settings"]["bootstrap.servers"].clone();
        for field in MIRROR_FIELDS {
            row[field] = mirror[field].clone();
        }
    }
    (rows, failures)
}

pub(super) fn uncopied_group(group: &Value) -> Failure {
    unhealthy("GROUP_NOT_COPIED", text(&group["group"]), text(&group["reason"]).to_owned())
}

pub(super) fn offsets(count: i64) -> String {
    count_of(usize::try_from(count).unwrap_or_default(), "offset")
}

/// Describes the first of a topic's most severe problems.
fn worst_problem(problems: &[Value]) -> Option<String> {
    let first = |severity| problems.iter().find(|it| it["severity"] == severity);
    let worst = first("diverged").or_else(|| first("failed")).or(problems.first())?;
    let others = match problems.len() - 1 {
        0 => String::new(),
        count => format!(" ({} not copied either)", count_of(count, "other partition")),
    };
    Some(format!(
        "partition {} {}: {}{others}",
        worst["partition"],
        text(&worst["severity"]),
        text(&worst["reason"])
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirror_is_unhealthy_if_something_is_not_copied() {
        let problem = |severity| json!([{"partition": 1, "severity": severity, "reason": "why"}]);
        let topic = |state, problems| json!([{"name": "t", "state": state, "lag": 2, "problems": problems}]);
        let fine = || topic("mirroring", json!([]));
        for (mirror, failures, reason) in [
            (json!({"topics": fine()}), 0, ""),
            (json!({"topics": topic("mirroring", problem("retrying"))}), 0, "partition 1 retrying: why"),
            (json!({"topics": topic("mirroring", problem("diverged"))}), 1, "partition 1 diverged: why"),
            (json!({"topics": fine(), "source_error": "down"}), 1, "unavailable: down"),
            (json!({"topics": fine(), "source_error": "down", "paused": true}), 0, "paused"),
            (json!({"topics": topic("stopped", json!([])), "source_error": "down"}), 1, "2 offsets"),
            (json!({"topics": fine(), "uncopied_groups": [{"group": "g"}]}), 1, ""),
            (json!({"skipped": {"t": "it exists"}}), 1, "it exists"),
            (json!({"adds_topics": true, "source_error": "down"}), 1, "unavailable: down"),
            (json!({}), 0, "no topics"),
        ] {
            let (rows, found) = assess(&mirror);
            assert_eq!((rows.len(), found.len()), (1, failures), "{mirror}");
            assert!(text(&rows[0]["reason"]).contains(reason), "{}", rows[0]);
        }
    }
}
