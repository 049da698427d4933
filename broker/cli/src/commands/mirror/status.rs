//! `alluvium mirror status`: shows a row for each mirrored topic. It is also the health check of mirrors, and fails if
//! something is not being copied.

use alluvium_api::mirrors::{
    Mirror as MirrorStatus, MirrorProblem, MirrorTopic, MirrorUncopiedGroup, Mirrors, Severity, TopicState,
};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded},
};
use alluvium_cli_terminal::{
    notice::{note, warn},
    output::{Column, Report, count_of},
};
use alluvium_client::failure::Failure;
use hyper::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::{late_writes, not_copied, unhealthy};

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

pub(super) async fn run(context: &Context, name: Option<String>, urls: UrlArgs) -> Result<Report, Failure> {
    let api = Api::connect(context, &urls).await?;
    let mirrors = fetch(&api, name.as_deref()).await?;
    if mirrors.is_empty() {
        note("there is no mirror; `alluvium mirror create NAME --from HOST:PORT` creates one");
    }

    let mut report = Report::new("mirror status", &COLUMNS);
    for mirror in &mirrors {
        let assessment = Assessment::of(mirror);
        for row in &assessment.rows {
            report.row(row.to_json());
        }
        for failure in assessment.failures {
            report.fail(failure);
        }

        if let Some(problem) = &mirror.offsets_problem {
            warn(format!("the group offsets of mirror '{}': {problem}", mirror.name));
        }
    }
    Ok(report)
}

pub(super) fn uncopied_group(group: &MirrorUncopiedGroup) -> Failure {
    unhealthy("GROUP_NOT_COPIED", &group.group, group.reason.clone())
}

/// A count with its noun: `3 offsets`.
pub(super) fn offsets(count: i64) -> String {
    count_of(usize::try_from(count).unwrap_or_default(), "offset")
}

/// The status of the named mirror, or of all.
async fn fetch(api: &Api, name: Option<&str>) -> Result<Vec<MirrorStatus>, Failure> {
    if let Some(name) = name {
        let request = Request::new(Method::GET, format!("mirrors/{}", encoded(name)));
        return Ok(vec![api.call_for(name, request).await?]);
    }

    let listed: Mirrors = api.call_for("mirrors", Request::new(Method::GET, "mirrors".to_owned())).await?;
    Ok(listed.mirrors)
}

/// A mirror's rows, and what makes it unhealthy.
struct Assessment<'a> {
    mirror: &'a MirrorStatus,
    /// Why nothing at all is being copied.
    standstill: Option<String>,
    /// A mirror without topics has one row.
    rows: Vec<Row<'a>>,
    failures: Vec<Failure>,
}

impl<'a> Assessment<'a> {
    fn of(mirror: &'a MirrorStatus) -> Self {
        let standstill = if mirror.paused {
            Some("the mirror is paused".to_owned())
        } else {
            mirror.source_error.as_ref().map(|error| format!("the source is unavailable: {error}"))
        };
        let mut assessment = Self { mirror, standstill, rows: Vec::new(), failures: Vec::new() };

        assessment.check_source();
        assessment.check_offsets();
        for topic in &mirror.topics {
            assessment.add_topic(topic);
        }
        for (topic, reason) in &mirror.skipped {
            let subject = Subject::Missing { topic: Some(topic), state: Some("skipped") };
            assessment.add_row(subject, Some(reason.clone()));
            assessment.failures.push(unhealthy("SKIPPED", topic, not_copied(topic, reason)));
        }
        assessment.failures.extend(mirror.uncopied_groups.iter().map(uncopied_group));
        assessment.check_definitions();

        if assessment.rows.is_empty() {
            let reason = assessment.standstill.as_deref().unwrap_or("the mirror has no topics").to_owned();
            assessment.add_row(Subject::Missing { topic: None, state: None }, Some(reason));
        }
        assessment
    }

    fn check_source(&mut self) {
        let MirrorStatus { name, topics, .. } = self.mirror;
        let is_copying = topics.iter().any(|topic| !topic.state.has_stopped());
        let awaits_topics = topics.is_empty() && self.mirror.adds_topics;

        if (is_copying || awaits_topics)
            && !self.mirror.paused
            && let Some(error) = &self.mirror.source_error
        {
            let message = format!("the source of mirror '{name}' is unavailable: {error}");
            self.failures.push(unhealthy("SOURCE_UNAVAILABLE", name, message));
        }
    }

    fn check_offsets(&mut self) {
        let name = &self.mirror.name;
        if self.mirror.offsets_stale
            && self.standstill.is_none()
            && let Some(problem) = &self.mirror.offsets_problem
        {
            let message =
                format!("mirror '{name}' has not copied all group offsets for over 5 minutes: {problem}");
            self.failures.push(unhealthy("OFFSETS_STALE", name, message));
        }
    }

    /// Reports the queue definitions and ACLs that do not follow the source.
    fn check_definitions(&mut self) {
        if self.standstill.is_some() {
            return;
        }

        let name = &self.mirror.name;
        for problem in &self.mirror.definition_problems {
            self.failures.push(unhealthy(
                "DEFINITION_NOT_COPIED",
                name,
                format!("mirror '{name}': {problem}"),
            ));
        }
    }

    fn add_topic(&mut self, topic: &'a MirrorTopic) {
        let name = &topic.name;
        let failed_partitions =
            topic.problems.iter().filter(|problem| problem.severity != Severity::Retrying).count();
        let problem = worst_problem(&topic.problems);
        if failed_partitions > 0
            && let Some(problem) = &problem
        {
            self.failures.push(unhealthy("PARTITION_FAILED", name, format!("topic '{name}': {problem}")));
        }

        let cause = match topic.state {
            TopicState::Stopped => self.check_stopped(topic),
            TopicState::Returning => {
                self.failures.push(still_returning(&self.mirror.name, name));
                Some("the return has not finished".to_owned())
            }
            TopicState::Returned => None,
            _ => problem.or_else(|| self.standstill.clone()),
        };
        let reason = match (cause, &topic.note) {
            (Some(cause), Some(note)) => Some(format!("{cause}; {note}")),
            (cause, note) => cause.or_else(|| note.clone()),
        };
        self.add_row(Subject::Mirrored { status: topic, topic: name, failed_partitions }, reason);
    }

    /// Checks a promoted or failed-over topic for late writes, which are records that the source has received since. Describes
    /// them if there are any.
    fn check_stopped(&mut self, topic: &MirrorTopic) -> Option<String> {
        let name = &topic.name;
        if let Some(lag @ 1..) = topic.lag {
            self.failures.push(late_writes::failure(name, lag));
            return Some(format!("the source has {} more: is a producer still writing there?", offsets(lag)));
        }

        // A stopped topic's note says why it cannot be checked.
        if let Some(note) = &topic.note {
            let mirror = &self.mirror.name;
            let hint =
                format!("if nobody can write to the source any more, run alluvium mirror pause {mirror}");
            self.failures.push(unhealthy("NOT_COMPARED", name, format!("topic '{name}': {note}")).hint(hint));
        }
        None
    }

    fn add_row(&mut self, subject: Subject<'a>, reason: Option<String>) {
        let mirror = self.mirror;
        self.rows.push(Row {
            subject,
            reason,
            mirror: &mirror.name,
            source: mirror.settings.get("bootstrap.servers").map(String::as_str),
            source_cluster_id: &mirror.source_cluster_id,
            paused: mirror.paused,
            adds_topics: mirror.adds_topics,
            source_error: mirror.source_error.as_deref(),
            offsets_age_ms: mirror.offsets_age_ms,
            offsets_problem: mirror.offsets_problem.as_deref(),
            groups: mirror.groups,
            uncopied_groups: &mirror.uncopied_groups,
            groups_ahead: &mirror.groups_ahead,
            definition_problems: &mirror.definition_problems,
        });
    }
}

/// A row of the report. The fields from `mirror` on are the same in all rows of a mirror.
#[derive(Serialize)]
struct Row<'a> {
    #[serde(flatten)]
    subject: Subject<'a>,
    reason: Option<String>,
    mirror: &'a str,
    source: Option<&'a str>,
    source_cluster_id: &'a str,
    paused: bool,
    adds_topics: bool,
    source_error: Option<&'a str>,
    offsets_age_ms: Option<i64>,
    offsets_problem: Option<&'a str>,
    groups: usize,
    uncopied_groups: &'a [MirrorUncopiedGroup],
    groups_ahead: &'a [String],
    definition_problems: &'a [String],
}

/// The topic that a row is about.
#[derive(Serialize)]
#[serde(untagged)]
enum Subject<'a> {
    Mirrored {
        #[serde(flatten)]
        status: &'a MirrorTopic,
        topic: &'a str,
        failed_partitions: usize,
    },
    /// A skipped topic, or none at all.
    Missing { topic: Option<&'a str>, state: Option<&'static str> },
}

impl Row<'_> {
    fn to_json(&self) -> Value {
        let mut row = json!(self);
        // A row has the topic's name as `topic`.
        if let Some(fields) = row.as_object_mut() {
            fields.remove("name");
        }
        row
    }
}

/// The failure for a topic whose `mirror return`, which copies its records back to the source, has not finished.
fn still_returning(mirror: &str, topic: &str) -> Failure {
    let message = format!("topic '{topic}' is still returning, and rejects writes");
    let hint = format!("unless it is running, repeat alluvium mirror return {mirror}, or add --cancel");
    unhealthy("RETURNING", topic, message).hint(hint)
}

/// Describes the first of a topic's most severe problems.
fn worst_problem(problems: &[MirrorProblem]) -> Option<String> {
    let first = |severity| problems.iter().find(|problem| problem.severity == severity);
    let worst = first(Severity::Diverged).or_else(|| first(Severity::Failed)).or(problems.first())?;

    let others = match problems.len() - 1 {
        0 => String::new(),
        count => format!(" ({} not copied either)", count_of(count, "other partition")),
    };
    Some(format!("partition {} {}: {}{others}", worst.partition, worst.severity, worst.reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status of a mirror without topics, in which these fields are replaced.
    fn status_with(fields: &Value) -> MirrorStatus {
        let mut status = json!({
            "name": "m", "settings": {}, "source_cluster_id": "c", "paused": false, "adds_topics": false,
            "offsets_stale": false, "groups": 0, "topics": [], "skipped": {}, "uncopied_groups": [],
            "groups_ahead": [], "definition_problems": [],
        });
        status.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        serde_json::from_value(status).unwrap()
    }

    fn topic(state: &str, problems: Value) -> Value {
        json!([{
            "name": "t", "state": state, "partitions": 2, "lag": 2, "missed": 0, "open_transactions": 0,
            "problems": problems,
        }])
    }

    #[test]
    fn a_row_passes_on_what_this_version_does_not_know() {
        let problems = json!([{"partition": 1, "severity": "fatal", "reason": "why", "since_ms": 5}]);
        let mut topics = topic("frozen", problems.clone());
        topics[0]["bytes"] = 7.into();
        let status = status_with(&json!({"topics": topics}));

        let row = Assessment::of(&status).rows[0].to_json();
        assert_eq!(row["topic"], "t");
        assert_eq!(row.get("name"), None);
        assert_eq!(row["state"], "frozen");
        assert_eq!(row["bytes"], 7);
        assert_eq!(row["problems"], problems);
        assert_eq!(row["reason"], "partition 1 fatal: why");
    }

    #[test]
    fn a_mirror_is_unhealthy_if_something_is_not_copied() {
        let problem = |severity| json!([{"partition": 1, "severity": severity, "reason": "why"}]);
        let group = json!({"group": "g", "topics": [], "reason": "why"});
        let fine = || topic("mirroring", json!([]));
        for (mirror, failures, reason) in [
            (json!({"topics": fine()}), 0, ""),
            (json!({"topics": topic("mirroring", problem("retrying"))}), 0, "partition 1 retrying: why"),
            (json!({"topics": topic("mirroring", problem("diverged"))}), 1, "partition 1 diverged: why"),
            (json!({"topics": fine(), "source_error": "down"}), 1, "unavailable: down"),
            (json!({"topics": fine(), "source_error": "down", "paused": true}), 0, "paused"),
            (json!({"topics": topic("stopped", json!([])), "source_error": "down"}), 1, "2 offsets"),
            (json!({"topics": fine(), "uncopied_groups": [group]}), 1, ""),
            (json!({"skipped": {"t": "it exists"}}), 1, "it exists"),
            (json!({"adds_topics": true, "source_error": "down"}), 1, "unavailable: down"),
            (json!({}), 0, "no topics"),
        ] {
            let status = status_with(&mirror);
            let Assessment { rows, failures: found, .. } = Assessment::of(&status);
            assert_eq!((rows.len(), found.len()), (1, failures), "{mirror}");
            assert!(rows[0].reason.as_deref().unwrap_or_default().contains(reason), "{mirror}");
        }
    }
}
