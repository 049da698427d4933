//! W3C trace context, and the export of spans to an OpenTelemetry collector. `deploy/manual/guides/tracing.md` is the manual.
//!
//! Invariant: recording a span never waits for the collector. A span that finds no room is dropped and counted.

mod context;
mod exporter;
mod otlp;

pub use self::{
    context::{CONTEXT_HEADERS, Parent, TRACEPARENT},
    exporter::{Collector, Exporter},
    otlp::{Kind, Span, Value},
};

/// Runs the parsers on any input.
pub fn fuzz(input: &[u8]) {
    Parent::sampled(input);
    let text = String::from_utf8_lossy(input);
    let _ = Collector::parse(&text, "");
    let _ = Collector::parse("http://localhost", &text);
}
