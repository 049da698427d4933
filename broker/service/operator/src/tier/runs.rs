//! Keeps a task running on a node between the requests that ask for it, because one object can take longer than a request
//! may. Nothing is stored: after a failover, the next request starts the partition's work on its new leader.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    access::{
        CLUSTER,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    rpc::{Call, CallId},
    tasks,
};
use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use replication::metadata::access::acl::ResourceType;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout_at},
};
use uuid::Uuid;

use super::work::{self, Outcome, Subject, Task};

/// How long a call waits for unfinished work.
const WAIT: Duration = Duration::from_secs(3);
/// A run that nobody has asked for in this time is cancelled.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Beyond this many runs, a new one replaces the run that was asked for least recently.
const MAX_RUNS: usize = 32;

type RunKey = (Uuid, Task);
/// Dropping the last clone cancels the work.
type Work = Shared<BoxFuture<'static, Result<Outcome, ServiceError>>>;

#[derive(Default)]
pub(super) struct Runs(Mutex<HashMap<RunKey, Run>>);

/// One task with one ID, on this node.
struct Run {
    /// When a request last asked for it.
    asked: Instant,
    /// Limits how many partitions are worked on at once.
    slots: Arc<Semaphore>,
    work: HashMap<Subject, Work>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct RunTierTask {
    pub(super) id: Uuid,
    pub(super) task: Task,
    pub(super) subjects: Vec<Subject>,
}

impl Call for RunTierTask {
    /// For each subject whose work has ended, the outcome, or an error code and its reason.
    type Response = Vec<Option<Result<Outcome, (i16, String)>>>;
    const ID: CallId = CallId::Plain(91);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<Self::Response, ServiceError> {
        let deadline = Instant::now() + WAIT;
        let mut results = Vec::new();
        for work in self.start(broker, user) {
            let result = timeout_at(deadline, work).await.ok();
            results.push(result.map(|ended| ended.map_err(|error| (error.error.number(), error.reason))));
        }
        Ok(results)
    }

    fn is_cancellable(&self) -> bool {
        true
    }
}

impl RunTierTask {
    /// Returns the work of each subject. It is started if it is new, or has failed only because this node did not lead.
    fn start(&self, broker: &Arc<Broker>, user: &Principal) -> Vec<Work> {
        let key = (self.id, self.task);
        let mut runs = lock(&broker.state::<Runs>().0);
        if runs.len() >= MAX_RUNS
            && !runs.contains_key(&key)
            && let Some(oldest) = runs.iter().min_by_key(|(_, run)| run.asked).map(|(key, _)| *key)
        {
            runs.remove(&oldest);
        }

        let run = runs.entry(key).or_insert_with(|| {
            tasks::spawn(expire(Arc::downgrade(broker), key));
            let slots = Arc::new(Semaphore::new(self.task.concurrency()));
            Run { asked: Instant::now(), slots, work: HashMap::new() }
        });
        run.asked = Instant::now();
        run.work.retain(|_, work| !should_restart(work));

        let mut started = Vec::with_capacity(self.subjects.len());
        for &subject in &self.subjects {
            let work = run
                .work
                .entry(subject)
                .or_insert_with(|| spawn(broker, user, self.task, subject, &run.slots));
            started.push(work.clone());
        }
        started
    }
}

/// Whether the work has failed with a retriable error other than KAFKA_STORAGE_ERROR.
fn should_restart(work: &Work) -> bool {
    let Some(Err(failure)) = work.peek() else { return false };
    failure.error.is_retriable() && failure.error != ErrorCode::KafkaStorageError
}

fn spawn(
    broker: &Arc<Broker>,
    user: &Principal,
    task: Task,
    subject: Subject,
    slots: &Arc<Semaphore>,
) -> Work {
    let node = Arc::clone(broker.node());
    let slots = Arc::clone(slots);
    let owner = Arc::downgrade(broker);
    let user = user.clone();

    let running = tasks::run_on(broker.worker(), async move {
        let result = Box::pin(work::perform(&node, task, subject, &slots)).await;
        if task == (Task::Reset { is_preview: false })
            && let (Ok(outcome), Some(broker)) = (&result, owner.upgrade())
        {
            record_reset(&broker, &user, subject, outcome);
        }
        result
    });
    async move { running.await.ok_or(ErrorCode::NotLeaderOrFollower)? }.boxed().shared()
}

fn record_reset(broker: &Broker, user: &Principal, subject: Subject, outcome: &Outcome) {
    let Outcome::Reset { objects, bytes, lost, .. } = outcome else { return };
    let Subject::Partition(topic_id, index) = subject else {
        let change = Change::new("tier_reset", CLUSTER, "reset the cluster's metadata in the bucket");
        return trail::record(broker, Actor::User(user), change);
    };
    let Some(topic) = broker.partitions().topic_by_id(topic_id) else { return };

    let what = format!(
        "reset {}-{index} in the bucket, discarding {bytes} bytes in {objects} objects",
        topic.name()
    );
    let lost = lost.map(|(start, end)| end.abs_diff(start));
    let change = Change::new("tier_reset", (ResourceType::Topic, topic.name()), what).records(lost);
    trail::record(broker, Actor::User(user), change);
}

/// Cancels a run once nobody has asked for it within `IDLE_TIMEOUT`.
async fn expire(broker: Weak<Broker>, key: RunKey) {
    loop {
        sleep(IDLE_TIMEOUT / 4).await;
        let Some(broker) = broker.upgrade() else { return };
        let mut runs = lock(&broker.state::<Runs>().0);
        if runs.get(&key).is_none_or(|run| run.asked.elapsed() >= IDLE_TIMEOUT) {
            runs.remove(&key);
            return;
        }
    }
}
