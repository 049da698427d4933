//! Small workloads that check that produce, retention and offset commits make progress. Each verifies the data it reads
//! back.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use super::{
    progress::Progress,
    router::{Router, To},
};
use crate::support::peer;

/// A topic whose records expire after [`RETENTION`].
pub(super) const RECENT: &str = "recent";
pub(super) const RETENTION: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(100);

/// Produces to a partition of `RECENT`, and checks that retention deletes no record early and that the log start offset
/// never decreases.
pub(super) fn produce(brokers: &[String], partition: i32, produces: &Progress, deletes: &Progress) {
    let (mut router, to) = (Router::new(brokers), To::Leader(RECENT, partition));
    let (mut kept, mut start, mut start_seen) = (Vec::new(), 0, Instant::now());
    produces.repeat(|| {
        sleep(PAUSE);
        let begun = Instant::now();
        let request = peer::produce_request(
            RECENT,
            partition,
            peer::batch_at(&["x".repeat(2000)], peer::now_ms()),
            1000,
        );
        let Ok(mut response) = router.call(&to, &request, 9) else { return false };
        let response = response.responses.remove(0).partition_responses.remove(0);
        if response.error_code != 0 {
            router.forget(&to);
            return false;
        }
        assert!(
            response.log_start_offset >= start,
            "{RECENT}-{partition}: the log start offset went back from {start}: {response:?}"
        );
        if response.log_start_offset > start {
            deletes.succeeded(start_seen);
        }
        (start, start_seen) = (response.log_start_offset, begun);
        kept.push((response.base_offset, begun));
        for (offset, sent) in kept.extract_if(.., |(offset, _)| *offset < start) {
            assert!(
                sent.elapsed() + PAUSE >= RETENTION,
                "{RECENT}-{partition}: offset {offset} was deleted after {:?}",
                sent.elapsed()
            );
        }
        true
    });
}

/// Commits offsets for a group. Their durability is checked by `clients::commit`.
pub(super) fn commit(brokers: &[String], group: &str, progress: &Progress) {
    let (mut router, to, mut offset) = (Router::new(brokers), To::GroupCoordinator(group.to_owned()), 0);
    progress.repeat(|| {
        sleep(PAUSE);
        offset += 1;
        let response = router.call(&to, &peer::commit_request(group, RECENT, offset), 8);
        let is_committed = response.is_ok_and(|it| it.topics[0].partitions[0].error_code == 0);
        if !is_committed {
            router.forget(&to);
        }
        is_committed
    });
}
