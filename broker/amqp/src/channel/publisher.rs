//! A channel's published messages that are not committed yet, and their confirms.

use std::{collections::VecDeque, sync::Arc};

use alluvium_service::{
    memory::Share,
    operations::amqp::{AmqpError, Publication, ReplyCode::ConnectionForced},
};
use futures_util::FutureExt;
use tokio::sync::OwnedSemaphorePermit;

use crate::{blocking::Blocked, content::Publish, handshake::Client, reply::Reply};

struct Pending {
    publication: Publication,
    _memory: Share,
    _permit: Option<OwnedSemaphorePermit>,
}

pub(super) struct Publisher {
    client: Arc<Client>,
    channel: u16,
    /// In the order of publishing, which is also the order of the confirms.
    pending: VecDeque<Pending>,
    /// In confirm mode, the number of messages that have been confirmed.
    pub(super) confirmed: Option<u64>,
    /// Set from the first commit on, which reports a lost message by failing.
    pub(super) is_transactional: bool,
    /// Set when a full queue has rejected a message.
    pub(super) has_overflowed: bool,
    /// Set while the oldest message waits for disk space.
    blocked: Option<Blocked>,
}

impl Publisher {
    pub(super) fn new(client: &Arc<Client>, channel: u16) -> Self {
        Self {
            client: Arc::clone(client),
            channel,
            pending: VecDeque::new(),
            confirmed: None,
            is_transactional: false,
            has_overflowed: false,
            blocked: None,
        }
    }

    /// Fails if nothing else would tell the client that a suspended route has not forwarded the message.
    pub(super) async fn publish(
        &mut self,
        publish: Publish,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<(), AmqpError> {
        let Publish { mut message, is_mandatory, bytes, memory } = publish;
        let publication = self.client.session.publish(&mut message, bytes).await?;

        let is_returned = is_mandatory && !publication.is_routed;
        if is_returned {
            self.client.outbox.send(self.channel, &Reply::Return(&message));
        }

        let learns_of_loss = is_returned || self.confirmed.is_some() || self.is_transactional;
        let forwarded =
            if learns_of_loss { Ok(()) } else { self.client.session.require_forwarded(&publication) };
        self.pending.push_back(Pending { publication, _memory: memory, _permit: permit });
        forwarded
    }

    /// Never returns while nothing is pending. Cancel-safe.
    ///
    /// A connection that has ended does not wait for disk space, or it would keep its messages and exclusive queues.
    pub(super) async fn oldest_is_done(&mut self) -> Result<(), AmqpError> {
        let Some(oldest) = self.pending.front() else { return std::future::pending().await };
        if self.blocked.is_none() {
            if !oldest.publication.is_blocked().await {
                return Ok(());
            }
            self.blocked = Some(Blocked::new(&self.client));
        }
        tokio::select! {
            biased;
            () = oldest.publication.wait() => Ok(()),
            _ = self.client.has_ended.wait() => {
                Err(ConnectionForced.because("published messages are not stored yet, because the disk is full"))
            }
        }
    }

    /// Confirms the oldest messages that have a result. Without confirms, only an error can report a lost message.
    pub(super) fn confirm(&mut self) -> Result<(), AmqpError> {
        let mut results = Vec::new();
        while let Some(result) = self.pending.front().and_then(|it| it.publication.result()) {
            if let Some(oldest) = self.pending.pop_front()
                && self.confirmed.is_none()
                && !self.is_transactional
            {
                self.client.session.count_overflows(&oldest.publication);
            }
            let is_stored = if self.confirmed.is_some() { result.unwrap_or(false) } else { result? };
            self.has_overflowed |= !is_stored;
            results.push(is_stored);
        }
        let is_blocked = |pending: &Pending| pending.publication.is_blocked().now_or_never() == Some(true);
        if self.blocked.is_some() && !self.pending.front().is_some_and(is_blocked) {
            self.blocked = None;
        }
        let Some(tag) = &mut self.confirmed else { return Ok(()) };
        for same in results.chunk_by(|one, next| one == next) {
            *tag += same.len() as u64;
            self.client.outbox.send(
                self.channel,
                &Reply::Confirm { tag: *tag, is_multiple: same.len() > 1, is_stored: same[0] },
            );
        }
        Ok(())
    }

    pub(super) async fn flush(&mut self) -> Result<(), AmqpError> {
        while !self.pending.is_empty() {
            self.oldest_is_done().await?;
            self.confirm()?;
        }
        Ok(())
    }
}

impl Drop for Publisher {
    /// Messages count against the memory budget for as long as they wait.
    fn drop(&mut self) {
        if let (false, Ok(runtime)) = (self.pending.is_empty(), tokio::runtime::Handle::try_current()) {
            let pending = std::mem::take(&mut self.pending);
            runtime.spawn(async move {
                for oldest in pending {
                    oldest.publication.wait().await;
                }
            });
        }
    }
}
