//! The stored state of sessions. A session's key is its user and client ID, and its value a `Stored` in `postcard`, so fields
//! can only be added at the end.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_formats::{mqtt::Message, records::json::ProducedRecord};
use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::logs;
use crate::{
    append::api::{append, wait_for_quota},
    broker::Broker,
    caller::{Caller, only},
    error::ServiceError,
    keys::{
        calls::{Page, ReadKey},
        checks::EXPECT,
    },
    partitions::Topic,
    rpc::{Call, routing::RouteTarget},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) node: i32,
    pub(crate) connection: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Will {
    pub(crate) message: Message,
    /// Seconds from the end of the connection.
    pub(crate) delay: u32,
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
}

/// What a session has yet to receive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The topic of the messages.
    pub(crate) topic: Uuid,
    /// Each earlier message has been delivered, or is in `Exchanges::outgoing`.
    pub(crate) next: i64,
    /// By filter, or for a shared one by its whole name.
    pub(crate) subscriptions: BTreeMap<String, Subscription>,
}

impl Position {
    pub(crate) fn restarted(mut self, topic: Uuid) -> Self {
        self.subscriptions.values_mut().for_each(|it| it.since = 0);
        Self { topic, next: 0, ..self }
    }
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
    /// Set while the retained messages after this subject have yet to be sent.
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

impl Stored {
    fn after(&self, seconds: u32) -> i64 {
        self.ended_ms.saturating_add(i64::from(seconds) * 1000)
    }

    /// When the will is due or the session ends. `None` while it has a connection.
    pub(crate) fn deadline(&self) -> Option<i64> {
        let will = self.will.as_ref().map(|it| if it.is_due { i64::MIN } else { self.after(it.delay) });
        self.owner.is_none().then(|| self.after(self.expiry).min(will.unwrap_or(i64::MAX)))
    }

    /// The session after its connection has ended at `now_ms`.
    pub(crate) fn disconnected(self, now_ms: i64) -> Option<Self> {
        Self { owner: None, ended_ms: now_ms, ..self }.at(now_ms)
    }

    /// Marks the will if it is due, and returns `None` if nothing is left of the session.
    fn at(mut self, now_ms: i64) -> Option<Self> {
        if self.deadline().is_some_and(|it| it <= now_ms) {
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
    /// The size of the value that was last written.
    pub(crate) bytes: usize,
}

impl Record {
    pub(crate) async fn read(
        broker: &Arc<Broker>,
        topic: Arc<Topic>,
        key: Bytes,
    ) -> Result<Self, ServiceError> {
        let mut record = Self { topic, key, offset: -1, stored: None, bytes: 0 };
        record.refresh(broker).await.map(|()| record)
    }

    fn check_topic(&self, broker: &Broker) -> Result<(), ServiceError> {
        broker.partitions.topic_by_id(self.topic.id()).map(drop).ok_or_else(logs::deleted)
    }

    pub(crate) async fn refresh(&mut self, broker: &Arc<Broker>) -> Result<(), ServiceError> {
        self.check_topic(broker)?;
        let call = ReadKey {
            partition: (self.topic.id(), 0),
            key: self.key.clone(),
            from: None,
            limit: 1,
            max_bytes: 1,
        };
        let Page { mut records, last, .. } =
            call.send_with_retries(broker, RouteTarget::Leader(&self.topic.info, 0)).await?;
        let value = records.pop().and_then(|it| it.value);
        (self.offset, self.stored) = (last, value.and_then(|it| postcard::from_bytes(&it).ok()));
        Ok(())
    }

    /// Stores `next`, unless the session has another record by now. Reads that one then, and returns false.
    pub(crate) async fn replace(
        &mut self,
        broker: &Arc<Broker>,
        next: Option<Stored>,
    ) -> Result<bool, ServiceError> {
        self.check_topic(broker)?;
        let record = ProducedRecord {
            key: Some(self.key.clone()),
            value: next
                .as_ref()
                .map(postcard::to_stdvec)
                .transpose()
                .map_err(|_| ErrorCode::UnknownServerError)?
                .map(Bytes::from),
            headers: vec![(EXPECT.into(), Some(self.offset.to_string().into()))],
            ..ProducedRecord::default()
        };
        self.bytes = record.value.as_ref().map_or(0, Bytes::len);
        let caller = Caller::of(broker);
        let appended = append(&caller, wait_for_quota(&caller).await, &self.topic, &[record], None).await?;
        if appended.conflict.is_some() {
            return self.refresh(broker).await.map(|()| false);
        }
        (self.offset, self.stored) = (only(appended.results)?.1?, next);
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
            self.replace(broker, self.stored.clone().and_then(|it| it.disconnected(broker.clock.now_ms())))
                .await?;
        }
        Ok(())
    }

    /// Publishes the will if it is due, and deletes the session if it has expired.
    pub(crate) async fn settle(&mut self, broker: &Arc<Broker>) -> Result<(), ServiceError> {
        loop {
            let now_ms = broker.clock.now_ms();
            let Some(mut stored) =
                self.stored.clone().filter(|it| it.deadline().is_some_and(|it| it <= now_ms))
            else {
                return Ok(());
            };
            if let Some(Will { message, id, .. }) = stored.will.take_if(|it| it.is_due) {
                let retain = message.retain;
                match logs::publish_once(broker, message.into_record(), retain, id).await {
                    Err(error) if error.error.is_retriable() => return Err(error),
                    Err(error) => tracing::warn!("dropped the will of an MQTT client: {}", error.reason),
                    Ok(_) => {}
                }
            }
            self.replace(broker, stored.at(now_ms)).await?;
        }
    }
}
