//! Commits changes of the topology on the controller. Concurrent changes share a commit.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    group_commit::GroupCommit,
};
use replication::metadata::MetadataImage;
use tokio::sync::oneshot;

use super::{
    Amqp,
    changes::Plan,
    error::{AmqpError, ReplyCode::*},
};

/// A definition is an exchange, a queue, a binding or a consumer, as the metadata stores it.
pub(super) const MAX_DEFINITIONS: usize = 100_000;
pub(super) const MAX_DEFINITION_BYTES: usize = 4 << 10;
/// The outer error is a fault of the cluster, and the inner one a mistake of the client.
pub(crate) type Changed<T = ()> = Result<Result<T, AmqpError>, ServiceError>;

type Step = Box<dyn FnOnce(&mut Plan, &MetadataImage) -> Result<(), AmqpError> + Send>;
type Request = (Step, oneshot::Sender<Changed>);

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(GroupCommit::<Request>::default());
    broker.add_task("AMQP changes", |broker| {
        GroupCommit::run(broker, |broker, requests| Box::pin(commit_all(broker, requests)))
    });
}

/// Commits what `change` adds to a plan, unless it fails.
pub(super) async fn commit<T: Send + 'static>(
    broker: &Broker,
    change: impl FnOnce(&mut Plan, &MetadataImage) -> Result<T, AmqpError> + Send + 'static,
) -> Changed<T> {
    let (planned, mut result) = oneshot::channel();
    let (response, committed) = oneshot::channel();
    let step: Step = Box::new(|plan, image| change(plan, image).map(|value| _ = planned.send(value)));
    broker.state::<GroupCommit<Request>>().submit((step, response));

    let committed = committed.await.map_err(|_| ErrorCode::NotController)??;
    Ok(committed.map(|()| result.try_recv().expect("the change was planned")))
}

/// Plans the requests in order, each on top of those before it, and commits the ones that succeed.
async fn commit_all(broker: Arc<Broker>, requests: Vec<Request>) {
    // A response that is dropped stands for NOT_CONTROLLER.
    let Some(_guard) = broker.node().controller_guard().await else { return };

    let (steps, responses): (Vec<_>, Vec<_>) = requests.into_iter().unzip();
    let own = Arc::clone(&broker);
    let committed = broker.node().change_definitions(move |image| {
        let mut all = Plan::new(&own.state::<Amqp>().topology_of(image), image.next_offset);
        let results: Vec<_> = steps
            .into_iter()
            .map(|step| {
                let mut plan = Plan::new(&all.topology, image.next_offset + all.edits.len() as i64);
                step(&mut plan, image)?;
                check_limits(&plan, image.definitions.len() + all.edits.len())?;
                all.topology = plan.topology;
                all.edits.extend(plan.edits);
                // Queues that end by themselves are noted for the audit trail before the commit, because their topics
                // may be deleted right after it.
                own.state::<Amqp>().controller.ended.add(plan.ended);
                Ok(())
            })
            .collect();
        (all.edits, results)
    });

    let results = committed.await.map_err(ServiceError::from);
    broker.state::<Amqp>().controller.changed.notify_one();
    for (at, response) in responses.into_iter().enumerate() {
        let _ = response.send(results.as_ref().map(|results| results[at].clone()).map_err(Clone::clone));
    }
}

fn check_limits(plan: &Plan, definitions: usize) -> Result<(), AmqpError> {
    let sizes: Vec<_> =
        plan.edits.iter().filter_map(|(key, value)| Some(key.len() + value.as_ref()?.len())).collect();
    if sizes.iter().any(|size| *size > MAX_DEFINITION_BYTES + plan.user_bytes) {
        return Err(PreconditionFailed.because("the names and arguments take more than 4 KiB"));
    }

    let removals = plan.edits.len() - sizes.len();
    let may_grow = sizes.len() > removals;
    if may_grow && definitions >= MAX_DEFINITIONS {
        return Err(PreconditionFailed.because(format!(
            "the cluster has its maximum of {MAX_DEFINITIONS} exchanges, queues, bindings and consumers"
        )));
    }
    Ok(())
}
