//! Publishes the messages that a queue has given up to its dead-letter exchange, with RabbitMQ's `x-death` headers.

use std::sync::Arc;

use alluvium_formats::{
    amqp::{
        message::Message,
        table::{Array, Table, Value},
    },
    records::json::ConsumedRecord,
};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    append::{Durability, batcher::Ticket},
    broker::Broker,
    error::ServiceError,
    lock,
    memory::{Share, exhausted},
};
use alluvium_service_queues::queues::{
    dead_letters::{Dead, Destination, Fate, read},
    drops::DropReason,
    hosted::HostedQueue,
};
use consumer_groups::share::Cause;
use futures_util::future::{BoxFuture, OptionFuture};
use uuid::Uuid;

use super::{
    authors::{self, HopState},
    copies::{self, Demand, Marks, OWN_DEATHS},
    routing::{Routed, route, routing_keys},
    sessions::current_topology,
    topology::{Queue, Topology},
};

pub(super) const DEATHS: &str = "x-death";
/// Once the copies of dead letters take this much memory, the next ones wait until those are stored.
const MAX_ROUND_BYTES: usize = 16 << 20;

impl Destination for Queue {
    fn write<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a HostedQueue,
        dead: &'a [Dead],
    ) -> BoxFuture<'a, Result<Vec<Fate>, ServiceError>> {
        Box::pin(async move {
            let (found, next) = read(queue, dead).await?;
            let topology = current_topology(broker)
                .await
                .map_err(|it| ServiceError::new(ErrorCode::NotController, it.reason))?;
            let mut fates =
                vec![Fate::Dropped(DropReason::Retention); dead.partition_point(|it| it.offset < next)];
            let mut letters = Vec::new();
            let mut bytes = 0;
            for record in found {
                let at = dead.partition_point(|it| it.offset < record.offset);
                let stored = lock(&queue.partial_letters).get(&record.offset).cloned().unwrap_or_default();
                let publish = || Letter::publish(broker, &topology, self, (record, dead[at].cause), stored);
                let Some(letter) = (bytes < MAX_ROUND_BYTES).then(publish).flatten() else {
                    if at == 0 {
                        return Err(exhausted());
                    }
                    fates.truncate(at);
                    break;
                };
                bytes += letter.memory.bytes();
                letters.push((at, letter));
            }
            let mut failure = None;
            for (at, mut letter) in letters {
                fates[at] = letter.fate(self.options.keeps_dead_letters, &mut failure).await;
                let mut partial = lock(&queue.partial_letters);
                match fates[at] {
                    Fate::Waiting(_) if !letter.stored.is_empty() => {
                        partial.insert(dead[at].offset, letter.stored)
                    }
                    _ => partial.remove(&dead[at].offset),
                };
            }
            broker.metrics.dead_letters.inc_by(fates.iter().filter(|it| **it == Fate::Moved).count() as u64);
            match failure {
                Some(error) if fates.iter().all(|fate| matches!(fate, Fate::Waiting(_))) => Err(error),
                _ => Ok(fates),
            }
        })
    }
}

/// A dead letter on its way into its queues, which are given by their topics.
struct Letter {
    /// The queues that have it.
    stored: Vec<Uuid>,
    /// `None` if the topic rejects the message, for example for its size.
    copies: Vec<(Uuid, Option<Ticket>)>,
    is_routed: bool,
    memory: Share,
    /// Whether further queues get it in a later round, because their copies do not fit into memory.
    has_rest: bool,
    route: HopState,
}

impl Letter {
    /// Returns `None` if there is no memory for its copies now.
    fn publish(
        broker: &Arc<Broker>,
        topology: &Topology,
        queue: &Queue,
        (record, cause): (ConsumedRecord, Cause),
        stored: Vec<Uuid>,
    ) -> Option<Self> {
        let header = record.headers.iter().rfind(|(name, _)| name == OWN_DEATHS);
        let mut own_deaths =
            header.and_then(|(_, it)| str::from_utf8(it.as_ref()?).ok()?.parse().ok()).unwrap_or(0);
        let message = Message::of_record(record, &queue.name.name);
        let message = dead_letter(message, &mut own_deaths, queue, cause, broker.clock.now_ms());
        let relaying = authors::relaying_dead_letters(broker, queue);
        let Routed { queues: mut targets, state, .. } =
            route(broker, topology, &queue.name.sibling(&message.exchange), &message, &relaying);
        let is_routed = !targets.is_empty();
        targets.retain(|it| {
            !is_cycle(&message, own_deaths, &it.name.name) && !stored.contains(&it.storage.topic_id)
        });
        let count = targets.len();
        let memory = loop {
            match Demand::of(&broker.budget, &message, targets.len()) {
                Demand::Usual(bytes) => break broker.budget.charge(bytes),
                Demand::Large(bytes) => {
                    break broker.budget.has_capacity().then(|| broker.budget.try_take(bytes))??;
                }
                Demand::TooLarge(fitting) => targets.truncate(fitting),
            }
        };
        let has_rest = targets.len() < count;
        let copies = targets.chunks(1).map(|one| {
            let marks = Marks { delay_ms: 0, own_deaths };
            let tickets = copies::append(broker, topology, one, &message, marks, Durability::Synced);
            (one[0].storage.topic_id, tickets.ok().and_then(|mut it| it.pop()))
        });
        Some(Self { copies: copies.collect(), stored, is_routed, memory, has_rest, route: state })
    }

    /// Waits for the copies. Sets `failure` if a queue is unavailable.
    async fn fate(&mut self, is_at_least_once: bool, failure: &mut Option<ServiceError>) -> Fate {
        let mut is_refused = false;
        let mut must_wait = is_at_least_once;
        for (topic, ticket) in &self.copies {
            match OptionFuture::from(ticket.as_ref().map(Ticket::wait)).await {
                Some(Ok(true)) => self.stored.push(*topic),
                Some(Err(error)) => (is_refused, must_wait, *failure) = (true, true, Some(error)),
                // A queue that has refused it must not take the place of the others again.
                _ if self.has_rest && !is_at_least_once => self.stored.push(*topic),
                _ => is_refused = true,
            }
        }
        if self.has_rest {
            return Fate::Waiting(DropReason::Refused);
        }
        if self.route == HopState::Blocked || self.route == HopState::Unsubscribed && self.stored.is_empty() {
            return Fate::Waiting(DropReason::Suspended);
        }
        let reason = match (is_refused, self.stored.is_empty()) {
            (true, is_nowhere) if is_nowhere || must_wait => DropReason::Refused,
            (_, false) => return Fate::Moved,
            _ if self.is_routed => DropReason::Cycle,
            _ => DropReason::Unroutable,
        };
        if must_wait { Fate::Waiting(reason) } else { Fate::Dropped(reason) }
    }
}

/// Adds a death to the message's history. See `OWN_DEATHS` for `own_deaths`.
fn dead_letter(
    mut message: Message,
    own_deaths: &mut u16,
    queue: &Queue,
    cause: Cause,
    now_ms: i64,
) -> Message {
    let reason = Value::from(match cause {
        Cause::Rejected => "rejected",
        Cause::TimeToLive => "expired",
        Cause::Overflow => "maxlen",
        Cause::Released | Cause::Expired | Cause::Abandoned => "delivery_limit",
    });
    let (name, exchange) = (Value::from(&*queue.name.name), Value::from(&*message.exchange));
    // A publish removes this header, so only a Kafka producer can have stored it. It would bypass the ACLs of its queues.
    if let Some(headers) = &mut message.properties.headers {
        headers.remove("BCC");
    }
    let keys = Value::Array(routing_keys(&message).map(Value::from).collect());
    let mut headers = message.properties.headers.take().unwrap_or_default();
    let deaths =
        if let Some(Value::Array(deaths)) = headers.remove(DEATHS) { deaths } else { Array::default() };
    let is_same = |it: Value| {
        field(&it, "queue").as_ref() == Some(&name) && field(&it, "reason").as_ref() == Some(&reason)
    };
    let earlier = deaths.iter().position(is_same);
    *own_deaths = own_deaths.saturating_add(earlier.is_none_or(|at| at >= usize::from(*own_deaths)).into());
    let mut death = match earlier.and_then(|at| deaths.iter().nth(at)) {
        Some(Value::Table(earlier)) => earlier,
        _ => Table::from([
            ("queue", name.clone()),
            ("reason", reason.clone()),
            ("time", Value::Timestamp((now_ms / 1000).unsigned_abs())),
            ("exchange", exchange.clone()),
            ("routing-keys", keys),
        ]),
    };
    death.set("count", death.get("count").and_then(|it| it.as_integer()).unwrap_or(0).saturating_add(1));
    if let Some(expiration) = message.properties.expiration.take() {
        death.set("original-expiration", Value::Text(expiration));
    }
    let others = deaths.iter().enumerate().filter(|(at, _)| Some(*at) != earlier).map(|it| it.1);
    headers.set(DEATHS, Value::Array([Value::Table(death)].into_iter().chain(others).collect()));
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

pub(super) fn field(death: &Value, name: &str) -> Option<Value> {
    if let Value::Table(table) = death { table.get(name) } else { None }
}

/// Whether the message has died in `target` since it was published, and no consumer has rejected it after that.
fn is_cycle(message: &Message, own_deaths: u16, target: &str) -> bool {
    let Some(Value::Array(deaths)) = message.properties.header(DEATHS) else { return false };
    let is = |death: &Value, name, text| matches!(death, Value::Table(it) if it.text(name) == Some(text));
    deaths
        .iter()
        .take(own_deaths.into())
        .take_while(|it| !is(it, "reason", "rejected"))
        .any(|it| is(&it, "queue", target))
}
