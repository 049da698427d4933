//! Derives the options of the replication layer, and the exporter of spans, from the broker's settings.

use std::sync::Arc;

use alluvium_clock::{Clock, entropy, system_ms};
use alluvium_config::{Config, topic_names::INTERNAL};
use alluvium_tracing::{Collector, Exporter};
use log_store::disk::Disk;
use prometheus::Histogram;
use replication::{CacheBytes, NodeOptions, Tuning, metadata::BrokerInfo};
use tokio::runtime;

use super::Endpoint;
use crate::{
    limits::Limits,
    memory::pools::{Pool, Pools},
    metrics::Metrics,
};

/// The options for a node that runs entirely on the current runtime.
pub fn node_options(
    config: &Config,
    disk: Arc<dyn Disk>,
    clock: &Clock,
    endpoints: &[Endpoint],
    progress: impl Fn(log_store::recovery::Progress) + Send + Sync + 'static,
    limits: &Limits,
    fsync_seconds: Histogram,
) -> NodeOptions {
    let clock = clock.clone();
    let monotonic = {
        let clock = clock.clone();
        let begun = clock.instant();
        Arc::new(move || clock.instant() - begun)
    };

    let pools = Pools::new(config, limits);
    let mut settings = config.node_settings();
    settings.insert("log.cleaner.dedupe.buffer.size".to_owned(), pools.limit(Pool::Compaction).to_string());

    NodeOptions {
        data_dir: config.data_dir.clone(),
        wal_dir: config.wal_dir.clone(),
        wal_file_bytes: config.wal_file_bytes,
        disk,
        runtimes: vec![runtime::Handle::current()],
        heartbeat_runtime: runtime::Handle::current(),
        now: Arc::new(clock.timestamps()),
        system_now: Arc::new(system_ms),
        expiry_now: Arc::new(move || clock.expiry_ms()),
        monotonic,
        entropy: Arc::new(entropy),
        progress: Arc::new(progress),
        synced: Arc::new(move |took| fsync_seconds.observe(took.as_secs_f64())),
        broker: BrokerInfo {
            id: config.node(),
            endpoints: endpoints
                .iter()
                .map(|endpoint| (endpoint.listener.clone(), endpoint.host.clone(), endpoint.port))
                .collect(),
            rack: config.rack.clone(),
            peer: None,
        },
        log_defaults: config.log_defaults.clone(),
        internal_topics: &INTERNAL,
        open_segments: usize::try_from(limits.open_segments()).unwrap_or(usize::MAX),
        written_segments: usize::try_from(limits.written_segments()).unwrap_or(usize::MAX),
        replica_limit: limits.partitions(),
        tuning: Tuning::with_cache_limits(CacheBytes {
            segment_indexes: pools.limit(Pool::SegmentIndexes),
            write_behind: pools.limit(Pool::WriteBehind),
            replication: pools.limit(Pool::Replication),
        }),
        settings,
        cluster_id: config.cluster_id(),
        cluster: None,
        tier: None,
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
