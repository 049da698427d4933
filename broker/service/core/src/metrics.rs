//! The Prometheus metrics that are updated as events occur. `monitoring::scrape` computes the others.

use std::{sync::Mutex, time::Duration};

use prometheus::{
    CounterVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
    Opts, Registry, core::Metric as _,
};
use tokio::time::Instant;

/// How long requests spend in each phase.
#[derive(Clone, Debug)]
pub struct Phases {
    /// Time spent waiting for earlier requests on the same connection. Measured from the arrival of the request's last
    /// byte until its handler starts.
    pub queue: Histogram,
    /// Time in the handler, including waits for the high watermark.
    pub local: Histogram,
    /// Produce and Fetch only: the part of `local` spent waiting for disks, replicas or records.
    pub remote: Option<Histogram>,
    /// Time from the response being ready until its last byte is written to the socket.
    pub send: Histogram,
}

/// The metrics that are updated as events occur, rather than computed at scrape time.
#[derive(Debug)]
pub struct Metrics {
    pub registry: Registry,
    phases: Vec<Phases>,
    requests: HistogramVec,
    /// Open client connections.
    pub connections: IntGauge,
    pub connections_accepted: IntCounter,
    /// Records delivered to share group members.
    pub queue_deliveries: IntCounter,
    /// Records written to dead-letter topics.
    pub dead_letters: IntCounter,
    /// Offsets deleted by retention before a share group had finished processing them.
    pub queue_expired: IntCounter,
    /// Permanently failed records that were dropped because their share group has no dead-letter topic.
    pub queue_dropped: IntCounter,
    /// For each topic whose retention waits for groups, the bytes that they keep it from deleting.
    pub retained_bytes: IntGaugeVec,
    pub disk_target_bytes: IntCounter,
    /// The memory of the loaded key indexes.
    pub key_index_bytes: IntGauge,
    /// HTTP requests, by response status.
    pub http_requests: IntCounterVec,
    /// By kind.
    pub evicted: IntCounterVec,
    /// gRPC calls that have ended, by status code.
    pub grpc_calls: IntCounterVec,
    /// SQS requests, by action and error.
    pub sqs_requests: IntCounterVec,
    pub mqtt_connections: IntGauge,
    /// Spans, by whether they were exported or why not.
    pub(crate) spans: IntCounterVec,
    /// Closed connections, by reason.
    pub connections_closed: IntCounterVec,
    /// New connections of any protocol that exceeded a limit, by limit.
    pub(crate) connections_rejected: IntCounterVec,
    /// Authentication attempts, by mechanism and result.
    pub authentications: IntCounterVec,
    /// Operations denied by ACLs, by resource type.
    pub denied: IntCounterVec,
    /// Total quota throttle time in seconds, by API.
    throttled: CounterVec,
    /// When the certificate of each port expires.
    pub certificate_expiry: IntGaugeVec,
    /// Bytes read from clients.
    pub bytes_received: IntCounter,
    /// Bytes written to clients.
    pub bytes_sent: IntCounter,
    /// Bytes reserved from the memory budget.
    pub budget_bytes: IntGauge,
    /// The time of the last scrape, and the workers' average cumulative busy time at that point.
    pub last_scrape: Mutex<(Instant, Duration)>,
}

pub const SECONDS: &[f64] = &[
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0, 30.0,
];

/// Creates the histogram of write-ahead log sync latency.
///
/// # Errors
/// Only if the metric definition is invalid, which is a bug.
pub fn fsync_seconds() -> prometheus::Result<Histogram> {
    Histogram::with_opts(
        HistogramOpts::new(
            "alluvium_fsync_seconds",
            "Duration of each sync of the write-ahead log, or of a segment on its behalf",
        )
        .buckets(SECONDS.to_vec()),
    )
}

impl Metrics {
    /// Registers all metrics. `apis` lists the API names used as labels, and `Metrics::phases` takes an index into that
    /// list. The `fsync_seconds` histogram must have been created by `fsync_seconds()`.
    ///
    /// # Errors
    /// Only if two metrics have the same name, which is a bug.
    pub fn new(apis: &[&'static str], fsync_seconds: Histogram) -> prometheus::Result<Self> {
        let registry = Registry::new();
        // The prometheus crate has this collector only on Linux.
        #[cfg(target_os = "linux")]
        registry.register(Box::new(prometheus::process_collector::ProcessCollector::for_self()))?;
        let requests = HistogramVec::new(
            HistogramOpts::new("alluvium_request_seconds", "Request duration by API and phase")
                .buckets(SECONDS.to_vec()),
            &["api", "phase"],
        )?;
        registry.register(Box::new(requests.clone()))?;
        let phases = apis
            .iter()
            .map(|api| Phases {
                queue: requests.with_label_values(&[api, "queue"]),
                local: requests.with_label_values(&[api, "local"]),
                remote: ["Produce", "Fetch"]
                    .contains(api)
                    .then(|| requests.with_label_values(&[api, "remote"])),
                send: requests.with_label_values(&[api, "send"]),
            })
            .collect();
        let retained_bytes = IntGaugeVec::new(
            Opts::new(
                "alluvium_topic_unfinished_bytes",
                "Size of the segments that retention keeps because a group has not finished their records",
            ),
            &["topic"],
        )?;
        registry.register(Box::new(retained_bytes.clone()))?;
        let evicted = IntCounterVec::new(
            Opts::new(
                "alluvium_evicted_total",
                "Unused groups, transactional IDs and MQTT sessions that were removed to free memory",
            ),
            &["kind"],
        )?;
        for kind in ["groups", "transactional_ids", "mqtt_sessions"] {
            evicted.with_label_values(&[kind]).reset();
        }
        registry.register(Box::new(evicted.clone()))?;
        let gauge = |name: &str, help: &str| -> prometheus::Result<IntGauge> {
            let gauge = IntGauge::new(name, help)?;
            registry.register(Box::new(gauge.clone()))?;
            Ok(gauge)
        };
        let counter = |name: &str, help: &str| -> prometheus::Result<IntCounter> {
            let counter = IntCounter::new(name, help)?;
            registry.register(Box::new(counter.clone()))?;
            Ok(counter)
        };
        let counters = |name: &str, help: &str, labels: &[&str]| -> prometheus::Result<IntCounterVec> {
            let counters = IntCounterVec::new(Opts::new(name, help), labels)?;
            registry.register(Box::new(counters.clone()))?;
            Ok(counters)
        };
        let throttled = CounterVec::new(
            Opts::new(
                "alluvium_quota_throttle_seconds_total",
                "Total time that clients were throttled by quotas",
            ),
            &["api"],
        )?;
        registry.register(Box::new(throttled.clone()))?;
        let certificate_expiry = IntGaugeVec::new(
            Opts::new("alluvium_certificate_expiry_timestamp_seconds", "When a port's certificate expires"),
            &["port"],
        )?;
        registry.register(Box::new(certificate_expiry.clone()))?;
        registry.register(Box::new(fsync_seconds))?;
        let build_info = IntGauge::with_opts(
            Opts::new("alluvium_build_info", "Always 1; the labels identify the build")
                .const_label("version", env!("CARGO_PKG_VERSION"))
                .const_label("commit", alluvium_config::version::commit()),
        )?;
        build_info.set(1);
        registry.register(Box::new(build_info))?;
        Ok(Self {
            phases,
            requests,
            connections: gauge(
                "kafka_server_socket_server_metrics_connection_count",
                "Open client connections",
            )?,
            connections_accepted: counter(
                "alluvium_connections_accepted_total",
                "Connections accepted from clients",
            )?,
            queue_deliveries: counter(
                "alluvium_queue_deliveries_total",
                "Records delivered to share group members",
            )?,
            dead_letters: counter("alluvium_dead_letters_total", "Records written to dead-letter topics")?,
            queue_expired: counter(
                "alluvium_queue_expired_total",
                "Offsets deleted by retention before a share group had finished processing them",
            )?,
            queue_dropped: counter(
                "alluvium_queue_dropped_total",
                "Records that were rejected or reached the delivery limit in a share group without a dead-letter topic",
            )?,
            retained_bytes,
            evicted,
            disk_target_bytes: counter(
                "alluvium_disk_target_deleted_bytes_total",
                "Bytes of this node's replicas that were deleted to stay below log.disk.target.percent",
            )?,
            key_index_bytes: gauge("alluvium_key_index_bytes", "Estimated memory of the loaded key indexes")?,
            http_requests: counters(
                "alluvium_http_requests_total",
                "HTTP requests received on http.listen",
                &["status"],
            )?,
            grpc_calls: counters("alluvium_grpc_calls_total", "gRPC calls that have ended", &["code"])?,
            sqs_requests: counters(
                "alluvium_sqs_requests_total",
                "SQS requests that were answered",
                &["action", "error"],
            )?,
            spans: counters(
                "alluvium_spans_total",
                "Spans that were exported to otlp.endpoint, or dropped",
                &["result"],
            )?,
            mqtt_connections: gauge(
                "alluvium_mqtt_connections",
                "MQTT clients that are connected to this broker",
            )?,
            connections_closed: counters(
                "alluvium_connections_closed_total",
                "Connections closed by the broker",
                &["reason"],
            )?,
            connections_rejected: counters(
                "alluvium_connections_rejected_total",
                "New connections that were closed because they exceeded a limit",
                &["limit"],
            )?,
            authentications: counters(
                "alluvium_sign_ins_total",
                "Client authentication attempts",
                &["mechanism", "result"],
            )?,
            denied: counters("alluvium_denied_total", "Operations denied by ACLs", &["resource"])?,
            throttled,
            certificate_expiry,
            bytes_received: counter("alluvium_received_bytes_total", "Bytes read from clients")?,
            bytes_sent: counter("alluvium_sent_bytes_total", "Bytes written to clients")?,
            budget_bytes: gauge(
                "alluvium_request_memory_bytes",
                "Bytes of the memory budget in use by requests and responses",
            )?,
            last_scrape: Mutex::new((Instant::now(), Duration::ZERO)),
            registry,
        })
    }

    /// Adds a counter that belongs to one module.
    pub fn counter(&self, name: &str, help: &str) -> IntCounter {
        let counter = IntCounter::new(name, help).expect("the metric's name is valid");
        self.registry.register(Box::new(counter.clone())).expect("the metric's name is unique");
        counter
    }

    /// Records the throttle time imposed after a request to `api`.
    pub fn throttle(&self, api: &str, delay: std::time::Duration) {
        self.throttled.with_label_values(&[api]).inc_by(delay.as_secs_f64());
        self.requests.with_label_values(&[api, "throttle"]).observe(delay.as_secs_f64());
    }

    /// The number of Kafka Produce requests so far in each bucket of `SECONDS`, followed by that of the slower ones.
    pub fn produce_latency(&self) -> Vec<u64> {
        let metric = self.requests.with_label_values(&["Produce", "local"]).metric();
        let (histogram, mut below) = (metric.get_histogram(), 0);
        let cumulative = histogram.get_bucket().iter().map(|bucket| bucket.cumulative_count());
        let cumulative = cumulative.chain([histogram.get_sample_count()]);
        cumulative.map(|count| count.saturating_sub(std::mem::replace(&mut below, count))).collect()
    }

    /// The latency histograms of the API with this index.
    pub fn phases(&self, api: usize) -> &Phases {
        &self.phases[api]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttle_time_is_a_request_phase() {
        let metrics = Metrics::new(&["Produce"], fsync_seconds().unwrap()).unwrap();
        metrics.throttle("Produce", std::time::Duration::from_millis(250));
        assert_eq!(metrics.requests.with_label_values(&["Produce", "throttle"]).get_sample_sum(), 0.25);
        assert_eq!(metrics.throttled.with_label_values(&["Produce"]).get(), 0.25);
    }
}
