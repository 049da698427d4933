//! Handles the methods of a channel that have an answer.

use std::mem;

use alluvium_formats::amqp::table::Table;
use alluvium_service::operations::amqp::{
    AmqpError, Binding, Destination, QueueFlags, QueueState, REPLY_QUEUE, ReplyCode::*,
};

use super::{Channel, Settlement, Transaction};
use crate::{
    ids::MethodId,
    method::{BindRequest, Request},
    reply::Reply,
};

impl Channel {
    /// Executes a request once the channel's earlier commands have taken effect, and answers it unless `no_wait` is set.
    pub(super) async fn handle_request(
        &mut self,
        id: MethodId,
        request: Request,
        no_wait: bool,
    ) -> Result<(), AmqpError> {
        self.flush().await?;

        if let Some(reply) = self.execute(id, request).await?
            && !no_wait
        {
            self.send(&reply);
        }
        Ok(())
    }

    /// Executes a request. Returns its answer, or `None` if that has been sent already.
    async fn execute(&mut self, id: MethodId, request: Request) -> Result<Option<Reply<'static>>, AmqpError> {
        let reply = match request {
            Request::Flow { is_active } => {
                self.consumers.is_paused = !is_active;
                Reply::FlowOk { is_active }
            }
            Request::DeclareExchange { name, exchange } => {
                self.client.session.declare_exchange(&name, exchange).await?;
                Reply::Ok(id)
            }
            Request::DeleteExchange { name, if_unused } => {
                self.client.session.delete_exchange(&name, if_unused).await?;
                Reply::Ok(id)
            }
            Request::Bind(request) => {
                let should_exist = request.should_exist;
                let binding = self.binding_of(request)?;
                self.client.session.set_binding(binding, should_exist).await?;
                Reply::Ok(id)
            }
            Request::DeclareQueue { name, flags, arguments } => {
                Reply::DeclareQueueOk(self.declare_queue(name, flags, arguments).await?)
            }
            Request::PurgeQueue { name } => {
                let queue = self.resolve_queue(name)?;
                Reply::MessageCount(id, self.client.session.purge_queue(&queue).await?)
            }
            Request::DeleteQueue { name, if_unused, if_empty } => {
                let queue = self.resolve_queue(name)?;
                Reply::MessageCount(id, self.client.session.delete_queue(&queue, if_unused, if_empty).await?)
            }
            Request::Qos { prefetch_bytes, prefetch, is_global } => {
                if prefetch_bytes != 0 {
                    return Err(NotImplemented.because("prefetch_size!=0"));
                }
                self.consumers.set_prefetch(prefetch, is_global);
                Reply::Ok(id)
            }
            Request::Consume { queue, tag, no_ack, is_exclusive } => {
                let queue = self.resolve_queue(queue)?;
                Reply::ConsumerTag(id, self.consumers.add(&queue, tag, no_ack, is_exclusive).await?)
            }
            Request::Cancel { tag } => {
                self.consumers.cancel(|consumer_tag| consumer_tag == tag).await?;
                Reply::ConsumerTag(id, tag)
            }
            Request::Get { queue, no_ack } => {
                let queue = self.resolve_queue(queue)?;
                self.consumers.answer_get(&queue, no_ack).await?;
                return Ok(None);
            }
            Request::Recover { requeues } => {
                if !requeues {
                    return Err(NotImplemented.because("requeue=false"));
                }
                self.consumers.requeue_all();
                self.consumers.flush().await?;
                Reply::Ok(id)
            }
            Request::SelectConfirms => {
                self.select_confirms()?;
                Reply::Ok(id)
            }
            Request::SelectTx => {
                self.select_transactions()?;
                Reply::Ok(id)
            }
            Request::Commit => {
                self.commit().await?;
                Reply::Ok(id)
            }
            Request::Rollback => {
                self.require_transaction()?;
                self.roll_back();
                Reply::Ok(id)
            }
        };
        Ok(Some(reply))
    }

    fn binding_of(&self, request: BindRequest) -> Result<Binding, AmqpError> {
        let BindRequest { destination, source, mut routing_key, arguments, is_queue, .. } = request;
        let session = &self.client.session;

        let destination = if is_queue {
            // If the queue's name is empty, an empty routing key also stands for the last declared queue.
            if destination.is_empty() {
                routing_key = self.resolve_queue(routing_key)?;
            }
            Destination::Queue(session.name(&self.resolve_queue(destination)?))
        } else {
            Destination::Exchange(session.name(&destination))
        };
        Ok(Binding { source: session.name(&source), destination, routing_key, arguments })
    }

    /// Declares a queue. Without `flags`, the declaration is passive, and only describes the queue.
    async fn declare_queue(
        &mut self,
        name: String,
        flags: Option<QueueFlags>,
        arguments: Table,
    ) -> Result<QueueState, AmqpError> {
        let state = match flags {
            // An address of RabbitMQ's direct reply-to names one consumer and no queue, so there is nothing to create.
            Some(_) if name.starts_with(REPLY_QUEUE) => QueueState { name, messages: 0, consumers: 1 },
            Some(flags) => self.client.session.declare_queue(&name, flags, arguments).await?,
            None => {
                let queue = self.resolve_queue(name)?;
                self.client.session.describe_queue(&queue).await?
            }
        };

        self.last_declared_queue = Some(state.name.clone());
        Ok(state)
    }

    /// Replaces an empty name with that of the queue that the channel has declared last.
    fn resolve_queue(&self, name: String) -> Result<String, AmqpError> {
        if name.is_empty() {
            self.last_declared_queue.clone().ok_or_else(|| NotFound.because("no previously declared queue"))
        } else {
            Ok(name)
        }
    }

    fn select_confirms(&mut self) -> Result<(), AmqpError> {
        if self.transaction.is_some() {
            return Err(PreconditionFailed.because("cannot switch from tx to confirm mode"));
        }

        self.publisher.enable_confirms();
        Ok(())
    }

    fn select_transactions(&mut self) -> Result<(), AmqpError> {
        if self.publisher.sends_confirms() {
            return Err(PreconditionFailed.because("cannot switch from confirm to tx mode"));
        }

        self.transaction.get_or_insert_default();
        Ok(())
    }

    /// Stores the transaction's messages, and then its acknowledgements. A commit is not atomic, but in this order a
    /// failure loses nothing.
    async fn commit(&mut self) -> Result<(), AmqpError> {
        let publishes = mem::take(&mut self.require_transaction()?.publishes);
        self.publisher.commit(publishes).await?;

        let Transaction { settlements, .. } = mem::take(self.require_transaction()?);
        for Settlement { unacked, disposition, .. } in settlements {
            unacked.settle(disposition);
        }
        self.consumers.flush().await
    }

    fn require_transaction(&mut self) -> Result<&mut Transaction, AmqpError> {
        self.transaction.as_mut().ok_or_else(|| PreconditionFailed.because("channel is not transactional"))
    }
}
