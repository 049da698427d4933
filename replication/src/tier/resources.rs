//! What a node's uploaders share: memory, bandwidth, an identity, and the way they retry.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use log_store::Threshold;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep},
};

use crate::{
    Partition, ReplicationError, archive::document::Writer, context::NodeContext,
    controller::client::ControllerClient, lock,
};

const OBJECT_BYTES: Threshold<usize> = Threshold::new("object", 1000..=64 << 20);
/// Large uploads at once. More would only wait in the bucket's client, and run into their deadlines.
const LARGE_UPLOADS: usize = 4;
const SMALL_UPLOAD_BYTES: usize = 1 << 20;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(15);

pub(super) struct Resources {
    pub(super) context: Arc<NodeContext>,
    pub(super) controller_client: Arc<ControllerClient>,
    token: u64,
    memory_bytes: usize,
    memory: Semaphore,
    /// The bytes by which the uploads were ahead of their rate at that time.
    excess: Mutex<(f64, Instant)>,
}

impl Resources {
    pub(super) fn new(context: &Arc<NodeContext>, controller_client: &Arc<ControllerClient>) -> Arc<Self> {
        let options = &context.options;
        let memory_bytes = options.tier.as_ref().map_or(0, |it| it.upload_bytes).clamp(1, 1 << 30);
        Arc::new(Self {
            context: Arc::clone(context),
            controller_client: Arc::clone(controller_client),
            token: options.tier.as_ref().map_or(0, |_| (options.entropy)()),
            memory_bytes,
            memory: Semaphore::new(memory_bytes),
            excess: Mutex::new((0.0, Instant::now())),
        })
    }

    pub(super) fn interval(&self) -> Duration {
        self.context.metadata().upload_interval(self.context.node_id())
    }

    /// The time by which records leave the bucket and the disk.
    pub(super) fn expiry_ms(&self) -> i64 {
        (self.context.options.expiry_now)()
    }

    pub(super) fn writer(&self, epoch: i32) -> Result<Writer, ReplicationError> {
        let image = self.context.metadata();
        let archive = image.archive.as_ref().filter(|_| image.owns_archive());
        let reason = "this cluster is a clone, and only reads the archive";
        let archive = archive.ok_or_else(|| ReplicationError::Bucket(reason.to_owned()))?;
        Ok(Writer { generation: archive.generation, epoch, token: self.token })
    }

    /// Whether a leader has anything to do with the bucket.
    pub(super) fn concerns(&self, partition: &Partition) -> bool {
        let group_topic = self.context.options.tier.as_ref().map(|it| it.group_topic);
        let remote = partition.log().config().remote;
        (!partition.is_internal() || Some(&**partition.topic()) == group_topic)
            && (remote.is_enabled || remote.discards() || partition.has_released())
    }

    pub(super) fn object_bytes(&self) -> usize {
        OBJECT_BYTES.get().min(self.memory_bytes)
    }

    pub(super) fn used_memory(&self) -> usize {
        self.memory_bytes - self.memory.available_permits()
    }

    /// Waits for the memory and the bandwidth of an object.
    pub(super) async fn admit(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let share = if bytes > SMALL_UPLOAD_BYTES { self.memory_bytes / LARGE_UPLOADS } else { 0 };
        let memory = self.memory.acquire_many(bytes.clamp(share, self.memory_bytes) as u32).await.ok();
        while let Some(pause) = self.throttle(bytes) {
            sleep(pause).await;
        }
        memory
    }

    /// The pause is at most a second, because the rate can be changed.
    fn throttle(&self, bytes: usize) -> Option<Duration> {
        let rate = self.context.metadata().upload_rate(self.context.node_id());
        let mut excess = lock(&self.excess);
        let left = excess.0 - rate * excess.1.elapsed().as_secs_f64();
        if left > 0.0 {
            return Some(Duration::from_secs_f64((left / rate).clamp(0.001, 1.0)));
        }
        *excess = (bytes as f64, Instant::now());
        None
    }
}

/// A failure that has not been followed by a success.
#[derive(Clone)]
pub(super) struct Problem {
    pub(super) reason: String,
    pub(super) since: Instant,
    last: Instant,
}

impl Problem {
    /// Records the result of an attempt, and logs when a problem begins or ends.
    pub(super) fn note(problem: &mut Option<Self>, subject: &str, failure: Option<String>) {
        match (&*problem, &failure) {
            (None, Some(reason)) => tracing::warn!(subject, reason, "tiered storage fails; will retry"),
            (Some(_), None) => tracing::info!(subject, "tiered storage works again"),
            _ => {}
        }
        let last = Instant::now();
        let since = problem.as_ref().map_or(last, |it| it.since);
        *problem = failure.map(|reason| Self { reason, since, last });
    }

    /// The pause between attempts grows with the age of the problem.
    pub(super) fn is_retry_due(&self, interval: Duration) -> bool {
        self.last.elapsed()
            >= ((self.last - self.since) / 2).min(MAX_RETRY_DELAY).min(interval.saturating_mul(5))
    }
}
