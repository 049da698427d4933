//! Declares, binds, purges and deletes exchanges and queues.
//!
//! A *route* is a binding, an alternate exchange or a dead-letter exchange. It forwards messages on behalf of its
//! *authors*, the users who have declared it, and only while one of them is authorized.

use alluvium_formats::amqp::table::Table;
use alluvium_service_core::{
    access::{
        author::{Author, Need},
        mutations,
        trail::{self, Actor},
    },
    broker::BrokerInternals,
    caller::{Caller, CallerInternals},
    rpc::{Call, routing::RouteTarget},
};
use alluvium_service_queues::queues::{api as queues, pauses};
use uuid::Uuid;

use super::{
    AmqpError, Binding, Destination, Exchange, Name, ReplyCode, Session,
    access::{self, Operation, require_exchange, require_queue},
};
use crate::{
    arguments::QueueOptions,
    authors,
    calls::{AuthoredQueue, ReleaseIfGone, Touch},
    changes::{Change, check_not_reserved, invalid_argument, not_found},
    controller::NewQueue,
    depth::{depth, wait_for_dead_letters},
    policy,
    replies::{self, REPLY_QUEUE},
    sessions, subscribers,
    topology::{Declaration, Key, Queue, QueueUsers},
};

#[derive(Clone, Copy, Debug)]
pub struct QueueFlags {
    pub is_durable: bool,
    pub is_exclusive: bool,
    pub is_auto_delete: bool,
}

#[derive(Debug)]
pub struct QueueState {
    pub name: String,
    /// The number of messages that are ready for delivery.
    pub messages: u64,
    pub consumers: usize,
}

impl Session {
    /// Declares an exchange. With `None`, only checks that the exchange exists.
    pub async fn declare_exchange(&self, name: &str, exchange: Option<Exchange>) -> Result<(), AmqpError> {
        let name = self.name(name);
        let exists = self.topology().await?.exchange(&name).is_some();
        let creates = if exists { None } else { exchange.as_ref() };
        let operation = if creates.is_some() { Operation::Create } else { Operation::Describe };
        require_exchange(&self.caller, operation, &name)?;
        if let Some(alternate) = creates.and_then(Exchange::alternate) {
            require_exchange(&self.caller, Operation::Write, &name.sibling(alternate))?;
        }

        match exchange {
            Some(exchange) if exchange.alternate().is_some() => {
                let author =
                    self.new_author(&[Need::topic(Operation::Read, access::exchange_resource(&name))]);
                self.add(Change::DeclareExchange(name.clone(), exchange), author).await?;
                self.join_authors(Key::Exchange(name)).await
            }
            Some(exchange) => self.add(Change::DeclareExchange(name, exchange), None).await,
            None if exists => Ok(()),
            None => Err(not_found("exchange", &name)),
        }
    }

    pub async fn delete_exchange(&self, name: &str, if_unused: bool) -> Result<(), AmqpError> {
        let name = self.name(name);
        require_exchange(&self.caller, Operation::Delete, &name)?;
        self.change(Change::DeleteExchange { name, if_unused }).await
    }

    /// Adds the binding, or removes it if `exists` is false.
    pub async fn set_binding(&self, mut binding: Binding, exists: bool) -> Result<(), AmqpError> {
        let mut is_exempt = false;
        match &binding.destination {
            Destination::Exchange(name) => require_exchange(&self.caller, Operation::Write, name)?,
            Destination::Queue(name) => match self.queue(&name.name, Operation::Write).await {
                Ok(queue) => is_exempt = access::is_creator(&self.caller, &queue),
                // Unbinding a queue that does not exist succeeds.
                Err(error) if !exists && error.code == ReplyCode::NotFound => {}
                Err(error) => return Err(error),
            },
        }
        require_exchange(&self.caller, Operation::Read, &binding.source)?;

        binding.arguments.sort();
        let topology = self.topology().await?;
        let binding = topology.equivalent(&binding).unwrap_or(binding);
        if !exists {
            return self.change(Change::Unbind(binding)).await;
        }

        let is_subscriber = subscribers::is_subscriber(&self.caller, &topology, &binding);
        let author = self.new_author(&[]).map(|author| Author { is_exempt, is_subscriber, ..author });
        self.add(Change::Bind(binding.clone()), author.clone()).await?;
        authors::join(&self.caller.broker, Key::Binding(binding), author).await
    }

    /// Declares a queue. An empty name asks the server to choose one.
    pub async fn declare_queue(
        &self,
        name: &str,
        flags: QueueFlags,
        arguments: Table,
    ) -> Result<QueueState, AmqpError> {
        let Caller { broker, context } = &self.caller;
        let is_server_named = name.is_empty();
        let creator = is_server_named.then(|| context.principal.as_str().to_owned());
        let name = if is_server_named {
            self.name(&format!("amq.gen-{}", Uuid::new_v4().simple()))
        } else {
            let name = self.name(name);
            check_not_reserved("queue", &name)?;
            name
        };

        let options =
            QueueOptions::parse(&arguments).map_err(|invalid| invalid_argument("queue", &name, invalid))?;
        let QueueFlags { is_durable, is_exclusive, is_auto_delete } = flags;
        let owner = is_exclusive.then_some(self.token.owner);
        let declaration = Declaration {
            is_durable,
            is_auto_delete,
            owner,
            creator,
            arguments,
            users: QueueUsers::default(),
        };

        self.remove_if_stale(&name).await?;
        let existing = self.topology().await?.queues.get(&name).cloned();
        if let Some(queue) = existing {
            require_queue(&self.caller, Operation::Describe, &name, Some(&queue))?;
            queue.check_declaration(&declaration)?;
            self.join_authors(Key::Queue(name)).await?;
            return self.state_of(&queue).await;
        }

        self.admit_mutation().await?;
        if is_server_named {
            access::require_not_denied(&self.caller, Operation::Create, &name)?;
        }
        self.authorize_dead_letters(&name, &options)?;
        let affects_others = is_exclusive || !policy::values(&declaration.arguments).is_empty();
        let (may_create, may_adopt) = access::may_create_and_adopt(&self.caller, &name, affects_others);
        let _slot = if is_server_named { self.holdings.admit_queue(&self.caller, &name)? } else { None };
        let may_create = may_create || is_server_named;

        let new = NewQueue { name: name.clone(), declaration, may_create, may_adopt };
        match self.users_of(&new, &options) {
            Some(users) => sessions::request(broker, AuthoredQueue { queue: new, users }).await?,
            None => sessions::request(broker, new).await?,
        }

        match self.topology().await?.queues.get(&name) {
            // Counting loads the queue, so that its first messages expire in time.
            Some(queue) if queue.storage.is_adopted || options.works_alone() => self.state_of(queue).await,
            _ => Ok(QueueState { name: name.name, messages: 0, consumers: 0 }),
        }
    }

    /// The users to store with a new queue: the creator of a server-named one, and the author of its dead-letter route.
    /// `None` if it has neither.
    fn users_of(&self, new: &NewQueue, options: &QueueOptions) -> Option<QueueUsers> {
        let is_server_named = new.declaration.creator.is_some();
        let needs = authors::dead_letter_needs(&new.name, options);
        let has_users = is_server_named || needs.is_some();
        let is_permitted = new.may_create || new.may_adopt;
        if !has_users || !is_permitted {
            return None;
        }
        let author = self.new_author(needs.as_deref().unwrap_or_default())?;

        let creator = is_server_named.then(|| author.clone());
        let mut authors = Vec::new();
        if needs.is_some() {
            authors.push(Author { is_exempt: author.is_exempt || is_server_named, ..author });
        }
        Some(QueueUsers { creator, authors })
    }

    /// Deletes the queue of this name if its connection or its topic is gone. The controller would do so soon, but a
    /// client that reconnects declares its exclusive queues again at once.
    async fn remove_if_stale(&self, name: &Name) -> Result<(), AmqpError> {
        let broker = &self.caller.broker;
        let topology = self.topology().await?;
        let Some(queue) = topology.queues.get(name) else { return Ok(()) };
        let topic_id = queue.storage.topic_id;

        let gone_owner = queue.declaration.owner.filter(|owner| sessions::is_gone(broker, *owner));
        match gone_owner {
            Some(owner) if owner.node == broker.node_id => self.change(Change::Release(vec![owner])).await,
            Some(owner) => sessions::request(broker, ReleaseIfGone(owner)).await,
            None if broker.node().metadata().topics_by_id.contains_key(&topic_id) => Ok(()),
            None => self.change(Change::DeleteQueue { name: name.clone(), topic_id, if_unused: false }).await,
        }
    }

    /// The broker publishes dead letters on behalf of the user who declared their queue.
    fn authorize_dead_letters(&self, name: &Name, options: &QueueOptions) -> Result<(), AmqpError> {
        match (options.dead_letter_exchange.as_deref(), &options.dead_letter_key) {
            (None, _) => Ok(()),
            (Some(""), Some(queue)) => {
                require_queue(&self.caller, Operation::Write, &name.sibling(queue), None)
            }
            (Some(exchange), _) => require_exchange(&self.caller, Operation::Write, &name.sibling(exchange)),
        }
    }

    /// Answers a passive declaration. For a reply address, checks that its consumer still exists.
    pub async fn describe_queue(&self, name: &str) -> Result<QueueState, AmqpError> {
        if name.starts_with(REPLY_QUEUE) {
            if name != REPLY_QUEUE && !replies::exists(&self.caller.broker, name).await {
                return Err(not_found("queue", &self.name(name)));
            }
            return Ok(QueueState { name: name.to_owned(), messages: 0, consumers: 1 });
        }

        let queue = self.queue(name, Operation::Describe).await?;
        self.state_of(&queue).await
    }

    async fn state_of(&self, queue: &Queue) -> Result<QueueState, AmqpError> {
        self.touch(queue).await?;
        let messages = depth(&self.caller.broker, queue).await?.ready.records;
        let consumers = self.topology().await?.consumer_count(&queue.name);
        Ok(QueueState { name: queue.name.name.clone(), messages, consumers })
    }

    /// Restarts the time after which an unused queue expires.
    pub(super) async fn touch(&self, queue: &Queue) -> Result<(), AmqpError> {
        if queue.options.expires_ms.is_some() {
            let touch = Touch { topic_id: queue.storage.topic_id };
            touch.send_with_retries(&self.caller.broker, RouteTarget::Controller).await?;
        }
        Ok(())
    }

    /// Deletes a queue, and returns the number of messages that were ready. Succeeds if the queue does not exist.
    pub async fn delete_queue(&self, name: &str, if_unused: bool, if_empty: bool) -> Result<u64, AmqpError> {
        let queue = match self.queue(name, Operation::Delete).await {
            Err(error) if error.code == ReplyCode::NotFound => return Ok(0),
            queue => queue?,
        };

        let depth = depth(&self.caller.broker, &queue).await?;
        if if_empty && depth.ready.records + depth.others > 0 {
            return Err(ReplyCode::PreconditionFailed.because(format!("queue {} not empty", queue.name)));
        }
        // The others are delayed, or have yet to be dead-lettered.
        if depth.others > 0 {
            wait_for_dead_letters(&self.caller.broker, &queue).await;
        }

        let delete =
            Change::DeleteQueue { name: queue.name.clone(), topic_id: queue.storage.topic_id, if_unused };
        self.change(delete).await?;

        self.record("queue_deleted", "deleted", &queue, depth.ready.records + depth.others);
        if queue.storage.is_adopted {
            Box::pin(pauses::end_with_declaration(&self.caller.broker, &queue.storage.topic)).await?;
        }
        Ok(depth.ready.records)
    }

    /// Drops the messages that no consumer holds, and returns their number.
    pub async fn purge_queue(&self, name: &str) -> Result<u64, AmqpError> {
        let queue = self.queue(name, Operation::Delete).await?;
        let as_broker = Caller::of(&self.caller.broker);
        let topic = &*queue.storage.topic;
        let mut ranges = queues::purge_ranges(&as_broker, topic, topic).await?;
        let purged = queues::purge(&as_broker, (topic, topic), &mut ranges, None).await?;

        if purged > 0 {
            self.record("queue_purged", "purged", &queue, purged);
        }
        Ok(purged)
    }

    async fn change(&self, change: Change) -> Result<(), AmqpError> {
        sessions::change(&self.caller.broker, change).await
    }

    /// The caller as the author of a new route. If it lacks one of the `waivable` permissions now, it is exempt: the
    /// route then works without them, unless a deny ACL matches.
    fn new_author(&self, waivable: &[Need]) -> Option<Author> {
        let Caller { broker, context } = &self.caller;
        Author::of(broker, context)
            .map(|author| Author { is_exempt: author.denial(broker, waivable).is_some(), ..author })
    }

    /// Makes the caller an author of an existing route, if it is authorized for it.
    async fn join_authors(&self, key: Key) -> Result<(), AmqpError> {
        let Caller { broker, context } = &self.caller;
        authors::join(broker, key, Author::of(broker, context)).await
    }

    /// Adds an exchange or a binding, which counts against the mutation quota unless it exists.
    async fn add(&self, change: Change, author: Option<Author>) -> Result<(), AmqpError> {
        if sessions::has_effect(&self.caller.broker, &change).await? {
            self.admit_mutation().await?;
            // A permission may have been revoked during that wait.
            match &change {
                Change::DeclareExchange(name, _) => require_exchange(&self.caller, Operation::Create, name)?,
                Change::Bind(binding) => require_exchange(&self.caller, Operation::Read, &binding.source)?,
                _ => {}
            }
        }
        sessions::change_as(&self.caller.broker, change, author).await
    }

    async fn admit_mutation(&self) -> Result<(), AmqpError> {
        tokio::select! {
            biased;
            () = mutations::admit(&self.caller) => Ok(()),
            _ = self.abandoned.wait() => Err(ReplyCode::ConnectionForced.because("the connection has ended")),
        }
    }

    /// Writes an entry to the audit trail.
    fn record(&self, action: &'static str, verb: &str, queue: &Queue, messages: u64) {
        let topic = &queue.storage.topic;
        let change =
            trail::Change::of_queue(action, topic, topic, format!("{verb} AMQP queue {}", queue.name));
        trail::record(&self.caller.broker, Actor::Client(&self.caller.context), change.records(messages));
    }
}
