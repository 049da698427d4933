//! The task of one channel.

mod consumers;
mod publisher;
mod requests;

use std::sync::Arc;

use alluvium_service::{
    memory::Share,
    operations::amqp::{AmqpError, Disposition, REPLY_QUEUE, ReplyCode::*},
};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use self::{
    consumers::{Consumers, Unacked},
    publisher::Publisher,
};
use crate::{
    content::Publish,
    frame::Fault,
    handshake::Client,
    method::{CHANNEL, MethodId, PUBLISH, Request},
    outbox::Outbox,
    reply::Reply,
};

/// Commands that have arrived together are handled together, so that consumers get their credit in one piece.
const COMMANDS_PER_ROUND: usize = 256;

pub(crate) enum Command {
    /// The permit counts the message as unconfirmed.
    Publish(Box<Publish>, Option<OwnedSemaphorePermit>),
    Settle {
        id: MethodId,
        tag: u64,
        is_multiple: bool,
        disposition: Disposition,
    },
    Request {
        id: MethodId,
        request: Box<Request>,
        no_wait: bool,
        _memory: Share,
    },
    /// `channel.close`, or `channel.close-ok` if it is an answer.
    Close {
        is_answer: bool,
    },
    /// Closes the channel after the earlier commands.
    Fail(Fault),
}

/// What a transaction holds back until it commits.
#[derive(Default)]
struct Transaction {
    publishes: Vec<Publish>,
    bytes: usize,
    dispositions: Vec<(u64, Unacked, Disposition)>,
}

struct Channel {
    client: Arc<Client>,
    number: u16,
    publisher: Publisher,
    consumers: Consumers,
    /// Set once the channel is transactional.
    transaction: Option<Transaction>,
    /// An empty queue name stands for this one.
    last_declared: Option<String>,
}

/// Runs until the channel is closed or its commands end. An error closes the connection.
pub(crate) async fn run(
    client: Arc<Client>,
    number: u16,
    mut commands: mpsc::Receiver<Command>,
) -> Result<(), Fault> {
    let (publisher, consumers) = (Publisher::new(&client, number), Consumers::new(&client, number));
    let mut channel =
        Channel { client, number, publisher, consumers, transaction: None, last_declared: None };
    channel.send(&Reply::OpenChannelOk);
    let served = channel.serve(&mut commands).await;
    let closed = channel.close().await;
    let mut last = match served {
        Ok(last) => closed.map(|()| last)?,
        Err(fault) if fault.error.code.is_soft() => {
            closed?;
            channel.send(&Reply::Close(&fault));
            None
        }
        Err(fault) => return Err(fault),
    };
    while !matches!(last, Some(Command::Close { .. })) {
        let Some(command) = commands.recv().await else { return Ok(()) };
        // Dropping the command frees its memory.
        last = Some(command).filter(|it| matches!(it, Command::Close { .. }));
    }
    if let Some(Command::Close { is_answer: false }) = last {
        channel.send(&Reply::Ok((CHANNEL, 40)));
    }
    Ok(())
}

impl Channel {
    fn send(&self, reply: &Reply<'_>) {
        self.client.outbox.send(self.number, reply);
    }

    /// Returns the `Close` command, or `None` if the connection has ended.
    async fn serve(&mut self, commands: &mut mpsc::Receiver<Command>) -> Result<Option<Command>, Fault> {
        loop {
            self.publisher.confirm()?;
            self.consumers.start_fetches();
            let first = tokio::select! {
                done = self.publisher.oldest_is_done() => {
                    done?;
                    continue;
                }
                handled = self.consumers.next_event() => {
                    handled?;
                    continue;
                }
                command = commands.recv() => command,
            };
            let Some(first) = first else { return Ok(None) };
            for command in [first]
                .into_iter()
                .chain(std::iter::from_fn(|| commands.try_recv().ok()))
                .take(COMMANDS_PER_ROUND)
            {
                if matches!(command, Command::Close { .. }) {
                    return Ok(Some(command));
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
            Command::Publish(publish, permit) => (PUBLISH, self.publish(*publish, permit).await),
            Command::Settle { id, tag, is_multiple, disposition } => {
                (id, self.settle(tag, is_multiple, disposition))
            }
            Command::Request { id, request, no_wait, .. } => {
                (id, Box::pin(self.request(id, *request, no_wait)).await)
            }
            Command::Fail(fault) => return Err(fault),
            Command::Close { .. } => return Ok(()),
        };
        result.map_err(|error| Fault { error, method })
    }

    async fn publish(
        &mut self,
        mut publish: Publish,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<(), AmqpError> {
        if let Some(reply_to) = publish.message.properties.reply_to.as_mut().filter(|it| *it == REPLY_QUEUE) {
            let missing = || PreconditionFailed.because("fast reply consumer does not exist");
            *reply_to = self.consumers.reply_address().ok_or_else(missing)?.into();
        }
        let Some(transaction) = &mut self.transaction else {
            return self.publisher.publish(publish, permit).await;
        };
        self.client.session.check_message(&publish.message).await?;
        transaction.bytes += publish.memory.bytes();
        let max = self.client.session.caller.broker.budget.total() / 8;
        if transaction.bytes > max && !transaction.publishes.is_empty() {
            return Err(
                PreconditionFailed.because(format!("the transaction's messages take more than {max} bytes"))
            );
        }
        transaction.publishes.push(publish);
        Ok(())
    }

    fn settle(&mut self, tag: u64, is_multiple: bool, disposition: Disposition) -> Result<(), AmqpError> {
        for (tag, unacked) in self.consumers.remove_unacked(tag, is_multiple)? {
            match &mut self.transaction {
                Some(transaction) => transaction.dispositions.push((tag, unacked, disposition)),
                None => unacked.settle(disposition),
            }
        }
        Ok(())
    }

    /// Waits until the earlier publishes and acknowledgements are stored. Also delivers the messages that have left
    /// their queues, so that a count or a cancellation does not overtake them.
    async fn flush(&mut self) -> Result<(), AmqpError> {
        self.publisher.flush().await?;
        self.consumers.finish_takes().await?;
        self.consumers.flush().await
    }

    fn roll_back(&mut self) {
        let dispositions = self.transaction.iter_mut().flat_map(|it| std::mem::take(it).dispositions);
        self.consumers.restore_unacked(dispositions.map(|(tag, unacked, _)| (tag, unacked)));
    }

    /// Ends the consumers, and returns the unacknowledged messages to their queues.
    async fn close(&mut self) -> Result<(), Fault> {
        self.roll_back();
        let (published, consumed) = tokio::join!(self.publisher.flush(), self.consumers.close());
        Ok(published.and(consumed)?)
    }
}
