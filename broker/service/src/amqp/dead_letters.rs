//! Publishes the messages that a queue has given up to its dead-letter exchange, with RabbitMQ's `x-death` headers.

use std::sync::Arc;

use alluvium_formats::{
    amqp::{
        message::Message,
        table::{Table, Value},
    },
    records::json::ConsumedRecord,
};
use alluvium_protocol::ErrorCode;
use consumer_groups::share::Cause;
use futures_util::future::BoxFuture;

use super::{
    copies,
    routing::{route, routing_keys},
    sessions::current_topology,
    topology::Queue,
};
use crate::{
    broker::Broker,
    error::ServiceError,
    queues::{
        dead_letters::{Dead, Destination, Fate, read},
        hosted::HostedQueue,
    },
};

const DEATHS: &str = "x-death";

impl Destination for Queue {
    fn write<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a HostedQueue,
        dead: &'a [Dead],
    ) -> BoxFuture<'a, Result<Vec<Fate>, ServiceError>> {
        Box::pin(async move {
            let (found, next) = read(queue, dead).await?;
            let cause = |offset| dead[dead.partition_point(|it| it.offset < offset)].cause;
            let causes = Vec::from_iter(found.iter().map(|record| cause(record.offset)));
            publish(broker, self, found.into_iter().zip(causes)).await?;
            Ok(vec![Fate::Moved; dead.partition_point(|it| it.offset < next)])
        })
    }
}

/// Succeeds once all copies are committed. A message without a route, or for a queue that is full or rejects it, is dropped.
async fn publish(
    broker: &Arc<Broker>,
    queue: &Queue,
    dead: impl Iterator<Item = (ConsumedRecord, Cause)>,
) -> Result<(), ServiceError> {
    let topology = current_topology(broker)
        .await
        .map_err(|it| ServiceError::new(ErrorCode::NotController, it.reason))?;
    let exchange = queue.name.sibling(queue.options.dead_letter_exchange.as_deref().unwrap_or_default());
    let mut letters = Vec::new();
    for (record, cause) in dead {
        let message =
            dead_letter(Message::of_record(record, &queue.name.name), queue, cause, broker.clock.now_ms());
        let mut targets = route(&topology, &exchange, &message).queues;
        targets.retain(|target| !is_cycle(&message, &target.name.name));
        // One topic may reject the message, for example for its size. The others still get it.
        let tickets = targets.chunks(1).flat_map(|one| copies::append(broker, &topology, one, (&message, 0)));
        letters.push(Vec::from_iter(tickets.flatten()));
    }
    for tickets in letters {
        let mut is_stored = false;
        for ticket in tickets {
            is_stored |= ticket.wait().await?;
        }
        if is_stored { &broker.metrics.dead_letters } else { &broker.metrics.queue_dropped }.inc();
    }
    Ok(())
}

fn dead_letter(mut message: Message, queue: &Queue, cause: Cause, now_ms: i64) -> Message {
    let reason = Value::from(match cause {
        Cause::Rejected => "rejected",
        Cause::TimeToLive => "expired",
        Cause::Overflow => "maxlen",
        Cause::Released | Cause::Expired | Cause::Abandoned => "delivery_limit",
    });
    let (name, exchange) = (Value::from(&*queue.name.name), Value::from(&*message.exchange));
    // A publish removes this header, so only a Kafka producer can have stored it. It would bypass the ACLs of its queues.
    message.properties.headers.iter_mut().for_each(|it| _ = it.remove("BCC"));
    let keys = Value::Array(routing_keys(&message).map(Value::from).collect());
    let mut headers = message.properties.headers.take().unwrap_or_default();
    let mut deaths =
        if let Some(Value::Array(deaths)) = headers.remove(DEATHS) { deaths } else { Vec::new() };
    let is_same = |it: &Value| field(it, "queue") == Some(&name) && field(it, "reason") == Some(&reason);
    let mut death = match deaths.iter().position(is_same).map(|at| deaths.remove(at)) {
        Some(Value::Table(earlier)) => earlier,
        _ => Table::from([
            ("queue", name.clone()),
            ("reason", reason.clone()),
            ("time", Value::Timestamp((now_ms / 1000).unsigned_abs())),
            ("exchange", exchange.clone()),
            ("routing-keys", keys),
        ]),
    };
    death.set("count", death.get("count").and_then(Value::as_integer).unwrap_or(0).saturating_add(1));
    if let Some(expiration) = message.properties.expiration.take() {
        death.set("original-expiration", Value::Text(expiration));
    }
    deaths.insert(0, Value::Table(death));
    headers.set(DEATHS, Value::Array(deaths));
    for (first, last, value) in [
        ("x-first-death-queue", "x-last-death-queue", name),
        ("x-first-death-reason", "x-last-death-reason", reason),
        ("x-first-death-exchange", "x-last-death-exchange", exchange),
    ] {
        if headers.get(first).is_none() {
            headers.set(first, value.clone());
        }
        headers.set(last, value);
    }
    if let Some(key) = &queue.options.dead_letter_key {
        headers.remove("CC");
        message.routing_key.clone_from(key);
    }
    message.properties.headers = Some(headers);
    Message { exchange: queue.options.dead_letter_exchange.clone().unwrap_or_default(), ..message }
}

fn field<'a>(death: &'a Value, name: &str) -> Option<&'a Value> {
    if let Value::Table(table) = death { table.get(name) } else { None }
}

/// Whether the message has died in `target` before, and no consumer has rejected it since. It would circle for ever.
fn is_cycle(message: &Message, target: &str) -> bool {
    let Some(Value::Array(deaths)) = message.properties.header(DEATHS) else { return false };
    let is = |death, name, text| field(death, name).and_then(Value::as_str) == Some(text);
    deaths.iter().take_while(|it| !is(it, "reason", "rejected")).any(|it| is(it, "queue", target))
}
