//! Chooses the partitioner of `topic copy`, so that each key gets the target partition that the source's producers would
//! choose.

use std::time::Duration;

use alluvium_cli_terminal::notice::{note, warn};
use alluvium_client::{failure::Failure, partitioner::Partitioner};

use super::Job;

const SAMPLE_TIME: Duration = Duration::from_secs(10);

pub(super) const COUNTS_DIFFER: &str = "the partition counts differ";
pub(super) const KEYS_CHANGE: &str = "the keys get the target's schema IDs";

/// Chooses the partitioner, and tells the user why it takes one. A run does so only once.
pub(super) async fn choose(job: &Job<'_>, reason: &str) -> Result<Partitioner, Failure> {
    if let Some(chosen) = job.partitioner.get() {
        return Ok(*chosen);
    }
    let detected = detect(job, reason).await?;
    Ok(*job.partitioner.get_or_init(|| detected))
}

async fn detect(job: &Job<'_>, reason: &str) -> Result<Partitioner, Failure> {
    let source = &job.topics.source;
    let target = &job.topics.target;
    let lead = format!("{reason}, so the records are partitioned by key");
    if job.topics.target_config.has_key_index {
        note(format!("{lead} with murmur2, which the key index of '{}' requires", target.name));
        return Ok(Partitioner::Murmur2);
    }

    let fitting =
        Partitioner::fitting(&source.client, &source.name, source.partition_count, SAMPLE_TIME).await?;
    let remedy = "if its producers use librdkafka's default, they need --partitioner crc32";
    match fitting.as_deref() {
        Some(&[only]) => {
            note(format!("{lead} with {only}, like the newest records of '{}'", source.name));
            return Ok(only);
        }
        Some([]) => warn(format!(
            "{lead} with murmur2. The newest keys of '{}' fit neither murmur2 nor crc32, so its producers may write a \
             key to another partition of '{}' than the copy does",
            source.name, target.name
        )),
        _ => note(format!(
            "{lead} with murmur2. The keys of '{}' do not show its partitioner; {remedy}",
            source.name
        )),
    }
    Ok(Partitioner::Murmur2)
}
