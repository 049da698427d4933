//! The standard `process_*` metrics of Prometheus, from `/proc`. The prometheus crate has the same collector, but its
//! dependencies add 2 % to the first build.

use std::{
    fs,
    sync::{Mutex, PoisonError},
};

use prometheus::{
    IntCounter, IntGauge,
    core::{Collector, Desc},
    proto::MetricFamily,
};
use rustix::{
    param::{clock_ticks_per_second, page_size},
    process::{Resource, getrlimit},
};

/// The metrics that `ProcessCollector` reports.
struct ProcessMetrics {
    cpu_seconds: IntCounter,
    open_fds: IntGauge,
    max_fds: IntGauge,
    virtual_memory: IntGauge,
    resident_memory: IntGauge,
    start_time: IntGauge,
    threads: IntGauge,
}

pub(super) struct ProcessCollector {
    /// Locked for a scrape, so that two of them do not both add the same CPU time.
    metrics: Mutex<ProcessMetrics>,
    descriptions: Vec<Desc>,
}

impl ProcessCollector {
    pub(super) fn new() -> prometheus::Result<Self> {
        let metrics = ProcessMetrics {
            cpu_seconds: IntCounter::new(
                "process_cpu_seconds_total",
                "Total user and system CPU time spent in seconds.",
            )?,
            open_fds: IntGauge::new("process_open_fds", "Number of open file descriptors.")?,
            max_fds: IntGauge::new("process_max_fds", "Maximum number of open file descriptors.")?,
            virtual_memory: IntGauge::new("process_virtual_memory_bytes", "Virtual memory size in bytes.")?,
            resident_memory: IntGauge::new(
                "process_resident_memory_bytes",
                "Resident memory size in bytes.",
            )?,
            start_time: IntGauge::new(
                "process_start_time_seconds",
                "Start time of the process since unix epoch in seconds.",
            )?,
            threads: IntGauge::new("process_threads", "Number of OS threads in the process.")?,
        };

        // Read once: the boot time moves when the clock is set, and alerts take a change for a restart.
        if let (Some(booted), Some(stat)) = (boot_time_seconds(), Stat::read()) {
            set(&metrics.start_time, booted + stat.started_ticks / clock_ticks_per_second());
        }

        let descriptions = metrics.all().into_iter().flat_map(Collector::desc).cloned().collect();
        Ok(Self { metrics: Mutex::new(metrics), descriptions })
    }
}

impl Collector for ProcessCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.descriptions.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let metrics = self.metrics.lock().unwrap_or_else(PoisonError::into_inner);
        metrics.update();
        metrics.all().into_iter().flat_map(Collector::collect).collect()
    }
}

impl ProcessMetrics {
    fn all(&self) -> [&dyn Collector; 7] {
        [
            &self.cpu_seconds,
            &self.open_fds,
            &self.max_fds,
            &self.virtual_memory,
            &self.resident_memory,
            &self.start_time,
            &self.threads,
        ]
    }

    /// A value that cannot be read, as when the descriptors are used up, stays as it was.
    fn update(&self) {
        if let Some(open) = open_descriptors() {
            set(&self.open_fds, open);
        }
        if let Some(limit) = getrlimit(Resource::Nofile).current {
            set(&self.max_fds, limit);
        }

        let Some(stat) = Stat::read() else { return };
        let cpu_seconds = stat.cpu_ticks / clock_ticks_per_second();
        self.cpu_seconds.inc_by(cpu_seconds.saturating_sub(self.cpu_seconds.get()));
        set(&self.virtual_memory, stat.virtual_bytes);
        set(&self.resident_memory, stat.resident_pages * page_size() as u64);
        set(&self.threads, stat.threads);
    }
}

fn set(gauge: &IntGauge, value: u64) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}

fn open_descriptors() -> Option<u64> {
    const DIRECTORY: &str = "/proc/self/fd";

    // Since Linux 6.2, the directory's size is the count, which saves listing thousands of entries.
    let size = fs::metadata(DIRECTORY).ok()?.len();
    if size > 0 {
        return Some(size);
    }
    Some(fs::read_dir(DIRECTORY).ok()?.count() as u64)
}

/// When the machine started, in seconds since the Unix epoch.
fn boot_time_seconds() -> Option<u64> {
    let text = fs::read_to_string("/proc/stat").ok()?;
    text.lines().find_map(|line| line.strip_prefix("btime "))?.parse().ok()
}

/// Some fields of `/proc/self/stat`.
#[derive(Debug, PartialEq)]
struct Stat {
    /// In user and kernel mode.
    cpu_ticks: u64,
    threads: u64,
    /// Since the machine started.
    started_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

impl Stat {
    fn read() -> Option<Self> {
        let bytes = fs::read("/proc/self/stat").ok()?;
        Self::parse(&String::from_utf8_lossy(&bytes))
    }

    fn parse(line: &str) -> Option<Self> {
        // Field 2 is the program's name in parentheses, which may itself contain spaces and parentheses.
        let (_, after_name) = line.rsplit_once(')')?;
        // The numbers are those of proc_pid_stat(5).
        let field = |number: usize| after_name.split_whitespace().nth(number - 3)?.parse::<u64>().ok();

        Some(Self {
            cpu_ticks: field(14)?.checked_add(field(15)?)?,
            threads: field(20)?,
            started_ticks: field(22)?,
            virtual_bytes: field(23)?,
            resident_pages: field(24)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::{SystemTime, UNIX_EPOCH};

    use proptest::proptest;

    use super::*;

    #[test]
    fn the_fields_are_found_behind_any_program_name() {
        let line = "7 (a) b (c) S 1 7 7 0 -1 4194560 90 0 0 0 120 30 0 0 20 0 9 0 5000 8192000 250 18446744073709551615";
        let expected = Stat {
            cpu_ticks: 150,
            threads: 9,
            started_ticks: 5000,
            virtual_bytes: 8_192_000,
            resident_pages: 250,
        };
        assert_eq!(Stat::parse(line), Some(expected));
    }

    #[test]
    fn a_scrape_describes_this_process() {
        let collector = ProcessCollector::new().unwrap();
        assert_eq!(collector.collect().len(), 7);

        let metrics = collector.metrics.lock().unwrap();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64;
        assert!((now - 24 * 3600..=now).contains(&metrics.start_time.get()));
        assert!((3..=metrics.max_fds.get()).contains(&metrics.open_fds.get()));
        assert!((1 << 20..metrics.virtual_memory.get()).contains(&metrics.resident_memory.get()));
        assert!(metrics.threads.get() >= 1);
    }

    proptest! {
        #[test]
        fn no_line_panics(line in r"[() a]{0,6}( (-1|[0-9]{1,20})){0,30}") {
            Stat::parse(&line);
        }
    }
}
