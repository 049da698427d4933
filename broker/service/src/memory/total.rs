//! Finds out how much memory the process may use.

use std::{fs, path::Path};

use rustix::process::{Resource, getrlimit};

/// `RLIMIT_DATA` also counts address space that is mostly unused: the stacks of the threads, and what openraft reserves
/// for each active replica.
const UNUSED_ADDRESS_SPACE: u64 = 512 << 20;

/// The lowest of the cgroup's limit, the usable part of `RLIMIT_DATA` and the physical memory.
pub(super) fn detect() -> Option<u64> {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let cgroup = cgroup_memory(Path::new("/sys/fs/cgroup"), &own);
    let data = getrlimit(Resource::Data).current.map(|it| it - UNUSED_ADDRESS_SPACE.min(it / 16 * 7));
    [cgroup, data, log_store::sys::physical_memory()].into_iter().flatten().min()
}

/// The lowest memory limit among this process's cgroups (v1 or v2) and their ancestors. `own` is the contents of
/// `/proc/self/cgroup`.
fn cgroup_memory(root: &Path, own: &str) -> Option<u64> {
    let limit_of = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let (root, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            _ if controllers.split(',').any(|it| it == "memory") => {
                (root.join("memory"), "memory.limit_in_bytes")
            }
            _ => return None,
        };
        let read =
            |group: &Path| fs::read_to_string(root.join(group).join(file)).ok()?.trim().parse::<u64>().ok();
        Path::new(path).ancestors().filter_map(read).min()
    };
    own.lines().filter_map(limit_of).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_cgroup_counts() {
        let root = tempfile::tempdir().unwrap();
        for (group, file, limit) in [
            ("pod", "memory.max", "1000\n"),
            ("pod/broker", "memory.max", "max\n"),
            ("memory", "memory.limit_in_bytes", "2000\n"),
        ] {
            fs::create_dir_all(root.path().join(group)).unwrap();
            fs::write(root.path().join(group).join(file), limit).unwrap();
        }
        let limits =
            ["0::/pod/broker\n", "0::/\n", "3:cpu:/pod\n2:memory:/docker/a\n", "2:cpu,memory:/\n", ""]
                .map(|own| cgroup_memory(root.path(), own));
        assert_eq!(limits, [Some(1000), None, Some(2000), Some(2000), None]);
    }
}
