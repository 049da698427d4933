//! Publishes a channel's messages, keeps them until they are committed, and tells the client the results.

use std::{collections::VecDeque, sync::Arc};

use alluvium_service::{
    memory::Share,
    operations::amqp::{
        AmqpError, Publication,
        ReplyCode::{ConnectionForced, PreconditionFailed},
    },
};
use futures_util::FutureExt;
use tokio::{runtime::Handle, sync::OwnedSemaphorePermit};

use crate::{blocking::Blocked, client::Client, content::Publish, reply::Reply};

pub(super) struct Publisher {
    client: Arc<Client>,
    channel: u16,
    /// In the order of publishing, which is also the order of the confirms.
    pending: VecDeque<Pending>,
    mode: Mode,
    /// Whether a queue has rejected a message since the last commit began.
    has_rejected: bool,
    /// Set while the oldest message waits for disk space.
    blocked: Option<Blocked>,
}

/// How the client learns that a message was not stored.
enum Mode {
    /// It does not, unless an error closes the channel.
    Unconfirmed,
    /// By a `basic.nack`. Entered at `confirm.select`.
    Confirms { last_confirmed_tag: u64 },
    /// By a commit that fails. Entered at the first `tx.commit`.
    Transactional,
}

/// A published message that has no result yet.
struct Pending {
    publication: Publication,
    _memory: Share,
    /// Counts the message against the connection's limit of unconfirmed bytes.
    _permit: Option<OwnedSemaphorePermit>,
}

impl Publisher {
    pub(super) fn new(client: &Arc<Client>, channel: u16) -> Self {
        Self {
            client: Arc::clone(client),
            channel,
            pending: VecDeque::new(),
            mode: Mode::Unconfirmed,
            has_rejected: false,
            blocked: None,
        }
    }

    pub(super) fn sends_confirms(&self) -> bool {
        matches!(self.mode, Mode::Confirms { .. })
    }

    pub(super) fn enable_confirms(&mut self) {
        if !self.sends_confirms() {
            self.mode = Mode::Confirms { last_confirmed_tag: 0 };
        }
    }

    /// Routes a message and starts to store it.
    ///
    /// A binding is suspended, and forwards nothing, if its user was deleted or lacks a permission. This fails if the
    /// message has met such a binding, and nothing else would tell the client.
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

        let learns_of_loss = is_returned || !matches!(self.mode, Mode::Unconfirmed);
        let forwarded =
            if learns_of_loss { Ok(()) } else { self.client.session.require_forwarded(&publication) };
        self.pending.push_back(Pending { publication, _memory: memory, _permit: permit });
        forwarded
    }

    /// Publishes the messages of a transaction, and waits until they are stored.
    pub(super) async fn commit(&mut self, publishes: Vec<Publish>) -> Result<(), AmqpError> {
        self.mode = Mode::Transactional;
        self.has_rejected = false;

        for publish in publishes {
            self.publish(publish, None).await?;
        }
        self.flush().await?;

        if self.has_rejected {
            return Err(PreconditionFailed.because("partial tx completion"));
        }
        Ok(())
    }

    /// Waits until all pending messages have a result, and confirms them.
    pub(super) async fn flush(&mut self) -> Result<(), AmqpError> {
        while !self.pending.is_empty() {
            self.wait_for_oldest().await?;
            self.confirm_finished()?;
        }
        Ok(())
    }

    /// Waits until the oldest message has a result. Never returns while nothing is pending. Cancel-safe.
    ///
    /// A connection that has ended does not wait for disk space, or it would keep its messages and exclusive queues.
    pub(super) async fn wait_for_oldest(&mut self) -> Result<(), AmqpError> {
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

    /// Confirms the oldest messages that have a result. Without confirms, fails if one of them could not be written.
    pub(super) fn confirm_finished(&mut self) -> Result<(), AmqpError> {
        let results = self.remove_finished()?;

        if self.blocked.is_some() && !self.is_oldest_blocked() {
            self.blocked = None;
        }

        if let Mode::Confirms { last_confirmed_tag } = &mut self.mode {
            // One confirm covers a run of equal results.
            for run in results.chunk_by(|result, next| result == next) {
                *last_confirmed_tag += run.len() as u64;
                let confirm = Reply::Confirm {
                    tag: *last_confirmed_tag,
                    is_multiple: run.len() > 1,
                    is_stored: run[0],
                };
                self.client.outbox.send(self.channel, &confirm);
            }
        }
        Ok(())
    }

    /// Removes the oldest messages that have a result. Returns for each whether it was stored.
    fn remove_finished(&mut self) -> Result<Vec<bool>, AmqpError> {
        let mut results = Vec::new();
        while let Some(result) = self.pending.front().and_then(|oldest| oldest.publication.result()) {
            if let Some(oldest) = self.pending.pop_front()
                && matches!(self.mode, Mode::Unconfirmed)
            {
                // The client is not told that a full queue has rejected the message, so it counts as dropped.
                self.client.session.count_overflows(&oldest.publication);
            }

            let is_stored = if self.sends_confirms() { result.unwrap_or(false) } else { result? };
            self.has_rejected |= !is_stored;
            results.push(is_stored);
        }
        Ok(results)
    }

    fn is_oldest_blocked(&self) -> bool {
        self.pending
            .front()
            .is_some_and(|oldest| oldest.publication.is_blocked().now_or_never() == Some(true))
    }
}

impl Drop for Publisher {
    /// Hands the pending messages to a task, so that they count against the memory budget for as long as they wait.
    fn drop(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };

        let pending = std::mem::take(&mut self.pending);
        runtime.spawn(async move {
            for oldest in pending {
                oldest.publication.wait().await;
            }
        });
    }
}
