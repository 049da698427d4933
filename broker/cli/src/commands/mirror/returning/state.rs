//! What this cluster's brokers know about a return, and the requests that change it.

use std::{collections::HashMap, sync::Arc, time::Duration};

use alluvium_api::mirrors::returns::{
    MirrorCopiedOffsets, MirrorReturn, MirrorReturnBlock, MirrorReturnEnds, MirrorReturnSelection,
    MirrorReturnTopic,
};
pub(super) use alluvium_api::mirrors::returns::{MirrorReturnProducer as Producer, ReturnState as State};
use alluvium_cli_connection::http::Request;
use alluvium_cli_terminal::{
    confirmation::Consent,
    notice::note,
    output::{Column, Report},
};
use alluvium_client::{
    BACKOFF, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::messages::init_producer_id::InitProducerIdRequest;
use hyper::Method;
use log_store::config::LogConfig;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{Job, RETRY_TIME, is_transient, transfer::Transfer};
use crate::commands::mirror::{Mirror, unhealthy};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const NOTE_AFTER: Duration = Duration::from_secs(3);

/// A topic that the return concerns.
pub(super) struct Topic {
    pub(super) name: Arc<str>,
    pub(super) id: uuid::Uuid,
    pub(super) state: State,
    pub(super) partitions: i32,
    /// Nil if it is unknown.
    pub(super) source_id: uuid::Uuid,
    /// Where the mirror's copy of each partition ends. Partitions that were created here have no entry.
    pub(super) copy_ends: Vec<i64>,
    pub(super) stopped_ms: i64,
    pub(super) producer: Option<Producer>,
    /// The settings that concern a return, once `topics::check` has read them.
    pub(super) config: LogConfig,
    pub(super) source_config: LogConfig,
}

impl TryFrom<MirrorReturnTopic> for Topic {
    type Error = String;

    fn try_from(topic: MirrorReturnTopic) -> Result<Self, String> {
        // It is unknown whether a topic in such a state may be blocked and copied.
        if let State::Other(name) = &topic.state {
            return Err(format!("unknown state '{name}'"));
        }

        let parse_id = |text: &str| text.parse::<uuid::Uuid>().map_err(|error| error.to_string());
        Ok(Self {
            name: topic.name.into(),
            id: parse_id(&topic.id)?,
            state: topic.state,
            partitions: i32::try_from(topic.partitions).map_err(|error| error.to_string())?,
            source_id: parse_id(&topic.source_id)?,
            copy_ends: topic.copy_ends,
            stopped_ms: topic.stopped_ms,
            producer: topic.producer,
            config: LogConfig::default(),
            source_config: LogConfig::default(),
        })
    }
}

impl Topic {
    /// Whether the mirror still copies the topic. It then has no records of its own, but groups may have consumed it here.
    pub(super) fn is_mirrored(&self) -> bool {
        self.state == State::Mirroring
    }

    pub(super) fn all_partitions(&self) -> impl Iterator<Item = TopicPartition> {
        (0..self.partitions).map(|partition| TopicPartition { topic: Arc::clone(&self.name), partition })
    }

    pub(super) fn copy_end(&self, partition: i32) -> i64 {
        usize::try_from(partition).ok().and_then(|index| self.copy_ends.get(index)).copied().unwrap_or(0)
    }
}

/// The named topics, or all if `names` is empty.
pub(super) async fn select(mirror: &Mirror, names: &[String]) -> Result<Vec<Topic>, Failure> {
    let response: MirrorReturn = mirror.send(mirror.request(Method::GET, "/return")).await?;
    let parsed: Result<Vec<Topic>, String> = response.topics.into_iter().map(Topic::try_from).collect();
    let mut topics = parsed.map_err(|error| {
        let message = format!("the broker's list of topics is malformed: {error}");
        Failure::local(Exit::Failed, "MALFORMED_ANSWER", &mirror.name, message)
    })?;

    for name in names {
        if !topics.iter().any(|topic| *topic.name == **name) {
            return Err(mirror.unknown_topic(name));
        }
    }
    topics.retain(|topic| names.is_empty() || names.iter().any(|name| **name == *topic.name));
    Ok(topics)
}

/// Blocks writes to the topics, and gives each transfer its topic's producer.
pub(super) async fn block(
    job: &Job<'_>,
    topics: &[&Topic],
    transfers: &mut [Transfer<'_>],
) -> Result<(), Failure> {
    let block = MirrorReturnBlock { topic_ids: ids_of(topics), producer: new_producer(job).await? };
    job.mirror.change(job.mirror.request_with(Method::POST, "/return/block", &block)).await?;

    let stored = select(job.mirror, &[]).await?;
    let stored: HashMap<_, _> = stored.iter().map(|topic| (topic.id, topic)).collect();
    for transfer in transfers {
        let Some(current) = stored.get(&transfer.topic.id) else { continue };
        if current.partitions != transfer.topic.partitions {
            let message = format!("topic '{}' has got more partitions since the preview", current.name);
            return Err(unhealthy("PARTITIONS_ADDED", &current.name, message));
        }
        transfer.producer = current.producer;
    }
    Ok(())
}

async fn new_producer(job: &Job<'_>) -> Result<Producer, Failure> {
    let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
    let deadline = Instant::now() + RETRY_TIME;
    loop {
        let response = job.source.request(&request).await?;
        if response.error_code == 0 {
            return Ok(Producer { id: response.producer_id, epoch: response.producer_epoch });
        }

        let failure = kafka_failure(response.error_code, "source", "the source gives no producer ID", None);
        if !is_transient(&failure) || Instant::now() >= deadline {
            return Err(failure);
        }
        sleep(BACKOFF).await;
    }
}

/// Waits until each leader has confirmed the block and has no open transaction. Returns whether an end has changed.
pub(super) async fn read_ends(
    job: &Job<'_>,
    topics: &[&Topic],
    transfers: &mut [Transfer<'_>],
) -> Result<bool, Failure> {
    let began = Instant::now();
    let mut has_noted = false;
    let ends = loop {
        let cause = match job.mirror.send(request_for(job.mirror, "/return/ends", topics)).await {
            Ok(MirrorReturnEnds { ends, waiting_for: None }) => break ends,
            Ok(MirrorReturnEnds { waiting_for: Some(cause), .. }) => cause,
            Err(failure) if is_transient(&failure) => format!("this cluster: {}", failure.message),
            Err(failure) => return Err(failure),
        };

        if began.elapsed() >= RETRY_TIME {
            let message = format!("gave up after {} s of waiting for {cause}", RETRY_TIME.as_secs());
            return Err(unhealthy("NOT_BLOCKED", &job.mirror.name, message)
                .hint("alluvium cluster health, or alluvium transaction --help for one that hangs"));
        }
        if began.elapsed() >= NOTE_AFTER && !has_noted {
            note(format!("waiting for {cause}"));
            has_noted = true;
        }
        sleep(POLL_INTERVAL).await;
    };

    let mut has_changed = false;
    for transfer in transfers {
        let TopicPartition { topic, partition } = &transfer.partition;
        let index = partition.unsigned_abs() as usize;
        let Some(&end) = ends.get(&**topic).and_then(|ends| ends.get(index)) else {
            let message = format!("the broker did not say where {topic}-{partition} ends");
            return Err(Failure::local(Exit::Failed, "MALFORMED_ANSWER", &job.mirror.name, message));
        };

        has_changed |= end != transfer.end;
        transfer.end = end;
    }
    Ok(has_changed)
}

/// Marks the topics as returned.
pub(super) async fn finish(mirror: &Mirror, topics: &[&Topic]) -> Result<(), Failure> {
    mirror.change(request_for(mirror, "/return/finish", topics)).await
}

/// The partitions in which a group's offset is the one that the mirror has copied.
pub(super) async fn copied_offsets(mirror: &Mirror, group: &str, topic: &str) -> Result<Vec<i32>, Failure> {
    let request = mirror.request(Method::GET, "/return/copied-offsets");
    let request = request.with("group", Some(group)).with("topic", Some(topic));
    let response: MirrorCopiedOffsets = mirror.api.call_for(group, request).await?;
    Ok(response.partitions)
}

/// `mirror return --cancel`: makes the blocked topics writable again.
pub(super) async fn cancel(
    mirror: &Mirror,
    topics: Vec<Topic>,
    consent: &Consent,
) -> Result<Report, Failure> {
    let blocked: Vec<_> =
        topics.iter().filter(|topic| matches!(topic.state, State::Returning | State::Returned)).collect();
    if blocked.is_empty() {
        note("no topic is blocked");
    }

    let mut risks = Vec::new();
    for topic in blocked.iter().filter(|topic| topic.state == State::Returned) {
        let name = &topic.name;
        risks.push(format!(
            "topic '{name}' has returned: what clients have written at the source since is not here"
        ));
    }
    let should_apply = consent.accepts_loss(&risks, "Make the topics writable here?").await?;
    if should_apply {
        mirror.change(request_for(mirror, "/return/cancel", &blocked)).await?;
    }

    let mut report =
        Report::new("mirror return", &[Column::left("TOPIC", "topic"), Column::left("RESULT", "result")]);
    let result = if should_apply { "writable" } else { "would be writable" };
    for topic in blocked {
        report.row(json!({"topic": &*topic.name, "result": result}));
    }
    Ok(report)
}

/// A request that applies a step of the return to these topics.
fn request_for(mirror: &Mirror, suffix: &str, topics: &[&Topic]) -> Request {
    mirror.request_with(Method::POST, suffix, &MirrorReturnSelection { topic_ids: ids_of(topics) })
}

fn ids_of(topics: &[&Topic]) -> Vec<String> {
    topics.iter().map(|topic| topic.id.to_string()).collect()
}
