//! The task of one channel. It handles the client's commands in order, and meanwhile confirms published messages
//! (`publisher`) and delivers messages to consumers (`consumers`).

mod consumers;
mod publisher;
mod requests;
mod unacked;

use std::{iter, mem, sync::Arc};

use alluvium_service::{
    memory::Share,
    operations::amqp::{AmqpError, Disposition, REPLY_QUEUE, ReplyCode::*},
};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use self::{consumers::Consumers, publisher::Publisher, unacked::Unacked};
use crate::{
    client::Client,
    content::Publish,
    fault::Fault,
    ids::{self, MethodId},
    method::Request,
    outbox::Outbox,
    reply::Reply,
};

/// Up to this many waiting commands are handled before consumers fetch again, so that a run of acknowledgements leads
/// to one large fetch.
const MAX_COMMANDS_AT_ONCE: usize = 256;

/// What the connection passes to a channel's task.
pub(crate) enum Command {
    /// The permit counts the message against the connection's limit of unconfirmed bytes.
    Publish(Box<Publish>, Option<OwnedSemaphorePermit>),
    /// Acknowledges or rejects the delivery `tag`, and with `is_multiple` all earlier ones too.
    Settle {
        id: MethodId,
        tag: u64,
        is_multiple: bool,
        disposition: Disposition,
    },
    /// A method that has an answer, which `no_wait` suppresses.
    Request {
        id: MethodId,
        request: Box<Request>,
        no_wait: bool,
        _memory: Share,
    },
    Close(Close),
    /// Closes the channel with an error, after the earlier commands.
    Fail(Fault),
}

/// The client's last method on a channel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Close {
    /// `channel.close`, which the server must answer.
    Request,
    /// `channel.close-ok`.
    Answer,
}

/// Runs a channel until it is closed or its commands end. An error closes the connection.
pub(crate) async fn run(
    client: Arc<Client>,
    number: u16,
    mut commands: mpsc::Receiver<Command>,
) -> Result<(), Fault> {
    let mut channel = Channel::new(client, number);
    channel.send(&Reply::OpenChannelOk);

    let served = channel.serve(&mut commands).await;
    let closed = channel.close().await;

    let close = match served {
        Ok(close) => {
            closed?;
            close
        }
        // A soft error closes only the channel.
        Err(fault) if fault.error.code.is_soft() => {
            closed?;
            channel.send(&Reply::Close(&fault));
            skip_until_close(&mut commands).await
        }
        Err(fault) => return Err(fault),
    };
    if close == Some(Close::Request) {
        channel.send(&Reply::Ok(ids::CHANNEL_CLOSE));
    }
    Ok(())
}

/// Drops commands, which frees their memory, until the client closes the channel. Returns `None` if the connection
/// ends first.
async fn skip_until_close(commands: &mut mpsc::Receiver<Command>) -> Option<Close> {
    while let Some(command) = commands.recv().await {
        if let Command::Close(close) = command {
            return Some(close);
        }
    }
    None
}

struct Channel {
    client: Arc<Client>,
    number: u16,
    publisher: Publisher,
    consumers: Consumers,
    /// Set from `tx.select` on.
    transaction: Option<Transaction>,
    /// The queue that an empty name stands for.
    last_declared_queue: Option<String>,
}

/// What a transaction holds back until it commits.
#[derive(Default)]
struct Transaction {
    publishes: Vec<Publish>,
    /// The memory of `publishes`.
    bytes: usize,
    settlements: Vec<Settlement>,
}

/// The client's acknowledgement or rejection of a delivery.
struct Settlement {
    tag: u64,
    unacked: Unacked,
    disposition: Disposition,
}

impl Channel {
    fn new(client: Arc<Client>, number: u16) -> Self {
        let publisher = Publisher::new(&client, number);
        let consumers = Consumers::new(&client, number);
        Self { client, number, publisher, consumers, transaction: None, last_declared_queue: None }
    }

    /// Serves the channel until the client closes it. Returns `None` if the connection ends first.
    async fn serve(&mut self, commands: &mut mpsc::Receiver<Command>) -> Result<Option<Close>, Fault> {
        loop {
            self.publisher.confirm_finished()?;
            self.consumers.start_fetches();

            let received = tokio::select! {
                finished = self.publisher.wait_for_oldest() => {
                    finished?;
                    continue;
                }
                handled = self.consumers.handle_next_event() => {
                    handled?;
                    continue;
                }
                received = commands.recv() => received,
            };
            let Some(first) = received else { return Ok(None) };

            let queued = iter::from_fn(|| commands.try_recv().ok());
            for command in iter::once(first).chain(queued).take(MAX_COMMANDS_AT_ONCE) {
                if let Command::Close(close) = command {
                    return Ok(Some(close));
                }
                self.handle(command).await?;
            }
        }
    }

    async fn handle(&mut self, command: Command) -> Result<(), Fault> {
        if !self.client.outbox.has_room_for_replies() {
            self.client.outbox.wait_until(Outbox::has_room_for_replies).await;
        }

        let (method, result) = match command {
            Command::Publish(publish, permit) => (ids::BASIC_PUBLISH, self.publish(*publish, permit).await),
            Command::Settle { id, tag, is_multiple, disposition } => {
                (id, self.settle(tag, is_multiple, disposition))
            }
            Command::Request { id, request, no_wait, .. } => {
                (id, Box::pin(self.handle_request(id, *request, no_wait)).await)
            }
            Command::Fail(fault) => return Err(fault),
            Command::Close(_) => return Ok(()),
        };
        result.map_err(|error| Fault { error, method })
    }

    /// Publishes a message, or adds it to the transaction.
    async fn publish(
        &mut self,
        mut publish: Publish,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<(), AmqpError> {
        // RabbitMQ's direct reply-to: `REPLY_QUEUE` is not a queue, but stands for this channel's consumer of replies.
        if let Some(reply_to) = &mut publish.message.properties.reply_to
            && *reply_to == REPLY_QUEUE
        {
            let Some(address) = self.consumers.reply_address() else {
                return Err(PreconditionFailed.because("fast reply consumer does not exist"));
            };
            *reply_to = address.into();
        }

        let Some(transaction) = &mut self.transaction else {
            return self.publisher.publish(publish, permit).await;
        };
        self.client.session.check_message(&publish.message).await?;

        transaction.bytes += publish.memory.bytes();
        let max_bytes = self.client.session.caller.broker.budget.total() / 8;
        if transaction.bytes > max_bytes && !transaction.publishes.is_empty() {
            let reason = format!("the transaction's messages take more than {max_bytes} bytes");
            return Err(PreconditionFailed.because(reason));
        }

        transaction.publishes.push(publish);
        Ok(())
    }

    /// Acknowledges or rejects deliveries, or adds that to the transaction.
    fn settle(&mut self, tag: u64, is_multiple: bool, disposition: Disposition) -> Result<(), AmqpError> {
        for (tag, unacked) in self.consumers.remove_unacked(tag, is_multiple)? {
            match &mut self.transaction {
                Some(transaction) => transaction.settlements.push(Settlement { tag, unacked, disposition }),
                None => unacked.settle(disposition),
            }
        }
        Ok(())
    }

    /// Waits until the earlier publishes and acknowledgements are stored.
    ///
    /// Also delivers the messages that consumers are just taking from their queues, so that the client gets them before
    /// the answer to its next request.
    async fn flush(&mut self) -> Result<(), AmqpError> {
        self.publisher.flush().await?;
        self.consumers.finish_takes().await?;
        self.consumers.flush().await
    }

    /// Drops the transaction's messages, and makes the deliveries that it has settled unacknowledged again.
    fn roll_back(&mut self) {
        let Some(transaction) = &mut self.transaction else { return };

        for Settlement { tag, unacked, .. } in mem::take(transaction).settlements {
            self.consumers.restore_unacked(tag, unacked);
        }
    }

    /// Ends the consumers, and returns the unacknowledged messages to their queues.
    async fn close(&mut self) -> Result<(), Fault> {
        self.roll_back();

        let (published, consumed) = tokio::join!(self.publisher.flush(), self.consumers.close());
        published.and(consumed).map_err(Fault::from)
    }

    fn send(&self, reply: &Reply<'_>) {
        self.client.outbox.send(self.number, reply);
    }
}
