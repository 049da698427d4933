//! How share groups batch records that are near their delivery limit. Kafka passes the same checks.

use super::{
    configure,
    shares::{Acquired, Member, begin},
};

const BATCH_OPTIMIZED: i8 = 0;
const RECORD_LIMIT: i8 = 1;
const RELEASE: &[i8] = &[2];

/// Fetches and releases records. Adjacent ranges with the same delivery count are merged.
fn fail(member: &mut Member, max_records: i32, mode: i8) -> Acquired {
    let taken = member.take(max_records, mode);
    let acks = Vec::from_iter(taken.iter().map(|(first, last, _)| (*first, *last, RELEASE)));
    assert_eq!(member.send_acks(&acks, false), 0);
    let runs = taken.chunk_by(|one, next| (one.1 + 1, one.2) == (next.0, next.2));
    runs.map(|run| (run[0].0, run[run.len() - 1].1, run[0].2)).collect()
}

/// Checks that each fetch gets exactly one of the ranges.
#[track_caller]
fn assert_deliveries(member: &mut Member, max_records: i32, expected: &[(i64, i64, i16)]) {
    for range in expected {
        assert_eq!(fail(member, max_records, BATCH_OPTIMIZED), [*range]);
    }
}

/// The second half is delivered like the first, although that one is finished by then.
pub(crate) fn halving(at: &str) {
    let member = &mut begin(at, "halving", &[2, 2]);
    assert_deliveries(member, 99, &[(0, 3, 1), (0, 3, 2), (0, 3, 3)]);
    assert_deliveries(member, 99, &[(0, 1, 4), (0, 0, 5), (1, 1, 5), (2, 3, 4), (2, 2, 5), (3, 3, 5)]);
}

/// Records that were first fetched together stay together, and are throttled apart from their neighbours.
pub(crate) fn separate_batches(at: &str) {
    let member = &mut begin(at, "separate", &[2, 2, 8]);
    assert_deliveries(member, 4, &[(0, 3, 1)]);
    assert_deliveries(member, 1, &[(0, 3, 2)]);
    assert_eq!(fail(member, 99, BATCH_OPTIMIZED), [(0, 3, 3), (4, 11, 1)]);
    assert_deliveries(member, 99, &[(0, 1, 4), (0, 0, 5), (1, 1, 5), (2, 3, 4), (2, 2, 5), (3, 3, 5)]);
    assert_deliveries(member, 99, &[(4, 11, 2), (4, 11, 3), (4, 7, 4)]);
}

/// The whole record batch counts, even if only a part of it was delivered.
pub(crate) fn mixed_counts(at: &str) {
    let member = &mut begin(at, "mixed", &[8]);
    for count in 1..=3 {
        assert_eq!(fail(member, 2, RECORD_LIMIT), [(0, 1, count)]);
    }
    assert_eq!(fail(member, 99, RECORD_LIMIT), [(0, 1, 4), (2, 3, 1)]);
    assert_deliveries(member, 99, &[(0, 0, 5), (1, 1, 5)]);
}

pub(crate) fn two_attempts(at: &str) {
    let member = &mut begin(at, "twice", &[4]);
    configure(at, "twice", "share.delivery.count.limit=2");
    assert_deliveries(member, 99, &[(0, 3, 1), (0, 3, 2)]);
    assert_eq!(member.fetch(99, BATCH_OPTIMIZED), []);
}
