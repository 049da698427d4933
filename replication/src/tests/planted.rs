//! Bugs that the cluster simulation injects into production code, to show that it detects them.

use std::cell::Cell;

use log_store::{
    BatchHeader,
    producer_state::{Producer, RecentBatch},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// Snapshots omit the producer state.
    SnapshotWithoutProducers,
    /// The producer state of purged batches is only cached, not persisted.
    ProducersNotKept,
    /// A leader returns fatal producer errors without confirming its leadership with a quorum.
    ProducerErrorWithoutQuorum,
    /// Entries replaced by a new leader are truncated only in memory.
    CutForgotten,
    /// A node that got the metadata as a snapshot takes the first batch of the rewrite for the whole image.
    PartialImage,
    /// Compaction removes the marker of a transaction that is open in a producer snapshot.
    SnapshotsIgnored,
    /// Compaction relies on a checkpoint of batches that have been truncated since.
    UncommittedCovered,
    /// A node that is bootstrapping accepts the members of an existing cluster.
    NoBootstrapFence,
    /// A manifest is replaced without `If-Match`.
    ManifestWithoutCondition,
    /// Records are released once they are stable, whether or not they are uploaded.
    ReleaseBeforeUpload,
    /// The upload of a compacted log continues across holes, in which tombstones were.
    HolesIgnored,
    /// A checkpoint of the offsets does not wait for the uploads of the partitions.
    CheckpointBeforeUploads,
    /// Batches are cached without the WAL record that makes recovery look for them.
    CachedWithoutMarker,
    /// A cached tail is synced only when caching ends.
    TailNeverDue,
    /// A synced entry does not wait for the cached tail before it.
    TailNotEnded,
    /// The batches of a transaction are cached like any others.
    TransactionsCached,
    /// A power cut is taken for a killed process.
    BootIgnored,
    /// A replica that may have lost its tail votes by the log that it has.
    VoteWithLostTail,
    /// The leader epoch does not jump after a majority has lost its tails.
    LossInSameEpoch,
    /// A replica relies on the commit of an entry that is only cached, also after a power cut.
    CachedCommitSaved,
    /// Records are uploaded, and used for compaction, before they are synced.
    CachedRecordsUploaded,
    /// A batch is taken for the retry of one whose transaction has ended.
    RetryOfEndedTransaction,
}

thread_local!(static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) });

/// Plants a bug for everything that runs on this thread.
pub(crate) fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

pub(crate) fn current() -> Option<Bug> {
    PLANTED.get()
}

/// Whether this bug is planted.
pub(crate) fn has(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

/// The original of a retry, as [`Bug::RetryOfEndedTransaction`] finds it.
pub(crate) fn original_in_any_transaction(producer: &Producer, header: &BatchHeader) -> Option<RecentBatch> {
    let outside_transaction = BatchHeader { attributes: 0, ..*header };
    if has(Bug::RetryOfEndedTransaction) { producer.find_original(&outside_transaction) } else { None }
}
