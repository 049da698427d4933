//! Compares a partition's records with the source's, at the same offsets.

use std::{cmp::Ordering, ops::Range, sync::Arc, time::Duration};

use alluvium_client::connection::{Connection, wait_for_throttle};
use alluvium_protocol::{
    ErrorCode,
    messages::fetch::{FetchPartition, FetchRequest, FetchTopic},
};
use alluvium_service::{
    error::ServiceError,
    operations::mirrors::{
        Comparison,
        source::{CompareRequest, unusable},
    },
};
use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    fingerprint::{self, Fingerprint},
    source::{EARLIEST, LATEST, Source, Unavailable, describe, explain, list_offsets},
};

/// One call returns after about this time, well within the timeout of a call between nodes.
const WORK_TIME: Duration = Duration::from_secs(2);
const CHUNK_BYTES: usize = 1 << 20;

pub(crate) async fn run(request: CompareRequest) -> Result<Comparison, ServiceError> {
    let settings = request.mirror.settings.clone().map_err(unusable)?;
    let source = Source::new(&settings, Some(request.mirror.source_cluster_id().to_owned()));
    let cluster = source.metadata(Some(vec![&request.topic]), false).await.map_err(unusable)?;
    let leader = match cluster.leader(&request.topic, request.source_id, request.partition) {
        Ok(leader) => leader,
        Err(Unavailable::Error(code)) => return Err(unusable(explain(code))),
        Err(Unavailable::Recreated) => {
            return Ok(Comparison {
                difference: Some("the source's topic was deleted and recreated".to_owned()),
                ..Default::default()
            });
        }
    };
    let connection = source.connection(leader.address).await.map_err(unusable)?;
    let comparer = Comparer { request, connection, epoch: leader.epoch };
    let CompareRequest { range: local, rest, .. } = &comparer.request;
    let remote = comparer.offset(EARLIEST).await?..comparer.offset(LATEST).await?;
    let (from, end) = rest.unwrap_or((0, local.end.min(remote.end)));
    let mut comparison = Comparison { end, lag: (remote.end - local.end).max(0), ..Default::default() };
    comparer.compare(from.max(local.start).max(remote.start)..end.min(local.end), &mut comparison).await?;
    if comparison.next.is_none() && comparison.difference.is_none() && remote.end < local.end {
        comparison.difference =
            Some(format!("the source's log ends at offset {}, and the copy at {}", remote.end, local.end));
    }
    Ok(comparison)
}

struct Comparer {
    request: CompareRequest,
    connection: Arc<Connection>,
    epoch: i32,
}

impl Comparer {
    async fn offset(&self, timestamp: i64) -> Result<i64, ServiceError> {
        let key = (Arc::clone(&self.request.topic), self.request.partition);
        let offsets = list_offsets(&self.connection, &[(key.clone(), self.epoch)], timestamp).await;
        let result = offsets.map_err(|it| unusable(describe(it)))?.remove(&key);
        result.unwrap_or(Err(ErrorCode::OffsetNotAvailable.number())).map_err(source_error)
    }

    async fn fetch(&self, fetch_offset: i64) -> Result<Bytes, ServiceError> {
        let partition = FetchPartition {
            partition: self.request.partition,
            current_leader_epoch: self.epoch,
            fetch_offset,
            partition_max_bytes: CHUNK_BYTES as i32,
            ..Default::default()
        };
        let topic = FetchTopic {
            name: (*self.request.topic).into(),
            partitions: vec![partition],
            ..Default::default()
        };
        let request =
            FetchRequest { max_wait_ms: 100, min_bytes: 1, topics: vec![topic], ..Default::default() };
        let response = self.connection.request(&request).await.map_err(|it| unusable(describe(it)))?;
        wait_for_throttle(response.throttle_time_ms.min(WORK_TIME.as_millis() as i32)).await;
        match response.responses.into_iter().flat_map(|it| it.partitions).next() {
            Some(partition) if partition.error_code != 0 => Err(source_error(partition.error_code)),
            partition => Ok(partition.map(|it| it.records.into_bytes()).unwrap_or_default()),
        }
    }

    async fn compare(&self, range: Range<i64>, comparison: &mut Comparison) -> Result<(), ServiceError> {
        let began = Instant::now();
        let mut remote = Side::at(range.start);
        let mut local = Side::at(range.start);
        loop {
            let compared = remote.reached.min(local.reached);
            self.merge(remote.take_below(compared), local.take_below(compared), comparison);
            if compared >= range.end || comparison.difference.is_some() {
                return Ok(());
            }
            if began.elapsed() >= WORK_TIME {
                comparison.next = Some(compared);
                return Ok(());
            }
            if remote.reached <= local.reached {
                remote.extend(self.fetch(remote.reached).await?, range.end).await.map_err(unusable)?;
            } else {
                let records = self.request.log.read(local.reached, CHUNK_BYTES).await;
                let records = records.map_err(|error| {
                    if error.error == ErrorCode::OffsetOutOfRange { moved() } else { error }
                })?;
                local
                    .extend(records, range.end)
                    .await
                    .map_err(|reason| ServiceError::new(ErrorCode::KafkaStorageError, reason))?;
            }
        }
    }

    fn merge(&self, remote: Vec<Fingerprint>, local: Vec<Fingerprint>, comparison: &mut Comparison) {
        let mut remote = remote.into_iter().peekable();
        let mut local = local.into_iter().peekable();
        while comparison.difference.is_none() {
            let [there, here] = [remote.peek(), local.peek()].map(|it| it.map_or(i64::MAX, |it| it.offset));
            let lacking = match there.cmp(&here) {
                Ordering::Equal if there == i64::MAX => return,
                Ordering::Equal if remote.next() == local.next() => {
                    comparison.equal += 1;
                    continue;
                }
                Ordering::Equal => {
                    return comparison.difference = Some(format!("the record at offset {there} differs"));
                }
                Ordering::Less => {
                    remote.next().map(|_| format!("the record at offset {there} is missing here"))
                }
                Ordering::Greater => {
                    local.next().map(|_| format!("the record at offset {here} is missing at the source"))
                }
            };
            if self.request.is_compacted {
                comparison.compacted += 1;
            } else {
                comparison.difference = lacking;
            }
        }
    }
}

/// The records of one cluster that have been read and not yet compared.
struct Side {
    records: Vec<Fingerprint>,
    reached: i64,
}

impl Side {
    fn at(offset: i64) -> Self {
        Self { records: Vec::new(), reached: offset }
    }

    fn take_below(&mut self, offset: i64) -> Vec<Fingerprint> {
        let later = self.records.split_off(self.records.partition_point(|it| it.offset < offset));
        std::mem::replace(&mut self.records, later)
    }

    /// Decompresses on a blocking thread, so that the copying goes on meanwhile.
    async fn extend(&mut self, batches: Bytes, end: i64) -> Result<(), String> {
        let from = self.reached;
        let read = tokio::task::spawn_blocking(move || {
            let mut records = Vec::new();
            fingerprint::of_range(batches, from..end, &mut |it| records.push(it))
                .map(|reached| (records, reached))
        });
        let read = read.await.map_err(|error| error.to_string())?;
        let (records, reached) =
            read.map_err(|error| format!("a batch after offset {from} is unreadable: {error}"))?;
        self.records.extend(records);
        self.reached = reached;
        Ok(())
    }
}

/// A retriable error, after which the comparison goes on at the new log start offset.
fn moved() -> ServiceError {
    ServiceError::new(
        ErrorCode::OffsetNotAvailable,
        "retention has deleted the records that were being compared",
    )
}

fn source_error(code: i16) -> ServiceError {
    match ErrorCode::from_number(code) {
        Some(ErrorCode::OffsetOutOfRange) => moved(),
        Some(error) if error.is_retriable() => {
            ServiceError::new(ErrorCode::LeaderNotAvailable, explain(code))
        }
        _ => unusable(explain(code)),
    }
}
