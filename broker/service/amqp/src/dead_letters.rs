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
        Box::pin(write_round(broker, self, queue, dead))
    }
}

/// Publishes as many of the first records of `dead` as fit into memory, and returns their fates.
async fn write_round(
    broker: &Arc<Broker>,
    queue: &Queue,
    hosted: &HostedQueue,
    dead: &[Dead],
) -> Result<Vec<Fate>, ServiceError> {
    let (found, next_offset) = read(hosted, dead).await?;
    let topology = current_topology(broker)
        .await
        .map_err(|error| ServiceError::new(ErrorCode::NotController, error.reason))?;
    let position_of = |offset: i64| dead.partition_point(|failed| failed.offset < offset);

    // The records that the read has not found keep this fate.
    let mut fates = vec![Fate::Dropped(DropReason::Retention); position_of(next_offset)];
    let mut letters = Vec::new();
    let mut bytes = 0;
    for record in found {
        let at = position_of(record.offset);
        let stored = lock(&hosted.partial_letters).get(&record.offset).cloned().unwrap_or_default();
        let letter = if bytes < MAX_ROUND_BYTES {
            Letter::publish(broker, &topology, queue, record, dead[at].cause, stored)
        } else {
            None
        };
        let Some(letter) = letter else {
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
        fates[at] = letter.fate(queue.options.keeps_dead_letters, &mut failure).await;

        // The next attempt skips the queues that have the letter already.
        let mut partial = lock(&hosted.partial_letters);
        if matches!(fates[at], Fate::Waiting(_)) && !letter.stored.is_empty() {
            partial.insert(dead[at].offset, letter.stored);
        } else {
            partial.remove(&dead[at].offset);
        }
    }

    let moved = fates.iter().filter(|fate| **fate == Fate::Moved).count();
    broker.metrics.dead_letters.inc_by(moved as u64);
    match failure {
        Some(error) if fates.iter().all(|fate| matches!(fate, Fate::Waiting(_))) => Err(error),
        _ => Ok(fates),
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
    /// Whether a binding or an alternate exchange on its way is suspended, because the users who declared it are no
    /// longer authorized.
    route: HopState,
}

impl Letter {
    /// Routes a record and queues its copies, except for the queues in `stored`. Returns `None` if there is no memory
    /// for its copies now.
    fn publish(
        broker: &Arc<Broker>,
        topology: &Topology,
        queue: &Queue,
        record: ConsumedRecord,
        cause: Cause,
        stored: Vec<Uuid>,
    ) -> Option<Self> {
        let mut own_deaths = own_deaths_of(&record).unwrap_or(0);
        let message = Message::of_record(record, &queue.name.name);
        let message = dead_letter(message, &mut own_deaths, queue, cause, broker.clock.now_ms());

        let relaying = authors::relaying_dead_letters(broker, queue);
        let Routed { queues: mut targets, state, .. } =
            route(broker, topology, &queue.name.sibling(&message.exchange), &message, &relaying);
        let is_routed = !targets.is_empty();
        targets.retain(|target| {
            !is_cycle(&message, own_deaths, &target.name.name) && !stored.contains(&target.storage.topic_id)
        });

        let target_count = targets.len();
        let memory = loop {
            match Demand::of(&broker.budget, &message, targets.len()) {
                Demand::Usual(bytes) => break broker.budget.charge(bytes),
                Demand::Large(bytes) => {
                    if !broker.budget.has_capacity() {
                        return None;
                    }
                    break broker.budget.try_take(bytes)?;
                }
                Demand::TooLarge(fitting) => targets.truncate(fitting),
            }
        };
        let has_rest = targets.len() < target_count;

        // One append for each queue, so that a topic that rejects the message does not keep it from the others.
        let copies = targets.chunks(1).map(|one| {
            let marks = Marks { delay_ms: 0, own_deaths };
            let tickets = copies::append(broker, topology, one, &message, marks, Durability::Synced);
            (one[0].storage.topic_id, tickets.ok().and_then(|mut tickets| tickets.pop()))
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
                Some(Err(error)) => {
                    is_refused = true;
                    must_wait = true;
                    *failure = Some(error);
                }
                // A queue that has refused it counts as done, so that the next round reaches the remaining queues.
                _ if self.has_rest && !is_at_least_once => self.stored.push(*topic),
                _ => is_refused = true,
            }
        }

        if self.has_rest {
            return Fate::Waiting(DropReason::Refused);
        }
        let is_stored = !self.stored.is_empty();
        if self.route == HopState::Blocked || (self.route == HopState::Unsubscribed && !is_stored) {
            return Fate::Waiting(DropReason::Suspended);
        }

        let reason = if is_refused && (!is_stored || must_wait) {
            DropReason::Refused
        } else if is_stored {
            return Fate::Moved;
        } else if self.is_routed {
            DropReason::Cycle
        } else {
            DropReason::Unroutable
        };
        if must_wait { Fate::Waiting(reason) } else { Fate::Dropped(reason) }
    }
}

fn own_deaths_of(record: &ConsumedRecord) -> Option<u16> {
    let (_, value) = record.headers.iter().rfind(|(name, _)| name == OWN_DEATHS)?;
    str::from_utf8(value.as_ref()?).ok()?.parse().ok()
}

/// Adds a death to the message's `x-death`, and addresses it to the dead-letter exchange. `own_deaths` counts the first
/// entries there that the broker has written. The others came from the publisher.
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
    let name = Value::from(&*queue.name.name);
    let exchange = Value::from(&*message.exchange);

    // A publish removes `BCC`, so only a Kafka producer can have stored it. Routing by it would bypass the queues' ACLs.
    if let Some(headers) = &mut message.properties.headers {
        headers.remove("BCC");
    }
    let keys = Value::Array(routing_keys(&message).map(Value::from).collect());
    let mut headers = message.properties.headers.take().unwrap_or_default();
    let deaths =
        if let Some(Value::Array(deaths)) = headers.remove(DEATHS) { deaths } else { Array::default() };

    // There is one entry for each queue and reason. It moves to the front when it is repeated.
    let is_same = |death: Value| {
        field(&death, "queue").as_ref() == Some(&name) && field(&death, "reason").as_ref() == Some(&reason)
    };
    let earlier = deaths.iter().position(is_same);
    let is_own_already = earlier.is_some_and(|at| at < usize::from(*own_deaths));
    if !is_own_already {
        *own_deaths = own_deaths.saturating_add(1);
    }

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
    let count = death.get("count").and_then(|count| count.as_integer()).unwrap_or(0);
    death.set("count", count.saturating_add(1));
    if let Some(expiration) = message.properties.expiration.take() {
        death.set("original-expiration", Value::Text(expiration));
    }

    let others = deaths.iter().enumerate().filter(|(at, _)| Some(*at) != earlier).map(|(_, other)| other);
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
    let has =
        |death: &Value, name, text| matches!(death, Value::Table(table) if table.text(name) == Some(text));

    deaths
        .iter()
        .take(own_deaths.into())
        .take_while(|death| !has(death, "reason", "rejected"))
        .any(|death| has(&death, "queue", target))
}
