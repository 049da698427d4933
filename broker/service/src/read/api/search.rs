//! Pages through a topic in either direction, optionally keeping only the records that match.
//!
//! The partitions are merged by timestamp, and each keeps its offset order. A page ends when it is full or its time is
//! up, so a long search takes many calls, each of which reports how much is left.

mod scan;

use std::{
    collections::{BTreeSet, BinaryHeap},
    sync::Arc,
    time::Duration,
};

use alluvium_formats::{
    offset_spec::Bound,
    records::{json::ConsumedRecord, matcher::Matcher},
};
use alluvium_schemas::Notes;
use futures_util::future::try_join_all;
use replication::metadata::access::Quota;
use tokio::time::Instant;

use self::scan::{BACKOFF, Scan};
use super::{
    leader_offsets,
    positions::{Position, Positions, format_cursor},
};
use crate::{
    access::{AccessCheck, byte_rate::throttle},
    caller::{Caller, END, START},
    error::ServiceError,
    memory::{Share, exhausted},
    partitions::Topic,
};

pub const MAX_LIMIT: usize = 500;
/// A page that has made progress ends after this time.
const PAGE_TIME: Duration = Duration::from_millis(700);
const CONCURRENT_SCANS: usize = 8;
/// How long a page waits for partitions that have no leader. This outlasts an ordinary failover.
const LEADER_WAIT: Duration = Duration::from_millis(1200);
/// In a cursor, follows the index of a partition that was unavailable when the search began.
const NO_POSITION: &str = ":?";

pub struct Search {
    pub is_backward: bool,
    /// Where to begin, in the syntax of `locate`. A backward search returns the records before this position.
    pub from: Option<String>,
    /// Where to stop.
    pub until: Option<String>,
    pub partition: Option<i32>,
    pub matcher: Arc<Matcher>,
    /// Whether keys and values that name a schema are matched and returned as JSON text.
    pub decodes: bool,
    pub limit: usize,
}

pub struct Page {
    pub records: Vec<Found>,
    /// The cursor at which this page began. A search in the other direction continues here.
    pub first: String,
    pub next: String,
    /// The number of offsets that this page covers, and that are left after it.
    pub scanned: i64,
    pub remaining: i64,
    /// The number of offsets that lie before `first`, in the order of the search.
    pub preceding: i64,
    /// The partitions that could not be read.
    pub unavailable: Vec<i32>,
    _memory: Share,
}

pub struct Found {
    /// Holds only the beginning of a long key, value or header list.
    pub record: ConsumedRecord,
    pub notes: Notes,
    pub is_truncated: bool,
    /// The size of the key, value and headers. `None` if the record is too large to decompress, in which case only its
    /// offset and timestamp are known.
    pub bytes: Option<usize>,
    pub transaction: Option<Outcome>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Committed,
    Aborted,
    /// The record is at or after the last stable offset: its transaction, or an earlier one, is still open.
    Open,
}

/// Requires READ on the topic.
pub async fn search(caller: &Caller, topic: &Arc<Topic>, search: &Search) -> Result<Page, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).shares(topic.id())?;
    if !(1..=MAX_LIMIT).contains(&search.limit) {
        return Err(ServiceError::invalid(format!("the limit must be from 1 to {MAX_LIMIT}")));
    }
    let deadline = Instant::now() + LEADER_WAIT;
    let Opened { mut scans, first, preceding, mut unavailable, unpositioned } = loop {
        let opened = open(caller, topic, search).await?;
        if opened.unavailable.is_empty() || Instant::now() >= deadline {
            break opened;
        }
        tokio::time::sleep(BACKOFF).await;
    };
    let left = |scans: &[Scan]| scans.iter().map(|it| it.remaining(search)).sum::<i64>();
    let (total, started, budget) = (left(&scans), Instant::now(), caller.budget());
    let (mut records, mut memory) = (Vec::new(), budget.charge(0));
    // Equal timestamps are ordered by partition, so that one direction is the reverse of the other.
    let direction = if search.is_backward { 1 } else { -1 };
    let priority = |at: usize, scan: &Scan| Some(((scan.priority(search)?, direction * scan.index), at));
    let mut queue: BinaryHeap<_> = scans.iter().enumerate().filter_map(|(at, it)| priority(at, it)).collect();
    while let Some((_, at)) = queue.pop().filter(|_| records.len() < search.limit) {
        if let Some(found) = scans[at].found.pop_front() {
            records.push(found);
            queue.extend(priority(at, &scans[at]));
            continue;
        }
        if started.elapsed() >= PAGE_TIME && left(&scans) < total {
            break;
        }
        let mut due = vec![at];
        while let Some((_, next)) =
            queue.peek().filter(|it| due.len() < CONCURRENT_SCANS && scans[it.1].found.is_empty())
        {
            due.push(*next);
            queue.pop();
        }
        throttle(caller, Quota::Fetch).await;
        let reads = scans.iter_mut().enumerate().filter(|(at, _)| due.contains(at));
        let bytes =
            try_join_all(reads.map(|(_, scan)| scan.advance(caller, topic, search)).collect::<Vec<_>>())
                .await?;
        let bytes = bytes.into_iter().sum();
        if !budget.has_capacity_for_record(bytes) {
            return Err(exhausted());
        }
        memory.charge(bytes);
        queue.extend(due.into_iter().filter_map(|at| priority(at, &scans[at])));
    }
    unavailable.extend(scans.iter().filter(|it| it.is_unavailable).map(|it| it.index));
    unavailable.extend(&unpositioned);
    unavailable.sort_unstable();
    unavailable.dedup();
    Ok(Page {
        records,
        first: cursor(&first, &unpositioned),
        next: cursor(&scans.iter().map(|it| (it.index, it.position(search))).collect(), &unpositioned),
        scanned: total - left(&scans),
        remaining: scans.iter().filter(|it| !it.is_unavailable).map(|it| it.remaining(search)).sum(),
        preceding,
        unavailable,
        _memory: memory,
    })
}

struct Opened {
    scans: Vec<Scan>,
    first: Positions,
    preceding: i64,
    unavailable: Vec<i32>,
    /// The partitions that were unavailable when the search began. Every page lists them as unavailable, because
    /// their records cannot be merged in any more.
    unpositioned: BTreeSet<i32>,
}

fn cursor(positions: &Positions, unpositioned: &BTreeSet<i32>) -> String {
    let known = Some(format_cursor(positions)).filter(|it| !it.is_empty());
    Vec::from_iter(known.into_iter().chain(unpositioned.iter().map(|it| format!("{it}{NO_POSITION}"))))
        .join(",")
}

/// Parses a position, or a cursor with the partitions for which it has no offset.
fn parse_cursor(
    caller: &Caller,
    topic: &Topic,
    text: &str,
) -> Result<(Position, BTreeSet<i32>), ServiceError> {
    let index = |pair: &str| pair.strip_suffix(NO_POSITION)?.parse().ok();
    let unpositioned = text.split(',').filter_map(index).map(|it| topic.check_partition(it));
    let unpositioned = unpositioned.collect::<Result<BTreeSet<_>, _>>()?;
    let rest = Vec::from_iter(text.split(',').filter(|it| index(it).is_none()));
    let position = match rest.is_empty() {
        true => Position::Exact(Positions::new()),
        false => Position::parse(caller, topic, &rest.join(","))?,
    };
    Ok((position, unpositioned))
}

/// Finds each partition's range. Unlike `locate`, it does not wait for a partition that has no leader.
async fn open(caller: &Caller, topic: &Topic, search: &Search) -> Result<Opened, ServiceError> {
    let (begin, end) = if search.is_backward { ("end", "start") } else { ("start", "end") };
    let (from, unpositioned) = parse_cursor(caller, topic, search.from.as_deref().unwrap_or(begin))?;
    let (until, _) = parse_cursor(caller, topic, search.until.as_deref().unwrap_or(end))?;
    let mut indexes = match search.partition {
        Some(index) => vec![topic.check_partition(index)?],
        None => (0..topic.partition_count() as i32).collect(),
    };
    indexes.retain(|index| !matches!(&from, Position::Exact(it) if !it.contains_key(index)));
    let offsets = |at, is_stable| leader_offsets(caller, &topic.info, indexes.clone(), at, is_stable);
    let by_time = |position: &Position| {
        let lookup = match position {
            Position::Relative(Bound::Time(ms)) => Some(offsets((*ms).max(0), false)),
            _ => None,
        };
        async { if let Some(lookup) = lookup { lookup.await } else { Positions::new() } }
    };
    let (starts, ends, from_time, until_time) =
        tokio::join!(offsets(START, false), offsets(END, false), by_time(&from), by_time(&until));
    let stable = offsets(END, true).await;
    let mut opened = Opened {
        scans: Vec::new(),
        first: Positions::new(),
        preceding: 0,
        unavailable: Vec::new(),
        unpositioned,
    };
    for &index in &indexes {
        let range = || {
            let (start, end) = (*starts.get(&index)?, *ends.get(&index)?);
            let (near, far) = if search.is_backward { (end, start) } else { (start, end) };
            let resolve = |position: &Position, by_time: &Positions| {
                let offset = match position {
                    Position::Exact(offsets) => offsets.get(&index).copied().unwrap_or(far),
                    Position::Relative(it @ Bound::Time(_)) => {
                        it.resolve((start, end), *by_time.get(&index)?)
                    }
                    Position::Relative(it) => it.resolve((start, end), -1),
                };
                Some(offset.min(end).max(start))
            };
            let (from, until) = (resolve(&from, &from_time)?, resolve(&until, &until_time)?);
            let unread = if search.is_backward { until.min(from)..from } else { from..until.max(from) };
            Some((unread, *stable.get(&index)?, (near - from).abs()))
        };
        let scan = match (range(), &from) {
            (Some((unread, stable, preceding)), _) => {
                opened.preceding += preceding;
                Scan::new(
                    index,
                    unread,
                    stable,
                    (2 * search.limit / indexes.len()).clamp(2, search.limit.max(2)),
                )
            }
            // Keep the partition's position in the cursor, so that a later page can continue there.
            (None, Position::Exact(offsets)) => {
                opened.unavailable.push(index);
                Scan::new(index, offsets[&index]..offsets[&index], 0, 0)
            }
            (None, Position::Relative(_)) => {
                opened.unavailable.push(index);
                opened.unpositioned.insert(index);
                continue;
            }
        };
        opened.first.insert(index, scan.position(search));
        opened.scans.push(scan);
    }
    Ok(opened)
}
