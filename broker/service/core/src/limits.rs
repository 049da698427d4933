//! Operating system resource limits. At startup the broker raises the limits as far as possible and divides them into
//! budgets. Creating a topic that exceeds a budget then fails with a clear message, before the broker can hit an
//! operating system limit.

use log_store::{segment::MAP_WINDOWS, sys};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for everything but segments and clients: the write-ahead log, indexes being written,
/// files being closed or freed, and the admin port. The reserve is a quarter of the limit, clamped to this range.
const RESERVED_DESCRIPTORS: std::ops::RangeInclusive<u64> = 96..=512;
/// Memory mappings reserved for uses other than segments.
const RESERVED_MAPS: u64 = 4_096;
/// Linux's default for `vm.max_map_count`, which is assumed if the limit cannot be read.
const DEFAULT_MAPS: u64 = 65_530;
/// Cap on the number of inactive segments kept open for reading, however high the descriptor limit is.
const OPEN_SEGMENTS: u64 = 4_096;
/// A node may have this many times as many partitions as it can keep files open for. The files of idle partitions are
/// closed when others need to be opened.
const PARTITIONS_PER_FILE: u64 = 4;
/// By default, a node has at most one worker thread per this many descriptors. Each worker needs descriptors for its
/// event loop and its connections to the other nodes.
const DESCRIPTORS_PER_THREAD: u64 = 256;
/// The kernel's table of descriptors is enlarged to this size at startup. A slot takes 8 bytes.
const DESCRIPTOR_TABLE_SLOTS: u64 = 65_536;

/// The process's resource limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of open file descriptors.
    pub descriptors: u64,
    /// Maximum number of memory mappings (`vm.max_map_count`).
    pub maps: u64,
}

impl Limits {
    /// Raises the soft file descriptor limit as far as the platform allows, and returns the resulting limits.
    pub fn raise() -> Self {
        let limit = getrlimit(Resource::Nofile);
        let raised = Rlimit { current: sys::descriptor_ceiling(limit), maximum: limit.maximum };
        let current = match setrlimit(Resource::Nofile, raised) {
            Ok(()) => raised.current,
            Err(_) => limit.current,
        };

        let maps = sys::max_map_count().unwrap_or(DEFAULT_MAPS);
        Self { descriptors: current.unwrap_or(u64::from(u32::MAX)), maps }
    }

    /// Enlarges the kernel's table of descriptors in advance. Otherwise Linux doubles it on demand, and with several
    /// threads, each doubling blocks all that open a file or accept a connection for 10 ms or more. So call this before
    /// starting threads. A failure only costs latency.
    pub fn grow_descriptor_table(&self) {
        let highest = self.descriptors.min(DESCRIPTOR_TABLE_SLOTS).saturating_sub(1);
        drop(rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), highest as i32));
    }

    /// The maximum number of partitions.
    pub fn partitions(&self) -> u64 {
        PARTITIONS_PER_FILE * self.written_segments()
    }

    /// The maximum number of active segments kept open. A quarter of the descriptors is reserved for clients, and more
    /// for reading inactive segments.
    pub fn written_segments(&self) -> u64 {
        let by_descriptors = (self.descriptors / 4 * 3).saturating_sub(self.reserved_descriptors());
        let by_maps = self.maps.saturating_sub(RESERVED_MAPS) / MAP_WINDOWS as u64;
        by_descriptors.min(by_maps).saturating_sub(self.open_segments())
    }

    fn reserved_descriptors(&self) -> u64 {
        (self.descriptors / 4).clamp(*RESERVED_DESCRIPTORS.start(), *RESERVED_DESCRIPTORS.end())
    }

    /// The offsets topic is created on first use, so room for its `partitions` partitions is reserved within the
    /// partition limit. Returns the number to reserve, or 0 if that topic could never fit.
    pub fn reserved_for_offsets(&self, partitions: u64) -> u64 {
        if partitions <= self.partitions() { partitions } else { 0 }
    }

    /// The maximum number of inactive segments kept open for reading.
    pub fn open_segments(&self) -> u64 {
        (self.descriptors / 8).min(OPEN_SEGMENTS)
    }

    /// The maximum number of client connections.
    pub fn connections(&self) -> u64 {
        (self.descriptors / 4).max(16)
    }

    /// The maximum number of admin port connections.
    pub fn admin_connections(&self) -> usize {
        (self.reserved_descriptors() / 4) as usize
    }

    /// The default number of worker threads: the cores that the process may use, within its cgroup.
    pub fn threads(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let by_descriptors = usize::try_from(self.descriptors / DESCRIPTORS_PER_THREAD).unwrap_or(usize::MAX);
        cores.min(by_descriptors).max(1)
    }
}

#[cfg(test)]
mod tests {
    use replication::{NodeId, cluster::placement::check_replica_limit};

    use super::*;

    #[test]
    fn partitions_stop_at_the_nearer_limit_and_say_what_to_raise() {
        let limits = Limits { descriptors: 20_000, maps: 65_530 };
        assert_eq!((limits.written_segments(), limits.partitions()), (11_988, 47_952));
        assert!(check_replica_limit(NodeId(2), 47_000, 952, limits.partitions()).is_ok());
        let words = check_replica_limit(NodeId(2), 47_000, 953, limits.partitions()).unwrap_err().to_string();
        assert!(
            ["node 2", "ulimit -n", "47952 partitions at most"].iter().all(|phrase| words.contains(phrase)),
            "{words}"
        );
        assert_eq!(Limits { descriptors: 1 << 20, maps: 65_530 }.written_segments(), 26_621);
        assert!(check_replica_limit(NodeId(2), u64::MAX, 1, limits.partitions()).is_err());
    }

    #[test]
    fn user_topics_leave_capacity_for_the_offsets_topic() {
        for descriptors in [256, 512, 1_024, 4_096] {
            let limits = Limits { descriptors, maps: 65_530 };
            let kept = limits.reserved_for_offsets(50);
            assert_eq!(kept, 50, "{limits:?}");
            let max = limits.partitions() - kept;
            assert!(max >= 10, "{limits:?} leaves {max} partitions to users");
        }
        assert!(Limits { descriptors: 1_024, maps: 65_530 }.partitions() >= 12 * 10 + 50);
        assert_eq!(
            Limits { descriptors: 1_024, maps: 65_530 }.reserved_for_offsets(5_000),
            0,
            "it never fits"
        );
    }

    #[test]
    fn budgets_fit_within_the_os_limits() {
        for descriptors in [64, 256, 1_024, 20_000, 1 << 20] {
            for maps in [1_000, 65_530, 1 << 20] {
                let limits = Limits { descriptors, maps };
                let files = limits.written_segments() + limits.open_segments();
                let own = if limits.partitions() > 0 { limits.reserved_descriptors() } else { 0 };
                assert!(files + limits.connections() + own <= descriptors, "{limits:?}");
                assert!(limits.partitions() == 0 || 2 * files + RESERVED_MAPS <= maps, "{limits:?}");
            }
        }
    }

    #[test]
    fn few_descriptors_mean_few_threads() {
        let threads = |descriptors| Limits { descriptors, maps: 65_530 }.threads();
        assert_eq!((threads(64), threads(256)), (1, 1));
        assert_eq!(threads(1 << 20), std::thread::available_parallelism().unwrap().get());
    }

    #[test]
    fn raising_reaches_the_ceiling() {
        let limits = Limits::raise();
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(limit.current, sys::descriptor_ceiling(limit));
        assert!(limits.descriptors > 0 && limits.maps > 0);
    }
}
