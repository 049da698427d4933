//! `alluvium mirror verify`: has each partition's leader compare its records with the source, a part at a time.

use alluvium_api::mirrors::{MirrorComparison, MirrorTopic};
use alluvium_cli_connection::http::encoded;
use alluvium_cli_terminal::{
    notice::warn,
    output::{Column, Progress, Report},
};
use alluvium_client::failure::Failure;
use futures_util::{StreamExt, stream};
use hyper::Method;
use serde_json::json;

use super::{Mirror, endpoints::SOURCE_TIMEOUT, not_copied, unhealthy};

const CONCURRENT_PARTITIONS: usize = 4;
const COLUMNS: [Column; 5] = [
    Column::left("TOPIC", "topic"),
    Column::right("EQUAL", "equal"),
    Column::right("COMPACTED", "compacted"),
    Column::right("LAG", "lag"),
    Column::left("RESULT", "result"),
];

/// The result of comparing a partition or a topic.
#[derive(Clone, Default)]
struct Tally {
    /// The records that both clusters have.
    equal: u64,
    /// The records of a compacted topic that only one cluster still has.
    compacted: u64,
    /// The source's offsets beyond this cluster's end, which are not compared.
    lag: i64,
    is_different: bool,
    /// The first error that left records uncompared.
    error: Option<Failure>,
}

impl Tally {
    fn add(&mut self, partition: Self) {
        self.equal += partition.equal;
        self.compacted += partition.compacted;
        self.lag += partition.lag;
        self.is_different |= partition.is_different;
        self.error = self.error.take().or(partition.error);
    }

    fn result(&self) -> &'static str {
        if self.is_different {
            "different"
        } else if self.error.is_some() {
            "failed"
        } else {
            "equal"
        }
    }
}

pub(super) async fn run(mirror: &Mirror, names: &[String]) -> Result<Report, Failure> {
    let status = mirror.status().await?;
    let topics = mirror.select(&status, names)?;
    if names.is_empty() {
        for (topic, reason) in &status.skipped {
            warn(not_copied(topic, reason));
        }
    }

    let mut report = Report::new("mirror verify", &COLUMNS);
    let tallies = compare_topics(mirror, &topics, &mut report).await;

    let has_difference = tallies.iter().any(|tally| tally.is_different);
    for (topic, tally) in topics.iter().zip(tallies) {
        report.row(json!({
            "topic": topic.name,
            "equal": tally.equal,
            "compacted": tally.compacted,
            "lag": tally.lag,
            "result": tally.result(),
        }));

        match tally.error {
            // The error takes the exit status of a difference, because a mix of statuses would hide that one.
            Some(error) if has_difference => {
                report.fail(unhealthy("NOT_COMPARED", &error.item, error.message))
            }
            Some(error) => report.fail(error),
            None => {}
        }
    }
    Ok(report)
}

/// Returns a tally for each topic, and adds the first difference in each partition to the report.
async fn compare_topics(mirror: &Mirror, topics: &[&MirrorTopic], report: &mut Report) -> Vec<Tally> {
    let mut comparisons = Vec::new();
    for (index, topic) in topics.iter().enumerate() {
        for partition in 0..topic.partitions {
            comparisons.push((index, &topic.name, partition));
        }
    }
    let progress =
        Progress::start(&format!("{{spinner}} compared {{pos}} of {} partitions", comparisons.len()));

    let mut results = stream::iter(comparisons)
        .map(|(index, topic, partition)| async move { (index, compare(mirror, topic, partition).await) })
        .buffer_unordered(CONCURRENT_PARTITIONS);
    let mut tallies = vec![Tally::default(); topics.len()];
    let mut done = 0;
    while let Some((index, (tally, difference))) = results.next().await {
        done += 1;
        progress.at(done);

        tallies[index].add(tally);
        if let Some(failure) = difference {
            report.fail(failure);
        }
    }
    tallies
}

/// Compares one partition, and also returns its first difference.
async fn compare(mirror: &Mirror, topic: &str, partition: usize) -> (Tally, Option<Failure>) {
    let path = format!("/topics/{}/partitions/{partition}/comparison", encoded(topic));
    let locate = |reason: &str| format!("topic '{topic}', partition {partition}: {reason}");

    let mut tally = Tally::default();
    let mut next = None;
    let mut end = None;
    loop {
        let mut request = mirror.request(Method::GET, &path).with("from", next).with("end", end);
        request.timeout = SOURCE_TIMEOUT;
        let part: MirrorComparison = match mirror.api.call_for(topic, request).await {
            Ok(part) => part,
            Err(failure) => {
                let message = locate(&failure.message);
                tally.error = Some(failure.with_message(message));
                return (tally, None);
            }
        };

        tally.equal += part.equal;
        tally.compacted += part.compacted;
        tally.lag = part.lag;
        if let Some(difference) = &part.difference {
            tally.is_different = true;
            return (tally, Some(unhealthy("DIFFERENT", topic, locate(difference))));
        }
        if part.next.is_none() {
            return (tally, None);
        }

        next = part.next;
        end = Some(part.end);
    }
}
