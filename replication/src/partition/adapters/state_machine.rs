//! The Raft state machine: advances the high watermark, updates producer state, acknowledges appends and wakes fetches.
//!
//! Applying a batch reads only its header, never its records. The `Partition` holds the applied state, and the records
//! stay in the log. A snapshot is therefore O(1): it holds only the position of its last entry, the membership, and the
//! offsets.

use std::{io, sync::Arc};

use futures_util::{Stream, TryStreamExt};
use log_store::{LogId, Threshold};
use openraft::{
    OptionalSend, RaftSnapshotBuilder,
    storage::{ApplyResponder, EntryResponder, RaftStateMachine},
    type_config::alias::{LogIdOf, SnapshotOf, StoredMembershipOf},
};

use crate::{
    Partition,
    raft::{
        entry::{Applied, Payload, TypeConfig, from_raft, to_raft},
        snapshot::{Meta, SnapshotContents},
    },
};

/// Number of entries that are applied under one lock.
const APPLY_BATCH: Threshold<usize> = Threshold::new("entries to apply", 1..=256);

pub(crate) struct StateMachine {
    partition: Arc<Partition>,
    /// Buffers reused across `apply` calls.
    entries: Vec<(LogId, Payload)>,
    responders: Vec<Option<ApplyResponder<TypeConfig>>>,
    results: Vec<Applied>,
}

impl StateMachine {
    pub(crate) fn new(partition: Arc<Partition>) -> Self {
        Self { partition, entries: Vec::new(), responders: Vec::new(), results: Vec::new() }
    }

    /// Applies the buffered entries, and answers those who proposed them.
    fn apply_buffered(&mut self) -> io::Result<()> {
        if let Err(violation) = self.partition.apply(&mut self.entries, &mut self.results) {
            self.partition.fail(&violation.to_string());
            return Err(io::Error::other(violation));
        }
        if self.results.iter().any(Applied::is_trim) {
            self.partition.spawn_purge_unless_serving();
        }

        for (responder, result) in self.responders.drain(..).zip(self.results.drain(..)) {
            if let Some(responder) = responder {
                responder.send(result);
            }
        }
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotBuilder = SnapshotContents;
    type SnapshotData = SnapshotContents;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogIdOf<TypeConfig>>, StoredMembershipOf<TypeConfig>), io::Error> {
        let applied = self.partition.applied();
        Ok((applied.last.map(to_raft), applied.membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.entries.push((from_raft(&entry.log_id), entry.payload));
            self.responders.push(responder);
            if self.entries.len() == APPLY_BATCH.get() {
                self.apply_buffered()?;
            }
        }
        self.apply_buffered()
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotContents> {
        if force { Some(self.partition.take_snapshot_now()) } else { self.partition.take_snapshot() }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotContents {
        self.partition.take_snapshot_now()
    }

    async fn install_snapshot(&mut self, _meta: &Meta, snapshot: SnapshotContents) -> Result<(), io::Error> {
        self.partition.install(snapshot).await
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<TypeConfig, SnapshotContents>>, io::Error> {
        let snapshot = self.partition.snapshot_to_send().map_err(io::Error::other)?;
        Ok(snapshot
            .map(|snapshot| SnapshotOf::<TypeConfig, SnapshotContents> { meta: snapshot.meta(), snapshot }))
    }
}

/// `SnapshotContents` already holds the complete snapshot, so the builder just returns a copy.
impl RaftSnapshotBuilder<TypeConfig> for SnapshotContents {
    type SnapshotData = Self;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, Self>, io::Error> {
        Ok(SnapshotOf::<TypeConfig, Self> { meta: self.meta(), snapshot: self.clone() })
    }
}
