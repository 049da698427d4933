//! Erasures in a history. Each takes one key's records, and in the end no file and no object may have their bytes.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use log_store::{disk::Disk, erasure::ErasedOffsets};
use tokio::time::{Instant, timeout};

use super::{
    super::{TOPICS, sleep_ms},
    COMPACTED, History,
    checks::{batches, offsets_of},
    workload::Record,
};
use crate::{Partition, lock};

/// The keys that all producers use, in transactions too.
const COMMON_KEYS: u64 = 6;
const ERASURE_TIMEOUT: Duration = Duration::from_secs(120);

/// The offsets in a compacted log that have no record of another key. A replica that is compacted less may have the key's
/// earlier values in the leader's holes.
fn all_but_other_keys(leader: &Partition, key: u8, start: i64, end: i64) -> BTreeSet<i64> {
    let mut offsets = BTreeSet::from_iter(start..end);
    let _files = lock(leader.directory_owner());
    for batch in batches(leader, start, end).iter().filter(|batch| !batch.header().is_control()) {
        let mut records = batch.stream().unwrap();
        while let Some(record) = records.next_record().transpose().unwrap() {
            if record.key != Some(&[key]) {
                offsets.remove(&record.offset);
            }
        }
    }
    offsets
}

/// A record's key, value and header count, as a batch has them.
fn bytes_of(record: &Record) -> Option<Vec<u8>> {
    let value = record.value.as_ref()?.as_bytes();
    Some([&[2, record.key, 2 * value.len() as u8], value, &[0]].concat())
}

fn files_in(directory: &Path, found: &mut Vec<(String, Vec<u8>)>) {
    for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            files_in(&path, found);
        } else if let Ok(bytes) = fs::read(&path) {
            found.push((path.display().to_string(), bytes));
        }
    }
}

impl History {
    /// Searches and confirms an erasure, unless a fault prevents it.
    pub(super) async fn erase_a_key(&mut self) {
        let topic = self.cluster.chance.below(TOPICS.len() as u64) as usize;
        let key = self.cluster.chance.below(COMMON_KEYS) as u8;
        let id = self.cluster.topics[topic].id;
        let (Some(leader), Some(controller)) = (self.cluster.network.leader(id), self.cluster.controller())
        else {
            return;
        };
        let Some(held) = leader.offsets().ok().and(offsets_of(&leader)) else { return };
        let end = held.high_watermark;

        let mut known = lock(&self.workload.model).acknowledged[topic].clone();
        known.retain(|offset, (record, _)| record.key == key && *offset < end);
        let mut offsets = BTreeSet::from_iter(known.keys().copied());
        if topic == COMPACTED {
            offsets.extend(all_but_other_keys(&leader, key, held.log_start, end));
        }
        let mut part = ErasedOffsets::new(held.epoch);
        for offset in offsets {
            part.push(offset..offset + 1);
        }
        if part.ranges().is_empty() {
            return;
        }
        // As a search does, so that a restore has the successors of the compacted values.
        if topic == COMPACTED && self.tiering.is_some() {
            let Some(node) = self.cluster.members[self.cluster.node_of(&leader)].node.clone() else { return };
            if !matches!(
                timeout(Duration::from_secs(2), node.tier().flush(&leader, i64::MAX)).await,
                Ok(Ok(_))
            ) {
                return;
            }
        }
        drop(leader);

        tracing::info!(topic, key, ?part, "erasing");
        let losses = {
            let mut model = lock(&self.workload.model);
            let below = end.max(model.erased_end(topic, key));
            model.erased_below[topic].insert(key, below);
            model.losses
        };
        let erased = timeout(Duration::from_secs(2), controller.erase(id, vec![(0, part)])).await;
        if matches!(erased, Ok(Ok(()))) && lock(&self.workload.model).losses == losses {
            lock(&self.workload.model)
                .erased_bytes
                .extend(known.values().filter_map(|(record, _)| bytes_of(record)));
        }
    }

    /// As an operator would, it also removes the files that an erasure waits for.
    pub(super) async fn is_erasing(&self) -> bool {
        let image = self.cluster.elected().await.metadata();
        for (node, problem) in image.erasures.unfinished.values().flat_map(|it| &it.progress.problems) {
            let member = &self.cluster.members[node.0 as usize - 1];
            let mut files = Vec::new();
            files_in(&member.dir.path().join("unclaimed"), &mut files);
            for (path, _) in files.iter().filter(|(path, _)| problem.contains(path)) {
                let path = Path::new(path);
                let _ =
                    member.disk.remove_file(path).and_then(|()| member.disk.sync_dir(path.parent().unwrap()));
            }
        }
        !image.erasures.unfinished.is_empty()
    }

    /// Call this once all faults have ended.
    pub(super) async fn check_erased_bytes(&self) {
        let seed = self.cluster.seed;
        let begun = Instant::now();
        while self.is_erasing().await {
            let erasures = self.cluster.elected().await.metadata().erasures.clone();
            assert!(begun.elapsed() < ERASURE_TIMEOUT, "seed {seed}: an erasure does not end: {erasures:?}");
            sleep_ms(200).await;
        }

        let mut files = self.tiering.iter().flat_map(|tiering| tiering.objects()).collect();
        for member in &self.cluster.members {
            files_in(member.dir.path(), &mut files);
        }
        let model = lock(&self.workload.model);
        for (name, bytes) in files {
            for at in (0..bytes.len().saturating_sub(2)).filter(|at| bytes[*at] == 2) {
                let record = bytes.get(at..at + 4 + usize::from(bytes[at + 2] / 2)).unwrap_or_default();
                let text = String::from_utf8_lossy(record);
                assert!(
                    !model.erased_bytes.contains(record),
                    "seed {seed}: {name} has {text:?} at byte {at}"
                );
            }
        }
    }
}
