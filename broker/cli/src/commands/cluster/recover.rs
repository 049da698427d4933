//! `alluvium cluster recover`: unclean elections, with a preview.

use std::{collections::BTreeSet, time::Duration};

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

use super::selected;
use crate::{
    Context,
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::note,
        output::{Column, Report, count_of},
    },
};

/// The controller checks objects before it replaces a survivor.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(3600);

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

async fn elect(
    client: &Client,
    election_type: i8,
    ignores_bucket: bool,
    topic_partitions: Option<Vec<TopicPartitions>>,
) -> Result<Vec<(Str, PartitionResult)>, Failure> {
    let mut request =
        ElectLeadersRequest { election_type, topic_partitions, ignores_bucket, ..Default::default() };
    let response = if !ignores_bucket && client.has_bucket().await? {
        request.timeout_ms = BUCKET_TIMEOUT.as_millis() as i32;
        client.request_admin_with_wait(&request, BUCKET_TIMEOUT).await?
    } else {
        client.request_admin(&request).await?
    };
    let reason = (response.error_code == ErrorCode::InvalidRequest.number())
        .then_some("the controller's version does not support this command");
    succeeded(response.error_code, "unclean election", reason)?;
    let topics = response.replica_election_results.into_iter();
    Ok(topics
        .flat_map(|it| it.partition_result.into_iter().map(move |result| (it.topic.clone(), result)))
        .collect())
}

fn describe_outcome(topic: &str, result: &PartitionResult) -> String {
    let PartitionResult { partition_id, new_leader, end_offset, .. } = result;
    let loss = match &*result.loss {
        "none" => "no record that was acknowledged with acks=all is lost".to_owned(),
        "all" => "ALL its records are lost".to_owned(),
        _ => format!("acknowledged records from offset {end_offset} on may be lost"),
    };
    let source = if result.is_from_bucket { " with the records of the bucket" } else { "" };
    format!("{topic}-{partition_id} continues on broker {new_leader}{source}: {loss}")
}

pub(super) async fn run(context: &Context, arguments: &RecoverArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let named = selected(&client.metadata(None).await?, &arguments.partitions)?.into_iter();
    let named = named.map(|(topic, indexes)| TopicPartitions {
        topic: Str::from(topic),
        partitions: indexes.into_iter().collect(),
    });
    let elect = |kind, partitions| elect(&client, kind, arguments.ignore_bucket, partitions);
    let previewed = elect(UNCLEAN_PREVIEW, (!arguments.all).then(|| named.collect())).await?;
    let (mut results, others): (Vec<_>, Vec<_>) =
        previewed.into_iter().partition(|(_, it)| it.error_code == 0);
    if !results.is_empty() {
        note(
            "the lost nodes must stay off until this is done, and until they can reach the controller: they could still serve clients",
        );
    }
    match results.iter().filter(|(_, it)| it.is_from_bucket).count() {
        0 => {}
        count => note(format!(
            "for {}, the bucket has more records than any survivor; checking them can take minutes",
            count_of(count, "partition")
        )),
    }
    let shown = results.iter().map(|(topic, result)| describe_outcome(topic, result)).collect();
    if arguments.consent.allows("Recover", shown, "partition").await? {
        let agreed = results.chunk_by(|a, b| a.0 == b.0).map(|of_topic| TopicPartitions {
            topic: of_topic[0].0.clone(),
            partitions: of_topic.iter().map(|(_, it)| it.partition_id).collect(),
        });
        let agreed: Vec<_> = agreed.collect();
        // Repeat the dry-run election: a surviving replica may have failed during the confirmation prompt.
        let words = |results: &[(Str, PartitionResult)]| {
            results.iter().map(|(topic, it)| describe_outcome(topic, it)).collect::<BTreeSet<_>>()
        };
        if words(&elect(UNCLEAN_PREVIEW, Some(agreed.clone())).await?) != words(&results) {
            let message =
                "the replicas have changed since the preview, and nothing was done: run the command again";
            return Err(Failure::local(Exit::Failed, "NOT_RECOVERED", "preview", message).into());
        }
        results = elect(UNCLEAN, Some(agreed)).await?;
    }
    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::right("LEADER", "leader"),
        Column::right("END", "end_offset"),
        Column::left("LOSS", "loss"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new("cluster recover", &columns);
    if results.iter().any(|(_, it)| it.error_code == 0 && &*it.loss != "none") {
        note("acknowledged records may be lost; afterwards run 'alluvium transaction abort-hanging'");
    }
    // If partitions were named and none of them needs recovery, report an error. With `--all`, finding nothing to
    // recover only means that the cluster is healthy.
    let is_rejected = results.is_empty();
    for (topic, it) in results.into_iter().chain(others) {
        let (partition, item) = (it.partition_id, format!("{topic}-{}", it.partition_id));
        if it.error_code == 0 {
            report.row(json!({
                "topic": &*topic,
                "partition": partition,
                "leader": it.new_leader,
                "end_offset": it.end_offset,
                "loss": &*it.loss,
                "result": if arguments.consent.is_dry_run() { "would be recovered" } else { "recovered" },
            }));
        } else if it.error_code != ErrorCode::ElectionNotNeeded.number() || is_rejected {
            report.fail(kafka_failure(
                it.error_code,
                &item,
                &format!("{item} is not recovered"),
                it.error_message.as_deref(),
            ));
        }
    }
    report.print(&context.terminal)
}
