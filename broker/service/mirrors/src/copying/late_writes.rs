//! Finds the records that were written at the source after a topic had *stopped*: after its promotion or failover.
//! Nothing fences the source's producers.
//!
//! A source also grows if it has become a copy of this cluster. Its new records are then ours, at the same offsets.
//!
//! A topic that is excluded or deleted here is not checked. A source that is up and cannot be checked fails the status.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::{
    ErrorCode,
    messages::fetch::{FetchPartition, FetchRequest, FetchTopic},
};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::{net::TcpStream, time::timeout};

use crate::{
    copying::{
        Context,
        fingerprint::{self, Fingerprint},
        source::{Cluster, Key, Leader, Source},
        stopped::StoppedCopies,
    },
    settings::Settings,
    view::Mirror,
};

const INTERVAL: Duration = Duration::from_secs(5);
/// Each holds up to two batches in memory.
const CONCURRENT_PROBES: usize = 4;

/// For each topic, how many offsets the source has beyond the copy. `None` if that is unknown.
pub(crate) type Counts = BTreeMap<String, Option<i64>>;

/// Keeps the mirror's report current. Late writes that are known stay while the source cannot be read.
pub(crate) async fn watch(context: &Context) {
    let source = context.source();
    let mut following = HashSet::new();
    loop {
        if let Some(mirror) = context.mirror() {
            let copies = StoppedCopies::of(&context.broker, &mirror);
            let counted = count(&source, &copies, &mut following).await;
            // Why a topic without a count fails the status. A source that is down does not fail it: it takes no writes,
            // and that is how a migration or a failover ends.
            let obstacle = match &counted {
                Ok(_) => Some("the source's user may not read it, or a partition has no leader there"),
                Err(reason) => is_up(&context.settings).await.then_some(reason.as_str()),
            };

            context.report(|report| {
                let earlier = std::mem::take(&mut report.later_writes);
                report.unchecked.clear();
                for name in copies.topics.iter().map(|topic| &*topic.name) {
                    let count = counted.as_ref().ok().and_then(|counts| *counts.get(name)?);
                    let known = earlier.get(name).copied().filter(|count| *count > 0);
                    if let Some(count) = count.or(known) {
                        report.later_writes.insert(name.to_owned(), count);
                    } else if let Some(obstacle) = obstacle {
                        report.unchecked.insert(name.to_owned(), obstacle.to_owned());
                    }
                }
            });
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Whether a bootstrap server accepts connections.
async fn is_up(settings: &Settings) -> bool {
    for address in &settings.bootstrap_servers {
        if let Ok(Ok(_)) = timeout(settings.request_timeout, TcpStream::connect(address)).await {
            return true;
        }
    }
    false
}

/// Serves an operator's request.
pub(crate) async fn check(mirror: Arc<Mirror>, copies: StoppedCopies) -> Result<Counts, String> {
    let settings = mirror.settings.clone()?;
    let source = Source::new(&settings, Some(mirror.source_cluster_id().to_owned()));
    count(&source, &copies, &mut HashSet::new()).await
}

/// A partition of a stopped topic at the source.
struct Tail<'a> {
    key: Key,
    local: PartitionId,
    leader: Leader<'a>,
    copy_end: i64,
}

/// Counts the late writes. `following` collects the source's partitions that have become copies of ours, and so have
/// none.
async fn count(
    source: &Source,
    copies: &StoppedCopies,
    following: &mut HashSet<PartitionId>,
) -> Result<Counts, String> {
    if copies.topics.is_empty() {
        return Ok(Counts::new());
    }
    let names = copies.topics.iter().map(|topic| &*topic.name).collect();
    let cluster = source.metadata(Some(names), false).await?;
    let mut counts = Counts::new();
    let tails = find_tails(&cluster, copies, &mut counts);
    let ends = source.ends(tails.iter().map(|tail| (tail.key.clone(), tail.leader)).collect()).await;

    let mut probes = Vec::new();
    let mut unknown = Vec::new();
    for tail in &tails {
        match ends.get(&tail.key).copied() {
            None => unknown.push(tail),
            Some(end) if end <= tail.copy_end || following.contains(&tail.local) => {}
            Some(end) => {
                probes.push(async move { (tail, end, follows(source, copies, tail, end).await) }.boxed())
            }
        }
    }
    let mut probes = stream::iter(probes).buffer_unordered(CONCURRENT_PROBES);
    while let Some((tail, end, is_following)) = probes.next().await {
        match is_following {
            None => unknown.push(tail),
            Some(true) => _ = following.insert(tail.local),
            Some(false) => {
                let count = counts.entry(tail.key.0.to_string()).or_default();
                *count = Some(count.unwrap_or(0) + end - tail.copy_end);
            }
        }
    }

    // Late writes in one partition count, even if another is unknown.
    for tail in unknown {
        counts.entry(tail.key.0.to_string()).or_default().take_if(|count| *count == 0);
    }
    Ok(counts)
}

/// Starts each topic's count at 0, or at `None` if the source lacks a leader for it.
fn find_tails<'a>(cluster: &'a Cluster, copies: &StoppedCopies, counts: &mut Counts) -> Vec<Tail<'a>> {
    let deleted = ErrorCode::UnknownTopicOrPartition.number();
    let mut tails = Vec::new();
    for copy in &copies.topics {
        let Some(topic) = cluster.topics.get(&copy.name).filter(|topic| topic.error != deleted) else {
            counts.insert(copy.name.to_string(), Some(0));
            continue;
        };
        // A forgotten producer may have created the topic again. Nothing of it is copied then, nor of an added partition.
        let is_recreated = !copy.source_id.is_nil() && !topic.id.is_nil() && topic.id != copy.source_id;
        let copy_ends: &[i64] = if is_recreated { &[] } else { &copy.ends };

        let mut is_known = topic.error == 0;
        for index in topic.leaders.keys().copied() {
            let Ok(leader) = cluster.leader(&copy.name, topic.id, index) else {
                is_known = false;
                continue;
            };
            tails.push(Tail {
                key: (Arc::clone(&copy.name), index),
                local: PartitionId::new(copy.id, index),
                leader,
                copy_end: copy_ends.get(index as usize).copied().unwrap_or(0),
            });
        }
        counts.insert(copy.name.to_string(), is_known.then_some(0));
    }
    tails
}

/// Whether the source's first or last record beyond the copy is ours. Retention or compaction may have removed the
/// first. `None` if a log cannot be read.
async fn follows(source: &Source, copies: &StoppedCopies, tail: &Tail<'_>, end: i64) -> Option<bool> {
    for offset in [end - 1, tail.copy_end] {
        let Some(batch) = copies.batch_at(tail.local, offset).await.ok()? else { continue };
        let Some(ours) = first_record(batch, offset).await else { continue };
        if ours.offset < end {
            let theirs = first_record(fetch(source, tail, ours.offset).await?, ours.offset).await;
            if theirs == Some(ours) {
                return Some(true);
            }
        }
    }
    Some(false)
}

/// Decompresses on a blocking thread, so that the copying goes on meanwhile.
async fn first_record(batch: Bytes, offset: i64) -> Option<Fingerprint> {
    let search = tokio::task::spawn_blocking(move || {
        let mut first = None;
        fingerprint::of_range(batch, offset..i64::MAX, &mut |record| first = first.or(Some(record))).ok()?;
        first
    });
    search.await.ok()?
}

/// The source's batch at an offset, which is empty if retention has deleted it.
async fn fetch(source: &Source, tail: &Tail<'_>, fetch_offset: i64) -> Option<Bytes> {
    let (name, index) = &tail.key;
    let partition = FetchPartition {
        partition: *index,
        current_leader_epoch: tail.leader.epoch,
        fetch_offset,
        partition_max_bytes: 1,
        ..Default::default()
    };
    let topic = FetchTopic { name: (**name).into(), partitions: vec![partition], ..Default::default() };
    let request = FetchRequest { max_wait_ms: 100, min_bytes: 1, topics: vec![topic], ..Default::default() };

    let connection = source.connection(tail.leader.address).await.ok()?;
    let response = source.request(&connection, &request).await.ok()?;
    let partition = response.responses.into_iter().flat_map(|topic| topic.partitions).next()?;
    if partition.error_code == ErrorCode::OffsetOutOfRange.number() {
        return Some(Bytes::new());
    }
    // A quota or a remote read can leave the response empty, which proves nothing.
    Some(partition.records.into_bytes()).filter(|records| !records.is_empty())
}
