//! Runs openraft's storage suite against our log and state machine.

use std::sync::Arc;

use openraft::{
    StorageError,
    testing::log::{StoreBuilder, Suite},
};
use tempfile::TempDir;

use super::{Clock, options};
use crate::{
    Node,
    partition::adapters::{log::RaftLog, state_machine::StateMachine},
    raft::entry::TypeConfig,
};

/// Builds a fresh Raft group for each test in openraft's storage suite.
struct Groups {
    blank_as_batch: bool,
}

/// Keeps a storage suite test's node and data directory alive until the test ends.
struct Alive {
    _dir: TempDir,
    node: Arc<Node>,
}

impl StoreBuilder<TypeConfig, RaftLog, StateMachine, Alive> for Groups {
    async fn build(&self) -> Result<(Alive, RaftLog, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
        let partition = node.bare_partition();
        partition.allow_gaps();
        let mut log = RaftLog::new(Arc::clone(&partition));
        log.blank_as_batch = self.blank_as_batch;
        Ok((Alive { _dir: dir, node }, log, StateMachine::new(partition)))
    }
}

impl Drop for Alive {
    fn drop(&mut self) {
        self.node.abandon();
    }
}

/// openraft's storage suite passes with control entries.
#[tokio::test]
async fn the_storage_suite_passes() {
    Suite::test_all(Groups { blank_as_batch: false }).await.unwrap();
}

/// openraft's storage suite passes when its blank entries are stored as record batches.
#[tokio::test]
async fn the_storage_suite_passes_with_batches_for_blank_entries() {
    Suite::test_all(Groups { blank_as_batch: true }).await.unwrap();
}
