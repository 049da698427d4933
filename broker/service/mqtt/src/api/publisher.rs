//! Appends the messages of one connection, in order.
//!
//! A message with RETAIN is appended twice: first to the retained topic and, once that is committed, to the messages
//! topic.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use alluvium_formats::{
    mqtt::{self, Message},
    records::json::ProducedRecord,
};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::byte_rate,
    append::{
        Durability,
        api::validate_record,
        batcher::{self, Ticket},
    },
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    memory::Share,
    partitions::Topic,
    schemas::validation::check_records,
    traces::Appending,
};
use futures_util::FutureExt;
use replication::metadata::access::{Quota, acl::Operation};
use uuid::Uuid;

use super::check_subject;
use crate::{
    Mqtt,
    logs::{self, Log},
};

/// A connection is not read while its uncommitted messages take this much memory.
const MAX_PENDING_BYTES: usize = 2 << 20;
/// What a message takes while it waits, besides its record.
const PENDING_BYTES: usize = 128;
/// Where a mosquitto bridge reports whether it is connected, also with its will.
const BRIDGE_STATE: &str = "$SYS/broker/connection/+/state";

/// A message that has passed its checks.
pub struct Publication {
    record: ProducedRecord,
    topic: Arc<Topic>,
    retained: Option<Arc<Topic>>,
    memory: Share,
}

struct Pending<T> {
    token: T,
    /// The append that has to end next.
    ticket: Option<Ticket>,
    /// The record for the messages topic, until it is on its way.
    unsent: Option<(Arc<Topic>, ProducedRecord)>,
    memory: Option<Share>,
}

impl<T> Pending<T> {
    fn result(&self) -> Option<Result<bool, ServiceError>> {
        self.ticket.as_ref().map_or(Some(Ok(true)), Ticket::result)
    }

    fn has_succeeded(&self) -> bool {
        matches!(self.result(), Some(Ok(_)))
    }

    fn bytes(&self) -> usize {
        self.memory.as_ref().map_or(PENDING_BYTES, Share::bytes)
    }
}

/// A connection's messages that are being appended. `T` says what to do once a message is committed.
pub struct Publisher<T> {
    caller: Caller,
    topic: Uuid,
    /// A hash of the session's key. Each message carries it, for the option No Local.
    tag: u64,
    /// The messages that wait for their own retained copy, or for that of an earlier one.
    staged: VecDeque<Pending<T>>,
    /// The messages that are being appended to the messages topic.
    sent: VecDeque<Pending<T>>,
    bytes: usize,
    /// After a failure, nothing is appended or acknowledged, so that the client's repetitions keep their order.
    failure: Option<ServiceError>,
}

impl<T> Publisher<T> {
    pub(super) fn new(caller: &Caller, topic: Uuid, tag: u64) -> Self {
        Self {
            caller: caller.clone(),
            topic,
            tag,
            staged: VecDeque::new(),
            sent: VecDeque::new(),
            bytes: 0,
            failure: None,
        }
    }

    /// Authorizes and validates a message, and charges it to the quota.
    pub fn check(
        &self,
        mut message: Message,
    ) -> impl Future<Output = Result<Publication, ServiceError>> + Send + use<'_, T> {
        let caller = &self.caller;
        let topic = self.topic;
        message.publisher = self.tag;
        async move {
            let broker = &caller.broker;
            if message.subject.starts_with("$SYS/") && !mqtt::matches(BRIDGE_STATE, &message.subject) {
                return Err(ServiceError::new(ErrorCode::TopicAuthorizationFailed, "$SYS is reserved"));
            }
            check_subject(caller, &message.subject, |access, resource| {
                access.require(Operation::Write, resource)
            })?;

            let topic = broker.partitions().topic_by_id(topic).ok_or_else(logs::deleted)?;
            let mut retained = None;
            if message.retain {
                broker.state::<Mqtt>().retained.check_room(caller, &message).boxed().await?;
                retained = Some(Log::Retained.open(broker).await?);
            }

            let record = message.into_record();
            for topic in retained.iter().chain([&topic]) {
                validate_record(broker, topic, &record, broker.clock.now_ms())?;
            }
            if topic.config.schemas.validates_any() {
                check_records(caller, &topic, std::slice::from_ref(&record)).boxed().await?;
            }

            let copies = if retained.is_some() { 2 } else { 1 };
            byte_rate::charge(caller, Quota::Produce, record.batch_bytes() * copies);
            broker.state::<Mqtt>().published.inc();
            let memory = caller.budget().charge(Publication::memory_of(&record) * copies);
            Ok(Publication { record, topic, retained, memory })
        }
    }

    /// How long the client has to wait for its quota or for memory. `None` if it has to wait for `pop`.
    pub fn delay(&self) -> Option<Duration> {
        let is_full = self.bytes >= MAX_PENDING_BYTES
            || (!self.is_idle() && self.caller.broker.budget.is_under_pressure());
        if is_full {
            return None;
        }
        Some(byte_rate::charge(&self.caller, Quota::Produce, 0))
    }

    pub fn is_idle(&self) -> bool {
        self.staged.is_empty() && self.sent.is_empty()
    }

    /// Begins to append a message. Without one, the token only takes its turn among the others.
    pub fn push(&mut self, token: T, publication: Option<Publication>) {
        let mut pending = Pending { token, ticket: None, unsent: None, memory: None };
        if let Some(Publication { record, topic, retained, memory }) = publication {
            if let Some(retained) = retained {
                pending.ticket = self.append(retained, logs::retained_copy(&record));
            }
            pending.unsent = Some((topic, record));
            pending.memory = Some(memory);
        }

        self.bytes += pending.bytes();
        self.staged.push_back(pending);
        self.advance();
    }

    fn append(&self, topic: Arc<Topic>, record: ProducedRecord) -> Option<Ticket> {
        batcher::append(&self.caller.broker, "MQTT", Durability::OfTopic, [(topic, 0, record)]).pop()
    }

    /// Appends the staged messages that wait for no retained copy.
    fn advance(&mut self) {
        // One whose retained copy has failed stays in front.
        while let Some(mut pending) = self.staged.pop_front_if(|pending| pending.has_succeeded()) {
            if let Some((topic, record)) = pending.unsent.take() {
                pending.ticket = self.append(topic, record);
            }
            self.sent.push_back(pending);
        }
    }

    /// Returns the token of the oldest message, once that is committed.
    pub fn pop(&mut self) -> Result<Option<T>, ServiceError> {
        if self.failure.is_none() {
            let mut oldest = self.sent.front().into_iter().chain(self.staged.front());
            self.failure = oldest.find_map(|pending| pending.result()?.err());
        }
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }

        self.advance();
        let Some(pending) = self.sent.pop_front_if(|pending| pending.has_succeeded()) else {
            return Ok(None);
        };
        self.bytes -= pending.bytes();

        // The batcher reports success for a topic that is deleted.
        self.caller.broker.partitions().topic_by_id(self.topic).ok_or_else(logs::deleted)?;
        if self.sent.is_empty() {
            self.sent.shrink_to(4);
        }
        Ok(Some(pending.token))
    }

    /// Waits until `pop` can make progress. Cancel-safe.
    pub fn wait(&self) -> impl Future<Output = ()> + Send + use<'_, T> {
        // The outer `None` is an empty list, and the inner one a token without a message.
        async fn first(ticket: Option<&Option<Ticket>>) {
            match ticket {
                Some(Some(ticket)) => drop(ticket.wait().await),
                Some(None) => {}
                None => std::future::pending().await,
            }
        }

        let staged = self.staged.front().map(|pending| &pending.ticket);
        let sent = self.sent.front().map(|pending| &pending.ticket);
        async move {
            tokio::select! {
                () = first(staged) => {}
                () = first(sent) => {}
            }
        }
    }
}

impl Publication {
    /// The memory of a waiting message. Its payload is a slice that keeps the whole packet in memory, so the other
    /// parts count twice.
    pub fn memory_of(record: &ProducedRecord) -> usize {
        let payload_bytes = record.value.as_ref().map_or(0, |value| value.len());
        PENDING_BYTES + record.memory() + record.batch_bytes() - payload_bytes
    }

    pub fn memory(&self) -> usize {
        self.memory.bytes()
    }

    /// Gives the message the ID by which `publish_once` knows a repetition.
    pub fn with_id(self, id: u64) -> Self {
        Self { record: logs::with_id(self.record, id), ..self }
    }

    /// Appends the messages in order, except those that an earlier attempt has stored. The connection's `Publisher` must be idle.
    pub async fn publish_once(caller: &Caller, publications: Vec<Self>) -> Result<(), ServiceError> {
        let broker = &caller.broker;
        let appending = Appending::begin(broker, "MQTT");

        let mut memory = Vec::new();
        let mut retained = Vec::new();
        let mut records = Vec::new();
        for publication in publications {
            if publication.retained.is_some() {
                retained.push(logs::retained_copy(&publication.record));
            }
            records.push(publication.record);
            memory.push(publication.memory);
        }

        let offsets = logs::publish_once(broker, &retained, &records).await;
        if let Some(appending) = appending {
            let offset_at = |at: usize| offsets.as_ref().map(|offsets| offsets[at]);
            let results = records.iter().enumerate().map(|(at, record)| (record, 0, offset_at(at)));
            appending.end(broker, Log::Messages.name(broker), results);
        }
        drop(memory);
        offsets.map(drop)
    }
}
