//! Draws the thresholds and settings of real nodes, and collects the coverage marks that they reach.

use std::{collections::BTreeSet, path::Path};

use log_store::coverage;

use super::random::Random;
use crate::support::cluster::Cluster;

/// The arguments for one start of a node. The nodes of a cluster need not agree, and a restart draws again.
pub(super) fn arguments(random: &mut Random) -> Vec<String> {
    vec![
        format!("--draw-thresholds={}", random.next()),
        format!("--set=wal.file.bytes={}", (2 << 20) << random.below(3)),
        format!("--set=log.retention.check.interval.ms={}", 100 + random.below(400)),
        format!("--set=log.cleaner.backoff.ms={}", 200 + random.below(1800)),
        format!("--set=producer.id.expiration.ms={}", 120_000 << random.below(4)),
    ]
}

/// The marks that the nodes have logged.
#[derive(Default)]
pub(super) struct Marks(BTreeSet<String>);

impl Marks {
    /// Call this before nodes are ended.
    pub(super) fn collect(&mut self, cluster: &Cluster) {
        for log in cluster.nodes.iter().flatten().map(|node| node.log()) {
            self.0.extend(
                log.lines().filter_map(|line| Some(line.split_once(coverage::LOG_PREFIX)?.1.to_owned())),
            );
        }
    }

    /// Prints the marks of a crate that no node has reached, and returns their number.
    pub(super) fn report_missed(&self, folder: &str) -> usize {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(folder);
        let all = coverage::marks_in(&path).expect("the source files");
        let missed = Vec::from_iter(all.iter().filter(|it| !self.0.contains(*it)));
        println!("{folder}: {} of {} marks were not reached: {missed:#?}", missed.len(), all.len());
        missed.len()
    }
}
