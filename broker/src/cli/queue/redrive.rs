//! `alluvium queue redrive`: sends dead-letter records back to their source partitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use alluvium_client::{
    Client, TopicPartition,
    consumer::{FetchOptions, Fetcher},
    failure::{Exit, Failure},
    group_member::commit_topics,
    producer::{Producer, ProducerOptions},
};
use alluvium_formats::records::json::ProducedRecord;
use alluvium_protocol::{ErrorCode, messages::offset_commit::OffsetCommitRequest};
use alluvium_service::{
    groups::settings::DEAD_LETTERS,
    queues::{
        dead_letters::{Return, redrive_action, redrive_group},
        redrive::{Selection, Sent},
    },
};
use serde_json::json;

use super::super::{
    Context,
    group::settings_of,
    notice::warn,
    output::{Column, Report},
};
use crate::cli::error::CommandError;

/// `read` is the set of topics that the group consumes. Progress is committed only after records are resent, so an
/// interruption loses none.
pub(super) async fn run(
    context: &Context,
    client: &Arc<Client>,
    group: &str,
    mut read: BTreeSet<Arc<str>>,
    selection: &Selection,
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
        Failure::usage(group, format!("group '{group}' has no dead-letter topic"))
            .hint(format!("alluvium group config {group} {DEAD_LETTERS}=TOPIC"))
    })?;
    let (progress, mut sent, mut omitted, mut refused) = (redrive_group(group), 0, 0, 0);
    let before = client.commits(&progress).await?;
    let watermarks = client.watermarks(&client.partitions(&[(*topic).into()]).await?).await?;
    let ends = watermarks.iter().map(|(partition, (_, end))| (partition.partition, *end)).collect();
    selection.check(&ends).map_err(|why| Failure::usage(group, why))?;
    for (partition, (start, end)) in watermarks {
        let mut done =
            before.get(&partition).map(|(below, metadata)| Sent::of(*below, metadata)).unwrap_or_default();
        done.below = done.below.max(start);
        // Commit first, so that a user without commit permission fails before anything is sent.
        commit(client, &progress, &partition, &done).await?;
        let std::ops::Range { start: mut next, end } = selection.within(partition.partition, done.below..end);
        if next >= end {
            continue;
        }
        let mut fetcher =
            Fetcher::start(Arc::clone(client), [(partition.clone(), next)].into(), FetchOptions::default());
        while next < end
            && let Some(mut fetched) = fetcher.next().await.transpose()?
        {
            let mut by_topic: BTreeMap<_, Vec<_>> = BTreeMap::new();
            next = fetched.next_offset.min(end);
            done.choose(selection, &mut fetched.records, next).map_err(|why| Failure::usage(group, why))?;
            for letter in fetched.records {
                match redrive_action(group, letter, |topic| read.contains(topic)) {
                    Return::To(topic, record) => by_topic.entry(topic).or_default().push(record),
                    Return::Omitted => omitted += 1,
                    Return::Rejected => refused += 1,
                    Return::Foreign => {}
                }
            }
            for (topic, records) in by_topic {
                let (all, taken) = (records.len(), send(context, client, &topic, records).await?);
                (sent, refused) = (sent + taken, refused + all - taken);
            }
            commit(client, &progress, &partition, &done).await?;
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

/// Produces `records` and returns how many were accepted. A record that is too large or invalid is skipped with a
/// warning.
async fn send(
    context: &Context,
    client: &Arc<Client>,
    topic: &str,
    records: Vec<ProducedRecord>,
) -> Result<usize, Failure> {
    let (mut producer, mut deliveries) =
        Producer::new(Arc::clone(client), topic, ProducerOptions::default(), context.clock.timestamps())
            .await?;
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
    sent: &Sent,
) -> Result<(), Failure> {
    let mut topics = commit_topics(&[(partition.clone(), sent.below)].into());
    topics[0].partitions[0].committed_metadata = Some(sent.metadata().into());
    let request = OffsetCommitRequest { group_id: group.into(), topics, ..Default::default() };
    client
        .request_coordinator(group, &request, |it| {
            it.topics.iter().flat_map(|it| &it.partitions).next().map_or(0, |it| it.error_code)
        })
        .await
        .map(drop)
}
