//! The broker's Prometheus metrics.
//!
//! Scalars and histograms live in a `prometheus` registry. Topic and partition metrics are rendered at scrape time from
//! counters and watermarks, so an update costs one relaxed atomic operation. A scrape locks each partition only to copy
//! its watermarks, and each coordinator only to copy its committed offsets.

mod queues;
mod schemas;

use std::{
    collections::BTreeMap,
    fmt::{Display, Write as _},
    sync::{Arc, Mutex, PoisonError, atomic::Ordering},
    time::Duration,
};

use prometheus::{
    CounterVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
    Opts, Registry, TextEncoder, core::Metric as _,
};
use replication::{Assessment, Offsets};
use tokio::time::Instant;

use crate::{
    broker::Broker,
    health,
    lag::{GroupLag, lags},
    partitions::Lookup,
};
use alluvium_config::{Config, PartitionLevel};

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
    registry: Registry,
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
    /// The memory of the loaded key indexes.
    pub key_index_bytes: IntGauge,
    /// AMQP messages that were routed to at least one queue.
    pub amqp_routed: IntCounter,
    /// AMQP messages that matched no queue.
    pub amqp_unroutable: IntCounter,
    /// HTTP requests, by response status.
    pub http_requests: IntCounterVec,
    /// gRPC calls that have ended, by status code.
    pub grpc_calls: IntCounterVec,
    /// SQS requests, by action and error.
    pub sqs_requests: IntCounterVec,
    pub mqtt_connections: IntGauge,
    /// MQTT messages that were published to this broker.
    pub(crate) mqtt_published: IntCounter,
    /// MQTT messages that this broker sent to subscribers.
    pub(crate) mqtt_delivered: IntCounter,
    /// Offsets that retention deleted before an MQTT session had read them.
    pub(crate) mqtt_expired: IntCounter,
    /// Spans, by whether they were exported or why not.
    pub(crate) spans: IntCounterVec,
    /// Closed connections, by reason.
    pub connections_closed: IntCounterVec,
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
    last_scrape: Mutex<(Instant, Duration)>,
}

pub(crate) const SECONDS: &[f64] = &[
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
                .const_label("version", env!("CARGO_PKG_VERSION")),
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
            key_index_bytes: gauge("alluvium_key_index_bytes", "Estimated memory of the loaded key indexes")?,
            amqp_routed: counter(
                "alluvium_amqp_routed_total",
                "AMQP messages that were routed to at least one queue",
            )?,
            amqp_unroutable: counter(
                "alluvium_amqp_unroutable_total",
                "AMQP messages that matched no queue",
            )?,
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
            mqtt_published: counter(
                "alluvium_mqtt_published_total",
                "MQTT messages that clients published to this broker",
            )?,
            mqtt_delivered: counter(
                "alluvium_mqtt_delivered_total",
                "MQTT messages that this broker sent to subscribers",
            )?,
            mqtt_expired: counter(
                "alluvium_mqtt_expired_total",
                "Offsets deleted by retention before an MQTT session had read them",
            )?,
            connections_closed: counters(
                "alluvium_connections_closed_total",
                "Connections closed by the broker",
                &["reason"],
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

    /// Records the throttle time imposed after a request to `api`.
    pub fn throttle(&self, api: &str, delay: std::time::Duration) {
        self.throttled.with_label_values(&[api]).inc_by(delay.as_secs_f64());
        self.requests.with_label_values(&[api, "throttle"]).observe(delay.as_secs_f64());
    }

    /// The number of Kafka Produce requests so far in each bucket of `SECONDS`, followed by that of the slower ones.
    pub(crate) fn produce_latency(&self) -> Vec<u64> {
        let metric = self.requests.with_label_values(&["Produce", "local"]).metric();
        let (histogram, mut below) = (metric.get_histogram(), 0);
        let cumulative = histogram.get_bucket().iter().map(|it| it.cumulative_count());
        let cumulative = cumulative.chain([histogram.get_sample_count()]);
        cumulative.map(|count| count.saturating_sub(std::mem::replace(&mut below, count))).collect()
    }

    /// The latency histograms of the API with this index.
    pub fn phases(&self, api: usize) -> &Phases {
        &self.phases[api]
    }
}

/// Metrics that are computed at scrape time, by name.
#[derive(Default)]
struct Families(BTreeMap<&'static str, Family>);

struct Family {
    kind: &'static str,
    help: &'static str,
    /// One line for each sample.
    samples: String,
}

impl Families {
    fn add(
        &mut self,
        name: &'static str,
        kind: &'static str,
        help: &'static str,
        labels: &[(&str, &str)],
        value: impl Display,
    ) {
        let family = self.0.entry(name).or_insert_with(|| Family { kind, help, samples: String::new() });
        let out = &mut family.samples;
        out.push_str(name);
        for (index, (label, value)) in labels.iter().enumerate() {
            out.push(if index == 0 { '{' } else { ',' });
            out.push_str(label);
            out.push_str("=\"");
            match value.contains(['\\', '"', '\n']) {
                true => out.push_str(&escape(value)),
                false => out.push_str(value),
            }
            out.push('"');
        }
        if !labels.is_empty() {
            out.push('}');
        }
        let _ = writeln!(out, " {value}");
    }

    fn write(self, out: &mut String) {
        for (name, Family { kind, help, samples }) in self.0 {
            let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
            out.push_str(&samples);
        }
    }
}

/// Escapes a label value. Line feed is the only control character that the Prometheus format can escape, so the others
/// are written as literal text such as `\u{1b}`. If a value already contains `\u{`, that backslash is written as
/// `\u{5c}`, so that distinct values stay distinct.
fn escape(value: &str) -> String {
    let value = value.replace("\\u{", "\\u{5c}u{").replace('\r', "\\u{d}");
    alluvium_formats::printable::lines(&value).replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// The remaining budget for per-partition series. A topic or group gets all of its series or none, because sums over a
/// subset would be wrong.
struct SeriesBudget {
    left: usize,
    left_out: usize,
}

impl SeriesBudget {
    fn new(config: &Config) -> Self {
        let left = match config.metrics_partition_level {
            PartitionLevel::Auto => config.metrics_partition_series_max,
            // Per-partition series are only exported by leaders, so `all` is the same as `leaders`.
            PartitionLevel::All | PartitionLevel::Leaders => usize::MAX,
            PartitionLevel::Off => 0,
        };
        Self { left, left_out: 0 }
    }

    fn take(&mut self, series: usize) -> bool {
        match self.left.checked_sub(series) {
            Some(left) => {
                self.left = left;
                true
            }
            None => {
                self.left_out += series;
                false
            }
        }
    }
}

/// Renders the `/metrics` response.
pub(crate) async fn render(broker: &Arc<Broker>) -> String {
    let (mut lags, assessment) = (lags(broker).await.known, health::assess(broker).await);
    lags.retain(|it| !it.is_queue);
    broker.metrics.budget_bytes.set(i64::try_from(broker.budget.used()).unwrap_or(i64::MAX));
    let mut out = TextEncoder::new().encode_to_string(&broker.metrics.registry.gather()).unwrap_or_default();
    let mut families = Families::default();
    storage(broker, &mut families);
    idle_ratios(broker, &mut families);
    brokers(broker, &mut families);
    metadata(broker, &mut families);
    moves(broker, &mut families);
    cluster_health(broker, &assessment, &mut families);
    let mut budget = SeriesBudget::new(&broker.config);
    // The number of per-partition series is limited, and consumer lag matters most to operators. So add the group
    // metrics first, before other metrics can use up the limit.
    groups(broker, &lags, &mut families, &mut budget);
    queues::add(broker, &mut families).await;
    schemas::add(broker, &mut families);
    topics(broker, &mut families, &mut budget);
    if broker.config.metrics_partition_level == PartitionLevel::Auto {
        families.add(
            "alluvium_metrics_series_left_out",
            "gauge",
            "Per-partition series omitted because of metrics.partition.series.max",
            &[],
            budget.left_out,
        );
    }
    families.write(&mut out);
    out
}

fn storage(broker: &Broker, families: &mut Families) {
    let bytes = broker.node.flusher_stats().bytes;
    families.add(
        "alluvium_append_bytes_total",
        "counter",
        "Bytes written to the write-ahead log",
        &[],
        bytes,
    );
    let help = "Producer state memory as a fraction of its limit; above 0.75, new producers may be rejected";
    families.add(
        "alluvium_producer_state_usage_ratio",
        "gauge",
        help,
        &[],
        crate::producer_memory::usage(broker),
    );
    let compacted = broker.node.compaction_stats();
    for (name, help, value) in [
        ("alluvium_compaction_runs_total", "Log compaction runs", compacted.runs),
        ("alluvium_compaction_read_bytes_total", "Segment bytes read by compaction", compacted.read_bytes),
        ("alluvium_compaction_removed_bytes_total", "Bytes removed by compaction", compacted.removed_bytes),
    ] {
        families.add(name, "counter", help, &[], value);
    }
    let help = "Logs whose last compaction failed";
    families.add("alluvium_compaction_failing_logs", "gauge", help, &[], compacted.failing_logs);
    // Omit the free space metric if the disk cannot be queried.
    let space = broker.node.disk_space();
    if let Ok(space) = &space {
        let help = "Bytes available on the data disk";
        families.add("alluvium_storage_free_bytes", "gauge", help, &[], space.free_bytes);
    }
    let name = "kafka_log_logmanager_offlinelogdirectorycount";
    families.add(name, "gauge", "Offline data directories", &[], u8::from(space.is_err()));
    if let Some((read, written)) = log_store::sys::disk_bytes() {
        let name = "kafka_server_kafkaserver_linux_disk_read_bytes";
        families.add(name, "gauge", "Bytes read from disks by this process", &[], read);
        let name = "kafka_server_kafkaserver_linux_disk_write_bytes";
        families.add(name, "gauge", "Bytes written to disks by this process", &[], written);
    }
}

/// Reports the workers' average idle ratio since the last scrape. The workers do the work of Kafka's network and
/// request handler pools, so both of Kafka's metrics get the same value.
fn idle_ratios(broker: &Broker, families: &mut Families) {
    let now = broker.clock.instant();
    let workers = Vec::from_iter(broker.node.workers().iter().map(replication::Worker::thread));
    let busy = workers.iter().map(|worker| worker.metrics().worker_total_busy_duration(0)).sum::<Duration>();
    let busy = busy / u32::try_from(workers.len()).unwrap_or(u32::MAX);
    let last = std::mem::replace(
        &mut *broker.metrics.last_scrape.lock().unwrap_or_else(PoisonError::into_inner),
        (now, busy),
    );
    let passed = (now - last.0).as_secs_f64().max(f64::EPSILON);
    let idle = (1.0 - busy.saturating_sub(last.1).as_secs_f64() / passed).clamp(0.0, 1.0);
    for name in [
        "kafka_network_socketserver_networkprocessoravgidle_percent",
        "kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent",
    ] {
        let help = "Fraction of time that the worker threads were idle on average since the last scrape, from 0 to 1";
        families.add(name, "gauge", help, &[], idle);
    }
    let in_use = 1 + broker.node.workers().iter().filter(|it| it.host() > 0).count();
    families.add("alluvium_worker_threads_in_use", "gauge", "Threads that run the workers", &[], in_use);
}

/// Number of series for each offset that a group committed.
const SERIES_PER_OFFSET: usize = 2;

fn groups(broker: &Broker, lags: &[GroupLag], families: &mut Families, budget: &mut SeriesBudget) {
    for of_group in lags.chunk_by(|a, b| a.group == b.group) {
        let group = &*of_group[0].group;
        if budget.take(of_group.len() * SERIES_PER_OFFSET) {
            for lag in of_group {
                let number = lag.partition.to_string();
                let labels = [("consumergroup", group), ("topic", &*lag.topic), ("partition", &*number)];
                let mut add = |name, help, value| families.add(name, "gauge", help, &labels, value);
                add("kafka_consumergroup_current_offset", "Committed offset", lag.committed);
                add("kafka_consumergroup_lag", "Consumer lag in records", lag.lag);
            }
        }
        let sum =
            |lags: &[GroupLag], of: fn(&GroupLag) -> i64| lags.iter().map(of).fold(0, i64::saturating_add);
        for of_topic in of_group.chunk_by(|a, b| a.topic == b.topic) {
            let labels = [("consumergroup", group), ("topic", &*of_topic[0].topic)];
            let mut add = |name, help, value| families.add(name, "gauge", help, &labels, value);
            let committed = sum(of_topic, |lag| lag.committed);
            add(
                "kafka_consumergroup_current_offset_sum",
                "Sum of the committed offsets over a topic's partitions",
                committed,
            );
            let lag = sum(of_topic, |lag| lag.lag);
            add(
                "kafka_consumergroup_lag_sum",
                "Consumer lag in records, summed over a topic's partitions",
                lag,
            );
        }
        let labels = [("group", group)];
        let mut add = |name, help, value| families.add(name, "gauge", help, &labels, value);
        let max = of_group.iter().map(|lag| lag.lag).max().unwrap_or(0);
        add("alluvium_consumer_group_lag_max", "Largest lag on any partition, in records", max);
        let lag = sum(of_group, |lag| lag.lag);
        add("alluvium_consumer_group_lag_sum", "Total lag over all partitions, in records", lag);
        let behind_ms = of_group.iter().map(|lag| lag.behind_ms).max().unwrap_or(0);
        let help = "Lower bound on the age of the group's oldest unconsumed record";
        families.add("alluvium_consumer_group_lag_seconds", "gauge", help, &labels, behind_ms / 1000);
    }
    for (group, members) in broker.groups.members(broker) {
        let labels = [("consumergroup", &*group)];
        families.add("kafka_consumergroup_members", "gauge", "Members of a group", &labels, members);
    }
}

/// Metadata log metrics, under the names that KRaft dashboards expect.
fn metadata(broker: &Broker, families: &mut Families) {
    let mut add = |name, help, value: i64| families.add(name, "gauge", help, &[], value);
    let leader = i64::from(broker.node.active_controller().unwrap_or(-1));
    add("kafka_server_raftmetrics_current_leader", "Node ID of the active controller", leader);
    let Ok(offsets) = broker.node.metadata_offsets() else { return };
    add(
        "kafka_server_raftmetrics_current_epoch",
        "Leader epoch of the metadata log",
        i64::from(offsets.epoch),
    );
    add(
        "kafka_server_raftmetrics_high_watermark",
        "High watermark of the metadata log",
        offsets.high_watermark,
    );
    add("kafka_server_raftmetrics_log_end_offset", "End offset of the metadata log", offsets.log_end);
    let latency = broker.node.commit_latency().as_secs_f64() * 1000.0;
    let help =
        "Average commit latency of this broker's recent metadata changes as controller, in milliseconds";
    families.add("kafka_server_raftmetrics_commit_latency_avg", "gauge", help, &[], latency);
}

fn moves(broker: &Broker, families: &mut Families) {
    let stats = broker.node.group_stats();
    let mut add = |name, help, value| families.add(name, "gauge", help, &[], value);
    add(
        "alluvium_raft_moving_groups",
        "Partitions led by this broker that are adding or removing replicas",
        stats.moving,
    );
    add(
        "alluvium_raft_joint_groups",
        "Partitions led by this broker that are in joint consensus",
        stats.joint,
    );
    add(
        "alluvium_raft_resting_followers",
        "Followers of idle partitions that are hibernating to save memory",
        stats.hibernating,
    );
    add(
        "alluvium_raft_hibernating_leaders",
        "Leaders of idle partitions that are hibernating to save memory",
        stats.hibernating_leaders,
    );
    let help = "Corrupt replicas that were replaced, reported by the controller";
    families.add("alluvium_raft_repaired_replicas_total", "counter", help, &[], stats.repaired);
    let name = "kafka_controller_controllerstats_uncleanleaderelections_total";
    let help = "Unclean leader elections that operators requested, reported by the controller";
    families.add(name, "counter", help, &[], stats.unclean_elections);
}

fn cluster_health(broker: &Broker, assessment: &Assessment, families: &mut Families) {
    for check in health::checks(assessment, |_| false) {
        let help = "Number of failures in each `alluvium cluster health` check, as seen by this broker";
        families.add(
            "alluvium_cluster_check_failures",
            "gauge",
            help,
            &[("check", check.label)],
            check.failures,
        );
    }
    let mut add = |name, help, value: usize| families.add(name, "gauge", help, &[], value);
    add("alluvium_cluster_healthy", "Whether the cluster passes all checks", assessment.is_healthy().into());
    let is_controller = broker.node.is_active_controller();
    let name = "kafka_controller_kafkacontroller_activecontrollercount";
    add(name, "Whether this broker is the controller and has a quorum", is_controller.into());
    // As in Kafka, only the controller reports the cluster-wide counts below, so that sums across brokers are correct.
    // If there is no controller, every broker reports them.
    let reports = usize::from(is_controller || assessment.controller.is_none());
    let name = "kafka_controller_kafkacontroller_offlinepartitionscount";
    add(
        name,
        "Partitions without a leader, reported by the controller, or by every broker if there is none",
        assessment.offline.len() * reports,
    );
    let name = "kafka_controller_kafkacontroller_fencedbrokercount";
    add(
        name,
        "Brokers that are down, reported by the controller, or by every broker if there is none",
        assessment.down_nodes.len() * reports,
    );
}

fn brokers(broker: &Broker, families: &mut Families) {
    let image = broker.node.metadata();
    families.add("kafka_brokers", "gauge", "Brokers in the cluster", &[], image.brokers.len());
    for info in image.brokers.values() {
        let address =
            info.endpoints.first().map(|(_, host, port)| format!("{host}:{port}")).unwrap_or_default();
        let labels = [("id", info.id.to_string()), ("address", address)];
        let labels = [(labels[0].0, labels[0].1.as_str()), (labels[1].0, labels[1].1.as_str())];
        families.add("kafka_broker_info", "gauge", "A broker and its address", &labels, 1);
    }
}

/// Number of series for each partition.
const SERIES_PER_PARTITION: usize = 8;

fn topics(broker: &Broker, families: &mut Families, budget: &mut SeriesBudget) {
    let (mut held, mut led, mut behind, mut too_few) = (0, 0, 0, 0);
    let own = broker.config.node_id;
    let image = broker.node.metadata();
    let mut missing: BTreeMap<i32, u64> =
        image.brokers.keys().filter(|node| **node != own).map(|node| (*node, 0)).collect();
    let mut topics = broker.partitions.topics();
    topics.sort_unstable_by(|a, b| a.info.name.cmp(&b.info.name));
    for topic in topics {
        let labels = [("topic", &*topic.info.name)];
        let count = topic.info.partitions.len();
        families.add("kafka_topic_partitions", "gauge", "Partitions of a topic", &labels, count);
        let by_partition = budget.take(count * SERIES_PER_PARTITION);
        let (mut under_min_isr, mut at_min_isr) = (0, 0);
        for (index, replicas) in (0..).zip(&topic.info.partitions) {
            let leader = broker.node.leader(&topic.info, index);
            let Lookup::Here(partition) = broker.partitions.partition(&topic, index) else { continue };
            held += 1;
            let (Ok(offsets), Some(leader)) = (partition.offsets(), leader) else {
                // A replica that is neither leader nor follower counts as under-replicated.
                let is_broken = !partition.has_remote_leader();
                behind += i64::from(is_broken);
                under_min_isr += i64::from(is_broken);
                continue;
            };
            led += 1;
            for (node, bytes) in broker.node.bytes_behind(&topic.info, &partition) {
                *missing.entry(node).or_default() += bytes;
            }
            let in_sync = leader.in_sync.len();
            let factor = replicas.len().max(topic.info.former_factor(index));
            let min_isr = (topic.config.min_insync_replicas as usize).min(factor);
            behind +=
                i64::from(in_sync < topic.info.full_replication(index, image.brokers.len(), || min_isr));
            under_min_isr += i64::from(in_sync < min_isr);
            at_min_isr += i64::from(in_sync == min_isr);
            if by_partition {
                let key = (&*topic.info.name, index);
                partition_series(broker, families, key, (replicas, in_sync), &offsets, partition.size());
            }
        }
        too_few += under_min_isr;
        // Kafka exports the under-min-ISR and at-min-ISR gauges per partition. Here they are per topic, which gives the
        // same sums.
        let name = "kafka_cluster_partition_underminisr";
        let help = "Partitions led by this broker with fewer in-sync replicas than min.insync.replicas";
        families.add(name, "gauge", help, &labels, under_min_isr);
        let help = "Partitions led by this broker with exactly min.insync.replicas in-sync replicas";
        families.add("kafka_cluster_partition_atminisr", "gauge", help, &labels, at_min_isr);
        let counters = &topic.counters;
        for (name, help, counter) in [
            ("kafka_server_brokertopicmetrics_messagesin_total", "Records appended", &counters.messages_in),
            (
                "kafka_server_brokertopicmetrics_bytesin_total",
                "Bytes of record batches appended",
                &counters.bytes_in,
            ),
            (
                "kafka_server_brokertopicmetrics_bytesout_total",
                "Bytes of record batches sent",
                &counters.bytes_out,
            ),
            (
                "kafka_server_brokertopicmetrics_totalproducerequests_total",
                "Partitions in produce requests",
                &counters.produce_requests,
            ),
            (
                "kafka_server_brokertopicmetrics_failedproducerequests_total",
                "Partitions in produce requests that returned an error",
                &counters.failed_produce_requests,
            ),
            (
                "kafka_server_brokertopicmetrics_totalfetchrequests_total",
                "Partitions in fetch requests",
                &counters.fetch_requests,
            ),
            (
                "kafka_server_brokertopicmetrics_failedfetchrequests_total",
                "Partitions in fetch requests that returned an error",
                &counters.failed_fetch_requests,
            ),
        ] {
            families.add(name, "counter", help, &labels, counter.load(Ordering::Relaxed));
        }
    }
    for (node, bytes) in missing {
        let help = "Replication lag in bytes of a follower node, over the partitions led by this broker";
        let labels = [("node", &*node.to_string())];
        families.add("alluvium_replication_bytes_behind", "gauge", help, &labels, bytes);
    }
    let mut add = |name, help, value| families.add(name, "gauge", help, &[], value);
    add("kafka_server_replicamanager_partitioncount", "Replicas held by this broker", held);
    add("kafka_server_replicamanager_leadercount", "Partitions led by this broker", led);
    let name = "kafka_server_replicamanager_underreplicatedpartitions";
    add(name, "Under-replicated partitions led by this broker", behind);
    let name = "kafka_server_replicamanager_underminisrpartitioncount";
    add(name, "Partitions led by this broker with fewer in-sync replicas than min.insync.replicas", too_few);
}

fn partition_series(
    broker: &Broker,
    families: &mut Families,
    (topic, index): (&str, i32),
    (replicas, in_sync): (&[i32], usize),
    offsets: &Offsets,
    size: u64,
) {
    let number = index.to_string();
    let labels = [("topic", topic), ("partition", &*number)];
    let node_id = broker.config.node_id;
    let is_preferred = i64::from(replicas.first() == Some(&node_id));
    let [replicas, in_sync] = [replicas.len(), in_sync].map(|count| i64::try_from(count).unwrap_or(i64::MAX));
    let mut add = |name, help, value: i64| families.add(name, "gauge", help, &labels, value);
    add("kafka_topic_partition_current_offset", "High watermark", offsets.high_watermark);
    add("kafka_topic_partition_oldest_offset", "Log start offset", offsets.log_start);
    add("kafka_topic_partition_leader", "Node id of the leader", i64::from(node_id));
    add(
        "kafka_topic_partition_leader_is_preferred",
        "Whether the preferred replica is the leader",
        is_preferred,
    );
    add("kafka_topic_partition_replicas", "Replicas", replicas);
    add("kafka_topic_partition_in_sync_replica", "In-sync replicas", in_sync);
    add(
        "kafka_topic_partition_under_replicated_partition",
        "Whether the partition is under-replicated",
        i64::from(in_sync < replicas),
    );
    add("kafka_log_log_size", "Bytes in segments", i64::try_from(size).unwrap_or(i64::MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_printable_and_stay_distinct() {
        assert_eq!(escape("a\"ä\\\n\u{1b}[2J\r"), r#"a\"ä\\\n\\u{1b}[2J\\u{d}"#);
        assert_ne!(escape("\u{1b}"), escape(r"\u{1b}"));
    }

    #[test]
    fn throttle_time_is_a_request_phase() {
        let metrics = Metrics::new(&["Produce"], fsync_seconds().unwrap()).unwrap();
        metrics.throttle("Produce", std::time::Duration::from_millis(250));
        assert_eq!(metrics.requests.with_label_values(&["Produce", "throttle"]).get_sample_sum(), 0.25);
        assert_eq!(metrics.throttled.with_label_values(&["Produce"]).get(), 0.25);
    }
}
