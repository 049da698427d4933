//! Each user's caps on server-named queues, on the messages that are published to them, and on consumers.
//!
//! A user's *standing* decides its caps. It is unauthorized if it may neither read nor write any topic, and otherwise
//! authorized. A user with CREATE on the cluster has no caps.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex, Weak},
};

use alluvium_security::log_limit::LineLimit;
use alluvium_service_core::{
    access::{
        AccessCheck,
        caps::{
            self, CachedStanding, Standing,
            bytes::{Measurement, Meters, Reservation},
            slots::{Slot, Slots},
        },
    },
    broker::{Broker, BrokerInternals},
    caller::Caller,
    lock,
};
use alluvium_service_queues::queues::disk_use;
use replication::metadata::access::acl::{Operation, ResourceType};
use uuid::Uuid;

use super::{
    Amqp,
    error::{AmqpError, ReplyCode::PreconditionFailed},
    known_topology,
    topology::{Destination, Name, Queue, Topology},
};

const QUEUES: Cap = Cap { what: "server-named queues", unauthorized: 100, authorized: 5_000 };
const CONSUMERS: Cap = Cap { what: "consumers on this node", unauthorized: 500, authorized: 10_000 };
/// What each connection of an authorized user may have in any case, so that any number of devices can share a login.
const PER_CONNECTION: usize = 8;
/// A user may have one server-named queue for each this many bytes of the node's memory pools. A queue's replica takes
/// about a seventh of that, outside the pools.
const NODE_BYTES_PER_QUEUE: usize = 512 << 10;
/// What a message takes on disk besides its frames, if it has a batch of its own.
const RECORD_BYTES: usize = 128;

/// A limit for each user, by the user's `Standing`.
struct Cap {
    /// What is counted, for the error message.
    what: &'static str,
    unauthorized: usize,
    authorized: usize,
}

#[derive(Default)]
pub(super) struct State {
    /// Each user's server-named queues that are being declared, and so are not in the topology yet.
    declaring: Slots,
    consumers: Slots,
    /// The bytes in each user's server-named queues.
    meters: Meters,
    /// The topics of the server-named queues that this node has published to without an ACL.
    addressed: Mutex<Addressed>,
}

#[derive(Default)]
struct Addressed {
    topics: HashSet<Uuid>,
    /// The size at which deleted topics are removed from the set.
    sweep_at: usize,
}

/// What one connection holds.
#[derive(Default)]
pub(super) struct Holdings {
    standing: CachedStanding,
    consumers: Slots,
    /// Up to `PER_CONNECTION` of its server-named queues. The slot lives while one is being declared.
    queues: Mutex<Vec<(Name, Weak<Slot>)>>,
}

impl Holdings {
    /// Counts a consumer against the cap. Keep the result for as long as the consumer.
    pub(super) fn admit_consumer(&self, caller: &Caller) -> Result<[Slot; 2], AmqpError> {
        let user = caller.context.principal.as_str();
        let of_user = caller.broker.state::<Amqp>().caps.consumers.take(user);
        let of_connection = self.consumers.take(user);
        self.check(caller, &CONSUMERS, of_user.earlier, || of_connection.earlier < PER_CONNECTION)?;
        Ok([of_user, of_connection])
    }

    /// Counts a server-named queue against the cap. Keep the result until the queue is declared.
    ///
    /// 1. A queue that an ACL lets the user create is not counted.
    /// 2. Any user may have `QUEUES.unauthorized`.
    /// 3. An authorized user may have the lowest of `QUEUES.authorized`, half of the node's partition limit, and one for
    ///    each `NODE_BYTES_PER_QUEUE`. With pools of 512 MiB, the last is 1,024.
    /// 4. Beyond that, each of its connections may have `PER_CONNECTION`, unless the user's unused queues alone fill the cap.
    pub(super) fn admit_queue(&self, caller: &Caller, name: &Name) -> Result<Option<Arc<Slot>>, AmqpError> {
        if is_granted(caller, Operation::Create, name) {
            return Ok(None);
        }

        let user = caller.context.principal.as_str();
        let slot = Arc::new(caller.broker.state::<Amqp>().caps.declaring.take(user));
        let topology = known_topology(&caller.broker);
        let mut of_connection = lock(&self.queues);
        of_connection.retain(|(name, slot)| slot.strong_count() > 0 || topology.queues.contains_key(name));
        let connection_has_few = of_connection.len() < PER_CONNECTION;

        let half_of_node = (caller.broker.limits.partitions() / 2) as usize;
        let by_memory = caller.broker.pools.total() / NODE_BYTES_PER_QUEUE;
        let cap = Cap { authorized: QUEUES.authorized.min(half_of_node).min(by_memory), ..QUEUES };
        let held_by_user = slot.earlier + topology.by_creator.get(user).map_or(0, |names| names.len());

        // A client could otherwise leave a few more behind with each new connection.
        let is_unused =
            |queue: &&Queue| queue.declaration.owner.is_none() && topology.consumer_count(&queue.name) == 0;
        let is_exempt =
            || connection_has_few && created_by(&topology, user).filter(is_unused).count() < cap.authorized;
        self.check(caller, &cap, held_by_user, is_exempt)?;

        if connection_has_few {
            of_connection.push((name.clone(), Arc::downgrade(&slot)));
        }
        Ok(Some(slot))
    }

    /// Fails if a user who holds `held` already may have no more. `is_exempt` lifts only the cap of authorized users.
    fn check(
        &self,
        caller: &Caller,
        cap: &Cap,
        held: usize,
        is_exempt: impl Fn() -> bool,
    ) -> Result<(), AmqpError> {
        if held < cap.unauthorized {
            return Ok(());
        }

        let (max, missing) = match self.standing.of(caller) {
            Standing::Unauthorized => (cap.unauthorized, "READ or WRITE on a topic"),
            Standing::Authorized if held >= cap.authorized && !is_exempt() => {
                (cap.authorized, "CREATE on the cluster")
            }
            _ => return Ok(()),
        };
        let user = caller.context.principal.name();
        Err(PreconditionFailed
            .because(format!("user '{user}' has its maximum of {max} {}: more need {missing}", cap.what)))
    }

    /// For a message to the default exchange. Removes the server-named queues whose creator has no room for it. Keep the
    /// result until the message is stored.
    pub(super) async fn admit_message(
        &self,
        caller: &Caller,
        queues: &mut Vec<Arc<Queue>>,
        bytes: usize,
    ) -> Vec<Reservation> {
        static LINES: LineLimit = LineLimit::new(1);
        let broker = &caller.broker;
        let state = &broker.state::<Amqp>().caps;

        let mut reservations = Vec::new();
        for queue in std::mem::take(queues) {
            if let Some(creator) = &queue.declaration.creator
                && !is_granted(caller, Operation::Write, &queue.name)
            {
                lock(&state.addressed).add(broker, queue.storage.topic_id);
                let measure = |cap| measure(Arc::clone(broker), creator.clone(), cap);
                match state
                    .meters
                    .reserve(caller, &self.standing, creator, bytes + RECORD_BYTES, measure)
                    .await
                {
                    Ok(reservation) => reservations.extend(reservation),
                    Err(error) => {
                        if let Some(suppressed) = LINES.allow(broker.clock.now_ms()) {
                            tracing::warn!(
                                queue = queue.storage.topic,
                                suppressed,
                                "rejected a message for a server-named queue: {}",
                                error.reason
                            );
                        }
                        continue;
                    }
                }
            }
            queues.push(queue);
        }
        reservations
    }
}

/// Whether the caps apply to a message to these queues, so that `admit_message` has anything to check.
pub(super) fn apply_to(caller: &Caller, queues: &[Arc<Queue>]) -> bool {
    caps::are_enforced(caller) && queues.iter().any(|queue| queue.declaration.creator.is_some())
}

/// Whether the caller is authorized by an ACL on the queue's name, so that no cap applies. The virtual host is left out
/// of the name, because a client could choose one that matches a prefixed ACL of its own.
fn is_granted(caller: &Caller, operation: Operation, queue: &Name) -> bool {
    AccessCheck::new(&caller.broker, &caller.context)
        .is_allowed(operation, (ResourceType::Topic, &queue.name))
}

fn created_by<'a>(topology: &'a Topology, user: &str) -> impl Iterator<Item = &'a Queue> + use<'a> {
    let names = topology.by_creator.get(user).into_iter().flatten();
    names.filter_map(|name| topology.queues.get(name).map(|queue| &**queue))
}

impl Addressed {
    fn add(&mut self, broker: &Broker, topic: Uuid) {
        if self.topics.insert(topic) && self.topics.len() >= self.sweep_at {
            self.topics.retain(|id| broker.partitions().topic_by_id(*id).is_some());
            // Doubling keeps the cost of the sweeps constant per topic that is added.
            self.sweep_at = 2 * self.topics.len() + 64;
        }
    }
}

/// Measures the disk use of a user's server-named queues.
///
/// Leaves out the queues that only their bindings fill. ACLs govern those, and a slow subscriber must not stop replies.
fn measure(broker: Arc<Broker>, creator: String, cap: u64) -> Measurement {
    let topology = known_topology(&broker);
    let counts = |queue: &&Queue| {
        !topology.inbound.contains_key(&Destination::Queue(queue.name.clone()))
            || lock(&broker.state::<Amqp>().caps.addressed).topics.contains(&queue.storage.topic_id)
    };
    let topics: Vec<_> =
        created_by(&topology, &creator).filter(counts).map(|queue| queue.storage.topic_id).collect();
    Box::pin(async move {
        let bytes = disk_use::measure(&broker, &topics, false).await;
        // From a quarter of the cap on, acknowledged messages are deleted ahead of retention.
        Some(if bytes > cap / 4 { disk_use::measure(&broker, &topics, true).await } else { bytes })
    })
}
