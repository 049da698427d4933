//! Moves failed messages to the dead-letter queue of a redrive policy.

use std::sync::Arc;

use alluvium_formats::sqs;
use alluvium_security::log_limit::LineLimit;
use alluvium_service_core::{
    append::api::{append_moved, validate_record, wait_for_quota},
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    error::ServiceError,
    keys::checks::ID,
    schemas::validation::check_records,
};
use alluvium_service_queues::queues::{
    dead_letters::{Dead, Destination, Fate, dead_letter, read},
    drops::DropReason,
    hosted::HostedQueue,
};
use consumer_groups::{assigned::PartitionId, share::Cause};
use futures_util::future::BoxFuture;

use super::definition::Definition;

/// The name of the dead-letter queue. `None` if the redrive policy was removed after the messages had failed.
pub(super) struct DeadLetterQueue(pub(super) Option<String>);

impl Destination for DeadLetterQueue {
    fn write<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a HostedQueue,
        dead: &'a [Dead],
    ) -> BoxFuture<'a, Result<Vec<Fate>, ServiceError>> {
        Box::pin(async move {
            let Some(target) = &self.0 else { return Ok(dead.iter().map(fate_without_target).collect()) };

            let Written { handled, moved } = write_to_queue(broker, queue, target, dead).await?;
            let fate = |entry: &Dead| {
                if moved.binary_search(&entry.offset).is_ok() { Fate::Moved } else { Fate::Kept }
            };
            Ok(dead[..handled].iter().map(fate).collect())
        })
    }
}

fn fate_without_target(dead: &Dead) -> Fate {
    if dead.cause == Cause::TimeToLive { Fate::Dropped(DropReason::Expired) } else { Fate::Kept }
}

struct Written {
    /// How many entries were handled, from the first one on.
    handled: usize,
    /// The offsets of those that were moved. The others stay in their queue, because the target is missing or rejects them.
    moved: Vec<i64>,
}

/// Moves the first records of `dead` to the dead-letter queue of an SQS queue.
async fn write_to_queue(
    broker: &Arc<Broker>,
    queue: &HostedQueue,
    target: &str,
    dead: &[Dead],
) -> Result<Written, ServiceError> {
    static LINES: LineLimit = LineLimit::new(1);
    let target = broker
        .partitions()
        .topic(target)
        .filter(|topic| Definition::of(&broker.node().metadata(), topic.id()).is_some());
    let Some(target) = target else { return Ok(Written { handled: dead.len(), moved: Vec::new() }) };

    let (found, next) = read(queue, dead).await?;
    let PartitionId { topic_id: topic, index } = queue.id();
    let mut moved = Vec::new();
    let mut letters = Vec::new();
    for mut record in found {
        let dead = &dead[dead.partition_point(|entry| entry.offset < record.offset)];
        sqs::keep_identity(&mut record, topic);
        let mut letter = [dead_letter(queue, dead, Some(record), None)];
        if target.config.has_key_index {
            // A FIFO queue then stores the letter once, even if this write is repeated.
            let id = sqs::id_at(topic, index, dead.offset).to_string();
            letter[0].headers.push((ID.into(), Some(id.into())));
        }

        let mut checked = validate_record(broker, &target, &letter[0], broker.clock.now_ms());
        if checked.is_ok() && target.config.schemas.validates_any() {
            checked = check_records(&Caller::of(broker), &target, &letter).await;
        }
        match checked {
            Ok(()) => {
                moved.push(dead.offset);
                letters.extend(letter);
            }
            Err(error) if error.error.is_retriable() => return Err(error),
            Err(ServiceError { reason, .. }) => {
                if let Some(suppressed) = LINES.allow(broker.clock.now_ms()) {
                    tracing::warn!(
                        queue = queue.group,
                        offset = dead.offset,
                        suppressed,
                        "a message stays in its queue, because the dead-letter queue rejects it: {reason}"
                    );
                }
            }
        }
    }

    let caller = Caller::of(broker);
    let appended = append_moved(&caller, wait_for_quota(&caller).await, &target, &letters).await?;
    for (_, result) in appended.results {
        result?;
    }
    broker.metrics.dead_letters.inc_by(letters.len() as u64);
    Ok(Written { handled: dead.partition_point(|entry| entry.offset < next), moved })
}
