//! Takes, sends and installs Raft snapshots, with the producer state that belongs to them.

use std::sync::Arc;

use bytes::Bytes;
use log_store::{Log, coverage, producer_state::ProducerState, wal::WalRecord};
use tokio::sync::oneshot;

#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    Partition, ReplicationError,
    appends::producers::Producers,
    lock,
    partition::{
        marks::{Boundary, Marks},
        recover::producers_at,
        storage::{
            background::Job,
            flusher::{AfterDurable, Work},
        },
    },
    raft::snapshot::SnapshotContents,
};

impl Partition {
    /// Takes a Raft snapshot at the entry stored in `marks.boundary`, or returns `None` if no entry is stored.
    /// Concurrent `Partition::release` calls each request a snapshot, but the first request clears the boundary. The
    /// other requests must not take a snapshot at a later entry instead, because openraft would then purge the log up
    /// to that later entry.
    pub(crate) fn take_snapshot(&self) -> Option<SnapshotContents> {
        let mut marks = lock(&self.marks);
        let (Boundary { log_id, next_offset }, members) = marks.boundary.take()?;
        let is_newer = marks.snapshot.as_ref().and_then(|snapshot| snapshot.log_id) < Some(log_id);
        is_newer.then(|| marks.take_snapshot(&self.log(), Some(log_id), next_offset, members))
    }

    /// Takes a snapshot at the last applied entry. openraft requests this when it starts with a purged log and no
    /// snapshot. In production every purge also persists a snapshot, so only openraft's storage test suite gets here.
    pub(crate) fn take_snapshot_now(&self) -> SnapshotContents {
        let mut marks = lock(&self.marks);
        let (applied, high_watermark) = (marks.applied, marks.high_watermark);
        let members = marks.membership.clone();
        marks.take_snapshot(&self.log(), applied, high_watermark, members)
    }

    /// Persists the producer state as of `at`, the last entry of a Raft snapshot. That state cannot be rebuilt once the
    /// earlier batches are purged. If the snapshot came from the leader, `received_producers` holds the state to
    /// persist.
    pub(in crate::partition) async fn persist_producers(
        self: &Arc<Self>,
        at: Boundary,
        received_producers: Option<Bytes>,
    ) -> Result<(), ReplicationError> {
        test_hook! {
            if planted::has(Bug::ProducersNotKept) {
                return Ok(());
            }
        }
        let (sender, kept) = oneshot::channel();
        let this = Arc::clone(self);
        let keep = move |log: &Log| {
            let bytes = match received_producers {
                Some(bytes) => bytes,
                None => producers_at(at, &this.directory(), log, &this.host.files, this.now_ms())?
                    .to_snapshot()
                    .into(),
            };
            let kept = this.host.files.keep_producer_snapshot(&this.directory(), at.next_offset, &bytes);
            kept.map_err(|error| ReplicationError::Storage(error.to_string()))
        };
        let this = Arc::clone(self);
        // Run on the background worker, because this blocks on the disk.
        self.host.files.add(Job::Run(Box::new(move |_| {
            // The receiver may have been dropped.
            let _ = sender.send(this.in_directory(keep).unwrap_or(Err(ReplicationError::TopicDeleted)));
        })));
        kept.await.unwrap_or(Err(ReplicationError::Stopping))
    }

    /// The last snapshot with the producer state attached, for sending to a follower.
    pub(crate) fn snapshot_to_send(&self) -> Result<Option<SnapshotContents>, ReplicationError> {
        let Some(mut snapshot) = self.snapshot() else { return Ok(None) };
        test_hook! {
            if planted::has(Bug::SnapshotWithoutProducers) {
                return Ok(Some(snapshot));
            }
        }
        if let Some(log_id) = snapshot.log_id {
            let at = Boundary { log_id, next_offset: snapshot.next_offset };
            let mut producers =
                producers_at(at, &self.directory(), &self.log(), &self.host.files, self.now_ms())?;
            // The follower may get the rest of the log from another leader, which has compacted the markers away.
            producers.close_ended(lock(&self.producers).committed_mut());
            snapshot.producers = producers.to_snapshot().into();
        }
        Ok(Some(snapshot))
    }

    /// The last snapshot taken or installed.
    pub(crate) fn snapshot(&self) -> Option<SnapshotContents> {
        lock(&self.marks).snapshot.clone()
    }

    /// Installs a snapshot from a leader, which replaces everything up to its end.
    pub(crate) async fn install(self: &Arc<Self>, mut contents: SnapshotContents) -> std::io::Result<()> {
        let Some(last) = contents.log_id else { return Ok(()) };
        let at = Boundary { log_id: last, next_offset: contents.next_offset };
        let known = match std::mem::take(&mut contents.producers) {
            none if none.is_empty() => ProducerState::default(),
            received_producers => ProducerState::from_snapshot(&received_producers, self.now_ms())
                .map_err(std::io::Error::other)?,
        };
        self.persist_producers(at, Some(known.to_snapshot().into())).await.map_err(std::io::Error::other)?;
        self.end_caching().await?;
        let replica = self.id.replica;
        coverage::mark_if("a snapshot replaces a replica's log", || !self.id.internal && !self.is_blank());
        coverage::mark_if("a new replica starts from a snapshot", || self.is_blank());
        coverage::mark_if("a snapshot has an open transaction", || known.first_unstable_offset().is_some());
        let (sender, durable) = oneshot::channel();
        let snapshot = contents.encode();
        let work = if self.log().last_log_id().is_some_and(|end| end.index >= last.index) {
            // The log already reaches the snapshot's last entry, so keep it and only record the snapshot.
            Work::record(WalRecord::Snapshot { replica, snapshot }, AfterDurable::Signal(sender))
        } else {
            let next_offset = contents.next_offset;
            let mut files = self.log().install(last, next_offset).map_err(std::io::Error::other)?;
            let kept = self.host.files.snapshot_path(&self.directory(), next_offset);
            files.retain(|file| *file != kept);
            Work::record(
                WalRecord::Installed { replica, log_id: last, snapshot, next_offset },
                AfterDurable::Remove(files, sender),
            )
        };
        self.host.lane.push(work);
        durable.await.map_err(|_| std::io::Error::other("the flusher stopped"))?;
        // Hold the lock, so that no fetch combines the new transaction state with the old offsets.
        let mut marks = lock(&self.marks);
        marks.unstable = known.first_unstable_offset();
        self.segment_ends.restart_at(contents.next_offset);
        *lock(&self.producers) = Producers::from_committed(known);

        self.installed(&mut marks, contents);
        Ok(())
    }

    fn installed(&self, marks: &mut Marks, contents: SnapshotContents) {
        marks.applied = contents.log_id;
        marks.durable = marks.durable.max(contents.log_id);
        if let Some(last) = contents.log_id {
            marks.note_synced(last, contents.next_offset);
        }
        marks.committed = marks.committed.max(contents.log_id);
        marks.membership = contents.membership.clone();
        marks.high_watermark = marks.high_watermark.max(contents.next_offset);
        // The snapshot may skip the start of a term; see `Marks::begin_term`.
        marks.cancel_trim_above(0);
        marks.follow_snapshot(&contents);
        coverage::mark_if("a snapshot has released records", || marks.has_released());
        match marks.has_released() {
            true => marks.release_to(self.log().log_start()),
            false => marks.trim_to(self.log().log_start()),
        }
        marks.invariants.installed(contents.log_id);
        marks.snapshot = Some(contents);
    }
}
