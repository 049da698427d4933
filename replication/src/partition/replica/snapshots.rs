//! Takes, sends and installs Raft snapshots, with the producer state that belongs to them.

use std::{io, sync::Arc};

use bytes::Bytes;
use log_store::{Log, ReplicaId, coverage, producer_state::ProducerState, wal::WalRecord};
use tokio::sync::oneshot;

#[cfg(test)]
use crate::tests::planted::{self, Bug};
use crate::{
    Partition, ReplicationError,
    appends::producers::Producers,
    lock,
    partition::sole_voter::is_only_voter,
    partition::{
        marks::{Boundary, Marks},
        recover::producers_at,
    },
    raft::snapshot::SnapshotContents,
    storage::{
        background::Job,
        flusher::{AfterDurable, Work},
    },
};

impl Partition {
    /// Takes a Raft snapshot at the entry stored in `marks.boundary`, or returns `None` if no entry is stored.
    /// Concurrent `Partition::purge_trimmed` calls each request a snapshot, but the first request clears the boundary. The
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
        let applied = marks.applied;
        let high_watermark = marks.high_watermark;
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

        let this = Arc::clone(self);
        let (sender, written) = oneshot::channel();
        // Run on the background worker, because this blocks on the disk.
        self.host.files.add(Job::Run(Box::new(move |_| {
            let result = this.in_directory(|log: &Log| write_producers(&this, log, at, received_producers));
            // The receiver may have been dropped.
            let _ = sender.send(result.unwrap_or(Err(ReplicationError::TopicDeleted)));
        })));
        written.await.unwrap_or(Err(ReplicationError::Stopping))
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
    pub(crate) async fn install(self: &Arc<Self>, mut contents: SnapshotContents) -> io::Result<()> {
        let Some(last) = contents.log_id else { return Ok(()) };
        let end = Boundary { log_id: last, next_offset: contents.next_offset };

        // The producer state goes into a file of its own, and not into the WAL with the rest of the snapshot.
        let producers = decode_producers(std::mem::take(&mut contents.producers), self.now_ms())?;
        self.persist_producers(end, Some(producers.to_snapshot().into())).await.map_err(io::Error::other)?;
        self.end_caching().await?;

        coverage::mark_if("a snapshot replaces a replica's log", || !self.id.internal && !self.is_blank());
        coverage::mark_if("a new replica starts from a snapshot", || self.is_blank());
        coverage::mark_if("a snapshot has an open transaction", || {
            producers.first_unstable_offset().is_some()
        });
        let durable = install_in_log(self, &contents, end)?;
        durable.await.map_err(|_| io::Error::other("the flusher stopped"))?;

        // Hold the lock, so that no fetch combines the new transaction state with the old offsets.
        let mut marks = lock(&self.marks);
        marks.unstable = producers.first_unstable_offset();
        self.segment_ends.restart_at(contents.next_offset);
        *lock(&self.producers) = Producers::from_committed(producers);
        install_in_marks(&mut marks, self.id.replica, contents, &self.log());
        Ok(())
    }
}

/// Writes the producer state as of `at` to its file. Unless it was received, it is rebuilt from the log.
fn write_producers(
    partition: &Partition,
    log: &Log,
    at: Boundary,
    received: Option<Bytes>,
) -> Result<(), ReplicationError> {
    let files = &partition.host.files;
    let directory = partition.directory();
    let encoded = match received {
        Some(encoded) => encoded,
        None => producers_at(at, &directory, log, files, partition.now_ms())?.to_snapshot().into(),
    };
    files
        .keep_producer_snapshot(&directory, at.next_offset, &encoded)
        .map_err(|error| ReplicationError::Storage(error.to_string()))
}

fn decode_producers(encoded: Bytes, now_ms: i64) -> io::Result<ProducerState> {
    if encoded.is_empty() {
        return Ok(ProducerState::default());
    }
    ProducerState::from_snapshot(&encoded, now_ms).map_err(io::Error::other)
}

/// Queues the WAL record of a received snapshot, and empties the log if it ends before the snapshot does. The receiver
/// is signalled when the record is durable.
fn install_in_log(
    partition: &Partition,
    contents: &SnapshotContents,
    end: Boundary,
) -> io::Result<oneshot::Receiver<()>> {
    let Boundary { log_id, next_offset } = end;
    let replica = partition.id.replica;
    let snapshot = contents.encode();
    let log = partition.log();
    let (sender, durable) = oneshot::channel();

    let keeps_log = log.last_log_id().is_some_and(|last| last.index >= log_id.index);
    let work = if keeps_log {
        Work::record(WalRecord::Snapshot { replica, snapshot }, AfterDurable::Signal(sender))
    } else {
        let mut obsolete_files = log.install(log_id, next_offset).map_err(io::Error::other)?;
        let producers_file = partition.host.files.snapshot_path(&partition.directory(), next_offset);
        obsolete_files.retain(|file| *file != producers_file);
        Work::record(
            WalRecord::Installed { replica, log_id, snapshot, next_offset },
            AfterDurable::Remove(obsolete_files, sender),
        )
    };
    partition.host.lane.push(work);
    Ok(durable)
}

/// Moves the Raft state and the watermarks to the end of a received snapshot.
fn install_in_marks(marks: &mut Marks, replica: ReplicaId, contents: SnapshotContents, log: &Log) {
    marks.applied = contents.log_id;
    marks.durable = marks.durable.max(contents.log_id);
    if let Some(last) = contents.log_id {
        marks.note_synced(last, contents.next_offset);
        marks.sole_voter.apply(last.index, is_only_voter(contents.membership.membership(), replica));
    }
    marks.committed = marks.committed.max(contents.log_id);
    marks.membership = contents.membership.clone();
    marks.high_watermark = marks.high_watermark.max(contents.next_offset);

    // The snapshot may skip the start of a term. If that followed an unclean election, a pending trim would delete new
    // records at the same offsets (see `Marks::begin_term`). So only the snapshot's own start offsets count.
    marks.cancel_pending_trim();
    marks.follow_snapshot(&contents);
    coverage::mark_if("a snapshot has released records", || marks.has_released());

    // The local log may begin even later. That must not delete released records from the bucket.
    if marks.has_released() {
        marks.release_to(log.log_start());
    } else {
        marks.trim_to(log.log_start());
    }

    marks.invariants.installed(contents.log_id);
    marks.snapshot = Some(contents);
}
