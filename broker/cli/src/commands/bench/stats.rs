//! The counts and latencies of a benchmark, and the row that reports them.

use std::time::Duration;

use alluvium_cli_terminal::output::Column;
use alluvium_client::failure::{Exit, Failure};
use hdrhistogram::Histogram;
use serde::Serialize;

pub(super) const COLUMNS: [Column; 9] = [
    Column::right("RECORDS", "records"),
    Column::right("SECONDS", "seconds"),
    Column::right("RECORDS/S", "records_per_second"),
    Column::right("MB/S", "mb_per_second"),
    Column::right("P50-MS", "p50_ms"),
    Column::right("P99-MS", "p99_ms"),
    Column::right("P99.9-MS", "p999_ms"),
    Column::right("MAX-MS", "max_ms"),
    Column::right("FAILED", "failed"),
];

/// The result of a benchmark that has run to its end.
pub(super) struct Measurement {
    pub(super) row: Row,
    /// Set if records have failed or are missing.
    pub(super) failure: Option<Failure>,
}

/// The figures of a benchmark. The latencies are `None` if none was measured.
#[derive(Serialize)]
pub(super) struct Row {
    records: u64,
    seconds: f64,
    records_per_second: f64,
    pub(super) mb_per_second: f64,
    p50_ms: Option<f64>,
    p90_ms: Option<f64>,
    p99_ms: Option<f64>,
    p999_ms: Option<f64>,
    max_ms: Option<f64>,
    pub(super) failed: u64,
    /// For `consume`: the number of offsets in the topic at the start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) in_topic: Option<i64>,
    /// For `e2e`: the number of records that the brokers have acknowledged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) acknowledged: Option<u64>,
}

/// Record counts and latencies measured by one client, or the sum of several.
pub(super) struct Stats {
    pub(super) records: u64,
    pub(super) failed: u64,
    first_failure: Option<Failure>,
    latency_micros: Histogram<u64>,
}

impl Stats {
    pub(super) fn new() -> Result<Self, Failure> {
        // Latency from 1 microsecond to 10 minutes, with three significant digits.
        let latency_micros = Histogram::new_with_bounds(1, 600_000_000, 3)
            .map_err(|error| Failure::local(Exit::Failed, "BENCH", "histogram", error.to_string()))?;
        Ok(Self { records: 0, failed: 0, first_failure: None, latency_micros })
    }

    /// Counts a record that was scheduled for `due_micros` and arrived at `now_micros`.
    pub(super) fn count_record(&mut self, due_micros: u64, now_micros: u64) {
        self.records += 1;
        self.latency_micros.saturating_record(now_micros.saturating_sub(due_micros).max(1));
    }

    pub(super) fn count_failure(&mut self, failure: Failure) {
        self.failed += 1;
        self.first_failure.get_or_insert(failure);
    }

    pub(super) fn add(&mut self, other: Self) {
        self.records += other.records;
        self.failed += other.failed;
        self.first_failure = self.first_failure.take().or(other.first_failure);
        // Cannot fail: both histograms have the same bounds.
        let _ = self.latency_micros.add(other.latency_micros);
    }

    /// The figures of a run that took `seconds`, with values of `value_bytes` each.
    pub(super) fn row(&self, value_bytes: u32, seconds: f64) -> Row {
        let round = |value: f64| (value * 1000.0).round() / 1000.0;
        let records = self.records as f64;
        Row {
            records: self.records,
            seconds: round(seconds),
            records_per_second: (records / seconds).round(),
            mb_per_second: round(records * f64::from(value_bytes) / seconds / 1e6),
            p50_ms: self.latency_ms(0.5),
            p90_ms: self.latency_ms(0.9),
            p99_ms: self.latency_ms(0.99),
            p999_ms: self.latency_ms(0.999),
            max_ms: self.latency_ms(1.0),
            failed: self.failed,
            in_topic: None,
            acknowledged: None,
        }
    }

    /// One failure that stands for all failed records.
    pub(super) fn failure_summary(&self) -> Option<Failure> {
        let failure = self.first_failure.clone()?;
        let message = format!("{} records failed; first error: {}", self.failed, failure.message);
        Some(failure.with_message(message))
    }

    fn latency_ms(&self, quantile: f64) -> Option<f64> {
        if self.latency_micros.is_empty() {
            return None;
        }
        Some(self.latency_micros.value_at_quantile(quantile) as f64 / 1000.0)
    }
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
