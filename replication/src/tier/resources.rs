//! What the uploaders of a node's partitions share: the memory and bandwidth for uploads, the node's identity as a
//! writer, and the backoff after a failure.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use log_store::{LeaderEpoch, Threshold};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep},
};

use crate::{
    Partition, ReplicationError, archive::document::Writer, context::NodeContext,
    controller::client::ControllerClient, lock,
};

/// The size of a full object. A `Threshold` is the end of its range, unless a test lowers it.
const OBJECT_BYTES: Threshold<usize> = Threshold::new("object", 1000..=64 << 20);
/// How many large objects are uploaded at once, each with an equal share of the memory. Several are needed because a
/// store limits the rate of each connection.
const MAX_LARGE_UPLOADS: usize = 12;
/// An object above this size counts as large.
const SMALL_UPLOAD_BYTES: usize = 1 << 20;
/// Memory is counted in a semaphore's permits, which are acquired as a `u32`.
const MAX_MEMORY_BYTES: usize = 1 << 30;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(15);

pub(super) struct SharedResources {
    pub(super) context: Arc<NodeContext>,
    pub(super) controller_client: Arc<ControllerClient>,
    /// Random for each start. It tells this node's writes from those of a copy of its data directory, which can lead in
    /// the same epoch.
    writer_token: u64,
    memory_bytes: usize,
    memory: Semaphore,
    last_object: Mutex<ThrottledObject>,
}

/// An object that has passed the throttle. The next one waits until the upload rate has covered its size.
struct ThrottledObject {
    bytes: f64,
    at: Instant,
}

impl SharedResources {
    pub(super) fn new(context: &Arc<NodeContext>, controller_client: &Arc<ControllerClient>) -> Arc<Self> {
        let options = &context.options;
        let memory_bytes =
            options.tier.as_ref().map_or(0, |tier| tier.upload_bytes).clamp(1, MAX_MEMORY_BYTES);
        Arc::new(Self {
            context: Arc::clone(context),
            controller_client: Arc::clone(controller_client),
            writer_token: if options.tier.is_some() { (options.entropy)() } else { 0 },
            memory_bytes,
            memory: Semaphore::new(memory_bytes),
            last_object: Mutex::new(ThrottledObject { bytes: 0.0, at: Instant::now() }),
        })
    }

    pub(super) fn upload_interval(&self) -> Duration {
        self.context.metadata().upload_interval(self.context.node_id())
    }

    /// The current time on the clock that decides when records expire, in the bucket and on disk.
    pub(super) fn expiry_now_ms(&self) -> i64 {
        (self.context.options.expiry_now)()
    }

    /// The identity with which this node writes to the archive in `epoch`. Fails if another cluster owns the archive.
    pub(super) fn writer(&self, epoch: LeaderEpoch) -> Result<Writer, ReplicationError> {
        let image = self.context.metadata();
        match &image.archive {
            Some(archive) if image.owns_archive() => {
                Ok(Writer { generation: archive.generation, epoch, token: self.writer_token })
            }
            _ => Err(ReplicationError::Bucket(
                "this cluster is a clone, and only reads the archive".to_owned(),
            )),
        }
    }

    /// Whether the partition has records to upload, to read from the bucket, or to discard there.
    pub(super) fn needs_uploader(&self, partition: &Partition) -> bool {
        let group_topic = self.context.options.tier.as_ref().map(|tier| tier.group_topic);
        let remote = partition.log().config().remote;
        let is_eligible = !partition.is_internal() || Some(&**partition.topic()) == group_topic;
        is_eligible
            && !partition.is_being_undeleted()
            && (remote.is_enabled || remote.discards() || partition.has_released())
    }

    pub(super) fn object_bytes(&self) -> usize {
        OBJECT_BYTES.get().min(self.memory_bytes.div_ceil(MAX_LARGE_UPLOADS))
    }

    pub(super) fn used_memory(&self) -> usize {
        self.memory_bytes - self.memory.available_permits()
    }

    /// Waits for the memory and the bandwidth of an object. The memory is reserved until the result is dropped.
    pub(super) async fn reserve_upload(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let min_bytes = if bytes > SMALL_UPLOAD_BYTES { self.memory_bytes / MAX_LARGE_UPLOADS } else { 0 };
        let reserved = bytes.clamp(min_bytes, self.memory_bytes);
        let memory = self.memory.acquire_many(reserved as u32).await.ok();

        while let Some(pause) = self.throttle(bytes) {
            sleep(pause).await;
        }
        memory
    }

    /// Admits an object, or returns how long to wait first. The pause is at most a second, because the rate can be changed.
    fn throttle(&self, bytes: usize) -> Option<Duration> {
        let rate = self.context.metadata().upload_rate(self.context.node_id());
        let mut last = lock(&self.last_object);
        let excess_bytes = last.bytes - rate * last.at.elapsed().as_secs_f64();
        if excess_bytes > 0.0 {
            return Some(Duration::from_secs_f64((excess_bytes / rate).clamp(0.001, 1.0)));
        }

        *last = ThrottledObject { bytes: bytes as f64, at: Instant::now() };
        None
    }
}

/// A failure that has not been followed by a success.
#[derive(Clone)]
pub(super) struct OngoingProblem {
    pub(super) reason: String,
    pub(super) since: Instant,
    last_attempt: Instant,
}

impl OngoingProblem {
    /// Records the result of an attempt, and logs when a problem begins or ends.
    pub(super) fn note(problem: &mut Option<Self>, subject: &str, failure: Option<String>) {
        match (&*problem, &failure) {
            (None, Some(reason)) => tracing::warn!(subject, reason, "tiered storage fails; will retry"),
            (Some(_), None) => tracing::info!(subject, "tiered storage works again"),
            _ => {}
        }

        let now = Instant::now();
        let since = problem.as_ref().map_or(now, |ongoing| ongoing.since);
        *problem = failure.map(|reason| Self { reason, since, last_attempt: now });
    }

    /// The pause between attempts grows with the age of the problem.
    pub(super) fn is_retry_due(&self, interval: Duration) -> bool {
        let age = self.last_attempt - self.since;
        let delay = (age / 2).min(MAX_RETRY_DELAY).min(interval.saturating_mul(5));
        self.last_attempt.elapsed() >= delay
    }
}
