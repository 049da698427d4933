//! Requests that do not list every entry.
//!
//! On the leader, openraft looks only at the first and the last entry that the log reader returns. The reader uses
//! that to omit entries, and marks the ends of the omitted range with `Payload::Skipped`:
//!
//! | entries from the reader | meaning | what is sent |
//! | --- | --- | --- |
//! | one or two `Skipped` | a probe: whether the follower has all entries up to the last one | no entries, and that one as the previous log ID |
//! | …, a merged batch, `Skipped`, … | entries that compaction has emptied | the merged batch, which the follower expands if it needs to |

use log_store::{LogId, Threshold};
use openraft::raft::AppendEntriesRequest;

use super::entry::{Payload, RaftEntry, TypeConfig, from_raft, to_raft};

type Request = AppendEntriesRequest<TypeConfig>;

/// How many of a merged batch's entries one request lists one by one.
const EXPANDED_ENTRIES: Threshold<u32> = Threshold::new("expanded entries", 1..=1024);

pub(crate) fn skipped(log_id: LogId) -> RaftEntry {
    RaftEntry { log_id: to_raft(log_id), payload: Payload::Skipped }
}

/// Removes the placeholders from a request. If it begins with one, its last entry becomes the previous log ID.
pub(crate) fn remove_skipped(request: &mut Request) {
    let is_skipped = |entry: &RaftEntry| matches!(entry.payload, Payload::Skipped);
    if request.entries.first().is_some_and(is_skipped) {
        request.prev_log_id = request.entries.last().map(|last| last.log_id);
    }

    request.entries.retain(|entry| !is_skipped(entry));
}

/// The number of Raft entries that an element of a request stands for.
fn entry_count(entry: &RaftEntry) -> u32 {
    match &entry.payload {
        Payload::Copy { batch, .. } => batch.header().entries(),
        _ => 1,
    }
}

/// The last entry that an element of a request stands for.
pub(crate) fn last_of(entry: &RaftEntry) -> LogId {
    let first = from_raft(&entry.log_id);
    let following = u64::from(entry_count(entry) - 1);
    LogId { index: first.index.saturating_add(following), ..first }
}

/// The last entry of a request, or its previous log ID if it has no entries.
pub(crate) fn last_entry(request: &Request) -> Option<LogId> {
    request.entries.last().map(last_of).or(request.prev_log_id.as_ref().map(from_raft))
}

pub(crate) fn has_merged(request: &Request) -> bool {
    request.entries.iter().any(|entry| entry_count(entry) > 1)
}

/// Lists the entries of merged batches one by one, as openraft needs them on a follower. Drops the end of the request
/// if it would get too long.
pub(crate) fn expand(request: &mut Request) {
    let mut budget = EXPANDED_ENTRIES.get();
    for entry in std::mem::take(&mut request.entries) {
        let count = entry_count(&entry);
        let (header, appended_ms) = match &entry.payload {
            Payload::Copy { batch, appended_ms } if count > 1 => (batch.header(), *appended_ms),
            _ => {
                request.entries.push(entry);
                continue;
            }
        };

        let first = from_raft(&entry.log_id);
        request.entries.extend((0..count.min(budget)).map(|ordinal| RaftEntry {
            log_id: to_raft(LogId { index: first.index + u64::from(ordinal), ..first }),
            payload: Payload::Copy { batch: header.part(ordinal, 1), appended_ms },
        }));

        if count > budget {
            // The batch was cut short, so the entries after it would leave a gap.
            return;
        }
        budget -= count;
    }
}
