//! Fills a new replica from the bucket, for a restore or an unclean election.
//!
//! The replica gets made-up requests, as if from a leader: a snapshot, and then batches with their original epochs. It
//! has no voters until it is made to lead, so one that is filled only in part never serves.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use log_store::{LeaderEpoch, LogId, Marker, RecordBatch, Vote, coverage, mirror::Continuation};
use openraft::{
    raft::{AppendEntriesRequest, AppendEntriesResponse},
    type_config::alias::{SnapshotOf, VoteOf},
};

use super::{Partition, RaftHandle, election::UNCLEAN_EPOCH_STEP};
use crate::{
    ReplicationError,
    archive::{
        Corrupt,
        check::{BLOCKS_PER_REQUEST, Depth},
        manifest::{CutTransaction, Manifest},
        object::headers,
        retry::retried,
        store::{Archive, Stored},
    },
    metadata::NO_REPLICA,
    raft::{
        entry::{Payload, RaftEntry, TypeConfig, to_raft, vote_to_raft},
        snapshot::{Members, Released, SnapshotContents},
    },
};

/// How often in a row a download may fail without progress.
const ATTEMPTS: u32 = 5;
/// The pause after a failed download is this, doubled for each failure in a row.
const BACKOFF_UNIT: Duration = Duration::from_millis(100);
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The last entry of the made-up snapshot.
const SNAPSHOT_END: LogId = LogId { term: 0, index: 2 };
/// How far the epoch of the made-up transaction markers lies above that of the downloaded records.
const MARKER_EPOCH_STEP: u64 = UNCLEAN_EPOCH_STEP / 4;

/// The options of [`Partition::fill_from`].
#[derive(Clone, Copy, Default)]
pub(crate) struct Fill {
    /// Whether objects that are missing or corrupt are left out, and described in the result.
    pub(crate) accepts_loss: bool,
    /// Whether the records are downloaded even if the topic could leave them in the bucket.
    pub(crate) must_download: bool,
}

/// Plays the leader of a replica that is being filled.
struct Filling<'a> {
    partition: &'a Partition,
    raft_handle: &'a RaftHandle,
    vote: VoteOf<TypeConfig>,
    /// The last entry that the replica was sent.
    last: LogId,
    /// The producers whose transaction at the end of the downloaded records is aborted later.
    aborting: Vec<i64>,
    /// The offsets that were left out; `None` if none may be.
    losses: Option<Vec<String>>,
}

impl Partition {
    /// Fills a blank replica from the archive of its own cluster.
    pub(crate) async fn fill_from_own_archive(self: &Arc<Self>) -> Result<(), ReplicationError> {
        let archive = self.archive()?;
        let stored = retried(&|| Box::pin(archive.repaired_manifest(self.prefix(), self.now_ms()))).await?;
        self.fill_from(&archive, &stored, Fill::default()).await.map(drop)
    }

    /// Makes a blank replica continue where the manifest ends. If the topic stays local, its records are downloaded.
    ///
    /// # Errors
    /// `Rejected` if another blank replica may succeed with a newer manifest.
    pub(crate) async fn fill_from(
        self: &Arc<Self>,
        archive: &Archive,
        stored: &Stored,
        fill: Fill,
    ) -> Result<Vec<String>, ReplicationError> {
        let manifest = &*stored.manifest;
        if manifest.end == 0 {
            return Ok(Vec::new());
        }
        if !self.is_blank() {
            return Err(ReplicationError::Storage(format!(
                "{self:?} is not empty, and cannot be filled from the bucket"
            )));
        }
        let raft_handle = self.awake().await.ok_or_else(|| self.reject())?;

        let stays_local =
            fill.must_download || self.is_internal() || manifest.is_downloaded(&self.log().config());
        let writer_term = stored.writer.epoch.term();
        let own_term = self.vote().map_or(0, |vote| vote.term);
        let term = writer_term.max(own_term) + 1;
        let mut filling = Filling {
            partition: self,
            raft_handle: &raft_handle,
            vote: made_up_vote(term),
            last: SNAPSHOT_END,
            aborting: Vec::new(),
            losses: fill.accepts_loss.then(Vec::new),
        };

        if stays_local {
            coverage::mark("a replica is downloaded from the bucket");
            filling.install(manifest, manifest.log_start).await?;
            filling.download(archive, &stored.manifest).await?;
        } else {
            coverage::mark("a replica starts at the end of the bucket");
            filling.install(manifest, manifest.end).await?;
        }

        // End the transactions whose markers were not uploaded. A rebuilt manifest lists none, so look at the log too.
        let mut unended = filling.open_transactions().await?;
        unended.extend(&manifest.cut);
        // The lost replicas had other records at these offsets, so the markers get an epoch of their own.
        let marker_term = term + MARKER_EPOCH_STEP;
        filling.vote = made_up_vote(marker_term);
        coverage::mark_if("a transaction's marker was not uploaded", || !unended.is_empty());
        filling.append_markers(unended.into_iter().collect(), marker_term).await?;

        Ok(filling.losses.unwrap_or_default())
    }
}

/// The vote of a leader that does not exist.
fn made_up_vote(term: u64) -> VoteOf<TypeConfig> {
    vote_to_raft(Vote { term, node: NO_REPLICA.0, committed: true })
}

impl Filling<'_> {
    fn failed(&self, error: &dyn std::fmt::Display) -> ReplicationError {
        ReplicationError::Storage(format!("cannot fill {:?} from the bucket: {error}", self.partition))
    }

    /// Installs a snapshot after which the local log begins at `local_start`.
    async fn install(&self, manifest: &Manifest, local_start: i64) -> Result<(), ReplicationError> {
        let released = Released { log_start: manifest.log_start, epochs: manifest.epochs.clone() };
        let snapshot = SnapshotContents {
            log_id: Some(self.last),
            membership: Members::new(Some(to_raft(self.last)), Default::default()),
            next_offset: local_start,
            local_start,
            released: (manifest.log_start < local_start).then_some(released),
            producers: Bytes::new(),
        };
        let snapshot = SnapshotOf::<TypeConfig, SnapshotContents> { meta: snapshot.meta(), snapshot };
        self.raft_handle
            .install_full_snapshot(self.vote, snapshot)
            .await
            .map(drop)
            .map_err(|error| self.failed(&error))
    }

    /// Appends all records of the `first` manifest. After a fault of the bucket, continues with the current manifest.
    async fn download(&mut self, archive: &Archive, first: &Arc<Manifest>) -> Result<(), ReplicationError> {
        let mut manifest = Arc::clone(first);
        let mut failures = 0;
        loop {
            let last_before = self.last;
            let error = match self.download_upto(archive, &manifest, first.end).await {
                Err(error @ ReplicationError::Bucket(_)) => error,
                result => return result,
            };

            let has_progressed = self.last != last_before;
            failures = if has_progressed { 1 } else { failures + 1 };
            if failures == ATTEMPTS {
                let is_skipped = self.skip_object(archive, &manifest, first.end).await?;
                if !is_skipped {
                    return Err(error);
                }
                failures = 0;
            }
            tokio::time::sleep(BACKOFF_UNIT * 2u32.pow(failures)).await;

            // A running cluster merges objects, so the manifest may be out of date.
            let Ok(Stored { manifest: current, .. }) = archive.manifest(self.partition.prefix()).await else {
                continue;
            };
            if current.end == 0 {
                continue;
            }

            // The objects of a later compaction may lack the tombstone of a downloaded key.
            let is_compacted_again = current.refreshed_ms != first.refreshed_ms;
            let has_the_rest =
                current.log_start <= self.partition.log().next_offset() && first.end <= current.end;
            if is_compacted_again || !has_the_rest {
                let reason = format!("its objects were replaced during the download, so try again ({error})");
                return Err(ReplicationError::Rejected(reason));
            }
            manifest = current;
        }
    }

    /// Fills the rest of the current object with empty batches, if it is damaged and that loss is accepted. Returns
    /// whether it did.
    async fn skip_object(
        &mut self,
        archive: &Archive,
        manifest: &Manifest,
        end: i64,
    ) -> Result<bool, ReplicationError> {
        let next = self.partition.log().next_offset();
        let Some(losses) = &mut self.losses else { return Ok(false) };
        let Some(row) = manifest.rows_in(next..end).first() else { return Ok(false) };
        let Some(fault) = archive.fault(self.partition.prefix(), row, Depth::AllBlocks).await? else {
            return Ok(false);
        };

        let end = end.min(row.end);
        losses.push(format!(
            "the offsets {next}..{end} are left out, with any tombstones among them ({fault})"
        ));

        // If its marker is lost, a transaction would end as its producer's next one does. Each marker takes one of the
        // lost offsets. These may be too few, so the aborts come first.
        let mut open: Vec<_> = self.open_transactions().await?.into_iter().collect();
        open.sort_by_key(|(_, transaction)| transaction.commits);
        open.truncate((end - next) as usize);
        self.append_markers(open, self.last.term).await?;

        let gaps = Continuation::toward(self.partition.log().next_offset(), end);
        self.append(gaps.batches, row.last_append_ms).await?;
        Ok(true)
    }

    /// The transactions that are open at the end of the log, with their outcomes.
    async fn open_transactions(&self) -> Result<BTreeMap<i64, CutTransaction>, ReplicationError> {
        let partition = self.partition;
        loop {
            // A replica that has stopped applies nothing more, so the wait would never end.
            partition.require_online()?;
            let applied = partition.applied().last;
            if applied >= Some(self.last) {
                break;
            }
            tokio::time::sleep(APPLY_POLL_INTERVAL).await;
        }

        let mut open = BTreeMap::new();
        for (id, producer) in partition.open_transactions() {
            let commits = !self.aborting.contains(&id);
            open.insert(id, CutTransaction { producer_epoch: producer.epoch, commits });
        }
        Ok(open)
    }

    async fn append_markers(
        &mut self,
        transactions: Vec<(i64, CutTransaction)>,
        term: u64,
    ) -> Result<(), ReplicationError> {
        let now_ms = self.partition.now_ms();
        let mut markers = Vec::new();
        for (offset, (producer, cut)) in (self.partition.log().next_offset()..).zip(transactions) {
            let marker = Marker { commits: cut.commits, coordinator_epoch: 0 };
            let mut batch = marker.into_batch(producer, cut.producer_epoch, now_ms);
            batch.set_base_offset(offset);
            batch.set_leader_epoch(LeaderEpoch::of_term(term));
            markers.push(batch);
        }
        self.append(markers, now_ms).await
    }

    /// Appends the records from the end of the log up to `end`, without retrying.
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
                    let batches = self.continuation(manifest, &block?, log.next_offset(), end)?;
                    self.append(batches, row.last_append_ms).await?;

                    let next = log.next_offset();
                    self.aborting = index.aborted_in(next..next).map(|aborted| aborted.producer_id).collect();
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
        manifest: &Manifest,
        block: &Bytes,
        mut next: i64,
        end: i64,
    ) -> Result<Vec<RecordBatch>, ReplicationError> {
        let mut rest = block.clone();
        let mut batches = Vec::new();
        for header in headers(block).take_while(|header| header.base_offset < end) {
            let copy = Continuation::of(rest.split_to(header.size()), next, self.partition.max_batch_bytes());
            if let Some(error) = copy.error {
                return Err(self.failed(&error));
            }
            next = copy.next_offset;

            // Where a repair has guessed the epochs, the objects differ from the manifest, with which the log must agree.
            let epoch = manifest.epoch_at(header.last_offset()).unwrap_or(header.leader_epoch());
            for mut batch in copy.batches {
                batch.set_leader_epoch(epoch);
                batches.push(batch);
            }
        }
        Ok(batches)
    }

    /// Sends the batches to the replica as committed entries.
    async fn append(&mut self, batches: Vec<RecordBatch>, appended_ms: i64) -> Result<(), ReplicationError> {
        self.partition.host.space.admit()?;

        let prev_log_id = Some(to_raft(self.last));
        let mut entries = Vec::new();
        for mut batch in batches {
            // Raft requires that terms never decrease, and that none exceeds the leader's.
            let original_term = batch.leader_epoch().term();
            let term = original_term.max(self.last.term).min(self.vote.leader_id.term);
            batch.set_leader_epoch(LeaderEpoch::of_term(term));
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
        match self.raft_handle.append_entries(request).await.map_err(|error| self.failed(&error))? {
            AppendEntriesResponse::Success => Ok(()),
            other => Err(self.failed(&other)),
        }
    }
}
