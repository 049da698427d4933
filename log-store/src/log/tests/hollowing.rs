//! Freeing the space of records within a segment.

use super::{compaction::compact, *};

/// A segment of 20 batches, each with 3 records and 300 KB. The first 16 are purged.
fn purged(dir: &Path) -> Node {
    let mut node = Node::new(dir, LogConfig::default());
    for _ in 0..20 {
        node.append(&[100, 101, 102], 100_000);
    }
    node.purge(204);
    node
}

#[test]
fn a_hollow_segment_is_valid_and_a_read_in_progress_keeps_its_bytes() {
    let dir = memory_dir();
    let mut node = purged(dir.path());
    let size = node.log.size();
    let read = |node: &Node| node.log.read(48, usize::MAX, true, 60, Waiting::ForDisk).unwrap();
    let begun = read(&node);
    assert_eq!(node.hollow(), Some(size / 5 * 4));
    assert_eq!(node.pool.held_bytes(), size);
    node.reopen();
    assert_eq!(node.log.size(), size / 5);
    assert!(node.log.trimmed_prefix(u64::MAX).unwrap().is_none());
    node.append(&[103], 10);
    node.flush(usize::MAX, false);
    node.log.scrub(0, AfterScrub::Keep, |_| true).unwrap();
    assert!(node.bytes(&begun) == node.bytes(&read(&node)));
    node.compare_entries();
}

#[test]
fn a_read_at_the_tail_holds_the_space_until_it_ends() {
    let dir = memory_dir();
    let mut node = purged(dir.path());
    let size = node.log.size();
    let tail = node.log.read(57, usize::MAX, true, 60, Waiting::ForDisk).unwrap();
    node.hollow().unwrap();
    assert_eq!(node.pool.held_bytes(), size);
    drop(tail);
    assert_eq!(node.pool.held_bytes(), 0);
}

#[test]
fn hollowing_needs_a_checkpoint_and_the_only_access_to_the_files() {
    let dir = memory_dir();
    let mut node = purged(dir.path());
    node.log.roll();
    for (purged, committed) in [(45, 60), (48, 57)] {
        node.log.set_checkpointed(Checkpointed { purged, committed });
        assert_eq!(node.log.hollow(&Mutex::new(true), &|| true).unwrap(), None);
    }
    let log = Arc::clone(&node.log);
    let compacting = log.rewriting.lock().unwrap();
    assert_eq!(node.hollow(), None);
    drop(compacting);
    log.supersede();
    assert_eq!(node.hollow(), None);
    node.reopen();
    assert!(node.hollow().is_some());
}

#[test]
fn compaction_does_not_merge_batches_across_the_purge_point() {
    let dir = memory_dir();
    let mut node = purged(dir.path());
    node.hollow().unwrap();
    node.append(&[103], 10);
    node.flush(usize::MAX, false);
    // The records have no keys, so all batches are emptied.
    assert!(compact(&node, 10_000_000, 1 << 20).unwrap().unwrap().after < 200);
    node.checkpoint();
    node.reopen();
    assert_eq!(node.log.heads(16..21).unwrap().len(), 5);
}

#[test]
fn retention_within_a_segment_keeps_what_the_limits_cover() {
    let dir = memory_dir();
    let mut node = Node::new(dir.path(), LogConfig::default());
    for number in 0..10 {
        node.append(&[if number < 6 { 100 } else { 3_000_000 }], 300_000);
    }
    node.flush(usize::MAX, false);
    let start = |retention_ms, retention_bytes| {
        let config = LogConfig { retention_ms, retention_bytes, ..LogConfig::default() };
        node.log.retention_within(0, &config, 3_000_000).unwrap()
    };
    assert_eq!(start(None, Some(700_000)), Some(7));
    assert_eq!(start(None, Some(2_500_000)), None, "not worth a copy");
    assert_eq!(start(Some(1_999_999), None), Some(6));
    assert_eq!(start(Some(2_000_000), None), None, "the append time counts too");
}
