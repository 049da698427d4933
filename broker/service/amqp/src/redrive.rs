//! Moves a queue's dead letters back from a queue that its dead-letter exchange routes to.
//!
//! The redrive consumes that queue, the *holder*. It keeps the messages that it does not move locked until it ends, and then
//! returns them without counting a delivery attempt.

use std::{sync::Arc, time::Duration};

use alluvium_formats::amqp::{message::Message, table::Value};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::byte_rate,
    append::{Durability, batcher::Ticket},
    broker::BrokerInternals,
    caller::{Caller, CallerInternals},
    error::ServiceError,
};
use alluvium_service_queues::queues::{
    api::{self as queues, Delivery, Disposition, Lock, LockHolder, ReceiveOptions},
    redrive::{Selection, Totals},
    settings::Settings,
};
use futures_util::future::OptionFuture;
use replication::metadata::access::{Quota, acl::Operation};

use super::{
    api::access::{require_queue, require_user},
    copies::{self, Marks},
    dead_letters::{DEATHS, field},
    depth::depth,
    known_topology,
    reader::{LOCK_MS, TERMS},
    routing::dead_letter_queues,
    topology::Queue,
};

const RECEIVE: ReceiveOptions = ReceiveOptions {
    max_records: 1000,
    max_bytes: 4 << 20,
    max_wait: Duration::ZERO,
    lock_ms: Some(LOCK_MS),
};

/// Moves the selected dead letters back into `queue`.
///
/// The caller needs READ on the queue that holds them and WRITE on `queue`. Both are checked again for each batch.
pub(super) async fn run(
    caller: &Caller,
    queue: Arc<Queue>,
    selection: &Selection,
) -> Result<Totals, ServiceError> {
    require_queue(caller, Operation::Write, &queue.name, Some(&queue))?;
    let holder = find_holder(caller, &queue, selection.from.as_deref())?;
    require_queue(caller, Operation::Read, &holder.name, Some(&holder))?;
    queues::redrive::require_not_paused(&caller.broker, &holder.storage.topic, &holder.name)?;

    let locks = LockHolder::start(Caller::of(&caller.broker), holder.storage.topic.clone(), TERMS);
    let moved = move_back(caller, &holder, &queue, selection, &locks).await;

    let accepted = locks.flush().await;
    for lock in locks.forget_all() {
        locks.settle(lock, Disposition::Unsent);
    }
    accepted.and(locks.flush().await).and(moved)
}

/// The queue that holds the dead letters.
fn find_holder(caller: &Caller, queue: &Queue, from: Option<&str>) -> Result<Arc<Queue>, ServiceError> {
    let topology = known_topology(&caller.broker);
    let mut candidates = match from {
        Some(name) => {
            let holder = topology.by_topic.get(name).filter(|holder| holder.name.vhost == queue.name.vhost);
            holder.into_iter().cloned().collect()
        }
        None => dead_letter_queues(&topology, queue),
    };
    candidates.retain(|other| other.name != queue.name && other.declaration.owner.is_none());
    let count = candidates.len();
    if count == 1 {
        return Ok(candidates.remove(0));
    }

    let reason = match from {
        Some(name) => {
            format!("'{name:.250}' is no other AMQP queue of this virtual host, or it is exclusive")
        }
        None => format!(
            "the dead-letter exchange routes to {count} other queues: choose one with 'from' (--from-queue)"
        ),
    };
    Err(ServiceError::invalid(reason))
}

async fn move_back(
    caller: &Caller,
    holder: &Queue,
    queue: &Arc<Queue>,
    selection: &Selection,
    locks: &LockHolder,
) -> Result<Totals, ServiceError> {
    let broker = &caller.broker;
    let own = Caller::of(broker);
    let topic = &holder.storage.topic;
    // The offsets that the holder has now. A message that fails again comes back beyond them, and is not moved twice.
    let ends = queues::purge_ranges(&own, topic, topic).await?;

    let mut totals = Totals::default();
    let mut left = depth(broker, holder).await?.ready.records;
    while left > 0 {
        byte_rate::throttle(caller, Quota::Produce).await;
        require_user(caller)?;
        require_queue(caller, Operation::Write, &queue.name, Some(queue))?;
        require_queue(caller, Operation::Read, &holder.name, Some(holder))?;

        let mut received = Box::pin(queues::receive(&own, topic.clone(), topic, RECEIVE, || true)).await?;
        if received.records.is_empty() {
            break;
        }

        let mut copies = Vec::new();
        for Delivery { record, receipt, .. } in std::mem::take(&mut *received.records) {
            let lock = Lock::from(receipt);
            locks.hold(lock.clone());

            let is_earlier = ends.get(&record.partition).is_some_and(|range| range.contains(&record.offset));
            if !is_earlier {
                continue;
            }
            left = left.saturating_sub(1);
            if !selection.has(&record) {
                continue;
            }
            let message = Message::of_record(record, &holder.name.name);
            let Some(message) = revived(message, &queue.name.name) else { continue };

            byte_rate::charge(caller, Quota::Produce, message.body.len());
            let tickets = copies::append(
                broker,
                &known_topology(broker),
                std::slice::from_ref(queue),
                &message,
                Marks::default(),
                Durability::Synced,
            );
            copies.push((lock, tickets.ok().and_then(|mut tickets| tickets.pop())));
        }

        for (lock, ticket) in copies {
            match OptionFuture::from(ticket.as_ref().map(Ticket::wait)).await.transpose()? {
                // The batcher reports success for a topic that is deleted.
                Some(true) if broker.partitions().topic_by_id(queue.storage.topic_id).is_some() => {
                    locks.settle(lock, Disposition::Accept);
                    totals.sent += 1;
                }
                _ => totals.rejected += 1,
            }
        }
        locks.flush().await?;
    }

    if left > 0 && locks.count() >= Settings::of(broker, topic, topic).policy.max_locks {
        let reason = format!(
            "after {} were sent back: queue '{topic}' has too many other messages before the rest",
            totals.sent
        );
        return Err(ServiceError::new(ErrorCode::PolicyViolation, reason));
    }
    Ok(totals)
}

/// If the message has last died in `queue`, returns it with the exchange and the routing key that it had there.
fn revived(message: Message, queue: &str) -> Option<Message> {
    let Value::Array(deaths) = message.properties.header(DEATHS)? else { return None };
    let death = deaths.iter().next().filter(|latest| field(latest, "queue") == Some(queue.into()))?;
    let Value::Array(keys) = field(&death, "routing-keys")? else { return None };

    let short = |value: Value| value.as_str().filter(|text| text.len() <= 255).map(str::to_owned);
    Some(Message {
        exchange: short(field(&death, "exchange")?)?,
        routing_key: short(keys.iter().next()?)?,
        ..message
    })
}
