//! `alluvium mirror verify`: has each partition's leader compare its records with the source, a part at a time.

use alluvium_client::failure::Failure;
use futures_util::{StreamExt, stream};
use hyper::Method;
use serde_json::json;

use super::{Mirror, SOURCE_TIMEOUT, not_copied, number, text, unhealthy};
use crate::{
    connection::http::encoded,
    terminal::{
        notice::warn,
        output::{Column, Progress, Report},
    },
};

const CONCURRENT_PARTITIONS: usize = 4;
const COLUMNS: [Column; 5] = [
    Column::left("TOPIC", "topic"),
    Column::right("EQUAL", "equal"),
    Column::right("COMPACTED", "compacted"),
    Column::right("LAG", "lag"),
    Column::left("RESULT", "result"),
];

#[derive(Clone, Default)]
struct Tally {
    equal: i64,
    compacted: i64,
    lag: i64,
    is_different: bool,
    /// The first error that left records uncompared.
    error: Option<Failure>,
}

pub(super) async fn run(mirror: &Mirror, names: &[String]) -> Result<Report, Failure> {
    let status = mirror.status().await?;
    let topics = mirror.select(&status, names)?;
    if names.is_empty()
        && let Some(skipped) = status["skipped"].as_object()
    {
        for (topic, reason) in skipped {
            warn(not_copied(topic, text(reason)));
        }
    }
    let mut partitions = Vec::new();
    for (index, topic) in topics.iter().enumerate() {
        partitions.extend((0..number(&topic["partitions"])).map(|it| (index, text(&topic["name"]), it)));
    }
    let progress =
        Progress::start(&format!("{{spinner}} compared {{pos}} of {} partitions", partitions.len()));
    let comparisons = partitions
        .into_iter()
        .map(|(index, topic, partition)| async move { (index, compare(mirror, topic, partition).await) });
    let mut results = stream::iter(comparisons).buffer_unordered(CONCURRENT_PARTITIONS).enumerate();
    let mut report = Report::new("mirror verify", &COLUMNS);
    let mut tallies = vec![Tally::default(); topics.len()];
    while let Some((done, (index, (part, difference)))) = results.next().await {
        progress.at(done as u64 + 1);
        let tally = &mut tallies[index];
        tally.equal += part.equal;
        tally.compacted += part.compacted;
        tally.lag += part.lag;
        tally.is_different |= part.is_different;
        tally.error = tally.error.take().or(part.error);
        if let Some(failure) = difference {
            report.fail(failure);
        }
    }
    let has_difference = tallies.iter().any(|it| it.is_different);
    for (topic, Tally { equal, compacted, lag, is_different, error }) in topics.iter().zip(tallies) {
        let result = match (is_different, &error) {
            (true, _) => "different",
            (false, Some(_)) => "failed",
            (false, None) => "equal",
        };
        report.row(json!({"topic": topic["name"], "equal": equal, "compacted": compacted, "lag": lag, "result": result}));
        // Failures with different exit codes would hide that of a difference.
        let error =
            error.map(|it| if has_difference { unhealthy("NOT_COMPARED", &it.item, it.message) } else { it });
        if let Some(failure) = error {
            report.fail(failure);
        }
    }
    Ok(report)
}

/// Compares one partition, and also returns its first difference.
async fn compare(mirror: &Mirror, topic: &str, partition: i64) -> (Tally, Option<Failure>) {
    let path = format!("/topics/{}/partitions/{partition}/comparison", encoded(topic));
    let locate = |reason: &str| format!("topic '{topic}', partition {partition}: {reason}");
    let mut tally = Tally::default();
    let mut next = None;
    let mut end = None;
    loop {
        let mut request = mirror.request(Method::GET, &path).with("from", next).with("end", end);
        request.timeout = SOURCE_TIMEOUT;
        let part = match mirror.api.call(topic, request).await {
            Ok(part) => part,
            Err(failure) => {
                let message = locate(&failure.message);
                return (Tally { error: Some(failure.with_message(message)), ..tally }, None);
            }
        };
        tally.equal += number(&part["equal"]);
        tally.compacted += number(&part["compacted"]);
        tally.lag = number(&part["lag"]);
        if let Some(difference) = part["difference"].as_str() {
            return (
                Tally { is_different: true, ..tally },
                Some(unhealthy("DIFFERENT", topic, locate(difference))),
            );
        }
        next = part["next"].as_i64();
        end = part["end"].as_i64();
        if next.is_none() {
            return (tally, None);
        }
    }
}
