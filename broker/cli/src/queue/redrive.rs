//! `alluvium queue redrive`: sends dead-letter records back to their source partitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_client::{
    Client, TopicPartition,
    consumer::{FetchOptions, Fetcher},
    failure::{Exit, Failure},
    group_member::commit_topics,
    producer::{Producer, ProducerOptions},
};
use alluvium_formats::records::json::{ConsumedRecord, ProducedRecord};
use alluvium_protocol::{ErrorCode, messages::offset_commit::OffsetCommitRequest};
use alluvium_service::operations::{
    keys::REUSE,
    queues::{
        DEAD_LETTER_EXCHANGE, DEAD_LETTERS,
        redrive::{self, Selection, Sent, Totals, Transport, redrive_group},
    },
};
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use super::{
    names::{self, QueueName, VhostArgs},
    offsets_of,
};
use crate::{
    Context,
    error::CommandError,
    group::settings_of,
    http::{Api, Request, UrlArgs, encoded},
    notice::warn,
    output::{Column, Report},
};

#[derive(Args)]
pub(crate) struct RedriveArgs {
    /// The queue
    group: String,
    /// Only the records at these positions in the dead-letter topic
    #[arg(long, value_name = "PARTITION:OFFSET,..", value_delimiter = ',')]
    letters: Vec<String>,
    /// Only records with this text in their key, value or headers
    #[arg(long, value_name = "TEXT")]
    filter: Option<String>,
    /// The queue that holds them, if a dead-letter exchange routes to several
    #[arg(long = "from-queue", value_name = "QUEUE")]
    from: Option<String>,
    #[command(flatten)]
    vhost: VhostArgs,
    #[command(flatten)]
    urls: UrlArgs,
}

pub(super) async fn run(context: &Context, arguments: RedriveArgs) -> Result<Exit, CommandError> {
    let vhost = arguments.vhost.vhost.as_deref();
    let queue = names::find(context, None, &arguments.group, vhost).await?;
    let holder = match &arguments.from {
        Some(holder) => Some(names::find(context, None, holder, vhost).await?),
        None => None,
    };

    let mut result = send_back(context, &arguments, &queue.stored, holder.as_ref()).await;
    if let Err(CommandError::Failure(failure)) = &mut result {
        for name in holder.iter().chain([&queue]) {
            failure.message = name.reword(&failure.message);
        }
    }
    result
}

async fn send_back(
    context: &Context,
    arguments: &RedriveArgs,
    group: &str,
    holder: Option<&QueueName>,
) -> Result<Exit, CommandError> {
    let RedriveArgs { letters, filter, urls, .. } = arguments;
    let client = Client::connect(&context.settings).await?;
    let offsets = offsets_of(&client, group).await?;
    let selection =
        Selection::parse(letters, filter.clone()).map_err(|reason| Failure::usage(group, reason))?;

    if holder.is_some() || has_exchange(&client, group).await? {
        let from = holder.map(|holder| &holder.stored);
        let body =
            json!({"letters": (!letters.is_empty()).then_some(letters), "filter": filter, "from": from});
        let totals = in_broker(context, urls, group, &body).await?;
        return print(context, holder.map(|holder| holder.shown(context)), totals);
    }

    let topics = offsets.into_keys().map(|partition| partition.topic).collect();
    over_kafka(context, &client, group, topics, &selection).await
}

/// Sends the selected dead-letter records back to their source partitions. The parameter `read` holds the topics that
/// the group consumes.
async fn over_kafka(
    context: &Context,
    client: &Arc<Client>,
    group: &str,
    mut read: BTreeSet<Arc<str>>,
    selection: &Selection,
) -> Result<Exit, CommandError> {
    let names: Vec<_> = read.iter().cloned().collect();
    for topic in client.settings_of(&names).await? {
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
    let committed = client.commits(&redrive_group(group)).await?;
    let watermarks = client.watermarks(&client.partitions(&[(*topic).into()]).await?).await?;
    let ends = watermarks.iter().map(|(partition, (_, end))| (partition.partition, *end)).collect();
    let progress = watermarks.iter().map(|(partition, (start, _))| {
        let mut sent =
            committed.get(partition).map(|(below, metadata)| Sent::of(*below, metadata)).unwrap_or_default();
        sent.below = sent.below.max(*start);
        (partition.partition, sent)
    });
    let transport = OverKafka {
        context,
        client,
        group,
        topic: (*topic).into(),
        sources: read,
        progress: progress.collect(),
        fetcher: None,
    };
    print(context, Some(&topic), redrive::run(transport, group, selection, ends).await?)
}

async fn has_exchange(client: &Client, group: &str) -> Result<bool, Failure> {
    let settings = settings_of(client, group).await?;
    Ok(settings
        .iter()
        .any(|it| *it.name == *DEAD_LETTER_EXCHANGE && it.value.as_deref().is_some_and(|it| !it.is_empty())))
}

/// Only a broker can move the letters of a dead-letter exchange back.
async fn in_broker(context: &Context, urls: &UrlArgs, group: &str, body: &Value) -> Result<Totals, Failure> {
    let mut request =
        Request::new(Method::POST, format!("queues/{}/redrive", encoded(group))).body(body.to_string());
    request.timeout = Duration::from_secs(3600);
    let totals = Api::connect(context, urls).await?.call(group, request).await?;
    let [sent, omitted, rejected] =
        ["sent", "omitted", "refused"].map(|it| totals[it].as_u64().unwrap_or_default() as usize);
    Ok(Totals { sent, omitted, rejected })
}

fn print(
    context: &Context,
    topic: Option<&str>,
    Totals { sent, omitted, rejected }: Totals,
) -> Result<Exit, CommandError> {
    let mut report = Report::new(
        "queue redrive",
        &[
            Column::left("DEAD-LETTER-TOPIC", "topic").in_csv("from"),
            Column::right("SENT", "sent"),
            Column::right("NO-PAYLOAD", "omitted").in_csv("without-record"),
            Column::right("REJECTED", "refused").in_csv("refused"),
        ],
    );
    report.row(json!({"topic": topic, "sent": sent, "omitted": omitted, "refused": rejected}));
    report.print(&context.terminal).map(|exit| if rejected > 0 { Exit::Failed } else { exit })
}

struct OverKafka<'a> {
    context: &'a Context,
    client: &'a Arc<Client>,
    group: &'a str,
    /// The dead-letter topic.
    topic: Arc<str>,
    sources: BTreeSet<Arc<str>>,
    progress: BTreeMap<i32, Sent>,
    /// Reads the dead-letter partition that is currently being redriven.
    fetcher: Option<Fetcher>,
}

impl Transport for OverKafka<'_> {
    type Error = Failure;

    fn invalid(&self, reason: String) -> Failure {
        Failure::usage(self.group, reason)
    }

    fn accepts(&self, topic: &str) -> bool {
        self.sources.contains(topic)
    }

    async fn begin(&mut self, partition: i32) -> Result<Sent, Failure> {
        self.fetcher = None;
        let progress = self.progress.remove(&partition).unwrap_or_default();
        // Commit the unchanged progress first, so that a user who may not commit offsets fails before any record is
        // sent.
        self.commit(partition, &progress).await?;
        Ok(progress)
    }

    async fn read(&mut self, partition: i32, offset: i64) -> Result<(Vec<ConsumedRecord>, i64), Failure> {
        let fetcher = self.fetcher.get_or_insert_with(|| {
            let partition = TopicPartition { topic: Arc::clone(&self.topic), partition };
            Fetcher::start(Arc::clone(self.client), [(partition, offset)].into(), FetchOptions::default())
        });
        let stopped =
            || Failure::local(Exit::Failed, "FETCH_STOPPED", &*self.topic, "the fetch task stopped");
        let fetched = fetcher.next().await.ok_or_else(stopped)??;
        Ok((fetched.records, fetched.next_offset))
    }

    async fn append(&self, topic: &str, records: Vec<ProducedRecord>) -> Result<usize, Failure> {
        // A job that has been retried since it failed is rejected, and with it its whole batch.
        if records.len() > 1 && records.iter().flat_map(|it| &it.headers).any(|(name, _)| name == REUSE) {
            let mut appended = 0;
            for record in records {
                appended += Box::pin(self.append(topic, vec![record])).await?;
            }
            return Ok(appended);
        }
        let (mut producer, mut deliveries) = Producer::new(
            Arc::clone(self.client),
            topic,
            ProducerOptions { needs_sync: true, ..ProducerOptions::default() },
            self.context.clock.timestamps(),
        )
        .await?;
        for record in records {
            producer.send(record, 0).await.unwrap_or_else(|failure| warn(failure.message));
        }
        drop(producer);
        let (mut appended, permanent) =
            (0, [ErrorCode::MessageTooLarge, ErrorCode::InvalidRecord].map(|it| Some(it.number())));
        while let Some(delivery) = deliveries.recv().await {
            match delivery.result {
                Ok(_) => appended += 1,
                Err(failure) if permanent.contains(&failure.code) => warn(failure.message),
                Err(failure) => return Err(failure),
            }
        }
        Ok(appended)
    }

    async fn commit(&self, partition: i32, sent: &Sent) -> Result<(), Failure> {
        let (group, partition) =
            (&*redrive_group(self.group), TopicPartition { topic: Arc::clone(&self.topic), partition });
        let mut topics = commit_topics(&[(partition, sent.below)].into());
        topics[0].partitions[0].committed_metadata = Some(sent.metadata().into());
        let request = OffsetCommitRequest { group_id: group.into(), topics, ..Default::default() };
        self.client
            .request_coordinator(group, &request, |it| {
                it.topics.iter().flat_map(|it| &it.partitions).next().map_or(0, |it| it.error_code)
            })
            .await
            .map(drop)
    }
}
