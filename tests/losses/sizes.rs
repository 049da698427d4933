//! A topic whose records are only in the bucket must not look empty.

use super::Bench;
use crate::support::{cluster::Cluster, http::send, wait::eventually};

#[test]
fn every_size_has_the_remote_bytes_beside_it() {
    let bench = Bench::start(Cluster::alone);
    bench.site.ok("topic create local -p 1 -c remote.storage.enable=false");
    bench.site.ok("topic create t -p 2");
    bench.site.ok("produce t a b c");
    bench.site.ok("tier flush t");
    let remote_bytes = bench.total("tier status t", "remote_bytes");
    assert!(remote_bytes > 0);

    assert_eq!(bench.total("topic list", "remote_bytes"), remote_bytes);
    assert_eq!(bench.total("topic describe t", "remote_bytes"), remote_bytes);
    for line in ["topic list -O wide", "topic describe t"] {
        assert!(bench.site.ok(line).contains("REMOTE-BYTES"), "{line}");
    }
    for line in ["topic describe local", "topic describe t -O csv"] {
        assert!(!bench.site.ok(line).to_lowercase().contains("remote"), "{line}");
    }

    eventually("the statistics have the remote bytes", || {
        let stats = send(&bench.site.urls[0], "GET /v1/stats/topics/t", &[], b"").1;
        let partitions = stats["partitions"].as_array().expect("partitions");
        let sum: u64 = partitions.iter().filter_map(|partition| partition["remote_bytes"].as_u64()).sum();
        stats["topic"]["remote_bytes"] == remote_bytes && sum == remote_bytes
    });
}
