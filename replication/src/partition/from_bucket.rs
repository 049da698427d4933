//! Fills a new replica from the bucket, for a restore or an unclean election.
//!
//! The replica gets made-up requests, as if from a leader: a snapshot, and then batches with their original epochs. It
//! has no voters until it is made to lead, so one that is filled only in part never serves.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use log_store::{LogId, Marker, RecordBatch, Vote, coverage, mirror::Continuation};
use openraft::{
    raft::{AppendEntriesRequest, AppendEntriesResponse},
    type_config::alias::{SnapshotOf, VoteOf},
};

use super::{Partition, RaftHandle, election::UNCLEAN_EPOCH_STEP};
use crate::{
    ReplicationError,
    archive::{
        Corrupt,
        manifest::Manifest,
        object::headers,
        store::{Archive, Stored},
    },
    metadata::NO_REPLICA,
    raft::{
        entry::{Payload, RaftEntry, TypeConfig, to_raft, vote_to_raft},
        snapshot::{Members, Released, SnapshotContents},
    },
};

const BLOCKS_PER_REQUEST: usize = 8;
/// How often in a row a download may fail without progress.
const ATTEMPTS: u32 = 5;

impl Stored {
    /// Whether the bucket has committed records that a log with this end lacks. That log would reuse their offsets.
    pub(crate) fn is_ahead_of(&self, last: Option<LogId>, end_offset: i64) -> bool {
        let term = last.map_or(0, |it| it.term.cast_signed());
        // An earlier unclean election has ignored the bucket.
        let is_superseded = term > i64::from(self.writer.epoch) + UNCLEAN_EPOCH_STEP.cast_signed() / 2;
        !is_superseded
            && (end_offset < self.manifest.end
                || self.manifest.last_epoch().is_some_and(|it| term < it.into()))
    }
}

struct Filling<'a> {
    partition: &'a Partition,
    raft_handle: &'a RaftHandle,
    vote: VoteOf<TypeConfig>,
    last: LogId,
}

impl Partition {
    /// Makes a blank replica continue where the manifest ends. If the topic stays local, its records are downloaded.
    pub(crate) async fn fill_from(
        self: &Arc<Self>,
        archive: &Archive,
        stored: &Stored,
    ) -> Result<(), ReplicationError> {
        let manifest = &*stored.manifest;
        if manifest.end == 0 {
            return Ok(());
        }
        if !self.is_blank() {
            return Err(ReplicationError::Storage(format!(
                "{self:?} is not empty, and cannot be filled from the bucket"
            )));
        }
        let raft_handle = self.awake().await.ok_or_else(|| self.reject())?;
        let stays_local = self.is_internal() || self.log().config().stays_local();
        let term = u64::from(stored.writer.epoch.unsigned_abs()).max(self.vote().map_or(0, |it| it.term)) + 1;
        let vote = vote_to_raft(Vote { term, node: NO_REPLICA.0, committed: true });
        let mut filling =
            Filling { partition: self, raft_handle: &raft_handle, vote, last: LogId { term: 0, index: 2 } };
        if stays_local {
            coverage::mark("a replica is downloaded from the bucket");
            filling.install(manifest, manifest.log_start).await?;
            filling.download(archive, &stored.manifest).await?;
        } else {
            coverage::mark("a replica starts at the end of the bucket");
            filling.install(manifest, manifest.end).await?;
        }
        // The lost replicas had other records at these offsets, so the markers get an epoch of their own.
        let term = term + UNCLEAN_EPOCH_STEP / 4;
        filling.vote = vote_to_raft(Vote { term, node: NO_REPLICA.0, committed: true });
        let mut markers = Vec::new();
        for (offset, (producer, cut)) in (manifest.end..).zip(&manifest.cut) {
            coverage::mark("a transaction's marker was not uploaded");
            let marker = Marker { commits: cut.commits, coordinator_epoch: 0 };
            let mut batch = marker.into_batch(*producer, cut.producer_epoch, self.now_ms());
            batch.set_base_offset(offset);
            batch.set_leader_epoch(super::marks::epoch_of(term));
            markers.push(batch);
        }
        filling.append(markers, self.now_ms()).await
    }
}

impl Filling<'_> {
    fn failed(&self, error: &dyn std::fmt::Display) -> ReplicationError {
        ReplicationError::Storage(format!("cannot fill {:?} from the bucket: {error}", self.partition))
    }

    async fn install(&self, manifest: &Manifest, local_start: i64) -> Result<(), ReplicationError> {
        let released = Released { log_start: manifest.log_start, epochs: manifest.epochs.clone() };
        let snapshot = SnapshotContents {
            log_id: Some(self.last),
            membership: Members::new(Some(to_raft(self.last)), Default::default()),
            next_offset: local_start,
            log_start: local_start,
            released: (manifest.log_start < local_start).then_some(released),
            producers: Bytes::new(),
        };
        let snapshot = SnapshotOf::<TypeConfig, SnapshotContents> { meta: snapshot.meta(), snapshot };
        self.raft_handle
            .install_full_snapshot(self.vote, snapshot)
            .await
            .map(drop)
            .map_err(|it| self.failed(&it))
    }

    async fn download(&mut self, archive: &Archive, first: &Arc<Manifest>) -> Result<(), ReplicationError> {
        let mut manifest = Arc::clone(first);
        let mut failures = 0;
        loop {
            let before = self.last;
            let error = match self.download_upto(archive, &manifest, first.end).await {
                Err(error @ ReplicationError::Bucket(_)) => error,
                result => return result,
            };
            failures = if self.last == before { failures + 1 } else { 1 };
            if failures == ATTEMPTS {
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(100 << failures)).await;
            // A running cluster merges objects. Those of a later compaction may lack the tombstone of a downloaded key.
            let Ok(Stored { manifest: current, .. }) = archive.manifest(self.partition.prefix()).await else {
                continue;
            };
            let next = self.partition.log().next_offset();
            if current.refreshed_ms != first.refreshed_ms
                || current.log_start > next
                || current.end < first.end
            {
                return Err(ReplicationError::Bucket(format!(
                    "its objects were replaced during the download: {error}"
                )));
            }
            manifest = current;
        }
    }

    async fn download_upto(
        &mut self,
        archive: &Archive,
        manifest: &Manifest,
        end: i64,
    ) -> Result<(), ReplicationError> {
        let prefix = self.partition.prefix();
        let log = self.partition.log();
        for row in manifest.rows_in(log.next_offset()..end) {
            let key = prefix.object(row.name);
            let end = end.min(row.end);
            let index = archive.index(prefix, row).await?;
            for blocks in index.blocks_in(&(log.next_offset()..end)).chunks(BLOCKS_PER_REQUEST) {
                for block in archive.blocks(key.clone(), blocks.to_vec()).await {
                    let batches = self.continuation(&block?, log.next_offset(), end)?;
                    self.append(batches, row.last_append_ms).await?;
                }
            }
            if log.next_offset() != end {
                return Err(Corrupt("it does not end where the manifest says").of(&key));
            }
        }
        Ok(())
    }

    /// The batches of a block from offset `next` on. An empty batch becomes one Raft entry, however many it stood for.
    fn continuation(
        &self,
        block: &Bytes,
        mut next: i64,
        end: i64,
    ) -> Result<Vec<RecordBatch>, ReplicationError> {
        let mut rest = block.clone();
        let mut batches = Vec::new();
        for header in headers(block).take_while(|it| it.base_offset < end) {
            let copy = Continuation::of(rest.split_to(header.size()), next, self.partition.max_batch_bytes());
            if let Some(error) = copy.error {
                return Err(self.failed(&error));
            }
            next = copy.next_offset;
            for mut batch in copy.batches {
                batch.set_leader_epoch(header.partition_leader_epoch);
                batches.push(batch);
            }
        }
        Ok(batches)
    }

    async fn append(&mut self, batches: Vec<RecordBatch>, appended_ms: i64) -> Result<(), ReplicationError> {
        self.partition.host.space.admit()?;
        let prev_log_id = Some(to_raft(self.last));
        let mut entries = Vec::new();
        for mut batch in batches {
            let term =
                self.last.term.max(batch.leader_epoch().unsigned_abs().into()).min(self.vote.leader_id.term);
            batch.set_leader_epoch(super::marks::epoch_of(term));
            self.last = LogId { term, index: self.last.index + 1 };
            entries.push(RaftEntry {
                log_id: to_raft(self.last),
                payload: Payload::Copy { batch, appended_ms },
            });
        }
        let request = AppendEntriesRequest {
            vote: self.vote,
            prev_log_id,
            entries,
            leader_commit: Some(to_raft(self.last)),
        };
        match self.raft_handle.append_entries(request).await.map_err(|it| self.failed(&it))? {
            AppendEntriesResponse::Success => Ok(()),
            other => Err(self.failed(&other)),
        }
    }
}
