//! Passes the trace context of a request on to its records, and makes the spans of appends. Those of deliveries are in
//! `queues::traces`.

use std::{sync::Arc, time::SystemTime};

use alluvium_formats::records::json::ProducedRecord;
use alluvium_tracing::{CONTEXT_HEADERS, Collector, Exporter, Kind, Parent, Span, TRACEPARENT};
use bytes::Bytes;

use crate::{broker::Broker, clock::entropy, error::ServiceError, metrics::Metrics};
use alluvium_config::Config;

/// A longer header is not copied to records. It is the limit of W3C Baggage.
const MAX_HEADER_BYTES: usize = 8192;
/// What the copied headers take in memory, for each record.
pub(crate) const INHERITED_BYTES: usize = 512;

/// The trace headers of an HTTP request or a gRPC call.
#[derive(Clone, Debug)]
pub struct RequestTrace(Arc<[(Bytes, Option<Bytes>)]>);

impl RequestTrace {
    /// `values` returns the values of a header. Returns `None` if there is no `traceparent`.
    pub fn of<'a, I: Iterator<Item = &'a [u8]>>(values: impl Fn(&'static str) -> I) -> Option<Self> {
        values(TRACEPARENT).next()?;
        let header = |name: &'static str| {
            let value = Vec::from_iter(values(name)).join(&b',');
            (1..=MAX_HEADER_BYTES).contains(&value.len()).then(|| (name.into(), Some(value.into())))
        };
        Some(Self(CONTEXT_HEADERS.into_iter().filter_map(header).collect()))
    }

    /// Copies the records, and adds the headers to those without a `traceparent`. Tracing must not make an append fail, so
    /// this returns `None` if a record would exceed `max_record_bytes`, or all together `max_bytes`.
    pub(crate) fn applied_to(
        &self,
        records: &[ProducedRecord],
        max_record_bytes: usize,
        max_bytes: usize,
    ) -> Option<Vec<ProducedRecord>> {
        let mut bytes = 0;
        let apply = |record: &ProducedRecord| {
            let (mut copy, lacks) =
                (record.clone(), |wanted: &[u8]| record.headers.iter().all(|(name, _)| name != wanted));
            if lacks(TRACEPARENT.as_bytes()) {
                copy.headers.extend(self.0.iter().filter(|(name, _)| lacks(name)).cloned());
            }
            bytes += copy.batch_bytes();
            (copy.batch_bytes() <= max_record_bytes && bytes <= max_bytes).then_some(copy)
        };
        records.iter().map(apply).collect()
    }
}

/// Returns `None` without `otlp.endpoint`.
pub(crate) fn exporter(config: &Config, metrics: &Metrics) -> Option<Exporter> {
    let text = |name| config.values[name].0.as_str();
    let collector = Collector::parse(text("otlp.endpoint"), text("otlp.headers")).ok()?;
    let resource = vec![
        ("service.name", text("otlp.service.name").into()),
        ("service.instance.id", config.node_id.to_string().as_str().into()),
        ("service.version", env!("CARGO_PKG_VERSION").into()),
    ];
    let rate = text("otlp.max.spans.per.second").parse().ok()?;
    Exporter::start(collector, alluvium_security::tls::web_client, resource, rate, metrics.spans.clone())
        .inspect_err(|error| tracing::warn!("failed to start the export of spans: {error}"))
        .ok()
}

impl Broker {
    /// Sends the spans that are still buffered, and blocks for at most half a second.
    pub fn stop_tracing(&self) {
        self.exporter.iter().for_each(Exporter::stop);
    }
}

/// Spans are compared with those of other machines, so they use the system's clock.
pub(crate) fn now_ns() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |it| it.as_nanos() as u64)
}

/// A span with the attributes that OpenTelemetry's messaging conventions define for a record.
pub(crate) fn span(
    parent: Parent,
    (operation, kind): (&str, Kind),
    (topic, partition): (&str, i32),
    times: (u64, u64),
) -> Span {
    let mut span = Span::new(parent, entropy(), (format!("{operation} {topic}"), kind), times);
    span.set("messaging.system", "alluvium");
    span.set("messaging.operation.name", operation);
    span.set("messaging.destination.name", topic);
    span.set("messaging.destination.partition.id", &*partition.to_string());
    span
}

pub(crate) const OFFSET: &str = "messaging.kafka.offset";

/// An append that is timed for its spans.
#[derive(Clone, Copy)]
pub(crate) struct Appending {
    start_ns: u64,
    protocol: &'static str,
}

impl Appending {
    /// Returns `None` if the broker exports no spans.
    pub(crate) fn begin(broker: &Broker, protocol: &'static str) -> Option<Self> {
        broker.exporter.as_ref().map(|_| Self { start_ns: now_ns(), protocol })
    }

    /// Records a span for each sampled record, which comes with its partition and its offset or error.
    pub(crate) fn end<'a>(
        self,
        broker: &Broker,
        topic: &str,
        records: impl Iterator<Item = (&'a ProducedRecord, i32, Result<i64, &'a ServiceError>)>,
    ) {
        let (Some(exporter), end_ns) = (&broker.exporter, now_ns()) else { return };
        for (record, partition, result) in records {
            let headers = record.headers.iter().map(|(name, value)| (&name[..], value.as_deref()));
            let Some(parent) = Parent::of(headers).filter(|_| exporter.admit()) else { continue };
            let mut span =
                span(parent, ("append", Kind::Server), (topic, partition), (self.start_ns, end_ns));
            span.set("alluvium.protocol", self.protocol);
            match result {
                Ok(offset) => span.set(OFFSET, offset),
                Err(error) => span.fail(error.error.name()),
            }
            exporter.record(span);
        }
    }
}
