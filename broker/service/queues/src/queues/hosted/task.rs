//! The life of a queue's background task: it loads the queue, runs its loops, and cleans up once one of them fails.

use std::{
    convert::Infallible,
    sync::{Arc, Mutex},
};

use alluvium_clock::{ClockReading, entropy};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::group_settings::Reset,
    error::ServiceError,
    lock, tasks,
};
use consumer_groups::share::{ledger::Lease, queue::Queue};
use futures_util::future::OptionFuture;
use log_store::LeaderEpoch;
use replication::Partition;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};

use super::{HostedQueue, OldestRecord, STORE_DELAY, SentChange, State, stopped_error};
use crate::queues::{Consumer, Queues, memory::QUEUE_BYTES, owner::owners, settings::Settings, start};

impl HostedQueue {
    /// Creates a queue and spawns the task that loads it. Without a `consumer`, it must already be initialized.
    pub(in crate::queues) fn start(
        broker: &Arc<Broker>,
        group: &str,
        partition: Arc<Partition>,
        epoch: LeaderEpoch,
        consumer: Option<Consumer<'_>>,
    ) -> Arc<Self> {
        let hosted = Arc::new(Self::new(broker, group, partition, epoch));

        let memory = &broker.state::<Queues>().memory;
        memory.set(&mut lock(&hosted.charged_bytes), QUEUE_BYTES);
        // The ticket counts the queue towards its user's limit.
        let ticket = consumer.map(|consumer| memory.ticket(consumer.user));
        // Where a new queue starts if its group does not say.
        let default_reset =
            consumer.map(|consumer| lock(&hosted.state).settings.default_reset.unwrap_or(consumer.unset));

        let queue = Arc::clone(&hosted);
        let broker = Arc::clone(broker);
        tasks::spawn_on(hosted.partition.runtime(), async move {
            // The loops have a task of their own, so that the cleanup also follows a panic.
            let running = tasks::spawn(Arc::clone(&queue).run(Arc::clone(&broker), default_reset));
            let Err(end) = running.await.unwrap_or_else(|_| Err(stopped_error()));

            queue.clean_up(&broker, end).await;
            drop(ticket);
        });
        hosted
    }

    fn new(broker: &Broker, group: &str, partition: Arc<Partition>, epoch: LeaderEpoch) -> Self {
        let state = State {
            queue: Ok(None),
            version: broker.node().metadata().next_offset,
            settings: Settings::of(broker, group, partition.topic()),
            correction_ms: 0,
            unreadable: None,
            scans_released: false,
            postponed_until_ms: 0,
            used: Instant::now(),
            active: Instant::now(),
            last_sent: SentChange { sequence: 0, at: Instant::now() },
            oldest: OldestRecord { offset: -1, timestamp_ms: 0 },
        };

        Self {
            group: group.to_owned(),
            partition,
            epoch,
            driver: owners(broker).find_map(|owner| owner.driver(&state.settings)),
            state: Mutex::new(state),
            charged_bytes: Mutex::new(0),
            turns: Mutex::default(),
            partial_letters: Mutex::default(),
            fences: Mutex::default(),
            traces: Mutex::default(),
            readers: Notify::new(),
            feeding: Arc::default(),
            storing: Notify::new(),
            dead_lettering: Notify::new(),
            stored: watch::Sender::new(Ok(0)),
        }
    }

    /// Loads the queue, and runs its loops until one fails or the broker stops.
    async fn run(
        self: Arc<Self>,
        broker: Arc<Broker>,
        default_reset: Option<Reset>,
    ) -> Result<Infallible, ServiceError> {
        let log_end = self.offsets()?.log_end;
        if let Some(driver) = &self.driver {
            driver.begin(log_end);
        }

        // The coordinator accepts changes only with this token. Its ID must not be 0, which means that nobody holds it.
        let lease = Lease { leader_epoch: self.epoch.get(), id: entropy() | 1, sequence: 0 };
        let loaded = start::load(&broker, &self.group, &self.partition, lease, default_reset).await;
        let progress = loaded.map_err(for_consumers)?;

        let mut queue = Queue::new(progress, self.policy());
        let ClockReading { now_ms, correction_ms } = broker.clock.read();
        queue.resume_locks(now_ms);
        {
            let mut state = lock(&self.state);
            state.queue = Ok(Some(queue));
            state.correction_ms = correction_ms;
        }

        let Err(end) = tokio::select! {
            end = self.feed(&broker) => end,
            end = self.store(&broker, lease) => end,
            end = self.write_dead_letters(&broker) => end,
            Some(end) = OptionFuture::from(self.driver.as_ref().map(|driver| driver.run(&broker, &self))) => end,
            () = broker.stopping.wait() => Err(stopped_error()),
        };

        // Mark the queue as stopped before yielding, so that no consumer acquires locks that are about to be dropped.
        lock(&self.state).queue = Err(end.clone());
        Err(end)
    }

    /// Reports `end` to everybody who waits for the queue, and unloads it.
    async fn clean_up(self: &Arc<Self>, broker: &Broker, end: ServiceError) {
        let was_loading =
            matches!(std::mem::replace(&mut lock(&self.state).queue, Err(end.clone())), Ok(None));
        self.stored.send_modify(|stored| *stored = Err(end));
        self.readers.notify_waiters();
        self.interrupt_deliveries(broker);

        if was_loading {
            // Keep the failed queue registered briefly, so that consumers see why it failed to load.
            sleep(STORE_DELAY).await;
        }

        let queues = broker.state::<Queues>();
        queues.remove(self);
        queues.memory.set(&mut lock(&self.charged_bytes), 0);
    }
}

/// Maps coordinator errors to NOT_LEADER_OR_FOLLOWER, because clients do not expect them in a fetch response.
fn for_consumers(error: ServiceError) -> ServiceError {
    if error.error.is_retriable() && error.error != ErrorCode::NotLeaderOrFollower {
        stopped_error()
    } else {
        error
    }
}
