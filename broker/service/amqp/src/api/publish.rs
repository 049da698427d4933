//! Publishes a message: checks it, routes it, and queues a copy for each of its queues.
//!
//! A binding or an alternate exchange is a *route*. It is *suspended* while none of the users who declared it is
//! authorized for it, and *blocked* if others depend on it too, so that the publisher must keep its message.

use std::sync::Arc;

use alluvium_formats::amqp::{message::Message, table::Value};
use alluvium_service_core::{
    access::{byte_rate, caps::bytes::Reservation},
    append::{Durability, batcher::Ticket},
    broker::BrokerInternals,
    error::ServiceError,
    memory::Share,
    schemas::validation::check_records,
};
use alluvium_service_queues::queues::drops::{self, DropReason};
use futures_util::FutureExt;
use replication::metadata::access::Quota;

use super::{
    AmqpError,
    ReplyCode::{AccessRefused, PreconditionFailed},
    Session,
    access::{Operation, require_exchange, require_not_denied, require_queue, require_user},
};
use crate::{
    Amqp,
    arguments::{DELAYED, MAX_TTL_MS},
    authors::HopState,
    caps,
    changes::not_found,
    copies::{self, Demand, Marks},
    replies,
    routing::{Routed, behind_blocked_routes, route},
    topology::{Name, Queue, Topology},
};

/// A message on its way into its queues.
pub struct Publication {
    pub is_routed: bool,
    /// The queues that get no copy, if the message has met a suspended route.
    missed: Option<Vec<Arc<Queue>>>,
    tickets: Vec<Ticket>,
    /// The memory of the copies, if there are several.
    _copies: Option<Share>,
    /// False if a queue gets no copy, because its route is blocked, or because it is server-named and its creator has
    /// reached its cap on bytes.
    is_admitted: bool,
    _reservations: Vec<Reservation>,
}

impl Publication {
    /// Whether every copy is committed, or `None` while one is open. `Ok(false)` means that a queue has not taken it.
    pub fn result(&self) -> Option<Result<bool, ServiceError>> {
        let mut outcome: Result<bool, ServiceError> = Ok(self.is_admitted);
        for ticket in &self.tickets {
            let result = ticket.result()?;
            // The first error is kept.
            outcome = outcome.and_then(|all_taken| Ok(result? && all_taken));
        }
        Some(outcome)
    }

    /// Waits until there is a result, or a copy has to wait for disk space. Returns true in the second case. Cancel-safe.
    pub async fn is_blocked(&self) -> bool {
        for ticket in &self.tickets {
            if ticket.is_blocked().await {
                return true;
            }
        }
        false
    }

    /// Waits until there is a result. Cancel-safe.
    pub async fn wait(&self) {
        for ticket in &self.tickets {
            let _ = ticket.wait().await;
        }
    }
}

impl Session {
    /// Checks a message without publishing it.
    pub async fn check_message(&self, message: &Message) -> Result<(), AmqpError> {
        self.check_in(&*self.topology().await?, &self.name(&message.exchange), message)
    }

    /// Call this for a finished publication whose publisher gets no nack. Counts it as a drop of each queue that was full.
    pub fn count_overflows(&self, publication: &Publication) {
        for ticket in publication.tickets.iter().filter(|ticket| matches!(ticket.result(), Some(Ok(false)))) {
            drops::report_missed(&self.caller.broker, ticket.topic_id, DropReason::MaxLength);
        }
    }

    /// Call this for a message whose publisher gets neither a nack nor a return. Fails if the message has met a suspended
    /// route, and counts it as a drop of each queue behind that.
    pub fn require_forwarded(&self, publication: &Publication) -> Result<(), AmqpError> {
        let Some(missed) = &publication.missed else { return Ok(()) };

        for queue in missed {
            drops::report_missed(&self.caller.broker, queue.storage.topic_id, DropReason::RouteSuspended);
        }
        Err(AccessRefused.because(
            "the message was not forwarded by a suspended route, whose user was deleted or lacks a permission: \
             see 'alluvium queue routes --suspended'",
        ))
    }

    /// Checks the caller's permissions and the message's properties. `name` is the message's exchange.
    fn check_in(&self, topology: &Topology, name: &Name, message: &Message) -> Result<(), AmqpError> {
        require_user(&self.caller)?;
        if !name.name.is_empty() {
            require_exchange(&self.caller, Operation::Write, name)?;
            if topology.exchange(name).ok_or_else(|| not_found("exchange", name))?.is_internal {
                return Err(AccessRefused.because(format!("cannot publish to internal exchange {name}")));
            }
        }

        let principal = &self.caller.context.principal;
        if let Some(claimed) = &message.properties.user_id
            && !principal.is_anonymous()
            && claimed != principal.name()
        {
            let claimed = String::from_utf8_lossy(claimed);
            let user = principal.name();
            let reason = format!("user_id property set to '{claimed}' but authenticated user was '{user}'");
            return Err(PreconditionFailed.because(reason));
        }

        for header in ["CC", "BCC"] {
            if message.properties.header(header).is_some_and(|value| !matches!(value, Value::Array(_))) {
                let reason = format!("invalid message: the header {header} must be an array");
                return Err(PreconditionFailed.because(reason));
            }
        }
        copies::expiration_ms(message).map(drop)
    }

    /// Routes a message and queues its copies, in the order of these calls. Removes its header `BCC`. `bytes` is its size,
    /// which counts against the quota once for each copy.
    pub async fn publish(&self, message: &mut Message, bytes: usize) -> Result<Publication, AmqpError> {
        let broker = &self.caller.broker;
        let topology = self.topology().await?;
        let name = self.name(&message.exchange);
        self.check_in(&topology, &name, message)?;

        let Routed { mut queues, bindings, state } = route(broker, &topology, &name, message, &[]);
        let is_blocked = state == HopState::Blocked;
        let missed = is_blocked.then(|| behind_blocked_routes(broker, &topology, &name, message, &queues));
        if let Some(headers) = &mut message.properties.headers {
            headers.remove("BCC");
        }
        byte_rate::charge(&self.caller, Quota::Produce, bytes * queues.len().max(1));

        let mut is_routed = !queues.is_empty();
        if name.name.is_empty() {
            self.authorize_queues(&queues)?;
            if let Some(address) = replies::parse_address(&message.routing_key) {
                // Every principal is authorized to publish to a reply address, unless a deny ACL matches.
                require_not_denied(&self.caller, Operation::Write, &self.name(replies::REPLY_QUEUE))?;
                is_routed |= replies::send(broker, address, message).boxed().await;
            }
        }

        for queue in &queues {
            let topic = broker.partitions().topic_by_id(queue.storage.topic_id);
            if let Some(topic) = topic.filter(|topic| topic.config.schemas.validates_any()) {
                let checked = check_records(&self.caller, &topic, &[message.to_record()]).boxed().await;
                checked.map_err(|error| error.of(format_args!("queue {}", queue.name)))?;
            }
        }

        let routed_count = queues.len();
        let reservations = if name.name.is_empty() && caps::apply_to(&self.caller, &queues) {
            self.holdings.admit_message(&self.caller, &mut queues, bytes).boxed().await
        } else {
            Vec::new()
        };
        let is_admitted = queues.len() == routed_count && !is_blocked;

        let marks = Marks { delay_ms: delay_ms(&topology, &name, message), own_deaths: 0 };
        let demand = (queues.len() > 1).then(|| Demand::of(&broker.budget, message, queues.len()));
        let copies = match demand {
            None => None,
            Some(Demand::Usual(bytes)) => Some(self.caller.budget().charge(bytes)),
            Some(Demand::Large(bytes)) => Some(self.caller.budget().reserve(bytes).boxed().await?),
            Some(Demand::TooLarge(_)) => {
                let reason = format!(
                    "the message has too many headers to be copied to {} queues (queued.max.request.bytes)",
                    queues.len()
                );
                return Err(PreconditionFailed.because(reason));
            }
        };
        let tickets = copies::append(broker, &topology, &queues, message, marks, Durability::OfTopic)?;

        let amqp = broker.state::<Amqp>();
        if is_routed {
            amqp.routed.inc();
        } else {
            amqp.unroutable.inc();
        }
        amqp.exchange_rates.count([&name]);
        if state != HopState::Open {
            amqp.suspended.inc();
        }
        if !bindings.is_empty() {
            amqp.binding_rates.count(bindings);
        }

        Ok(Publication {
            is_routed,
            missed,
            tickets,
            _copies: copies,
            is_admitted,
            _reservations: reservations,
        })
    }

    /// Authorizes a message to the default exchange, which requires WRITE on each queue. For a server-named queue,
    /// every principal is authorized unless a deny ACL matches.
    fn authorize_queues(&self, queues: &[Arc<Queue>]) -> Result<(), AmqpError> {
        for queue in queues {
            match queue.declaration.creator {
                Some(_) => require_not_denied(&self.caller, Operation::Write, &queue.name)?,
                None => require_queue(&self.caller, Operation::Write, &queue.name, None)?,
            }
        }
        Ok(())
    }
}

/// The delay that the header `x-delay` asks for. Only an exchange of the delayed type honours it.
fn delay_ms(topology: &Topology, exchange: &Name, message: &Message) -> i64 {
    let is_delayed = topology.exchanges.get(exchange).is_some_and(|exchange| exchange.kind == DELAYED);
    if !is_delayed {
        return 0;
    }

    let Some(header) = message.properties.header("x-delay") else { return 0 };
    let delay_ms = header.as_integer().or_else(|| header.as_str()?.parse().ok());
    delay_ms.unwrap_or(0).clamp(0, MAX_TTL_MS)
}
