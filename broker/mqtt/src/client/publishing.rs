//! Stores the messages that a client publishes, and acknowledges them in order.
//!
//! A QoS 2 message of a persistent session takes two commits. The first stores an ID for it in the session, and the
//! second appends it with that ID, so that a repetition on any node adds nothing. Such messages that arrive together are
//! *held*, and share both commits. The session remembers a QoS 2 message until the client *releases* it with PUBREL.

use std::{mem, time::Duration};

use alluvium_formats::mqtt::Message;
use alluvium_service::{
    clock::entropy,
    operations::mqtt::{Incoming, Publication},
};
use tokio::time::timeout;

use super::{Client, MAX_UNRELEASED};
use crate::{
    packet::{Ack, Version},
    reason::{Code, Reason},
};

/// How long a connection that is not being read waits for its next commit. An append fails sooner, unless the disks are
/// full.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Held messages that take this much memory are stored before more are read. They become one batch, and a message is
/// later read with its whole batch.
const MAX_HELD_BYTES: usize = 256 << 10;

/// The PUBACK or PUBREC for a PUBLISH.
pub(crate) struct Response {
    ack: Ack,
    packet_id: u16,
    code: Code,
}

impl Response {
    /// Returns `None` for QoS 0, which gets no response.
    fn for_qos(qos: u8, packet_id: u16, code: Code) -> Option<Self> {
        let ack = match qos {
            0 => return None,
            1 => Ack::Puback,
            _ => Ack::Pubrec,
        };
        Some(Self { ack, packet_id, code })
    }
}

/// The QoS 2 messages that wait for their IDs to be saved, in order. They are newer than all in `Client::publisher`.
#[derive(Default)]
pub(super) struct Held {
    packet_ids: Vec<u16>,
    publications: Vec<Publication>,
    bytes: usize,
}

impl Client {
    /// How long the client has to wait before its next packet is handled. `None` if it has to wait for a commit.
    pub(crate) fn delay(&self) -> Option<Duration> {
        let must_store_held = self.held.bytes >= MAX_HELD_BYTES
            || (self.has_held() && self.caller.budget().is_under_pressure());
        if must_store_held { None } else { self.publisher.delay() }
    }

    /// Responds to the messages that have been committed.
    pub(crate) fn confirm_publishes(&mut self) -> Result<(), Reason> {
        while let Some(response) = self.publisher.pop()? {
            if let Some(Response { ack, packet_id, code }) = response {
                self.replies.ack(ack, packet_id, code);
            }
        }
        Ok(())
    }

    /// Waits until all messages that the client has published are committed.
    pub(crate) async fn finish_publishes(&mut self) -> Result<(), Reason> {
        self.store_held().await?;
        self.wait_for_publisher().await
    }

    pub(crate) fn has_held(&self) -> bool {
        !self.held.packet_ids.is_empty()
    }

    /// Saves the session, appends the held messages, and responds to them.
    ///
    /// If this fails or is cancelled, the connection must handle no further packet, which would overtake the client's
    /// repetition of these messages.
    pub(crate) async fn store_held(&mut self) -> Result<(), Reason> {
        // The future is boxed so that an idle connection's task need not have room for it.
        if self.has_held() { Box::pin(self.commit_held()).await } else { Ok(()) }
    }

    pub(super) async fn publish(&mut self, packet_id: u16, message: Message) -> Result<(), Reason> {
        let qos = message.qos;

        // A QoS 2 message whose packet ID is not released yet is a repetition.
        if qos == 2 && self.is_held(packet_id) {
            self.store_held().await?;
        }
        let earlier = if qos == 2 { self.unreleased.get(&packet_id).copied() } else { None };
        if earlier.is_some_and(|earlier| earlier.is_stored) {
            return self.enqueue(Response::for_qos(qos, packet_id, Code::Success), None).await;
        }

        // Fails if this connection has lost the session.
        self.session.confirm().await?;
        let publication = match self.publisher.check(message).await.map_err(Reason::from) {
            Ok(publication) => publication,
            Err(reason) => return self.reject(qos, packet_id, reason).await,
        };

        if qos == 2 {
            let incoming = match earlier {
                Some(earlier) => earlier,
                None => self.admit_unreleased()?,
            };
            if self.is_persistent() || earlier.is_some() {
                self.hold(packet_id, incoming, publication);
                return Ok(());
            }
            self.unreleased.insert(packet_id, Incoming { is_stored: true, ..incoming });
        }
        self.enqueue(Response::for_qos(qos, packet_id, Code::Success), Some(publication)).await
    }

    /// Forgets a QoS 2 message that the client will not repeat, and responds with PUBCOMP.
    pub(super) async fn handle_pubrel(&mut self, packet_id: u16) -> Result<(), Reason> {
        if self.is_held(packet_id) {
            self.store_held().await?;
        }

        if self.unreleased.remove(&packet_id).is_some() {
            // After PUBCOMP, the packet ID may stand for another message.
            self.save_before_replies();
            self.replies.ack(Ack::Pubcomp, packet_id, Code::Success);
        } else {
            self.replies.ack(Ack::Pubcomp, packet_id, Code::UnknownPacketId);
        }
        Ok(())
    }

    /// Responds to a message that will not be stored, or fails if the connection has to end instead.
    async fn reject(&mut self, qos: u8, packet_id: u16, reason: Reason) -> Result<(), Reason> {
        // An acknowledgement of version 3.1.1 cannot say that the message was not stored.
        let cannot_report = qos > 0 && self.replies.version == Version::V3;
        if reason.code == Code::Busy || cannot_report {
            return Err(reason);
        }

        if qos == 2 {
            self.unreleased.remove(&packet_id);
        }
        self.enqueue(Response::for_qos(qos, packet_id, reason.code), None).await
    }

    /// Returns the state of a new QoS 2 message, unless the client has left too many unreleased.
    fn admit_unreleased(&self) -> Result<Incoming, Reason> {
        // Version 3.1.1 has no way to tell a client the limit, so there it applies only if the session is stored.
        let is_limited = self.replies.version == Version::V5 || self.is_persistent();
        let limit = if is_limited { MAX_UNRELEASED } else { u16::MAX };
        if self.unreleased.len() >= usize::from(limit) {
            let text = format!("more than {limit} messages with QoS 2 are not released");
            return Err(Code::ReceiveMaximumExceeded.because(text));
        }

        Ok(Incoming { id: entropy(), is_stored: false })
    }

    /// Hands a message to the publisher, after the held ones. Without a message, the response only waits for its turn.
    async fn enqueue(
        &mut self,
        response: Option<Response>,
        publication: Option<Publication>,
    ) -> Result<(), Reason> {
        self.store_held().await?;
        self.publisher.push(response, publication);
        Ok(())
    }

    fn hold(&mut self, packet_id: u16, incoming: Incoming, publication: Publication) {
        self.unreleased.insert(packet_id, incoming);
        self.must_save = true;

        self.held.bytes += publication.memory();
        self.held.packet_ids.push(packet_id);
        self.held.publications.push(publication.with_id(incoming.id));
    }

    fn is_held(&self, packet_id: u16) -> bool {
        let is_unstored = self.unreleased.get(&packet_id).is_some_and(|incoming| !incoming.is_stored);
        is_unstored && self.held.packet_ids.contains(&packet_id)
    }

    async fn commit_held(&mut self) -> Result<(), Reason> {
        let Held { packet_ids, publications, .. } = mem::take(&mut self.held);

        self.save().await?;
        self.wait_for_publisher().await?;
        Publication::publish_once(&self.caller, publications).await?;

        for packet_id in packet_ids {
            if let Some(incoming) = self.unreleased.get_mut(&packet_id) {
                incoming.is_stored = true;
            }
            self.replies.ack(Ack::Pubrec, packet_id, Code::Success);
        }
        self.save_soon();
        Ok(())
    }

    async fn wait_for_publisher(&mut self) -> Result<(), Reason> {
        loop {
            self.confirm_publishes()?;
            if self.publisher.is_idle() {
                return Ok(());
            }

            if timeout(COMMIT_TIMEOUT, self.publisher.wait()).await.is_err() {
                return Err(Code::Busy.because("timed out waiting for the earlier messages to be stored"));
            }
        }
    }
}
