//! Fetches messages from queues, and delivers them to a channel's consumers.
//!
//! *Credit* is the number of further messages that a prefetch limit allows. A consumer with credit has one task, which
//! either waits for its queue or takes messages from it. A wait holds no credit and may be aborted. A take must finish,
//! because its messages are locked.

use std::sync::Arc;

use alluvium_formats::amqp::message::Message;
use alluvium_service::operations::amqp::{
    AmqpError, Delivery, Disposition, ReplyCode::InternalError, SubscriptionState, Taken,
};
use tokio::task::{AbortHandle, Id, JoinError};

use super::{Consumer, Consumers};
use crate::{channel::unacked::Unacked, outbox::Outbox, reply::Reply};

const MAX_MESSAGES_PER_TAKE: usize = 1000;
/// The usual size of a delivery's frames, without the body.
const DELIVERY_OVERHEAD_BYTES: usize = 192;

/// What a consumer's task is doing.
pub(super) enum Fetch {
    /// The consumer has no task.
    Idle,
    /// Waits for room in the outbox, and then until the queue may have a message.
    Waiting(AbortHandle),
    /// Takes up to `limit` messages.
    Taking { task: AbortHandle, limit: usize },
}

/// The result of a consumer's task.
pub(super) enum Fetched {
    Waited,
    Took(Result<Taken, AmqpError>),
}

impl Consumers {
    /// Starts a task for each active consumer that has credit, but no task.
    pub(in crate::channel) fn start_fetches(&mut self) {
        if self.is_paused {
            return;
        }

        let promised: usize = self.consumers.iter().map(Consumer::promised_credit).sum();
        let mut channel_credit = self.channel_unacked.credit(self.channel_prefetch).saturating_sub(promised);

        for consumer in &mut self.consumers {
            if !matches!(consumer.fetch, Fetch::Idle) || consumer.state != SubscriptionState::Active {
                continue;
            }
            let limit = consumer.take_limit(channel_credit);
            if limit == 0 {
                continue;
            }

            let reader = Arc::clone(&consumer.subscription.reader);
            if consumer.may_find_messages && self.client.outbox.has_room_for_deliveries() {
                let task = self.fetch_tasks.spawn(async move { Fetched::Took(reader.take(limit).await) });
                consumer.fetch = Fetch::Taking { task, limit };
                channel_credit -= consumer.promised_credit();
            } else {
                let outbox = Arc::clone(&self.client.outbox);
                let task = self.fetch_tasks.spawn(async move {
                    outbox.wait_until(Outbox::has_room_for_deliveries).await;
                    reader.wait().await;
                    Fetched::Waited
                });
                consumer.fetch = Fetch::Waiting(task);
            }
        }
    }

    /// Waits for the takes that are under way, and delivers their messages. Returns the first error.
    pub(in crate::channel) async fn finish_takes(&mut self) -> Result<(), AmqpError> {
        let mut result = Ok(());
        while self.consumers.iter().any(|consumer| consumer.fetch.is_taking())
            && let Some(joined) = self.fetch_tasks.join_next_with_id().await
        {
            let finished = self.finish_fetch(joined);
            result = result.and(finished);
        }
        result
    }

    /// Takes one message for `basic.get`, and sends the answer.
    pub(in crate::channel) async fn answer_get(
        &mut self,
        queue: &str,
        no_ack: bool,
    ) -> Result<(), AmqpError> {
        let reader = self.reader(queue).await?;
        let (mut taken, remaining) = self.client.session.get(&reader).await?;
        let Some(Delivery { message, lock, is_redelivered }) = taken.deliveries.pop() else {
            self.client.outbox.send(self.channel, &Reply::GetEmpty);
            return Ok(());
        };

        self.last_delivery_tag += 1;
        let tag = self.last_delivery_tag;
        self.client
            .outbox
            .send(self.channel, &Reply::GetOk { tag, is_redelivered, message: &message, remaining });

        if no_ack {
            reader.settle(lock, Disposition::Accept);
        } else {
            self.unacked.insert(tag, Unacked::new(reader, lock, None));
        }
        Ok(())
    }

    /// Handles the end of a consumer's task, and delivers the messages that it has taken.
    pub(super) fn finish_fetch(&mut self, joined: Result<(Id, Fetched), JoinError>) -> Result<(), AmqpError> {
        let (task_id, fetched) = match joined {
            Ok(joined) => joined,
            Err(error) => (error.id(), Fetched::Took(Err(InternalError.because("a consumer has failed")))),
        };
        let Some(index) = self.consumers.iter().position(|consumer| consumer.fetch.has_task(task_id)) else {
            // The consumer was removed, and its task aborted.
            return Ok(());
        };

        let consumer = &mut self.consumers[index];
        consumer.fetch = Fetch::Idle;
        consumer.may_find_messages = true;
        if consumer.state == SubscriptionState::Cancelled {
            // `update_subscriptions` has kept the consumer until the end of its take.
            self.changes.mark_changed();
        }

        let Fetched::Took(taken) = fetched else { return Ok(()) };
        let Taken { deliveries, memory: _memory } = taken?;
        if deliveries.is_empty() {
            consumer.may_find_messages = false;
            return Ok(());
        }
        self.deliver(index, deliveries);

        // The consumer has had its turn, so the others get the channel's credit first.
        if let Some(served) = self.consumers.remove(index) {
            self.consumers.push_back(served);
        }
        Ok(())
    }

    /// Sends a message of RabbitMQ's direct reply-to, which comes from no queue and needs no acknowledgement.
    pub(super) fn deliver_reply(&mut self, consumer_tag: &str, message: &Message) -> Result<(), AmqpError> {
        self.client.session.authorize_reply()?;

        self.last_delivery_tag += 1;
        let tag = self.last_delivery_tag;
        self.client
            .outbox
            .send(self.channel, &Reply::Deliver { consumer_tag, tag, is_redelivered: false, message });
        Ok(())
    }

    /// Sends messages to the consumer at `index`. If it has been stopped since the take began, they return to their queue.
    fn deliver(&mut self, index: usize, deliveries: Vec<Delivery>) {
        let consumer = &self.consumers[index];
        let reader = &consumer.subscription.reader;
        let outbox = &self.client.outbox;
        outbox.reserve(
            deliveries.iter().map(|delivery| delivery.message.body.len() + DELIVERY_OVERHEAD_BYTES).sum(),
        );

        for Delivery { message, lock, is_redelivered } in deliveries {
            if consumer.state != SubscriptionState::Active || self.is_paused {
                reader.settle(lock, Disposition::Unsent);
                continue;
            }

            self.last_delivery_tag += 1;
            let tag = self.last_delivery_tag;
            let deliver =
                Reply::Deliver { consumer_tag: &consumer.tag, tag, is_redelivered, message: &message };
            outbox.send(self.channel, &deliver);

            if consumer.no_ack {
                reader.settle(lock, Disposition::Accept);
            } else {
                let counters = [consumer.unacked.clone(), self.channel_unacked.clone()];
                self.unacked.insert(tag, Unacked::new(Arc::clone(reader), lock, Some(counters)));
            }
        }
    }
}

impl Consumer {
    /// How many messages the next take may return, if the channel's prefetch limit allows `channel_credit` more.
    fn take_limit(&self, channel_credit: usize) -> usize {
        // As in RabbitMQ, a channel's exhausted limit also holds back the consumers that do not acknowledge.
        if self.no_ack && channel_credit > 0 {
            MAX_MESSAGES_PER_TAKE
        } else {
            self.unacked.credit(self.prefetch).min(channel_credit).min(MAX_MESSAGES_PER_TAKE)
        }
    }

    /// How much of the channel's credit the consumer's current take may use.
    fn promised_credit(&self) -> usize {
        match self.fetch {
            Fetch::Taking { limit, .. } if !self.no_ack => limit,
            _ => 0,
        }
    }
}

impl Fetch {
    pub(super) fn is_taking(&self) -> bool {
        matches!(self, Self::Taking { .. })
    }

    pub(super) fn abort(&self) {
        if let Some(task) = self.task() {
            task.abort();
        }
    }

    fn has_task(&self, id: Id) -> bool {
        self.task().is_some_and(|task| task.id() == id)
    }

    fn task(&self) -> Option<&AbortHandle> {
        match self {
            Self::Idle => None,
            Self::Waiting(task) | Self::Taking { task, .. } => Some(task),
        }
    }
}
