//! Copies from the mirrors' sources. It fetches from another cluster as an ordinary consumer does.
//!
//! - On every node, a `copier` copies the partitions that the node leads. It has a `session` for each broker of the
//!   source, with a `follower` for each partition.
//! - On the controller, a `supervisor` copies `topics` and looks for `late_writes` every 5 s, and copies `definitions`
//!   and `acls` every 2 s. It also copies group `offsets`, and checks whether a `promotion` can finish.
//! - `requests` serves operators: `survey` and `start` before a creation, `forks` before a reversal, and `compare` for
//!   a verification.
//!
//! All of it runs on one thread, and reaches the source through `source`. The tasks of a mirror share a `context`, and
//! append through `replica`. The crate's root states the invariants, and `deploy/manual/operate/mirrors.md` is the
//! manual.

mod acls;
mod append_times;
mod compare;
mod context;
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
mod replica;
pub(crate) mod requests;
mod session;
mod source;
mod start;
pub(crate) mod stopped;
mod supervisor;
mod survey;
mod temporary;
mod throttle;
mod topics;

use std::{collections::HashMap, sync::Arc, time::Duration};

use alluvium_service_core::broker::{Broker, BrokerInternals};
use futures_util::{FutureExt, future::BoxFuture};
use tokio::{runtime::Handle, task::JoinHandle};

use self::{context::Context, requests::SourceRequests};
use crate::{
    Mirrors, progress,
    view::{self, View},
};

/// How often the tasks are matched with the metadata, with and without mirrors.
const TICK: Duration = Duration::from_millis(100);
const IDLE_TICK: Duration = Duration::from_millis(500);
/// How often the progress of deleted mirrors, and of partitions that this node has ceased to lead, is dropped.
const TICKS_PER_CLEANUP: u64 = 10;

/// Runs this node's part of all mirrors until `runtime` stops.
pub fn start(broker: &Arc<Broker>, runtime: &Handle) {
    broker.state::<Mirrors>().source.get_or_init(|| SourceRequests::new(runtime.clone()));

    let broker = Arc::clone(broker);
    runtime.spawn(replication::supervise("mirrors", move || run(Arc::clone(&broker))).boxed());
}

async fn run(broker: Arc<Broker>) {
    let mut running: HashMap<String, Running> = HashMap::new();
    let mut had_mirrors = false;
    for tick in 0..u64::MAX {
        let view = view::current(&broker);
        update_tasks(&broker, &view, &mut running);

        let has_mirrors = !view.mirrors.is_empty();
        if had_mirrors && (!has_mirrors || tick.is_multiple_of(TICKS_PER_CLEANUP)) {
            progress::forget_unused(&broker);
        }
        had_mirrors = has_mirrors;

        drop(view);
        tokio::time::sleep(if has_mirrors { TICK } else { IDLE_TICK }).await;
    }
}

/// Starts and ends tasks, so that each unpaused mirror has a copier, and on the controller also a supervisor.
fn update_tasks(broker: &Arc<Broker>, view: &View, running: &mut HashMap<String, Running>) {
    let unpaused = view.mirrors.values().filter(|mirror| !mirror.is_paused());
    let wanted: HashMap<_, _> = unpaused
        .filter_map(|mirror| Some((&mirror.name, (mirror, mirror.settings.as_ref().ok()?))))
        .collect();

    running.retain(|name, tasks| {
        let is_unchanged =
            wanted.get(name).is_some_and(|(_, settings)| Arc::ptr_eq(settings, &tasks.context.settings));
        is_unchanged && !tasks.copier.is_finished()
    });

    let is_controller = || broker.node().handles_metadata_changes();
    for (name, (mirror, settings)) in wanted {
        let tasks = running.entry(name.clone()).or_insert_with(|| {
            let context = Arc::new(Context::new(broker, mirror, settings));
            let copier = Task::spawn(copier::run(Arc::clone(&context)).boxed());
            Running { context, copier, supervisor: None }
        });

        tasks.supervisor.take_if(|task| task.is_finished() || !is_controller());
        if is_controller() && tasks.supervisor.is_none() {
            tasks.supervisor = Some(Task::spawn(supervisor::run(Arc::clone(&tasks.context)).boxed()));
        }
    }
}

/// The tasks of one mirror on this node.
struct Running {
    context: Arc<Context>,
    copier: Task,
    supervisor: Option<Task>,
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
