//! For a reversed mirror, which copies back after a failover: asks the source where its topics were copied from, and
//! finds each partition's *fork*, the offset up to which both logs agree.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_client::connection::Connection;
use alluvium_protocol::{
    ErrorCode,
    messages::{
        describe_configs::{DescribeConfigsRequest, DescribeConfigsResource},
        fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionRecords},
    },
};
use futures_util::{FutureExt, StreamExt, stream};
use log_store::{Marker, RecordBatch};

use crate::{
    copying::{
        fingerprint::{self, Fingerprint},
        groups,
        source::{Cluster, EARLIEST, LATEST, Source, Unavailable, describe, explain, list_offsets},
    },
    groups::GroupKind,
    reverse::{
        origin::ORIGIN_SETTING,
        plan::{ForkRequest, FoundFork, Lineage, SourceOffset},
    },
    settings::Settings,
};

/// Kafka's ID of a topic as a config resource.
const TOPIC: i8 = 2;
const TOPICS_PER_REQUEST: usize = 500;
const CONCURRENT_PARTITIONS: usize = 16;
const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;

/// Reads where each of `topics` at the source was copied from, and the offsets of the source's groups.
pub(crate) async fn lineage(settings: Arc<Settings>, topics: Vec<String>) -> Result<Lineage, String> {
    let source = Source::new(&settings, None);
    let mut lineage = Lineage::default();
    for topics in topics.chunks(TOPICS_PER_REQUEST) {
        let resources = topics.iter().map(|topic| DescribeConfigsResource {
            resource_type: TOPIC,
            resource_name: topic.as_str().into(),
            configuration_keys: Some(vec![ORIGIN_SETTING.into()]),
        });
        let request = DescribeConfigsRequest { resources: resources.collect(), ..Default::default() };
        for result in source.request(&*source.any_broker().await?, &request).await?.results {
            let origin = result.configs.into_iter().find(|config| *config.name == *ORIGIN_SETTING);
            if let Some(origin) = origin.and_then(|config| config.value) {
                lineage.origins.insert(result.resource_name.to_string(), origin.to_string());
            }
        }
    }

    // All groups must be readable, because the queues here are set back to the source's start offsets.
    let cluster = source.metadata(Some(Vec::new()), false).await?;
    let found = groups::read(&source, &cluster, &settings).await;
    if let Some(problem) = found.problem {
        return Err(problem);
    }
    for group in found.all {
        if group.kind == GroupKind::Share {
            lineage.share_groups.push(group.id.to_string());
        }
        for ((topic, partition), offset, ..) in group.offsets {
            let offset = SourceOffset { group: group.id.to_string(), kind: group.kind, partition, offset };
            lineage.offsets.entry(topic.to_string()).or_default().push(offset);
        }
    }
    Ok(lineage)
}

/// Returns a result for each request, in their order.
pub(crate) async fn find_all(
    settings: Arc<Settings>,
    requests: Vec<ForkRequest>,
) -> Result<Vec<Result<FoundFork, String>>, String> {
    let source = Source::new(&settings, None);
    let names: BTreeSet<&str> = requests.iter().map(|request| &*request.topic).collect();
    let cluster = source.metadata(Some(names.into_iter().collect()), false).await?;

    let mut searches = Vec::new();
    for request in &requests {
        let partition = request.partition;
        let search = find(&source, &cluster, request)
            .map(move |found| found.map_err(|reason| format!("partition {partition}: {reason}")));
        searches.push(search.boxed());
    }
    Ok(stream::iter(searches).buffered(CONCURRENT_PARTITIONS).collect().await)
}

/// Finds one partition's fork:
/// 1. Start at the end of what was copied, or at the source's end if that is lower.
/// 2. Compare the last record below that in both clusters. If they agree, or there is none to compare, this is the fork.
/// 3. If the source has an abort marker of its own there, move to that offset and repeat. Any other difference is an error.
///
/// If the copy ended at 100, offset 99 is such a marker, and both clusters have the same record at 98, the fork is 99.
async fn find(source: &Source, cluster: &Cluster, request: &ForkRequest) -> Result<FoundFork, String> {
    let leader = match cluster.leader(&request.topic, request.source_id, request.partition) {
        Ok(leader) => leader,
        Err(Unavailable::Error(code)) => return Err(explain(code)),
        Err(Unavailable::Recreated) => return Err("the source's topic was just recreated".to_owned()),
    };
    let remote =
        Remote { request, connection: source.connection(leader.address).await?, epoch: leader.epoch };
    let source_start = remote.offset(EARLIEST).await?;
    let source_end = remote.offset(LATEST).await?;

    // Step back over the source's own abort markers, to a record that both clusters have.
    let mut offset = request.end.min(source_end);
    while let Some(last) = last_record(request, offset).await?
        && last.offset >= source_start
    {
        match remote.compare(last).await? {
            Verdict::Agrees => break,
            Verdict::IsAbortMarker => offset = last.offset,
        }
    }

    // The start of the first transaction that spans the fork, which the source has aborted.
    let mut unstable = offset;
    if (source_start..source_end).contains(&offset) {
        let aborted = remote.fetch(offset, READ_COMMITTED).await?.aborted_transactions;
        for transaction in aborted.unwrap_or_default() {
            unstable = unstable.min(transaction.first_offset);
        }
    }
    Ok(FoundFork { offset, unstable, source_start, source_end })
}

/// The last record or marker below `end` in this cluster.
async fn last_record(request: &ForkRequest, end: i64) -> Result<Option<Fingerprint>, String> {
    let batch = request.log.last_records(end).await;
    let Some(batch) = batch.map_err(|error| format!("cannot read the log here: {}", error.reason))? else {
        return Ok(None);
    };

    let mut last = None;
    let read = fingerprint::of_batch(&batch, &mut |record| {
        if record.offset < end {
            last = Some(record);
        }
    });
    read.map_err(|error| format!("cannot read the log here: {error}"))?;
    Ok(last)
}

enum Verdict {
    Agrees,
    /// The source has an abort marker there, which it wrote at its failover. A repeated failover counts such a marker
    /// as copied, so the fork is earlier.
    IsAbortMarker,
}

/// A partition at the source.
struct Remote<'a> {
    request: &'a ForkRequest,
    connection: Arc<Connection>,
    epoch: i32,
}

impl Remote<'_> {
    async fn offset(&self, timestamp: i64) -> Result<i64, String> {
        let key = (Arc::clone(&self.request.topic), self.request.partition);
        let offsets = list_offsets(&self.connection, &[(key.clone(), self.epoch)], timestamp).await;
        let offset = offsets.map_err(describe)?.remove(&key);
        offset.unwrap_or(Err(ErrorCode::OffsetNotAvailable.number())).map_err(explain)
    }

    /// Fetches one batch.
    async fn fetch(&self, fetch_offset: i64, isolation_level: i8) -> Result<PartitionRecords, String> {
        let partition = FetchPartition {
            partition: self.request.partition,
            current_leader_epoch: self.epoch,
            fetch_offset,
            partition_max_bytes: 1,
            ..Default::default()
        };
        let name = (*self.request.topic).into();
        let topics = vec![FetchTopic { name, partitions: vec![partition], ..Default::default() }];
        // The wait is for a batch that is in the source's bucket.
        let request =
            FetchRequest { max_wait_ms: 2000, min_bytes: 1, isolation_level, topics, ..Default::default() };

        let response = self.connection.request(&request).await.map_err(describe)?;
        match response.responses.into_iter().flat_map(|topic| topic.partitions).next() {
            Some(partition) if partition.error_code == 0 => Ok(partition),
            Some(partition) => Err(explain(partition.error_code)),
            None => Err("the source's response lacks the partition".to_owned()),
        }
    }

    async fn compare(&self, local: Fingerprint) -> Result<Verdict, String> {
        let offset = local.offset;
        let unreadable = |error| format!("the source's batch at offset {offset} is unreadable: {error}");
        let mut records = self.fetch(offset, READ_UNCOMMITTED).await?.records.into_bytes();
        let Some(batch) = RecordBatch::take_first(&mut records).map_err(unreadable)? else {
            return Err(format!("the source returned no batch at offset {offset}: repeat the command"));
        };

        let mut found = None;
        let read = fingerprint::of_batch(&batch, &mut |record| {
            if record.offset == offset {
                found = Some(record);
            }
        });
        read.map_err(unreadable)?;

        let is_abort =
            batch.header().is_control() && Marker::read(&batch).is_ok_and(|marker| !marker.commits);
        match found {
            Some(found) if found == local => Ok(Verdict::Agrees),
            Some(_) if is_abort => Ok(Verdict::IsAbortMarker),
            None if self.request.is_compacted => Ok(Verdict::Agrees),
            _ => Err(format!(
                "the clusters have different records at offset {offset}, which was copied, so one of them has lost \
                 records since. Save the topic here and delete it to copy it in full, or exclude it"
            )),
        }
    }
}
