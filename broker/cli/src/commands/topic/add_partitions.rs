//! `alluvium topic add-partitions`: increases the partition count of topics.

use std::{collections::BTreeSet, str::FromStr, sync::Arc, time::Duration};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report, count_of},
};
use alluvium_client::{
    Client,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use clap::Args;
use futures_util::{StreamExt, stream};
use serde_json::json;

use super::named::resolve_or_report;
use crate::commands::group::settings_of;

/// The group setting that makes its consumers read an added partition from its start.
const FROM_START: &str = "offsets.new.partitions.from.start";
/// The search for groups is only for a hint, so it must not hold up the command.
const GROUP_SEARCH_TIME: Duration = Duration::from_secs(3);
const CONCURRENT_GROUPS: usize = 16;
const MAX_NAMED_GROUPS: usize = 5;

const COLUMNS: [Column; 4] = [
    Column::left("NAME", "name"),
    Column::right("CURRENT", "now").in_csv("now"),
    Column::right("NEW", "then").in_csv("then"),
    Column::left("RESULT", "result"),
];

/// Partitions cannot be removed, and changing their number changes the key-to-partition mapping in most clients.
#[derive(Args)]
pub(crate) struct AddPartitionsArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// New total number of partitions, or +N to add N
    #[arg(short, long, value_name = "N")]
    partitions: Count,
    /// Validate the request without adding partitions
    #[arg(long)]
    dry_run: bool,
}

#[derive(Clone, Copy)]
enum Count {
    Total(i32),
    More(i32),
}

impl FromStr for Count {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = text.strip_prefix('+').unwrap_or(text).parse().ok().filter(|number| *number > 0);
        let number = number.ok_or("expected a positive partition count or +N")?;
        Ok(if text.starts_with('+') { Self::More(number) } else { Self::Total(number) })
    }
}

/// A topic's number of partitions, before and after.
struct Growth {
    topic: Arc<str>,
    current: i32,
    new: i32,
}

impl Growth {
    /// The share of keys that get another partition, if a producer takes a hash modulo the number of partitions.
    fn moved_percent(&self) -> f64 {
        // A key stays with the probability gcd(current, new) / new.
        let (mut divisor, mut remainder) = (self.new, self.current);
        while remainder > 0 {
            (divisor, remainder) = (remainder, divisor % remainder);
        }
        100.0 * (1.0 - f64::from(divisor) / f64::from(self.new))
    }

    fn warn_of_moving_keys(&self) {
        warn(format!(
            "topic '{}': with {} partitions, about {:.0} % of the keys will move to another partition, while their \
             existing records stay. Consumers can then read a key's records out of order, and in a compacted topic, \
             neither a new value nor a tombstone removes the old value",
            self.topic,
            self.new,
            self.moved_percent()
        ));
    }
}

pub(super) async fn run(context: &Context, arguments: &AddPartitionsArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new("topic add-partitions", &COLUMNS);
    let topics = resolve_or_report(&client, &arguments.topics, &mut report).await?;

    let mut planned = Vec::new();
    for metadata in client.metadata(Some(&topics)).await?.topics {
        let topic: Arc<str> = metadata.name.as_deref().unwrap_or_default().into();
        if metadata.error_code != 0 {
            report.fail(not_added(&topic, metadata.error_code, None));
            continue;
        }

        let current = i32::try_from(metadata.partitions.len()).unwrap_or(i32::MAX);
        let new = match arguments.partitions {
            Count::Total(total) => total,
            Count::More(more) => current.saturating_add(more),
        };
        planned.push(Growth { topic, current, new });
    }

    let mut responses = Vec::new();
    if !planned.is_empty() {
        let counts: Vec<_> = planned.iter().map(|growth| (Arc::clone(&growth.topic), growth.new)).collect();
        responses = client.add_partitions(&counts, arguments.dry_run).await?;
    }

    let mut grown = BTreeSet::new();
    for growth in planned {
        let Growth { topic, current, new } = &growth;
        let response = responses.iter().find(|response| *response.name == **topic);
        if let Some(response) = response
            && response.error_code != 0
        {
            report.fail(not_added(topic, response.error_code, response.error_message.as_deref()));
            continue;
        }

        report.row(json!({
            "name": &**topic,
            "now": current,
            "then": new,
            "result": if arguments.dry_run { "would be added" } else { "added" },
        }));
        growth.warn_of_moving_keys();
        grown.insert(growth.topic);
    }

    let exit = report.print(&context.terminal)?;
    if !grown.is_empty() {
        note_groups_that_may_skip(&client, &grown).await;
    }
    Ok(exit)
}

fn not_added(topic: &str, code: i16, reason: Option<&str>) -> Failure {
    kafka_failure(code, topic, &format!("no partitions were added to topic '{topic}'"), reason)
}

/// Names the groups that read `topics`, and would start a new partition at its end.
async fn note_groups_that_may_skip(client: &Client, topics: &BTreeSet<Arc<str>>) {
    let mut found = BTreeSet::new();
    let search = async {
        let Ok((groups, _)) = client.groups().await else { return };
        let mut checks = stream::iter(groups.into_keys())
            .map(|group| async move { may_skip(client, &group, topics).await.then_some(group) })
            .buffer_unordered(CONCURRENT_GROUPS);
        while let Some(group) = checks.next().await {
            found.extend(group);
        }
    };
    let _ = tokio::time::timeout(GROUP_SEARCH_TIME, search).await;
    if found.is_empty() {
        return;
    }

    let named: Vec<&str> = found.iter().take(MAX_NAMED_GROUPS).map(String::as_str).collect();
    let more = if found.len() > MAX_NAMED_GROUPS { ", .." } else { "" };
    note(format!(
        "with auto.offset.reset=latest, {} ({}{more}) can skip the first records of a new partition; to prevent that, run \
         'alluvium group config GROUP {FROM_START}=true' before its consumers find the partition",
        count_of(found.len(), "group"),
        named.join(", ")
    ));
}

/// Whether the group has offsets in `topics`, and does not read new partitions from their start. False if its settings
/// cannot be read, or the broker does not have the setting.
async fn may_skip(client: &Client, group: &str, topics: &BTreeSet<Arc<str>>) -> bool {
    let committed = client.committed(group).await.unwrap_or_default();
    if !committed.keys().any(|partition| topics.contains(&partition.topic)) {
        return false;
    }

    let settings = settings_of(client, group).await.unwrap_or_default();
    settings.iter().any(|setting| &*setting.name == FROM_START && setting.value.as_deref() == Some("false"))
}
