//! The burst with which the demo begins: it writes a million events, replays them with two consumer groups, checks
//! them, and deletes them.
//!
//! `events` defines the events, `write` and `replay` move them, and `topic` creates and deletes their topic. A debug
//! build does not optimize this crate, so the burst handles whole batches instead of using the client's `Producer`.

mod events;
mod replay;
mod topic;
mod write;

use std::{
    io::{self, Write},
    time::Duration,
};

use alluvium_cli::{
    connection::settings::Settings,
    terminal::{error::CommandError, output::Progress},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_service::clock::Clock;
use futures_util::future::try_join_all;
use tokio::time::Instant;

use super::{card::row, storage::Storage};
use events::{EVENTS, Events};
pub(super) use topic::delete;
use topic::{GROUPS, Topic};

/// Three replicas take about 330 MB. The rest is for the write-ahead logs, and the space that a broker keeps free.
const REQUIRED_BYTES: u64 = 1 << 30;

/// Runs the burst, and prints each result as soon as it is known.
pub(super) async fn run(settings: &Settings, clock: &Clock, storage: &Storage) -> Result<(), CommandError> {
    if storage.free_bytes().is_some_and(|free| free < REQUIRED_BYTES) {
        return print("Burst:", "skipped, because the data directory has less than 1 GiB free");
    }

    let client = Client::connect(settings).await?;
    let topic = Topic::create(&client, storage).await?;
    let events = Events::new();
    let count = thousands(EVENTS);

    let progress = Progress::start(&format!("{{spinner}} writing {count} events (--no-burst skips this)"));
    let began = Instant::now();
    write::write(&client, &topic.partitions, &events, clock).await?;
    let speed = rate(EVENTS, began.elapsed());
    drop(progress);
    print("Wrote:", &format!("{count} events of about {} bytes {speed}", events.mean_bytes()))?;
    print("", &durability(topic.replicas, storage.is_in_memory()))?;

    let progress = Progress::start(&format!("{{spinner}} replaying {count} events"));
    let began = Instant::now();
    let replays = topic.groups().map(|group| replay::replay(settings, group, &topic, events.clone()));
    let replayed = try_join_all(replays).await?.into_iter().sum();
    let speed = rate(replayed, began.elapsed());
    drop(progress);
    print("Replayed:", &format!("{GROUPS} consumer groups x {count} events {speed}"))?;

    delete(settings, storage).await?;
    print("Checked:", "each group read every event once and in order; the topic is deleted")
}

fn print(label: &str, text: &str) -> Result<(), CommandError> {
    write!(io::stdout(), "{}", row(label, text))?;
    Ok(io::stdout().flush()?)
}

/// The failure of one of the burst's checks.
fn mismatch(item: impl ToString, message: String) -> Failure {
    let item = item.to_string();
    Failure::local(
        Exit::Failed,
        "CHECK_FAILED",
        &item,
        format!("the burst's check failed: {item}: {message}"),
    )
}

/// Describes how durable an event was when it was acknowledged.
fn durability(replicas: usize, is_in_memory: bool) -> String {
    let copies = match replicas {
        1 => "to one replica".to_owned(),
        _ => format!("to {replicas} replicas"),
    };

    if is_in_memory {
        return format!(
            "{copies} with acks=all, but in memory (tmpfs), where fsync does nothing; \
             use --keep DIR to measure a disk"
        );
    }
    let synced_where = if replicas == 1 { "" } else { " on a majority" };
    format!("{copies} with acks=all: acknowledged after fsync{synced_where}")
}

/// Describes a speed. The rate is rounded down to thousands, since it varies by more than that between runs.
fn rate(events: i64, elapsed: Duration) -> String {
    let micros = i64::try_from(elapsed.as_micros()).unwrap_or(i64::MAX).max(1);
    let exact = events * 1_000_000 / micros;
    let rounded = if exact < 10_000 { exact } else { exact - exact % 1000 };
    format!("in {:.2} s: {} events/s", elapsed.as_secs_f64(), thousands(rounded))
}

fn thousands(number: i64) -> String {
    match number {
        ..1000 => number.to_string(),
        _ => format!("{},{:03}", thousands(number / 1000), number % 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_never_rounded_up() {
        assert_eq!(rate(2_000_000, Duration::from_millis(1990)), "in 1.99 s: 1,005,000 events/s");
        assert_eq!(rate(1_000_000, Duration::from_micros(10_000_001)), "in 10.00 s: 99,000 events/s");
        assert_eq!(rate(1_000_000, Duration::from_secs(2000)), "in 2000.00 s: 500 events/s");
    }

    #[test]
    fn only_what_happened_is_claimed() {
        assert!(durability(3, false).ends_with("after fsync on a majority"));
        assert_eq!(durability(1, false), "to one replica with acks=all: acknowledged after fsync");
        assert!(durability(3, true).contains("tmpfs") && !durability(3, true).contains("after fsync"));
    }
}
