//! What this cluster's brokers know about a return, and the requests that change it.

use std::{collections::HashMap, sync::Arc, time::Duration};

use alluvium_client::{
    BACKOFF, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::messages::init_producer_id::InitProducerIdRequest;
use hyper::Method;
use log_store::config::LogConfig;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Job, RETRY_TIME, is_transient, transfer::Transfer};
use crate::{
    commands::mirror::{Mirror, unhealthy},
    connection::http::{items, number},
    terminal::{
        confirmation::Consent,
        notice::note,
        output::{Column, Report},
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const NOTE_AFTER: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum State {
    Mirroring,
    Promoting,
    Stopping,
    Stopped,
    /// It is stopped, and matches `topics.exclude`. It returns only if it is named.
    Excluded,
    /// It was created in this cluster.
    Local,
    Returning,
    Returned,
}

#[derive(Clone, Copy, Deserialize)]
pub(super) struct Producer {
    pub(super) id: i64,
    pub(super) epoch: i16,
}

#[derive(Deserialize)]
pub(super) struct Topic {
    #[serde(deserialize_with = "shared_text")]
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
    #[serde(skip)]
    pub(super) config: LogConfig,
    #[serde(skip)]
    pub(super) source_config: LogConfig,
}

fn shared_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<str>, D::Error> {
    String::deserialize(deserializer).map(Arc::from)
}

impl Topic {
    /// Such a topic has no records of its own, but groups may have consumed it here.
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
    let mut response = mirror.send(Method::GET, "/return", Value::Null).await?;
    let mut topics: Vec<Topic> = serde_json::from_value(response["topics"].take()).map_err(|error| {
        let message = format!("the broker's list of topics is malformed: {error}");
        Failure::local(Exit::Failed, "MALFORMED_ANSWER", &mirror.name, message)
    })?;

    if let Some(name) = names.iter().find(|name| !topics.iter().any(|topic| *topic.name == ***name)) {
        let message = format!("mirror '{}' has no topic '{name}'", mirror.name);
        let hint = format!("alluvium mirror status {}", mirror.name);
        return Err(Failure::local(Exit::NotFound, "NOT_FOUND", name, message).hint(hint));
    }
    topics.retain(|topic| names.is_empty() || names.iter().any(|name| **name == *topic.name));
    Ok(topics)
}

fn selection(topics: &[&Topic]) -> Value {
    json!({"topic_ids": topics.iter().map(|topic| topic.id.to_string()).collect::<Vec<_>>()})
}

/// Blocks writes to the topics, and gives each transfer its topic's producer.
pub(super) async fn block(
    job: &Job<'_>,
    topics: &[&Topic],
    transfers: &mut [Transfer<'_>],
) -> Result<(), Failure> {
    let Producer { id, epoch } = new_producer(job).await?;
    let mut body = selection(topics);
    body["producer"] = json!({"id": id, "epoch": epoch});
    job.mirror.send(Method::POST, "/return/block", body).await?;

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
    let response = loop {
        let cause = match job.mirror.send(Method::POST, "/return/ends", selection(topics)).await {
            Ok(response) => match response["waiting_for"].as_str() {
                Some(cause) => cause.to_owned(),
                None => break response,
            },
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
        let end = number(&response["ends"][&**topic][partition.unsigned_abs() as usize]);
        has_changed |= end != transfer.end;
        transfer.end = end;
    }
    Ok(has_changed)
}

pub(super) async fn finish(mirror: &Mirror, topics: &[&Topic]) -> Result<(), Failure> {
    mirror.send(Method::POST, "/return/finish", selection(topics)).await.map(drop)
}

/// The partitions in which a group's offset is the one that the mirror has copied.
pub(super) async fn copied_offsets(mirror: &Mirror, group: &str, topic: &str) -> Result<Vec<i64>, Failure> {
    let request = mirror.request(Method::GET, "/return/copied-offsets");
    let request = request.with("group", Some(group)).with("topic", Some(topic));
    let response = mirror.api.call(group, request).await?;
    Ok(items(&response["partitions"]).iter().map(number).collect())
}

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
        mirror.send(Method::POST, "/return/cancel", selection(&blocked)).await?;
    }

    let mut report =
        Report::new("mirror return", &[Column::left("TOPIC", "topic"), Column::left("RESULT", "result")]);
    let result = if should_apply { "writable" } else { "would be writable" };
    for topic in blocked {
        report.row(json!({"topic": &*topic.name, "result": result}));
    }
    Ok(report)
}
