//! `alluvium queue`: where share groups stand, moving them, and sending dead letters back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use clap::Subcommand;
use serde_json::json;

use super::{
    Context,
    client::{Client, TopicPartition},
    connection::answered,
    consumer::{FetchOptions, Fetcher},
    failure::{CommandError, Exit, Failure},
    group::settings_of,
    group_member::commit_topics,
    notice::warn,
    offset_spec::OffsetSpec,
    output::{Column, Report},
    producer::{Producer, ProducerOptions},
};
use crate::{
    groups::settings::DEAD_LETTERS,
    protocol::{
        ErrorCode,
        messages::{
            alter_share_group_offsets::{AlterShareGroupOffsetsRequest, RequestPartition, RequestTopic},
            offset_commit::OffsetCommitRequest,
        },
    },
    queues::dead_letters::{Return, redrive_group, way_back},
    records::json::ProducedRecord,
};

/// Show and move the queues of share groups, and send dead letters back
#[derive(Subcommand)]
#[command(
    after_help = "`consume --share-group` takes records; `group list`, `config` and `delete` work for queues, too."
)]
pub(super) enum QueueCommand {
    /// Show the first unfinished record of each partition, and how many there are
    Describe {
        /// The share group
        group: String,
    },
    /// Have a queue without members begin anew at a place; makes it if there is none
    Seek {
        /// The share group
        group: String,
        /// The topic
        topic: String,
        /// start, end, 10, -5 (the last 5 of each partition), @2026-02-14 or @-1h
        #[arg(long, value_name = "PLACE", allow_hyphen_values = true)]
        to: String,
    },
    /// Send back the dead letters that have come since the last time
    Redrive {
        /// The share group
        group: String,
    },
}

impl QueueCommand {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Describe { .. } => "queue describe",
            Self::Seek { .. } => "queue seek",
            Self::Redrive { .. } => "queue redrive",
        }
    }
}

pub(super) async fn run(context: &Context, command: QueueCommand) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let (QueueCommand::Describe { group }
    | QueueCommand::Seek { group, .. }
    | QueueCommand::Redrive { group }) = &command;
    if let QueueCommand::Seek { topic, to, .. } = &command {
        seek(context, &client, group, topic, to).await?;
    }
    let queues = client.queues_of(group).await?;
    if queues.is_empty() {
        return Err(answered(69, group, &format!("share group '{group}'"), None).into());
    }
    if let QueueCommand::Redrive { .. } = command {
        return redrive(context, &client, group, queues.into_keys().map(|it| it.topic).collect()).await;
    }
    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::right("START", "start"),
        Column::right("UNFINISHED", "unfinished"),
    ];
    let mut report = Report::new(command.name(), &columns);
    for (TopicPartition { topic, partition }, (start, unfinished)) in queues {
        report
            .row(json!({"topic": *topic, "partition": partition, "start": start, "unfinished": unfinished}));
    }
    report.print(&context.terminal)
}

async fn seek(context: &Context, client: &Client, group: &str, topic: &str, to: &str) -> Result<(), Failure> {
    let Ok((OffsetSpec { from, to: None }, _)) = OffsetSpec::parse(to, context.clock.now_ms()) else {
        return Err(Failure::usage("--to", format!("--to {to}: that is no place"))
            .hint("start, end, 10, -5, @2026-02-14 or @-1h"));
    };
    let limits = client.watermarks(&client.partitions(&[topic.into()]).await?).await?;
    let start = |(it, offset): (TopicPartition, i64)| RequestPartition {
        partition_index: it.partition,
        start_offset: offset.clamp(limits[&it].0, limits[&it].1),
    };
    let partitions = client.resolve(from, &limits).await?.into_iter().map(start).collect();
    let request = AlterShareGroupOffsetsRequest {
        group_id: group.into(),
        topics: vec![RequestTopic { topic_name: topic.into(), partitions }],
    };
    let moved = client.ask_coordinator(group, &request, |answer| {
        let mut codes = answer.responses.iter().flat_map(|it| &it.partitions).map(|it| it.error_code);
        codes.find(|code| *code != 0).unwrap_or(answer.error_code)
    });
    moved.await.map(drop)
}

/// `read`: the topics of the group's queues. Letters are committed after they were sent, so an interruption loses none.
async fn redrive(
    context: &Context,
    client: &Arc<Client>,
    group: &str,
    mut read: BTreeSet<Arc<str>>,
) -> Result<Exit, CommandError> {
    for topic in client.settings_of(&Vec::from_iter(read.iter().cloned())).await? {
        if topic.error_code != 0 {
            warn(format!("'{}' may be compacted: its settings cannot be read", topic.resource_name));
        }
        let mut policies = topic.configs.iter().filter(|it| *it.name == *"cleanup.policy");
        if policies.any(|it| it.value.as_deref().is_some_and(|policy| policy.contains("compact"))) {
            read.remove(&*topic.resource_name);
        }
    }
    let topic = settings_of(client, group)
        .await?
        .into_iter()
        .find(|it| *it.name == *DEAD_LETTERS)
        .and_then(|it| it.value)
        .filter(|it| !it.is_empty());
    let topic = topic.ok_or_else(|| {
        Failure::usage(group, format!("group '{group}' keeps no dead letters"))
            .hint(format!("alluvium group config {group} {DEAD_LETTERS}=TOPIC"))
    })?;
    let (progress, mut sent, mut omitted, mut refused) = (redrive_group(group), 0, 0, 0);
    let before = client.committed(&progress).await?;
    for (partition, (start, end)) in client.watermarks(&client.partitions(&[(*topic).into()]).await?).await? {
        let mut next = before.get(&partition).map_or(start, |offset| start.max(*offset));
        // Fails before anything is sent where the user may not commit.
        commit(client, &progress, &partition, next).await?;
        let mut fetcher =
            Fetcher::start(Arc::clone(client), [(partition.clone(), next)].into(), FetchOptions::default());
        while next < end
            && let Some(fetched) = fetcher.next().await.transpose()?
        {
            let mut by_topic: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for letter in fetched.records.into_iter().filter(|it| it.offset < end) {
                match way_back(group, letter, |topic| read.contains(topic)) {
                    Return::To(topic, record) => by_topic.entry(topic).or_default().push(record),
                    Return::Omitted => omitted += 1,
                    Return::Refused => refused += 1,
                    Return::Foreign => {}
                }
            }
            for (topic, records) in by_topic {
                let (all, taken) = (records.len(), send(context, client, &topic, records).await?);
                (sent, refused) = (sent + taken, refused + all - taken);
            }
            next = fetched.next_offset.min(end);
            commit(client, &progress, &partition, next).await?;
        }
    }
    let mut report = Report::new(
        "queue redrive",
        &[
            Column::left("FROM", "topic"),
            Column::right("SENT", "sent"),
            Column::right("WITHOUT-RECORD", "omitted"),
            Column::right("REFUSED", "refused"),
        ],
    );
    report.row(json!({"topic": *topic, "sent": sent, "omitted": omitted, "refused": refused}));
    report.print(&context.terminal).map(|exit| if refused > 0 { Exit::Failed } else { exit })
}

/// Returns how many records the topic took. One that it will never take holds up no other.
async fn send(
    context: &Context,
    client: &Arc<Client>,
    topic: &str,
    records: Vec<ProducedRecord>,
) -> Result<usize, Failure> {
    let (mut producer, mut deliveries) =
        Producer::new(Arc::clone(client), topic, ProducerOptions::default(), context.clock.clone()).await?;
    for record in records {
        producer.send(record, 0).await.unwrap_or_else(|failure| warn(failure.message));
    }
    drop(producer);
    let (mut taken, lasting) =
        (0, [ErrorCode::MessageTooLarge, ErrorCode::InvalidRecord].map(|it| Some(it.number())));
    while let Some(delivery) = deliveries.recv().await {
        match delivery.result {
            Ok(_) => taken += 1,
            Err(failure) if lasting.contains(&failure.code) => warn(failure.message),
            Err(failure) => return Err(failure),
        }
    }
    Ok(taken)
}

async fn commit(
    client: &Client,
    group: &str,
    partition: &TopicPartition,
    offset: i64,
) -> Result<(), Failure> {
    let request = OffsetCommitRequest {
        group_id: group.into(),
        topics: commit_topics(&[(partition.clone(), offset)].into()),
        ..Default::default()
    };
    client
        .ask_coordinator(group, &request, |it| {
            it.topics.iter().flat_map(|it| &it.partitions).next().map_or(0, |it| it.error_code)
        })
        .await
        .map(drop)
}
