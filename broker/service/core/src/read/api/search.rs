//! Pages through a topic in either direction, optionally keeping only the records that match.
//!
//! The partitions are merged by timestamp, and each keeps its offset order. A page ends when it is full or its time is
//! up, so a long search takes many calls, each of which reports how much is left.

mod scan;

use std::{
    collections::{BTreeSet, BinaryHeap},
    ops::{self, Range},
    sync::Arc,
    time::Duration,
};

use alluvium_api::search::{Undecided, UndecidedRecord};
use alluvium_formats::{
    offset_spec::Bound,
    records::{json::ConsumedRecord, matcher::Matcher},
};
use alluvium_schemas::{JsonStyle, Notes};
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
    memory::Share,
    partitions::Topic,
    schemas::decoding,
};

pub const MAX_LIMIT: usize = 500;
/// A page that has made progress ends after this time.
const PAGE_TIME: Duration = Duration::from_millis(700);
/// A page also ends after this many undecided records, whose memory it holds.
const MAX_UNDECIDED: u64 = 10_000;
const CONCURRENT_SCANS: usize = 8;
/// How long a page waits for partitions that have no leader. This outlasts an ordinary failover.
const LEADER_WAIT: Duration = Duration::from_millis(1200);
/// In a cursor, follows the index of a partition that was unavailable when the search began.
const NO_POSITION: &str = ":?";
/// As `from`, the last stable offset, up to which a `read_committed` consumer reads.
const STABLE: &str = "stable";
const ALL_TIMESTAMPS: Timestamps = (ops::Bound::Unbounded, ops::Bound::Unbounded);

/// A range of milliseconds since the Unix epoch.
pub type Timestamps = (ops::Bound<i64>, ops::Bound<i64>);

pub struct Search {
    pub is_backward: bool,
    /// Where to begin, in the syntax of `locate`, or `stable`. A backward search returns the records before this position.
    pub from: Option<String>,
    /// Where to stop.
    pub until: Option<String>,
    pub partition: Option<i32>,
    /// Records with other timestamps are neither matches nor undecided.
    pub timestamps: Timestamps,
    pub matcher: Arc<Matcher>,
    /// If set, keys and values that name a schema are matched as JSON, and returned as JSON text in this style.
    pub decodes: Option<JsonStyle>,
    /// Whether aborted records are left out, and matches from the last stable offset on are undecided.
    pub reads_committed: bool,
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
    pub undecided: Undecided,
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
    /// Why the record is undecided. A page counts such a record, and does not return it.
    doubt: Option<String>,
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

    if search.decodes.is_some() {
        decoding::require_fields(caller, topic.name(), &search.matcher).await?;
    }

    let deadline = Instant::now() + LEADER_WAIT;
    let Opened { mut scans, first, preceding, mut unavailable, unpositioned } = loop {
        let opened = open(caller, topic, search).await?;
        if opened.unavailable.is_empty() || Instant::now() >= deadline {
            break opened;
        }
        tokio::time::sleep(BACKOFF).await;
    };

    let total = offsets_left(&scans, search);
    let (records, undecided, memory) = merge(caller, topic, search, &mut scans).await?;

    unavailable.extend(scans.iter().filter(|scan| scan.is_unavailable).map(|scan| scan.index));
    unavailable.extend(&unpositioned);
    unavailable.sort_unstable();
    unavailable.dedup();

    let next = scans.iter().map(|scan| (scan.index, scan.position(search))).collect();
    let available = scans.iter().filter(|scan| !scan.is_unavailable);
    Ok(Page {
        records,
        first: cursor(&first, &unpositioned),
        next: cursor(&next, &unpositioned),
        scanned: total - offsets_left(&scans, search),
        remaining: available.map(|scan| scan.remaining(search)).sum(),
        preceding,
        unavailable,
        undecided,
        _memory: memory,
    })
}

fn offsets_left(scans: &[Scan], search: &Search) -> i64 {
    scans.iter().map(|scan| scan.remaining(search)).sum()
}

/// A scan's place in the merge. The greatest goes next, and the fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    priority: i64,
    /// Equal timestamps are ordered by partition, so that one direction is the reverse of the other.
    partition_rank: i32,
    /// The scan's position in the list of scans.
    at: usize,
}

impl Turn {
    /// `None` if the scan has finished.
    fn of(scans: &[Scan], at: usize, search: &Search) -> Option<Self> {
        let scan = &scans[at];
        let priority = scan.priority(search)?;
        let partition_rank = if search.is_backward { scan.index } else { -scan.index };
        Some(Self { priority, partition_rank, at })
    }
}

/// Merges the scans' records until the page is full or its time is up. Returns them with the memory that they hold.
async fn merge(
    caller: &Caller,
    topic: &Topic,
    search: &Search,
    scans: &mut [Scan],
) -> Result<(Vec<Found>, Undecided, Share), ServiceError> {
    let total = offsets_left(scans, search);
    let started = Instant::now();
    let budget = caller.budget();
    let mut records = Vec::new();
    let mut undecided = Undecided::default();
    let mut memory = budget.charge(0);

    let mut queue: BinaryHeap<_> = (0..scans.len()).filter_map(|at| Turn::of(scans, at, search)).collect();
    while records.len() < search.limit
        && undecided.count < MAX_UNDECIDED
        && let Some(Turn { at, .. }) = queue.pop()
    {
        if let Some(found) = scans[at].found.pop_front() {
            match found.doubt {
                Some(reason) => {
                    let ConsumedRecord { partition, offset, .. } = found.record;
                    let held_back = scans[at].holds_back(offset, search);
                    undecided.push(UndecidedRecord { partition, offset, reason, held_back });
                }
                None => records.push(found),
            }
            if let Some(turn) = Turn::of(scans, at, search) {
                queue.push(turn);
            }
            continue;
        }

        if started.elapsed() >= PAGE_TIME && offsets_left(scans, search) < total {
            break;
        }

        // This scan needs its next chunk. The next scans in the queue read concurrently, if they need one too.
        let mut due = vec![at];
        while due.len() < CONCURRENT_SCANS
            && let Some(next) = queue.peek()
            && scans[next.at].found.is_empty()
        {
            due.push(next.at);
            queue.pop();
        }

        throttle(caller, Quota::Fetch).await;
        let due_scans = scans.iter_mut().enumerate().filter(|(at, _)| due.contains(at));
        let reads: Vec<_> = due_scans.map(|(_, scan)| scan.advance(caller, topic, search)).collect();
        let bytes = try_join_all(reads).await?.into_iter().sum();
        if !budget.has_capacity_for_record(bytes) {
            return Err(budget.reject());
        }

        memory.charge(bytes);
        queue.extend(due.into_iter().filter_map(|at| Turn::of(scans, at, search)));
    }
    Ok((records, undecided, memory))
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
    let mut parts = Vec::new();
    if !positions.is_empty() {
        parts.push(format_cursor(positions));
    }
    parts.extend(unpositioned.iter().map(|index| format!("{index}{NO_POSITION}")));
    parts.join(",")
}

/// Parses a position, or a cursor with the partitions for which it has no offset.
fn parse_cursor(
    caller: &Caller,
    topic: &Topic,
    text: &str,
) -> Result<(Position, BTreeSet<i32>), ServiceError> {
    let mut unpositioned = BTreeSet::new();
    let mut rest = Vec::new();
    for part in text.split(',') {
        match part.strip_suffix(NO_POSITION).and_then(|index| index.parse().ok()) {
            Some(index) => {
                unpositioned.insert(topic.check_partition(index)?);
            }
            None => rest.push(part),
        }
    }

    let position = if rest.is_empty() {
        Position::Exact(Positions::new())
    } else {
        Position::parse(caller, topic, &rest.join(","))?
    };
    Ok((position, unpositioned))
}

/// The part of a partition that a search covers.
struct SearchRange {
    unread: Range<i64>,
    last_stable: i64,
    /// See `Page::preceding`.
    preceding: i64,
}

/// Finds each partition's range. Unlike `locate`, it does not wait for a partition that has no leader.
async fn open(caller: &Caller, topic: &Topic, search: &Search) -> Result<Opened, ServiceError> {
    let (begin, end) = if search.is_backward { ("end", "start") } else { ("start", "end") };
    let from = search.from.as_deref().unwrap_or(begin);
    let is_from_stable = from == STABLE;
    let (from, unpositioned) = parse_cursor(caller, topic, if is_from_stable { "end" } else { from })?;
    let (until, _) = parse_cursor(caller, topic, search.until.as_deref().unwrap_or(end))?;

    let mut indexes = match search.partition {
        Some(index) => vec![topic.check_partition(index)?],
        None => (0..topic.partition_count() as i32).collect(),
    };
    if let Position::Exact(positions) = &from {
        indexes.retain(|index| positions.contains_key(index));
    }

    let offsets = |at| leader_offsets(caller, &topic.info, indexes.clone(), at, false);
    let by_time = |position: &Position| {
        let lookup = match position {
            Position::Relative(Bound::Time(ms)) => Some(offsets((*ms).max(0))),
            _ => None,
        };
        async { if let Some(lookup) = lookup { lookup.await } else { Positions::new() } }
    };
    let (starts, ends, from_time, until_time) =
        tokio::join!(offsets(START), offsets(END), by_time(&from), by_time(&until));
    let reads_committed = true;
    let stable = leader_offsets(caller, &topic.info, indexes.clone(), END, reads_committed).await;

    let mut opened = Opened {
        scans: Vec::new(),
        first: Positions::new(),
        preceding: 0,
        unavailable: Vec::new(),
        unpositioned,
    };
    for &index in &indexes {
        // `None` if one of the partition's lookups has failed.
        let range = || {
            let start = *starts.get(&index)?;
            let end = *ends.get(&index)?;
            let (near, far) = if search.is_backward { (end, start) } else { (start, end) };
            let resolve = |position: &Position, by_time: &Positions| {
                let offset = match position {
                    Position::Exact(offsets) => offsets.get(&index).copied().unwrap_or(far),
                    Position::Relative(bound @ Bound::Time(_)) => {
                        bound.resolve((start, end), *by_time.get(&index)?)
                    }
                    Position::Relative(bound) => bound.resolve((start, end), -1),
                };
                Some(offset.min(end).max(start))
            };

            let last_stable = *stable.get(&index)?;
            let from =
                if is_from_stable { last_stable.min(end).max(start) } else { resolve(&from, &from_time)? };
            let until = resolve(&until, &until_time)?;
            Some(SearchRange {
                unread: if search.is_backward { until.min(from)..from } else { from..until.max(from) },
                last_stable,
                preceding: (near - from).abs(),
            })
        };

        let scan = match (range(), &from) {
            (Some(range), _) => {
                opened.preceding += range.preceding;
                // Twice the partition's even share of the page.
                let capacity = (2 * search.limit / indexes.len()).clamp(2, search.limit.max(2));
                Scan::new(index, range.unread, range.last_stable, capacity)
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
