//! The stored state of sessions. A session's key is its user and client ID, and its value a `Stored` in `postcard`, so fields
//! can only be added at the end.
//!
//! From `mqtt.version` 2 on, a large session has its subscriptions in pages. Each is a record whose key is `PAGE_MARK`, its number
//! in two bytes, and the session's key. Pages are written and deleted only in a batch with the session's conditional record.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_formats::{
    mqtt::{Message, shared_filter},
    records::json::ProducedRecord,
};
use alluvium_protocol::ErrorCode;
use alluvium_security::log_limit::LineLimit;
use alluvium_service_core::{
    access::{
        author::{Author, Login, Need},
        byte_rate,
    },
    append::api::{append, wait_for_quota},
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    error::ServiceError,
    keys::{calls::ReadKey, checks::EXPECT},
    partitions::Topic,
    rpc::{Call, routing::RouteTarget},
};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use replication::{
    NodeId,
    metadata::access::{Quota, acl::Operation},
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::logs;

/// No session's key begins with this, because it is not UTF-8.
pub(super) const PAGE_MARK: u8 = 0xff;
/// For the records of one write, with room for their IDs below the topic's `max.message.bytes`.
const BATCH_BYTES: usize = 1_000_000;

pub(crate) type Page = Arc<BTreeMap<String, Subscription>>;

/// The connection that has the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) node: NodeId,
    pub(crate) connection: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Will {
    pub(crate) message: Message,
    /// Seconds from the end of the connection.
    pub(crate) delay: u32,
    /// The ID with which it is appended, so that a repetition is dropped.
    pub(crate) id: u64,
    /// Once this is stored, a new connection no longer cancels the will.
    pub(crate) is_due: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub(crate) owner: Option<Owner>,
    /// When the last connection ended.
    pub(crate) ended_ms: i64,
    /// Seconds from then until the session ends.
    pub(crate) expiry: u32,
    pub(crate) will: Option<Will>,
    pub(crate) position: Position,
    pub(crate) exchanges: Exchanges,
    /// `encode` appends it to the other fields if it is not 0, or if there is a `login`.
    #[serde(skip)]
    pub(crate) page_count: u16,
    /// How the last connection authenticated, if ACLs applied to it. `encode` appends it after `page_count`, where
    /// older versions ignore it.
    #[serde(skip)]
    pub(crate) login: Option<Login>,
}

/// What a session has yet to receive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The topic of the messages.
    pub(crate) topic: Uuid,
    /// Each earlier message has been delivered, or is in `Exchanges::outgoing`.
    pub(crate) next: i64,
    /// By filter, or for a shared one by its whole name. A session that has pages, or that ends with its connection, has only
    /// the shared ones here, for the coordinator.
    pub(crate) subscriptions: BTreeMap<String, Subscription>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    pub qos: u8,
    pub no_local: bool,
    pub retain_as_published: bool,
    pub id: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subscription {
    pub(crate) options: Options,
    /// The offset of its first message.
    pub(crate) since: i64,
    /// Set while the retained messages after this subject (MQTT topic name) have yet to be sent.
    pub(crate) retained_after: Option<String>,
}

/// The QoS 1 and 2 exchanges that have not ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchanges {
    /// In the order of their first delivery.
    pub outgoing: Vec<Outgoing>,
    /// QoS 2 messages of the client, by packet ID, until it releases them.
    pub incoming: BTreeMap<u16, Incoming>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outgoing {
    pub packet_id: u16,
    pub source: Source,
    pub qos: u8,
    /// Whether PUBREL may have been sent.
    pub is_released: bool,
}

/// Where a message can be read again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    Message(i64),
    Retained(i64),
    /// Its share group delivers it again, to any member.
    Shared,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incoming {
    /// The ID with which the message is appended.
    pub id: u64,
    pub is_stored: bool,
}

fn encode(value: &impl Serialize) -> Result<Bytes, ServiceError> {
    Ok(postcard::to_vec(value).map_err(|_| ErrorCode::UnknownServerError)?.into())
}

impl Stored {
    fn encode(&self) -> Result<Bytes, ServiceError> {
        match &self.login {
            Some(login) => encode(&(self, self.page_count, login)),
            None if self.page_count == 0 => encode(self),
            None => encode(&(self, self.page_count)),
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (stored, rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        let (page_count, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        Some(Self { page_count, login: postcard::from_bytes(rest).ok(), ..stored })
    }

    /// The offset of the first message with QoS 1 or 2 that a persistent session may be due from an ordinary subscription.
    ///
    /// That is the lowest of:
    /// - the position, if there are pages, because their subscriptions are not known here;
    /// - for each such subscription, the position, or its first offset if that is later;
    /// - the offset of each message that was sent, and may have to be sent again.
    pub(crate) fn first_needed(&self) -> Option<i64> {
        if self.expiry == 0 {
            return None;
        }

        let Position { next, subscriptions, .. } = &self.position;
        let mut needed = Vec::new();
        if self.page_count > 0 {
            needed.push(*next);
        }

        for (filter, subscription) in subscriptions {
            if subscription.options.qos > 0 && shared_filter(filter).is_none() {
                needed.push(subscription.since.max(*next));
            }
        }
        for outgoing in self.exchanges.outgoing.iter().filter(|outgoing| !outgoing.is_released) {
            if let Source::Message(offset) = outgoing.source {
                needed.push(offset);
            }
        }
        needed.into_iter().min()
    }

    /// The time at which the last connection has been over for `seconds`.
    fn after(&self, seconds: u32) -> i64 {
        self.ended_ms.saturating_add(i64::from(seconds) * 1000)
    }

    /// When the will is due or the session ends. `None` while it has a connection.
    pub(crate) fn deadline(&self) -> Option<i64> {
        if self.owner.is_some() {
            return None;
        }

        let will_due_ms = match &self.will {
            Some(will) if will.is_due => i64::MIN,
            Some(will) => self.after(will.delay),
            None => i64::MAX,
        };
        Some(self.after(self.expiry).min(will_due_ms))
    }

    fn is_due(&self, now_ms: i64) -> bool {
        self.deadline().is_some_and(|deadline| deadline <= now_ms)
    }

    /// The session after its connection has ended at `now_ms`.
    pub(crate) fn disconnected(self, now_ms: i64) -> Option<Self> {
        Self { owner: None, ended_ms: now_ms, ..self }.at(now_ms)
    }

    /// Marks the will if it is due, and returns `None` if nothing is left of the session.
    fn at(mut self, now_ms: i64) -> Option<Self> {
        if self.is_due(now_ms) {
            self.will.as_mut()?.is_due = true;
        }
        Some(self)
    }
}

/// A session's last record, as far as this node knows.
pub(crate) struct Record {
    pub(crate) topic: Arc<Topic>,
    key: Bytes,
    pub(crate) offset: i64,
    pub(crate) stored: Option<Stored>,
    /// As of `read_pages` or `store`.
    pub(crate) pages: Vec<Page>,
    /// The client whose produce quota each write counts against.
    pub(crate) payer: Option<Caller>,
}

impl Record {
    pub(crate) async fn read(
        broker: &Arc<Broker>,
        topic: Arc<Topic>,
        key: Bytes,
    ) -> Result<Self, ServiceError> {
        let mut record = Self { topic, key, offset: -1, stored: None, pages: Vec::new(), payer: None };
        record.refresh(broker).await?;
        Ok(record)
    }

    fn check_topic(&self, broker: &Broker) -> Result<(), ServiceError> {
        broker.partitions().topic_by_id(self.topic.id()).map(drop).ok_or_else(logs::deleted)
    }

    /// The offset and the value of a key's last record.
    async fn read_key(&self, broker: &Arc<Broker>, key: Bytes) -> Result<(i64, Option<Bytes>), ServiceError> {
        self.check_topic(broker)?;
        let call = ReadKey {
            partition: PartitionId::new(self.topic.id(), 0),
            key,
            from: None,
            limit: 1,
            max_bytes: 1,
        };
        let mut read = call.send_with_retries(broker, RouteTarget::Leader(&self.topic.info, 0)).await?;
        Ok((read.last, read.records.pop().and_then(|record| record.value)))
    }

    pub(crate) async fn refresh(&mut self, broker: &Arc<Broker>) -> Result<(), ServiceError> {
        let (offset, value) = self.read_key(broker, self.key.clone()).await?;
        self.offset = offset;
        self.stored = value.as_deref().and_then(Stored::decode);
        Ok(())
    }

    fn page_count(&self) -> u16 {
        self.stored.as_ref().map_or(0, |stored| stored.page_count)
    }

    fn page_key(&self, number: u16) -> Bytes {
        [&[PAGE_MARK][..], &number.to_be_bytes()[..], &self.key[..]].concat().into()
    }

    fn page_record(&self, number: u16, value: Option<Bytes>) -> ProducedRecord {
        ProducedRecord { key: Some(self.page_key(number)), value, ..ProducedRecord::default() }
    }

    /// Reads the session's pages. If they change meanwhile, so does the session's record, and the next write fails.
    pub(crate) async fn read_pages(&mut self, broker: &Arc<Broker>) -> Result<(), ServiceError> {
        self.pages.clear();
        for number in 0..self.page_count() {
            let (_, value) = self.read_key(broker, self.page_key(number)).await?;
            let page = value.and_then(|bytes| postcard::from_bytes(&bytes).ok());
            self.pages.push(Arc::new(page.unwrap_or_default()));
        }
        Ok(())
    }

    /// Like `replace`, and also writes the pages that have changed. Changes that exceed a batch take several. A failure between
    /// these leaves some pages as they were, so their retained messages can be sent again.
    pub(crate) async fn store(
        &mut self,
        broker: &Arc<Broker>,
        mut next: Stored,
        pages: Vec<Page>,
    ) -> Result<bool, ServiceError> {
        next.page_count = pages.len() as u16;

        let mut batch = Vec::new();
        let mut room_for_pages = 0;
        for (number, page) in pages.iter().enumerate() {
            if self.pages.get(number).is_some_and(|written| Arc::ptr_eq(written, page)) {
                continue;
            }

            let record = self.page_record(number as u16, Some(encode(&**page)?));
            if !batch.is_empty() && record.batch_bytes() > room_for_pages {
                let interim = self.interim(&next);
                if !self.write(broker, Some(interim), std::mem::take(&mut batch)).await? {
                    return Ok(false);
                }
            }

            // Each batch ends with the session's record: `next` in the last batch, and the interim one before.
            if batch.is_empty() {
                let session_bytes = next.encode()?.len().max(self.interim(&next).encode()?.len());
                room_for_pages = BATCH_BYTES.saturating_sub(session_bytes);
            }
            room_for_pages = room_for_pages.saturating_sub(record.batch_bytes());
            batch.push(record);
        }

        let is_stored = self.write(broker, Some(next), batch).await?;
        if is_stored {
            self.pages = pages;
        }
        Ok(is_stored)
    }

    /// The session while only some pages of `next` are written. It keeps its owner, and the subscriptions that are moving to pages.
    /// It has the new exchanges, because a page may count their retained messages as sent.
    fn interim(&self, next: &Stored) -> Stored {
        let mut interim = self.stored.clone().unwrap_or_default();
        interim.position.next = next.position.next;
        Stored { exchanges: next.exchanges.clone(), page_count: next.page_count, ..interim }
    }

    /// Stores `next`, unless the session has another record by now. Reads that one then, and returns false.
    pub(crate) async fn replace(
        &mut self,
        broker: &Arc<Broker>,
        next: Option<Stored>,
    ) -> Result<bool, ServiceError> {
        self.write(broker, next, Vec::new()).await
    }

    /// Also appends the pages in `batch`, and deletes those that `next` no longer has.
    async fn write(
        &mut self,
        broker: &Arc<Broker>,
        next: Option<Stored>,
        mut batch: Vec<ProducedRecord>,
    ) -> Result<bool, ServiceError> {
        self.check_topic(broker)?;

        let kept_pages = next.as_ref().map_or(0, |stored| stored.page_count);
        for number in kept_pages..self.page_count() {
            batch.push(self.page_record(number, None));
        }
        batch.push(ProducedRecord {
            key: Some(self.key.clone()),
            value: next.as_ref().map(Stored::encode).transpose()?,
            headers: vec![(EXPECT.into(), Some(self.offset.to_string().into()))],
            ..ProducedRecord::default()
        });

        if let Some(payer) = &self.payer {
            byte_rate::charge(payer, Quota::Produce, batch.iter().map(ProducedRecord::batch_bytes).sum());
        }
        let caller = Caller::of(broker);
        let mut appended = append(&caller, wait_for_quota(&caller).await, &self.topic, &batch, None).await?;
        if appended.conflict.is_some() {
            self.refresh(broker).await?;
            return Ok(false);
        }

        self.offset = appended.results.pop().ok_or(ErrorCode::UnknownServerError)?.1?;
        self.stored = next;
        Ok(true)
    }

    pub(crate) fn owner(&self) -> Option<Owner> {
        self.stored.as_ref()?.owner
    }

    /// Ends a connection that cannot do so itself, if it still owns the session.
    pub(crate) async fn disconnect(
        &mut self,
        broker: &Arc<Broker>,
        owner: Owner,
    ) -> Result<(), ServiceError> {
        while self.owner() == Some(owner) {
            let ended = self.stored.clone().and_then(|stored| stored.disconnected(broker.clock.now_ms()));
            self.replace(broker, ended).await?;
        }
        Ok(())
    }

    /// The user of the last connection. A client ID cannot contain a NUL.
    fn author(&self) -> Option<Author> {
        let (user, _client_id) = str::from_utf8(&self.key).ok()?.rsplit_once('\0')?;
        let login = self.stored.as_ref()?.login.clone()?;
        Some(Author::new(user, login))
    }

    /// Whether the session belongs to a user who was deleted, and whose name another one may have now.
    pub(crate) fn is_orphaned(&self, broker: &Broker) -> bool {
        self.author().is_some_and(|author| author.is_deleted(broker))
    }

    async fn may_publish_will(&self, broker: &Arc<Broker>, subject: &str) -> Result<bool, ServiceError> {
        static LINES: LineLimit = LineLimit::new(10);
        let denial =
            || self.author()?.denial(broker, &[Need::topic(Operation::Write, format!("mqtt/{subject}"))]);
        if denial().is_some() {
            // This node may not know the user or its ACLs yet.
            Box::pin(Caller::of(broker).confirm_metadata()).await?;
        }

        let Some(reason) = denial() else { return Ok(true) };
        broker.metrics.denied.with_label_values(&["topic"]).inc();
        if let Some(suppressed) = LINES.allow(broker.clock.now_ms()) {
            tracing::warn!(reason, suppressed, "dropped the will of an MQTT client");
        }
        Ok(false)
    }

    /// Publishes the will if it is due and still allowed, and deletes the session if it has expired.
    pub(crate) async fn settle(&mut self, broker: &Arc<Broker>) -> Result<(), ServiceError> {
        loop {
            let now_ms = broker.clock.now_ms();
            let Some(mut stored) = self.stored.clone().filter(|stored| stored.is_due(now_ms)) else {
                return Ok(());
            };

            if let Some(Will { message, id, .. }) = stored.will.take_if(|will| will.is_due)
                && self.may_publish_will(broker, &message.subject).await?
            {
                publish_will(broker, message, id).await?;
            }
            self.replace(broker, stored.at(now_ms)).await?;
        }
    }
}

/// Fails only if a retry may succeed. After any other error, the will is dropped.
async fn publish_will(broker: &Arc<Broker>, message: Message, id: u64) -> Result<(), ServiceError> {
    let retain = message.retain;
    let record = logs::with_id(message.into_record(), id);
    let retained = retain.then(|| logs::retained_copy(&record));

    match logs::publish_once(broker, retained.as_slice(), &[record]).await {
        Err(error) if error.error.is_retriable() => return Err(error),
        Err(error) => tracing::warn!("dropped the will of an MQTT client: {}", error.reason),
        Ok(_) => {}
    }
    Ok(())
}
