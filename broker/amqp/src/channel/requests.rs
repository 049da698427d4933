//! Handles the methods of a channel that have an answer.

use alluvium_service::operations::amqp::{
    AmqpError, Binding, Destination, QueueState, REPLY_QUEUE, ReplyCode::*,
};

use super::{Channel, Transaction};
use crate::{
    method::{MethodId, Request},
    reply::Reply,
};

impl Channel {
    pub(super) async fn request(
        &mut self,
        id: MethodId,
        request: Request,
        no_wait: bool,
    ) -> Result<(), AmqpError> {
        self.flush().await?;
        if let Some(reply) = self.answer(id, request).await?
            && !no_wait
        {
            self.send(&reply);
        }
        Ok(())
    }

    fn queue_name(&self, name: String) -> Result<String, AmqpError> {
        if name.is_empty() {
            self.last_declared.clone().ok_or_else(|| NotFound.because("no previously declared queue"))
        } else {
            Ok(name)
        }
    }

    /// Returns `None` if the answer has been sent.
    async fn answer(&mut self, id: MethodId, request: Request) -> Result<Option<Reply<'static>>, AmqpError> {
        let session = &self.client.session;
        match request {
            Request::Flow { is_active } => {
                self.consumers.is_paused = !is_active;
                return Ok(Some(Reply::FlowOk { is_active }));
            }
            Request::DeclareExchange { name, exchange } => session.declare_exchange(&name, exchange).await?,
            Request::DeleteExchange { name, if_unused } => session.delete_exchange(&name, if_unused).await?,
            Request::Bind { destination, source, mut routing_key, arguments, is_queue, exists } => {
                if is_queue && destination.is_empty() && routing_key.is_empty() {
                    routing_key = self.queue_name(routing_key)?;
                }
                let destination = if is_queue {
                    Destination::Queue(session.name(&self.queue_name(destination)?))
                } else {
                    Destination::Exchange(session.name(&destination))
                };
                session
                    .set_binding(
                        Binding { source: session.name(&source), destination, routing_key, arguments },
                        exists,
                    )
                    .await?
            }
            Request::DeclareQueue { name, flags, arguments } => {
                let state = match flags {
                    Some(_) if name.starts_with(REPLY_QUEUE) => {
                        QueueState { name, messages: 0, consumers: 1 }
                    }
                    Some(flags) => session.declare_queue(&name, flags, arguments).await?,
                    None => session.describe_queue(&self.queue_name(name)?).await?,
                };
                self.last_declared = Some(state.name.clone());
                return Ok(Some(Reply::DeclareQueueOk(state)));
            }
            Request::PurgeQueue { name } => {
                return Ok(Some(Reply::Count(id, session.purge_queue(&self.queue_name(name)?).await?)));
            }
            Request::DeleteQueue { name, if_unused, if_empty } => {
                return Ok(Some(Reply::Count(
                    id,
                    session.delete_queue(&self.queue_name(name)?, if_unused, if_empty).await?,
                )));
            }
            Request::Qos { prefetch_bytes: 0, prefetch, is_global } => {
                self.consumers.set_prefetch(prefetch, is_global)
            }
            Request::Qos { .. } => return Err(NotImplemented.because("prefetch_size!=0")),
            Request::Consume { queue, tag, no_ack, is_exclusive } => {
                let queue = self.queue_name(queue)?;
                return Ok(Some(Reply::Tag(
                    id,
                    self.consumers.add(&queue, tag, no_ack, is_exclusive).await?,
                )));
            }
            Request::Cancel { tag } => {
                self.consumers.cancel(|it| it == tag).await?;
                return Ok(Some(Reply::Tag(id, tag)));
            }
            Request::Get { queue, no_ack } => {
                let queue = self.queue_name(queue)?;
                return self.consumers.get(&queue, no_ack).await.map(|()| None);
            }
            Request::Recover { requeues: false } => return Err(NotImplemented.because("requeue=false")),
            Request::Recover { .. } => {
                self.consumers.requeue_all();
                self.consumers.flush().await?;
            }
            Request::SelectConfirms if self.transaction.is_some() => {
                return Err(PreconditionFailed.because("cannot switch from tx to confirm mode"));
            }
            Request::SelectConfirms => _ = self.publisher.confirmed.get_or_insert(0),
            Request::SelectTx if self.publisher.confirmed.is_some() => {
                return Err(PreconditionFailed.because("cannot switch from confirm to tx mode"));
            }
            Request::SelectTx => _ = self.transaction.get_or_insert_default(),
            Request::Commit | Request::Rollback if self.transaction.is_none() => {
                return Err(PreconditionFailed.because("channel is not transactional"));
            }
            Request::Commit => self.commit().await?,
            Request::Rollback => self.roll_back(),
        }
        Ok(Some(Reply::Ok(id)))
    }

    /// A commit is not atomic. It stores the messages before the acknowledgements, so a failure loses nothing.
    async fn commit(&mut self) -> Result<(), AmqpError> {
        self.publisher.is_transactional = true;
        self.publisher.has_overflowed = false;
        for publish in
            self.transaction.as_mut().map(|it| std::mem::take(&mut it.publishes)).unwrap_or_default()
        {
            self.publisher.publish(publish, None).await?;
        }
        self.publisher.flush().await?;
        if self.publisher.has_overflowed {
            return Err(PreconditionFailed.because("partial tx completion"));
        }
        if let Some(transaction) = self.transaction.replace(Transaction::default()) {
            for (_, unacked, disposition) in transaction.dispositions {
                unacked.settle(disposition);
            }
        }
        self.consumers.flush().await
    }
}
