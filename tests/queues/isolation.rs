//! What a share group delivers after a change from `read_committed` to `read_uncommitted`. Kafka passes the same checks.

use log_store::batch::{BatchBuilder, TRANSACTIONAL_BIT};
use uuid::Uuid;

use super::{
    configure,
    shares::{Member, append, begin},
};
use crate::{
    conformance::requests::{end_of, produce_to},
    support::{
        wait::{eventually, wait_for},
        wire::Wire,
    },
};

/// Appends a record and its abort marker.
fn append_aborted(at: &str, name: &str) {
    let wire = &mut Wire::open(at);
    let init = make!(init_producer_id::InitProducerIdRequest {
        transactional_id: Some(name.into()),
        transaction_timeout_ms: 60_000
    });
    let producer = wait_for(|| {
        wire.call(&make!(find_coordinator::FindCoordinatorRequest { key: name.into(), key_type: 1 }), 3);
        Some(wire.call(&init, 5)).filter(|it| it.error_code == 0)
    });
    let mut batch = BatchBuilder::default()
        .producer(producer.producer_id, producer.producer_epoch, 0)
        .attributes(TRANSACTIONAL_BIT);
    batch.append(1, None, Some(b"aborted"), &[]);
    let mut request = produce_to(name, Uuid::nil(), 0, batch.build().to_bytes());
    request.transactional_id = Some(name.into());
    let written = wait_for(|| {
        Some(wire.call(&request, 12).responses.remove(0).partitions.remove(0)).filter(|it| it.error_code == 0)
    });
    eventually("the transaction is aborted", || wire.call(&init, 5).error_code == 0);
    eventually("the marker is written", || end_of(wire, name, 0) == written.base_offset + 2);
}

/// Fetches until `last` is acquired, and returns the acquired offsets. Kafka also acquires markers.
fn take_until(member: &mut Member, last: i64) -> Vec<i64> {
    let mut offsets = Vec::new();
    while !offsets.contains(&last) {
        offsets.extend(member.take(99, 0).into_iter().flat_map(|(first, last, _)| first..=last));
    }
    offsets
}

/// A fetch has skipped the aborted record at offset 1. None has reached the one that this appends at offset 3.
fn assert_only_the_unfetched_record_is_delivered(at: &str, name: &str, member: &mut Member) {
    append_aborted(at, name);
    configure(at, name, "share.isolation.level=read_uncommitted");
    let offsets = take_until(member, 3);
    assert!(!offsets.contains(&1), "{name}: {offsets:?}");
}

pub(crate) fn skipped_by_an_empty_fetch(at: &str) {
    let member = &mut begin(at, "skipped", &[1]);
    configure(at, "skipped", "share.isolation.level=read_committed");
    take_until(member, 0);
    append_aborted(at, "skipped");
    member.fetch(99, 0);
    assert_only_the_unfetched_record_is_delivered(at, "skipped", member);
}

pub(crate) fn skipped_behind_a_delivery(at: &str) {
    let member = &mut begin(at, "behind", &[]);
    configure(at, "behind", "share.isolation.level=read_committed");
    append(at, "behind", 1);
    append_aborted(at, "behind");
    take_until(member, 0);
    assert_only_the_unfetched_record_is_delivered(at, "behind", member);
}
