//! `alluvium cluster recover`: holds an unclean election in each partition that has lost the majority of its replicas. It
//! first previews which replica would lead, and which records would be lost.

use std::{collections::BTreeSet, time::Duration};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::note,
    output::{Column, Report, count_of},
};
use alluvium_client::{
    Client,
    connection::{kafka_failure, succeeded},
    failure::{Exit, Failure},
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::elect_leaders::{
        ElectLeadersRequest, PartitionResult, TopicPartitions, UNCLEAN, UNCLEAN_PREVIEW,
    },
};
use clap::Args;
use serde_json::json;

use super::select_partitions;

/// How long an election may take with tiered storage: the controller checks the objects in the bucket before it prefers
/// them to a surviving replica.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(3600);

/// The `loss` of an election that keeps every acknowledged record.
const NO_LOSS: &str = "none";

const COLUMNS: [Column; 6] = [
    Column::left("TOPIC", "topic"),
    Column::right("PARTITION", "partition"),
    Column::right("LEADER", "leader"),
    Column::right("END", "end_offset"),
    Column::left("LOSS", "loss"),
    Column::left("RESULT", "result"),
];

#[derive(Args)]
#[command(
    after_help = "Use it only if the missing replicas cannot come back in time: acknowledged records may be lost. A partition whose \
                        majority is online is left alone. It needs an active controller; without one, see 'alluvium recover --help'."
)]
pub(crate) struct RecoverArgs {
    /// Topics, or single partitions such as orders:3
    #[arg(value_name = "TOPIC[:PARTITION]", required_unless_present = "all")]
    partitions: Vec<String>,
    /// Every partition that has lost its majority, including those of groups and transactions
    #[arg(long, conflicts_with = "partitions")]
    all: bool,
    /// Do not look for later records in the bucket, because it is unreachable
    #[arg(long)]
    ignore_bucket: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn run(context: &Context, arguments: &RecoverArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let named = named_partitions(&client, &arguments.partitions).await?;
    let scope = if arguments.all { None } else { Some(named) };

    let previewed = elect(&client, UNCLEAN_PREVIEW, arguments.ignore_bucket, scope).await?;
    let (mut elections, rejected): (Vec<_>, Vec<_>) = previewed.into_iter().partition(Election::is_success);
    print_precautions(&elections);

    let outcomes = elections.iter().map(Election::describe).collect();
    if arguments.consent.allows("Recover", outcomes, "partition").await? {
        elections = recover(&client, arguments.ignore_bucket, &elections).await?;
    }
    if elections.iter().any(|election| election.is_success() && &*election.result.loss != NO_LOSS) {
        note("acknowledged records may be lost; afterwards run 'alluvium transaction abort-hanging'");
    }

    // If partitions were named and none of them needs recovery, report an error. With `--all`, finding nothing to
    // recover only means that the cluster is healthy.
    let has_nothing_to_recover = elections.is_empty();
    let mut report = Report::new("cluster recover", &COLUMNS);
    for Election { topic, result } in elections.into_iter().chain(rejected) {
        if result.error_code == 0 {
            report.row(json!({
                "topic": &*topic,
                "partition": result.partition_id,
                "leader": result.new_leader,
                "end_offset": result.end_offset,
                "loss": &*result.loss,
                "result": if arguments.consent.is_dry_run() { "would be recovered" } else { "recovered" },
            }));
        } else if result.error_code != ErrorCode::ElectionNotNeeded.number() || has_nothing_to_recover {
            let item = format!("{topic}-{}", result.partition_id);
            let what = format!("{item} is not recovered");
            report.fail(kafka_failure(result.error_code, &item, &what, result.error_message.as_deref()));
        }
    }
    report.print(&context.terminal)
}

/// The real or previewed election in one partition.
struct Election {
    topic: Str,
    result: PartitionResult,
}

impl Election {
    fn is_success(&self) -> bool {
        self.result.error_code == 0
    }

    /// A sentence that names the new leader and what is lost.
    fn describe(&self) -> String {
        let PartitionResult { partition_id, new_leader, end_offset, .. } = &self.result;
        let loss = match &*self.result.loss {
            NO_LOSS => "no record that was acknowledged with acks=all is lost".to_owned(),
            "all" => "ALL its records are lost".to_owned(),
            _ => format!("acknowledged records from offset {end_offset} on may be lost"),
        };
        let source = if self.result.is_from_bucket { " with the records of the bucket" } else { "" };
        format!("{}-{partition_id} continues on broker {new_leader}{source}: {loss}", self.topic)
    }
}

async fn named_partitions(client: &Client, arguments: &[String]) -> Result<Vec<TopicPartitions>, Failure> {
    let metadata = client.metadata(None).await?;

    let mut topics = Vec::new();
    for (topic, indexes) in select_partitions(&metadata, arguments)? {
        topics.push(TopicPartitions { topic: Str::from(topic), partitions: indexes.into_iter().collect() });
    }
    Ok(topics)
}

fn print_precautions(previewed: &[Election]) {
    if !previewed.is_empty() {
        note(
            "the lost nodes must stay off until this is done, and until they can reach the controller: they could still serve clients",
        );
    }

    let from_bucket = previewed.iter().filter(|election| election.result.is_from_bucket).count();
    if from_bucket > 0 {
        note(format!(
            "for {}, the bucket has more records than any survivor; checking them can take minutes",
            count_of(from_bucket, "partition")
        ));
    }
}

/// Holds the elections that the user has confirmed, unless their outcome would differ from the preview.
async fn recover(
    client: &Client,
    ignores_bucket: bool,
    confirmed: &[Election],
) -> Result<Vec<Election>, Failure> {
    let mut topics = Vec::new();
    for of_topic in confirmed.chunk_by(|left, right| left.topic == right.topic) {
        let partitions = of_topic.iter().map(|election| election.result.partition_id).collect();
        topics.push(TopicPartitions { topic: of_topic[0].topic.clone(), partitions });
    }

    // Repeat the preview: a surviving replica may have failed during the confirmation prompt.
    let current = elect(client, UNCLEAN_PREVIEW, ignores_bucket, Some(topics.clone())).await?;
    if outcomes(&current) != outcomes(confirmed) {
        let message =
            "the replicas have changed since the preview, and nothing was done: run the command again";
        return Err(Failure::local(Exit::Failed, "NOT_RECOVERED", "preview", message));
    }

    elect(client, UNCLEAN, ignores_bucket, Some(topics)).await
}

fn outcomes(elections: &[Election]) -> BTreeSet<String> {
    elections.iter().map(Election::describe).collect()
}

/// Sends ElectLeaders for these partitions, or for all if `None`.
async fn elect(
    client: &Client,
    election_type: i8,
    ignores_bucket: bool,
    topic_partitions: Option<Vec<TopicPartitions>>,
) -> Result<Vec<Election>, Failure> {
    let mut request =
        ElectLeadersRequest { election_type, topic_partitions, ignores_bucket, ..Default::default() };
    let response = if !ignores_bucket && client.has_bucket().await? {
        request.timeout_ms = BUCKET_TIMEOUT.as_millis() as i32;
        client.request_admin_with_wait(&request, BUCKET_TIMEOUT).await?
    } else {
        client.request_admin(&request).await?
    };

    let is_unsupported = response.error_code == ErrorCode::InvalidRequest.number();
    let reason = is_unsupported.then_some("the controller's version does not support this command");
    succeeded(response.error_code, "unclean election", reason)?;

    let mut elections = Vec::new();
    for topic in response.replica_election_results {
        for result in topic.partition_result {
            elections.push(Election { topic: topic.topic.clone(), result });
        }
    }
    Ok(elections)
}
