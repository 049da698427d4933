//! Makes the spans of appends. Those of deliveries are in `queues::traces`.

use std::{ops::Range, time::SystemTime};

use alluvium_clock::entropy;
use alluvium_formats::records::json::ProducedRecord;
use alluvium_tracing::{Kind, Parent, Span};

pub use crate::context::trace::RequestTrace;
use crate::{broker::Broker, error::ServiceError};

/// Spans are compared with those of other machines, so they use the system's clock.
pub fn now_ns() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_nanos() as u64)
}

/// A span with the attributes that OpenTelemetry's messaging conventions define for a record.
pub fn span(
    parent: Parent,
    (operation, kind): (&str, Kind),
    (topic, partition): (&str, i32),
    time_ns: Range<u64>,
) -> Span {
    let mut span =
        Span::new(parent, entropy(), (format!("{operation} {topic}"), kind), (time_ns.start, time_ns.end));
    span.set("messaging.system", "alluvium");
    span.set("messaging.operation.name", operation);
    span.set("messaging.destination.name", topic);
    span.set("messaging.destination.partition.id", &*partition.to_string());
    span
}

pub const OFFSET: &str = "messaging.kafka.offset";

/// An append that is timed for its spans.
#[derive(Clone, Copy)]
pub struct Appending {
    start_ns: u64,
    protocol: &'static str,
}

impl Appending {
    /// Returns `None` if the broker exports no spans.
    pub fn begin(broker: &Broker, protocol: &'static str) -> Option<Self> {
        broker.exporter.is_some().then(|| Self { start_ns: now_ns(), protocol })
    }

    /// Records a span for each sampled record, which comes with its partition and its offset or error.
    pub fn end<'a>(
        self,
        broker: &Broker,
        topic: &str,
        records: impl Iterator<Item = (&'a ProducedRecord, i32, Result<i64, &'a ServiceError>)>,
    ) {
        let Some(exporter) = &broker.exporter else { return };
        let end_ns = now_ns();

        for (record, partition, result) in records {
            let headers = record.headers.iter().map(|(name, value)| (&name[..], value.as_deref()));
            let Some(parent) = Parent::of(headers) else { continue };
            if !exporter.admit() {
                continue;
            }

            let mut span = span(parent, ("append", Kind::Server), (topic, partition), self.start_ns..end_ns);
            span.set("alluvium.protocol", self.protocol);
            match result {
                Ok(offset) => span.set(OFFSET, offset),
                Err(error) => span.fail(error.error.name()),
            }
            exporter.record(span);
        }
    }
}
