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

/// `None` if the redrive policy was removed after the messages had failed.
pub(super) struct DeadLetterQueue(pub(super) Option<String>);

impl Destination for DeadLetterQueue {
    fn write<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a HostedQueue,
        dead: &'a [Dead],
    ) -> BoxFuture<'a, Result<Vec<Fate>, ServiceError>> {
        Box::pin(async move {
            let Some(target) = &self.0 else {
                let fate = |it: &Dead| {
                    if it.cause == Cause::TimeToLive {
                        Fate::Dropped(DropReason::Expired)
                    } else {
                        Fate::Kept
                    }
                };
                return Ok(dead.iter().map(fate).collect());
            };
            let (count, moved) = write_to_queue(broker, queue, target, dead).await?;
            Ok(dead[..count]
                .iter()
                .map(|it| moved.binary_search(&it.offset).map_or(Fate::Kept, |_| Fate::Moved))
                .collect())
        })
    }
}

/// Moves the first records of `dead` to the dead-letter queue of an SQS queue. Returns the number of entries handled, and the
/// offsets of those that were moved. The others have to stay in their queue, because the target is missing or rejects them.
async fn write_to_queue(
    broker: &Arc<Broker>,
    queue: &HostedQueue,
    target: &str,
    dead: &[Dead],
) -> Result<(usize, Vec<i64>), ServiceError> {
    static LINES: LineLimit = LineLimit::new(1);
    let target = broker
        .partitions()
        .topic(target)
        .filter(|it| Definition::of(&broker.node().metadata(), it.id()).is_some());
    let Some(target) = target else { return Ok((dead.len(), Vec::new())) };
    let (found, next) = read(queue, dead).await?;
    let PartitionId { topic_id: topic, index } = queue.id();
    let (mut offsets, mut letters) = (Vec::new(), Vec::new());
    for mut record in found {
        let dead = &dead[dead.partition_point(|it| it.offset < record.offset)];
        sqs::keep_identity(&mut record, topic);
        let mut letter = [dead_letter(queue, dead, Some(record), None)];
        // A FIFO queue then stores the letter once, even if this write is repeated.
        let id = || (ID.into(), Some(sqs::id_at(topic, index, dead.offset).to_string().into()));
        letter[0].headers.extend(target.config.has_key_index.then(id));
        let mut checked = validate_record(broker, &target, &letter[0], broker.clock.now_ms());
        if checked.is_ok() && target.config.schemas.validates_any() {
            checked = check_records(&Caller::of(broker), &target, &letter).await;
        }
        match checked {
            Ok(()) => {
                offsets.push(dead.offset);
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
    appended.results.into_iter().try_for_each(|(_, result)| result.map(drop))?;
    broker.metrics.dead_letters.inc_by(letters.len() as u64);
    Ok((dead.partition_point(|it| it.offset < next), offsets))
}
