//! The front end of mirrors. It fetches from another cluster, as an ordinary consumer does, instead of listening.
//!
//! ```text
//!  every node       `copier` ── places the partitions that this node leads ──> a `session` for each source broker
//!                                                                                └ a `follower` for each partition
//!  the controller   `supervisor` ── `topics` and `late_writes` every 5 s;  `definitions` and `acls` every 2 s;
//!                                   `offsets` and `promotion` in rounds
//!  on request       `survey` and `start` before a creation;  `compare` for a verification
//! ```
//! All of it runs on one thread, and reaches the source through `source`. `crate` has the state in
//! this cluster, and the invariants. `deploy/manual/operate/mirrors.md` is the manual.

mod acls;
mod append_times;
mod compare;
mod copier;
mod copies;
mod definitions;
mod fetch_size;
mod fingerprint;
mod follower;
mod forks;
mod groups;
mod late_writes;
mod offsets;
mod promotion;
mod readings;
mod repeats;
mod session;
mod source;
mod start;
mod supervisor;
mod survey;
mod temporary;
mod throttle;
mod topics;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::broker::Broker;
use alluvium_service_core::error::ServiceError;
use futures_util::{FutureExt, future::BoxFuture};
use tokio::{runtime::Handle, task::JoinHandle};

use crate::api::{
    Comparison, Mirror, Settings,
    host::Host,
    reverse::{ForkRequest, FoundFork, Lineage},
    source::{CompareRequest, Source, Starts, Survey},
    stopped::StoppedCopies,
};

/// How often the tasks are matched with the metadata, with and without mirrors.
const TICK: Duration = Duration::from_millis(100);
const IDLE_TICK: Duration = Duration::from_millis(500);

/// Runs this node's part of all mirrors until `runtime` stops.
pub fn start(broker: &Arc<Broker>, runtime: &Handle) {
    let host = Host::new(broker);
    host.set_source(Box::new(Requests(runtime.clone(), Arc::default())));
    runtime.spawn(replication::supervise("mirrors", move || run(host.clone())).boxed());
}

/// A task that ends when this is dropped.
struct Task(JoinHandle<()>);

impl Task {
    fn spawn(task: BoxFuture<'static, ()>) -> Self {
        Self(tokio::spawn(task))
    }

    fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What the tasks of one mirror share. They start anew when its settings change.
struct Context {
    host: Host,
    name: String,
    settings: Arc<Settings>,
    cluster_id: String,
}

impl Context {
    fn source(&self) -> source::Source {
        source::Source::new(&self.settings, Some(self.cluster_id.clone()))
    }

    fn now_ms(&self) -> i64 {
        self.host.broker().clock.now_ms()
    }
}

struct Running {
    context: Arc<Context>,
    copier: Task,
    supervisor: Option<Task>,
}

async fn run(host: Host) {
    let mut running: HashMap<String, Running> = HashMap::new();
    let mut had_mirrors = false;
    for tick in 0..u64::MAX {
        let view = host.view();
        let unpaused = view.mirrors.values().filter(|mirror| !mirror.is_paused());
        let wanted: HashMap<_, _> = unpaused
            .filter_map(|mirror| Some((&mirror.name, (mirror, mirror.settings.as_ref().ok()?))))
            .collect();
        running.retain(|name, it| {
            let is_unchanged =
                wanted.get(name).is_some_and(|(_, settings)| Arc::ptr_eq(settings, &it.context.settings));
            is_unchanged && !it.copier.is_finished()
        });
        for (name, (mirror, settings)) in wanted {
            let tasks = running.entry(name.clone()).or_insert_with(|| {
                let cluster_id = mirror.source_cluster_id().to_owned();
                let context = Arc::new(Context {
                    host: host.clone(),
                    name: name.clone(),
                    settings: Arc::clone(settings),
                    cluster_id,
                });
                Running {
                    copier: Task::spawn(copier::run(Arc::clone(&context)).boxed()),
                    supervisor: None,
                    context,
                }
            });
            tasks.supervisor.take_if(|it| it.is_finished() || !host.is_controller());
            if host.is_controller() && tasks.supervisor.is_none() {
                tasks.supervisor = Some(Task::spawn(supervisor::run(Arc::clone(&tasks.context)).boxed()));
            }
        }
        let has_mirrors = !view.mirrors.is_empty();
        if had_mirrors && (!has_mirrors || tick.is_multiple_of(10)) {
            host.forget_unused();
        }
        had_mirrors = has_mirrors;
        drop(view);
        tokio::time::sleep(if has_mirrors { TICK } else { IDLE_TICK }).await;
    }
}

/// Runs the operations' requests on the mirrors' thread.
struct Requests(Handle, Arc<compare::Comparisons>);

impl Source for Requests {
    fn late_writes(
        &self,
        mirror: Arc<Mirror>,
        copies: StoppedCopies,
    ) -> BoxFuture<'static, Result<late_writes::Counts, String>> {
        self.0
            .spawn(late_writes::check(mirror, copies).boxed())
            .map(|joined| joined.map_err(|_| "this node is stopping".to_owned())?)
            .boxed()
    }

    fn survey(&self, settings: Arc<Settings>) -> BoxFuture<'static, Result<Survey, String>> {
        self.0
            .spawn(survey::run(settings).boxed())
            .map(|it| it.map_err(|_| "this node is stopping".to_owned())?)
            .boxed()
    }

    fn find_starts(
        &self,
        settings: Arc<Settings>,
        topics: BTreeSet<String>,
    ) -> BoxFuture<'static, Result<Starts, String>> {
        let task = self.0.spawn(start::find(settings, topics).boxed());
        task.map(|joined| joined.map_err(|_| "this node is stopping".to_owned())?).boxed()
    }

    fn lineage(
        &self,
        settings: Arc<Settings>,
        topics: Vec<String>,
    ) -> BoxFuture<'static, Result<Lineage, String>> {
        let task = self.0.spawn(forks::lineage(settings, topics).boxed());
        task.map(|result| result.map_err(|_| "this node is stopping".to_owned())?).boxed()
    }

    fn forks(
        &self,
        settings: Arc<Settings>,
        requests: Vec<ForkRequest>,
    ) -> BoxFuture<'static, Result<Vec<Result<FoundFork, String>>, String>> {
        let task = self.0.spawn(forks::find_all(settings, requests).boxed());
        task.map(|result| result.map_err(|_| "this node is stopping".to_owned())?).boxed()
    }

    fn compare(&self, request: CompareRequest) -> BoxFuture<'static, Result<Comparison, ServiceError>> {
        self.0
            .spawn(Arc::clone(&self.1).advance(request).boxed())
            .map(|it| it.map_err(|_| ErrorCode::NotLeaderOrFollower)?)
            .boxed()
    }
}
