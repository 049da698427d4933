//! Model-based compaction tests: the latest record of each key survives any sequence of appends, compactions, purges
//! and crashes.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Mutex,
        atomic::{AtomicI64, Ordering},
    },
};

use super::*;
use crate::{
    compaction::Rules,
    disk::{Access, DirEntry, DiskFile},
    log::{
        Hint,
        clean::{CompactionJob, CompactionResult},
    },
};

/// A disk that simulates a crash by failing after a given number of directory operations.
#[derive(Debug)]
struct CrashingDisk(AtomicI64);

impl CrashingDisk {
    fn step(&self) -> io::Result<()> {
        let steps_left = self.0.fetch_sub(1, Ordering::Relaxed);
        if steps_left > 0 { Ok(()) } else { Err(io::Error::other("the process ended")) }
    }
}

impl Disk for CrashingDisk {
    fn page_cache_id(&self, _dir: &Path) -> uuid::Uuid {
        uuid::Uuid::nil()
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        if access == Access::Replace || access == Access::Write {
            self.step()?;
        }
        RealDisk.open(path, access)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.step()?;
        RealDisk.rename(from, to)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.step()?;
        RealDisk.remove_file(path)
    }
    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_dir(path)
    }
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_dir(path)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        RealDisk.list(dir)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.step()?;
        RealDisk.sync_dir(dir)
    }
    fn sync_file_system(&self, path: &Path) -> io::Result<()> {
        RealDisk.sync_file_system(path)
    }
    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        RealDisk.free_bytes(path)
    }
    fn lock(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        RealDisk.lock(path)
    }
}

/// Offset, timestamp, value.
type Kept = (i64, i64, Option<Vec<u8>>);

fn key(number: u8) -> [u8; 1] {
    [number]
}

/// The log's records by key, as consumers see them.
fn read_all(node: &Node) -> BTreeMap<Vec<u8>, Vec<Kept>> {
    let start = node.log.log_start();
    let read = node.log.read(start, usize::MAX, true, i64::MAX, Waiting::ForDisk).unwrap();
    let mut bytes = Bytes::from(node.bytes(&read));
    let (mut records, mut next) = (BTreeMap::<Vec<u8>, Vec<Kept>>::new(), None);
    while let Some(batch) = RecordBatch::take_first(&mut bytes).unwrap() {
        assert!(batch.is_crc_valid());
        assert!(next.is_none_or(|next| next == batch.base_offset()), "consumers resume from the last offset");
        next = Some(batch.next_offset());
        let mut stream = batch.stream().unwrap();
        while let Some(record) = stream.next_record() {
            let record = record.unwrap();
            let kept = (record.offset, record.timestamp, record.value.map(<[u8]>::to_vec));
            records.entry(record.key.unwrap_or_default().to_vec()).or_default().push(kept);
        }
    }
    assert!(next.is_none_or(|next| next == node.log.next_offset()));
    records
}

/// Compacts the closed segments.
pub(super) fn compact(
    node: &Node,
    now_ms: i64,
    memory: usize,
) -> Result<Option<CompactionResult>, LogStoreError> {
    let Some(dirty_range) = node.log.dirty_range(i64::MAX, now_ms) else { return Ok(None) };
    let rules = Rules {
        now_ms,
        delete_retention_ms: 1000,
        peers_compacted_upto: i64::MAX,
        is_aborted: &|_| false,
        is_last_of_active_producer: &|_| false,
        open_in_snapshots: &[],
    };
    let (owns_directory, should_continue) = (&Mutex::new(true), &mut |_| true);
    node.log.compact(&mut CompactionJob { dirty_range, rules, memory, owns_directory, should_continue })
}

#[derive(Clone, Debug)]
enum Step {
    /// Keys, each with a value or a tombstone.
    Append(Vec<(u8, bool)>),
    Control,
    /// Compacts the log. The fields are the offset map size and the number of disk operations before a simulated crash.
    Compact(usize, Option<i64>),
    Later,
    Purge(usize),
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => proptest::collection::vec((0..6_u8, proptest::bool::weighted(0.8)), 1..5).prop_map(Step::Append),
        1 => Just(Step::Control),
        2 => (1000..4000_usize, proptest::option::weighted(0.4, 0..14_i64)).prop_map(|(memory, ends)| Step::Compact(memory, ends)),
        1 => Just(Step::Later),
        1 => (0..100_usize).prop_map(Step::Purge),
        1 => Just(Step::Reopen),
    ]
}

fn run(steps: Vec<Step>) {
    let dir = memory_dir();
    let config = LogConfig { segment_bytes: 400, index_interval_bytes: 1, ..LogConfig::default() };
    let mut node = Node::new(dir.path(), config);
    let mut newest: BTreeMap<Vec<u8>, Kept> = BTreeMap::new();
    let mut now_ms = 10_000_000;
    for step in steps {
        match step {
            Step::Append(records) => {
                let mut builder = BatchBuilder::new(Codec::None);
                let first = node.next_offset();
                let timestamps: Vec<i64> = (0..records.len() as i64).map(|at| first + at).collect();
                for ((number, has_value), timestamp) in records.iter().zip(&timestamps) {
                    let value = has_value.then(|| timestamp.to_be_bytes().to_vec());
                    builder.append(*timestamp, Some(&key(*number)), value.as_deref(), &[]);
                    newest.insert(key(*number).to_vec(), (*timestamp, *timestamp, value));
                }
                node.append_batch(&timestamps, builder.build());
                node.flush(usize::MAX, false);
            }
            Step::Control => {
                node.append(&[], 0);
                node.flush(usize::MAX, false);
            }
            Step::Compact(memory, None) => {
                node.apply(255);
                node.checkpoint();
                compact(&node, now_ms, memory).unwrap();
            }
            Step::Compact(memory, Some(changes)) => {
                node.apply(255);
                node.checkpoint();
                let ending = Arc::new(CrashingDisk(AtomicI64::new(1 << 40)));
                let there = std::mem::replace(
                    &mut node.pool,
                    pool(&(Arc::clone(&ending) as _), PoolLimits::default()),
                );
                node.reopen();
                ending.0.store(changes, Ordering::Relaxed);
                // The compaction may or may not finish before the simulated crash.
                _ = compact(&node, now_ms, memory);
                node.pool = there;
                node.reopen();
                node.apply(255);
            }
            Step::Later => now_ms += 2000,
            Step::Purge(part) => {
                // Purge at a segment boundary, as the broker does.
                let log_ids: Vec<LogId> = node.entries.iter().map(|entry| entry.log_id).collect();
                let segments = node.log.segments();
                let first = segments.get(segments.len() * part / 100).and_then(|it| it.first_index);
                let Some(last) = first.and_then(|first| log_ids.iter().rposition(|id| id.index < first))
                else {
                    continue;
                };
                node.apply(255);
                let (offset, files) = node.log.purge(log_ids[last]).unwrap();
                node.floor = Some(log_ids[last]);
                node.floor_offset = offset;
                node.entries.drain(..=last);
                node.applied = node.applied.saturating_sub(last + 1);
                let replica = node.state.replica;
                node.record(&WalRecord::Purge { replica, floor: log_ids[last], offset });
                for file in &files {
                    remove_file(&RealDisk, file).unwrap();
                }
                node.log.set_log_start(offset);
                node.state.clamp(node.state.committed, offset);
            }
            Step::Reopen => {
                node.checkpoint();
                node.reopen();
                node.apply(255);
            }
        }
        check(&node, &newest);
    }
    for _ in 0..3 {
        node.apply(255);
        node.checkpoint();
        now_ms += 2000;
        compact(&node, now_ms, 1 << 20).unwrap();
        check(&node, &newest);
    }
    node.reopen();
    check(&node, &newest);
}

fn check(node: &Node, newest: &BTreeMap<Vec<u8>, Kept>) {
    let found = read_all(node);
    let start = node.log.log_start();
    for (key, expected) in newest.iter().filter(|(_, kept)| kept.0 >= start) {
        match found.get(key).and_then(|kept| kept.last()) {
            Some(kept) => assert_eq!(kept, expected, "the newest of {key:?}"),
            None => {
                assert!(expected.2.is_none(), "only a tombstone may be removed, but {key:?} is {expected:?}")
            }
        }
    }
    // Compaction must preserve every Raft entry, because lagging replicas still need them.
    let Some(first) = node.entries.first().map(|entry| entry.log_id.index) else { return };
    let behind = node.next_index();
    for from in first..behind {
        let heads = node.log.heads(from..behind).unwrap();
        let entries = node.log.entries(from..behind, u64::MAX).unwrap();
        let known = &node.entries[(from - first) as usize..];
        assert_eq!((heads.len(), entries.len()), (known.len(), known.len()), "from {from}");
        let mut next = None;
        for ((head, entry), known) in heads.iter().zip(&entries).zip(known) {
            assert_eq!(entry.log_id(), known.log_id);
            if let (EntryHead::Batch { log_id, header }, Entry::Batch { batch, .. }) = (head, entry) {
                assert_eq!((*log_id, *header), (known.log_id, batch.header()));
                assert!(batch.is_crc_valid() && !known.records.is_empty());
                assert!(next.is_none_or(|next| next == header.base_offset), "offsets have no holes");
                next = Some(header.next_offset());
            } else {
                assert!(known.records.is_empty());
            }
        }
        assert!(next.is_none_or(|next| next == node.log.next_offset()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]
    #[test]
    fn the_newest_record_of_each_key_survives(steps in proptest::collection::vec(step(), 1..60)) {
        run(steps);
    }
}

/// A read finds where its last batch ends, a compaction replaces the segment, and the read then caches the position.
#[test]
fn a_position_from_before_a_compaction_is_not_used_after_it() {
    const NEXT_READ: i64 = 7;

    let dir = memory_dir();
    let mut node = Node::new(dir.path(), LogConfig { segment_bytes: 2000, ..LogConfig::default() });
    for number in 0..60_u8 {
        // The first records are overwritten, so the later ones move forward in the file.
        let key = key(if number < 6 { 0 } else { number });
        let mut builder = BatchBuilder::new(Codec::None);
        builder.append(number.into(), Some(&key), Some(b"value"), &[]);
        node.append_batch(&[number.into()], builder.build());
    }
    node.flush(usize::MAX, false);
    node.apply(255);
    node.checkpoint();
    node.reopen();
    node.apply(255);

    let first_read = node.log.read(0, usize::MAX, true, NEXT_READ, Waiting::ForDisk).unwrap();
    let hint = Hint { offset: NEXT_READ, segment: 0, position: node.bytes(&first_read).len() as u64 };
    let old_segment = Arc::clone(&node.log.state().segments[0].segment);
    compact(&node, 10_000_000, 1 << 20).unwrap().unwrap();
    node.log.state().remember(hint, &old_segment);

    let next_read = node.log.read(NEXT_READ, usize::MAX, true, i64::MAX, Waiting::ForDisk).unwrap();
    let first_batch = RecordBatch::take_first(&mut Bytes::from(node.bytes(&next_read))).unwrap().unwrap();
    assert_eq!(first_batch.base_offset(), NEXT_READ);
}

/// A replica fetches the log in chunks from two other replicas that compact at different times.
fn copy(steps: Vec<(Vec<(u8, bool)>, u8)>) {
    let dir = memory_dir();
    let config = LogConfig { segment_bytes: 300, index_interval_bytes: 1, ..LogConfig::default() };
    let mut nodes = ["a", "b", "copy"].map(|name| {
        let dir = dir.path().join(name);
        std::fs::create_dir(&dir).unwrap();
        Node::new(&dir, config.clone())
    });
    let mut newest: BTreeMap<Vec<u8>, Kept> = BTreeMap::new();
    let pieces: Vec<u8> = steps.iter().map(|(_, piece)| *piece).collect();
    for (records, _) in steps {
        let mut builder = BatchBuilder::new(Codec::None);
        let first = nodes[0].next_offset();
        let timestamps: Vec<i64> = (0..records.len() as i64).map(|at| first + at).collect();
        for ((number, _), timestamp) in records.iter().zip(&timestamps) {
            let value = timestamp.to_be_bytes();
            builder.append(*timestamp, Some(&key(*number)), Some(&value), &[]);
            newest.insert(key(*number).to_vec(), (*timestamp, *timestamp, Some(value.to_vec())));
        }
        let batch = builder.build();
        for node in &mut nodes[..2] {
            node.append_batch(&timestamps, batch.clone());
        }
    }
    let [a, b, to] = &mut nodes;
    for node in [&mut *a, &mut *b] {
        node.flush(usize::MAX, false);
        node.apply(255);
    }
    let behind = a.next_index();
    let mut pieces = pieces.into_iter().cycle();
    while to.next_index() < behind {
        let piece = pieces.next().unwrap();
        let from = if piece.is_multiple_of(2) { &mut *a } else { &mut *b };
        if piece.is_multiple_of(5) {
            from.checkpoint();
            compact(from, 10_000_000, 1000 + usize::from(piece) * 20).unwrap();
        }
        let next = to.next_index();
        let end = behind.min(next + 1 + u64::from(piece % 7));
        for entry in from.log.entries(next..end, u64::MAX).unwrap() {
            let Entry::Batch { log_id, batch } = entry else { panic!("only batches were appended") };
            let batch = crate::compaction::follow(batch, to.log.next_offset()).unwrap();
            assert_eq!(batch.base_offset(), to.log.next_offset(), "{log_id:?}");
            to.log.append([Entry::Copy { log_id, batch, appended_ms: 0 }], 0, &mut to.queue);
            to.entries.push(from.entries[log_id.index as usize].clone());
        }
        to.flush(usize::MAX, false);
    }
    for node in &nodes {
        check(node, &newest);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]
    #[test]
    #[ignore = ".ci/run cluster"]
    fn a_replica_gets_a_compacted_log_from_several_others(
        steps in proptest::collection::vec((proptest::collection::vec((0..6_u8, Just(true)), 1..5), any::<u8>()), 5..60),
    ) {
        copy(steps);
    }
}

#[test]
fn a_compacted_log_stays_small() {
    let dir = tempfile::tempdir().unwrap();
    let config = LogConfig { segment_bytes: 4000, ..LogConfig::default() };
    let mut node = Node::new(dir.path(), config);
    let mut largest = 0;
    for round in 0..40 {
        for number in 0..50 {
            let mut builder = BatchBuilder::new(Codec::None);
            builder.append(round, Some(&key(number % 5)), Some(b"value"), &[]);
            node.append_batch(&[round], builder.build());
        }
        node.flush(usize::MAX, false);
        node.apply(255);
        node.checkpoint();
        compact(&node, 10_000_000, 1 << 20).unwrap();
        largest = largest.max(node.log.size());
        assert!(node.log.segments().len() <= 4, "{:?}", node.log.segments());
    }
    assert!(largest < 10_000, "{largest} bytes for five keys");
    assert_eq!(node.log.heads(0..2000).unwrap().len(), 2000);
}

/// The offset map holds 48 keys, so each compaction stops within the first segment, before the tombstone.
#[test]
fn a_tombstone_is_kept_until_the_offset_map_covers_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(dir.path(), LogConfig { segment_bytes: 16_000, ..LogConfig::default() });
    let records = (0..200).map(|number| (number, Some(&b"v"[..]))).chain([(0, None)]);
    for (number, value) in records.chain([(255, Some(&[0; 4000][..]))]) {
        let mut builder = BatchBuilder::new(Codec::None);
        builder.append(0, Some(&key(number)), value, &[]);
        node.append_batch(&[0], builder.build());
    }
    node.flush(usize::MAX, false);
    node.apply(255);
    node.checkpoint();
    for pass in 0..5 {
        compact(&node, 10_000_000 + pass * 2000, 0).unwrap().unwrap();
        let newest = read_all(&node).remove(&key(0)[..]).unwrap().pop().unwrap();
        assert_eq!((newest.0, newest.2), (200, None), "pass {pass}");
    }
    assert_eq!(read_all(&node)[&key(0)[..]].len(), 1);
}
