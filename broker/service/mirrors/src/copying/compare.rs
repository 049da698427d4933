//! Serves the calls of a verification, each of which compares a partition with the source for a few seconds.
//!
//! One batch can take longer to arrive than a call may last, and a compacted topic needs state. So a comparison is a
//! future that stays here between calls, while its connection goes on receiving. If a call finds none, for example at a
//! new leader, it starts one that counts from the call's offset.
//!
//! `scan` compares, `logs` reads the two clusters, and `last_values` follows the keys of a compacted topic.

mod last_values;
mod logs;
mod scan;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_client::lock;
use alluvium_service_core::error::ServiceError;
use futures_util::{FutureExt, future::BoxFuture};
use tokio::time::{Instant, sleep, timeout};

use crate::{copying::requests::CompareRequest, report::Comparison};

/// One call returns after this time, well within the timeout of a call between nodes.
const WORK_TIME: Duration = Duration::from_secs(2);
/// How many comparisons may wait for their next call, and for how long.
const MAX_SUSPENDED: usize = 8;
const MAX_SUSPENSION: Duration = Duration::from_secs(30);

/// What a call has to name to continue a comparison.
#[derive(PartialEq)]
struct Position {
    mirror: String,
    topic: Arc<str>,
    partition: i32,
    /// The `next` and `end` of the last response.
    rest: Option<(i64, i64)>,
}

struct Running {
    position: Position,
    work: BoxFuture<'static, Result<(), ServiceError>>,
    /// The next response, which `work` keeps current.
    result: Arc<Mutex<Comparison>>,
    suspended: Instant,
}

/// The comparisons that wait for their next call, oldest first.
#[derive(Default)]
pub(crate) struct Comparisons(Mutex<Vec<Running>>);

impl Comparisons {
    pub(crate) async fn advance(
        self: Arc<Self>,
        request: CompareRequest,
    ) -> Result<Comparison, ServiceError> {
        let mut running = self.resume(request);
        let finished = timeout(WORK_TIME, &mut running.work).await;

        let mut result = lock(&running.result);
        let mut response = result.clone();
        // Each response counts only the records since the previous one.
        result.equal = 0;
        result.compacted = 0;
        drop(result);

        if let Ok(finished) = finished {
            response.next = None;
            return finished.map(|()| response);
        }
        running.position.rest = response.next.map(|next| (next, response.end));
        self.suspend(running);
        Ok(response)
    }

    /// Takes the suspended comparison that the request continues, or starts one.
    fn resume(&self, request: CompareRequest) -> Running {
        let position = Position {
            mirror: request.mirror.name.clone(),
            topic: Arc::clone(&request.topic),
            partition: request.partition,
            rest: request.rest,
        };
        let mut suspended = lock(&self.0);
        if let Some(index) = suspended.iter().position(|running| running.position == position) {
            return suspended.remove(index);
        }

        let (from, end) = request.rest.unwrap_or((0, request.range.end));
        let result = Arc::new(Mutex::new(Comparison { next: Some(from), end, ..Default::default() }));
        let work = scan::run(request, from..end, Arc::clone(&result)).boxed();
        Running { position, work, result, suspended: Instant::now() }
    }

    fn suspend(self: Arc<Self>, mut running: Running) {
        running.suspended = Instant::now();
        let mut suspended = lock(&self.0);
        if suspended.len() == MAX_SUSPENDED {
            suspended.remove(0);
        }
        suspended.push(running);
        drop(suspended);

        tokio::spawn(async move {
            sleep(MAX_SUSPENSION).await;
            lock(&self.0).retain(|running| running.suspended.elapsed() < MAX_SUSPENSION);
        });
    }
}
