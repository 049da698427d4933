//! The metrics of this node's resources: memory, disks and worker threads.

use std::time::Duration;

use alluvium_service_core::{
    admission::producer_memory,
    broker::{Broker, BrokerInternals},
    lock,
};

use super::families::Families;
use crate::monitoring::{memory, report::Disk};

pub(super) fn add_memory(broker: &Broker, families: &mut Families) {
    let help = "The limit of each memory pool, and its estimated usage";
    for (pool, used) in broker.memory_usage() {
        for (kind, bytes) in [("used", used), ("limit", memory::limit(broker, pool))] {
            let labels = [("pool", pool.name()), ("kind", kind)];
            families.gauge("alluvium_memory_pool_bytes", help, &labels, bytes);
        }

        let help = "Requests and new state that were rejected because a memory pool, or a user's share of it, was full";
        let rejections = broker.rejections().total(pool);
        families.counter("alluvium_memory_rejections_total", help, &[("pool", pool.name())], rejections);
    }
}

pub(super) fn add_storage(broker: &Broker, families: &mut Families) {
    let bytes = broker.node().flusher_stats().bytes;
    families.counter("alluvium_append_bytes_total", "Bytes written to the write-ahead log", &[], bytes);

    let help = "Producer state memory as a fraction of its limit; above 0.75, new producers may be rejected";
    families.gauge("alluvium_producer_state_usage_ratio", help, &[], producer_memory::usage(broker));

    let compacted = broker.node().compaction_stats();
    for (name, help, value) in [
        ("alluvium_compaction_runs_total", "Log compaction runs", compacted.runs),
        ("alluvium_compaction_read_bytes_total", "Segment bytes read by compaction", compacted.read_bytes),
        ("alluvium_compaction_removed_bytes_total", "Bytes removed by compaction", compacted.removed_bytes),
    ] {
        families.counter(name, help, &[], value);
    }
    let help = "Logs whose last compaction failed";
    families.gauge("alluvium_compaction_failing_logs", help, &[], compacted.failing_logs);
}

pub(super) fn add_disks(broker: &Broker, families: &mut Families) {
    // Omit the free space metric if the disk cannot be queried.
    let space = broker.node().disk_space();
    if let Ok(space) = &space {
        let help = "Bytes available on the data disk";
        families.gauge("alluvium_storage_free_bytes", help, &[], space.free_bytes);
    }

    let mut add = |name, help, bytes| families.gauge(name, help, &[], bytes);
    if let Some(disk) = Disk::of(&broker.config().data_dir) {
        add("alluvium_storage_size_bytes", "Size of the data disk", disk.total_bytes);
    }
    if let Some(disk) = broker.config().wal_dir.as_deref().and_then(Disk::of) {
        add("alluvium_wal_disk_size_bytes", "Size of the disk of wal.dir", disk.total_bytes);
        add("alluvium_wal_disk_free_bytes", "Bytes available on the disk of wal.dir", disk.free_bytes);
    }

    let name = "kafka_log_logmanager_offlinelogdirectorycount";
    families.gauge(name, "Offline data directories", &[], u8::from(space.is_err()));

    if let Some(disk) = log_store::sys::disk_bytes() {
        let name = "kafka_server_kafkaserver_linux_disk_read_bytes";
        families.gauge(name, "Bytes read from disks by this process", &[], disk.read);
        let name = "kafka_server_kafkaserver_linux_disk_write_bytes";
        families.gauge(name, "Bytes written to disks by this process", &[], disk.written);
    }
}

/// Reports the workers' average idle ratio since the last scrape. The workers do the work of Kafka's network and
/// request handler pools, so both of Kafka's metrics get the same value.
pub(super) fn add_idle_ratios(broker: &Broker, families: &mut Families) {
    let now = broker.clock.instant();
    let workers: Vec<_> = broker.node().workers().iter().map(replication::Worker::thread).collect();
    let busy = workers.iter().map(|worker| worker.metrics().worker_total_busy_duration(0)).sum::<Duration>();
    let busy = busy / u32::try_from(workers.len()).unwrap_or(u32::MAX);

    let (last_scrape, last_busy) = std::mem::replace(&mut *lock(&broker.metrics.last_scrape), (now, busy));
    let elapsed_seconds = (now - last_scrape).as_secs_f64().max(f64::EPSILON);
    let idle = (1.0 - busy.saturating_sub(last_busy).as_secs_f64() / elapsed_seconds).clamp(0.0, 1.0);
    for name in [
        "kafka_network_socketserver_networkprocessoravgidle_percent",
        "kafka_server_kafkarequesthandlerpool_requesthandleravgidle_percent",
    ] {
        let help = "Fraction of time that the worker threads were idle on average since the last scrape, from 0 to 1";
        families.gauge(name, help, &[], idle);
    }

    // Thread 0 is always in use. `host` is the number of the thread that runs a worker at the moment.
    let in_use = 1 + broker.node().workers().iter().filter(|worker| worker.host() > 0).count();
    families.gauge("alluvium_worker_threads_in_use", "Threads that run the workers", &[], in_use);
}
