//! The tracing spans of a queue's deliveries. Each lasts from the time at which its record became due until its lock
//! ends.

use std::{collections::BTreeMap, ops::ControlFlow};

use alluvium_formats::records::{self, bounded};
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    lock,
    traces::{OFFSET, now_ns, span},
};
use alluvium_tracing::{Exporter, Kind, Parent};
use consumer_groups::share::{Cause, queue::traces::Ending};

use super::{AcquiredBatches, hosted::HostedQueue};

/// The most deliveries of one queue that are traced at a time, and the most failures that it remembers.
const MAX_TRACKED: usize = 10_000;
const NS_PER_MS: u64 = 1_000_000;

struct Delivery {
    parent: Parent,
    attempt: i16,
    due_ns: u64,
    delivered_ns: u64,
}

#[derive(Default)]
pub(super) struct Traces {
    open: BTreeMap<i64, Delivery>,
    /// When the last delivery of a record ended. The next one is not due before that.
    failed_ns: BTreeMap<i64, u64>,
}

impl HostedQueue {
    /// Begins the spans of the records that are about to be sent to `member`.
    pub(super) fn begin_deliveries(&self, broker: &Broker, member: &str, taken: &AcquiredBatches) {
        let Some(exporter) = broker.exporter() else { return };
        if !taken.records.iter().any(|(record, _)| record.is_traced) {
            return;
        }

        let mut parents = parents(taken);
        let delivered_ns = now_ns();
        let _ = self.with(broker, |queue, _, _| {
            let traces = &mut *lock(&self.traces);
            for (record, attempt) in
                taken.records.iter().filter(|(record, _)| queue.is_locked_by(record.offset, member))
            {
                let Some((parent, timestamp)) = parents.remove(&record.offset) else { continue };
                if !exporter.admit() {
                    continue;
                }
                if traces.open.len() >= MAX_TRACKED {
                    exporter.count_overflow();
                    continue;
                }

                // A record is due at its timestamp or its earliest delivery time, whichever is later. Without a
                // timestamp, it counts as due at this delivery.
                let record_due_ms =
                    if timestamp > 0 { u64::try_from(record.due_ms.max(timestamp)).ok() } else { None };
                let record_due_ns = record_due_ms.map_or(delivered_ns, |ms| ms.saturating_mul(NS_PER_MS));
                // The span starts no earlier than the record's last failure, and no later than this delivery.
                let due_ns =
                    record_due_ns.max(traces.failed_ns.remove(&record.offset).unwrap_or(0)).min(delivered_ns);
                traces
                    .open
                    .insert(record.offset, Delivery { parent, attempt: *attempt, due_ns, delivered_ns });
            }
        });
    }

    /// Ends the spans of the deliveries whose locks have ended.
    pub(crate) fn end_deliveries(&self, broker: &Broker, endings: impl IntoIterator<Item = (i64, Ending)>) {
        let Some(exporter) = broker.exporter() else { return };
        for (offset, ending) in endings {
            let (outcome, has_failed) = match ending {
                Ending::Accepted => ("accepted", false),
                Ending::Returned => ("returned", false),
                Ending::Removed => ("removed", false),
                Ending::Failed(Cause::Released) => ("released", true),
                Ending::Failed(Cause::Rejected) => ("rejected", true),
                Ending::Failed(Cause::Abandoned) => ("abandoned", true),
                Ending::Failed(Cause::Expired | Cause::TimeToLive | Cause::Overflow) => ("expired", true),
            };

            let traces = &mut *lock(&self.traces);
            let Some(delivery) = traces.open.remove(&offset) else { continue };
            self.export_span(exporter, offset, delivery, (outcome, has_failed));

            if has_failed {
                traces.failed_ns.insert(offset, now_ns());
            }
            if traces.failed_ns.len() > MAX_TRACKED {
                traces.failed_ns.pop_first();
            }
        }
    }

    /// Ends the spans of a queue that has stopped. Their locks may live on at the next leader.
    pub(super) fn interrupt_deliveries(&self, broker: &Broker) {
        let Some(exporter) = broker.exporter() else { return };
        for (offset, delivery) in std::mem::take(&mut *lock(&self.traces)).open {
            self.export_span(exporter, offset, delivery, ("unknown", false));
        }
    }

    fn export_span(
        &self,
        exporter: &Exporter,
        offset: i64,
        delivery: Delivery,
        (outcome, has_failed): (&str, bool),
    ) {
        let Delivery { parent, attempt, due_ns, delivered_ns } = delivery;
        let mut span = span(
            parent,
            ("deliver", Kind::Producer),
            (self.partition.topic(), self.partition.index()),
            due_ns..now_ns(),
        );
        span.set(OFFSET, offset);
        span.set("messaging.consumer.group.name", &*self.group);
        span.set("alluvium.delivery.attempt", i64::from(attempt));
        span.set("alluvium.delivery.wait_ms", ((delivered_ns - due_ns) / NS_PER_MS).cast_signed());
        span.set("alluvium.delivery.outcome", outcome);
        if has_failed {
            span.fail(outcome);
        }
        exporter.record(span);
    }
}

/// The context and the timestamp of each traced record, by offset.
fn parents(taken: &AcquiredBatches) -> BTreeMap<i64, (Parent, i64)> {
    let traced: BTreeMap<_, _> = taken
        .records
        .iter()
        .filter(|(record, _)| record.is_traced)
        .map(|(record, _)| (record.offset, record.batch))
        .collect();

    let mut parents = BTreeMap::new();
    for (batch, _) in records::batches(taken.batches.clone(), Vec::new()).unwrap_or_default() {
        let Some((last, _)) = traced.range(batch.base_offset()..batch.next_offset()).next_back() else {
            continue;
        };
        // A batch that cannot be read gets no spans.
        let _ = bounded::for_each(&batch, |record| {
            let Ok(record) = record else { return ControlFlow::Continue(()) };
            if traced.contains_key(&record.offset) {
                parents.extend(
                    Parent::of(record.headers).map(|parent| (record.offset, (parent, record.timestamp))),
                );
            }
            if record.offset < *last { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
    }
    parents
}
