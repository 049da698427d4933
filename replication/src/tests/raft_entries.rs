//! What a replica does with the Raft entries that carry no records.

use super::{Clock, one_record_batch, options};
use crate::{Node, ReplicationError};

/// A new leader returns `NotLeader` until it has applied an entry from its own term.
#[tokio::test]
async fn a_replica_serves_only_with_an_entry_of_its_own_term() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let bare = node.bare_partition();
    let rejected = bare.append_committed(one_record_batch()).await;
    assert!(matches!(rejected, Err(ReplicationError::NotLeader)), "{rejected:?}");
    assert!(matches!(bare.offsets(), Err(ReplicationError::NotLeader)));
    // Winning the election is not enough to serve: an entry of the new term must be applied first.
    let vote = log_store::Vote { term: 4, node: 0, committed: true };
    bare.before_save_vote(vote).unwrap();
    bare.vote_saved(vote);
    assert!(matches!(bare.offsets(), Err(ReplicationError::NotLeader)));
    let mut results = Vec::new();
    let entry = |term, index| (log_store::LogId { term, index }, crate::raft::entry::Payload::Blank);
    bare.apply(&mut vec![entry(3, 0)], &mut results).unwrap();
    assert!(matches!(bare.offsets(), Err(ReplicationError::NotLeader)), "an entry of an earlier term");
    bare.apply(&mut vec![entry(4, 1)], &mut results).unwrap();
    assert_eq!(bare.offsets().unwrap().epoch.get(), 4);
    // A vote in a higher term ends leadership immediately.
    bare.before_save_vote(log_store::Vote { term: 5, node: 9, committed: false }).unwrap();
    assert!(matches!(bare.offsets(), Err(ReplicationError::NotLeader)));
    node.abandon();
}

/// An applied control entry must match the one that was appended.
#[tokio::test]
async fn a_control_entry_has_one_content() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
    let bare = node.bare_partition();
    let log_id = |index| log_store::LogId { term: 1, index };
    let trim = |log_start| crate::raft::entry::Payload::Trim { log_start };
    for index in [0, 1] {
        bare.appended_control(log_id(index), &trim(0).encode_control().unwrap()).unwrap();
    }
    let mut results = Vec::new();
    bare.apply(&mut vec![(log_id(0), trim(0))], &mut results).unwrap();
    let other = bare.apply(&mut vec![(log_id(1), trim(7))], &mut results);
    assert!(matches!(other, Err(crate::raft::invariants::Violation::TwoChecksums { .. })), "{other:?}");
    node.abandon();
}
