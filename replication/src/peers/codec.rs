//! The wire format of Raft requests and responses. Integers are big-endian.
//!
//! ```text
//!  vote          u64 term | u64 replica | u8 committed
//!  log id        u8 present | u64 term | u64 index
//!
//!  append        vote | previous log id | committed log id | u32 entries { u64 term | u64 index | u8 kind | body }
//!                  kind 0 control   u32 bytes | a control entry, see `Payload`
//!                  kind 1 batch     i64 append time, ms | the batch
//!                | u32 CRC-32C of all of the above except batch records, which have their own checksum
//!   response     u8 0 success, 1 partial (log id), 2 conflict, 3 higher (vote)
//!  vote          vote | last log id | u8 is leadership transfer
//!   response     vote | u8 granted | last log id
//!  transfer      vote | u64 target replica | last log id
//!   response     empty
//!  snapshot      vote | u32 bytes | `SnapshotContents` | producer state
//!   response     vote
//! ```
//! Each response ends with u64 run ID | u64 last durable group commit (see `LostWriteDetector`).
//! A response to an append then has u8 whether consumers read from the follower.
//! Batch records are not copied: they are sent as the log's slices and received as slices of the frame.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::{
    LogId, RecordBatch, Vote,
    batch::{Crc32c, HEADER_BYTES},
};
use openraft::{
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
    type_config::alias::{LogIdOf, SnapshotOf, VoteOf},
};

use crate::raft::{
    entry::{Payload, RaftEntry, TypeConfig, from_raft, to_raft, vote_from_raft, vote_to_raft},
    snapshot::SnapshotContents,
};

// The kinds of an entry in an append request.
const CONTROL: u8 = 0;
const BATCH: u8 = 1;

// The kinds of a response to an append request.
const SUCCESS: u8 = 0;
const PARTIAL_SUCCESS: u8 = 1;
const CONFLICT: u8 = 2;
const HIGHER_VOTE: u8 = 3;

const VOTE_BYTES: usize = 17;
const LOG_ID_BYTES: usize = 17;
/// Minimum encoded size of an entry.
const MIN_ENTRY_BYTES: usize = 21;
/// The buffer space that an append request reserves for its own fields, and for each entry without its records.
const APPEND_CAPACITY: usize = 64;
const ENTRY_CAPACITY: usize = 96;

/// A message as a sequence of buffers.
pub(super) type Chunks = Vec<Bytes>;

pub(super) fn malformed(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

fn put_vote(out: &mut BytesMut, vote: &VoteOf<TypeConfig>) {
    let Vote { term, node, committed } = vote_from_raft(vote);
    out.put_u64(term);
    out.put_u64(node);
    out.put_u8(committed.into());
}

fn get_vote(bytes: &mut Bytes) -> io::Result<VoteOf<TypeConfig>> {
    let term = bytes.try_get_u64()?;
    let node = bytes.try_get_u64()?;
    let committed = bytes.try_get_u8()? != 0;
    Ok(vote_to_raft(Vote { term, node, committed }))
}

fn put_log_id(out: &mut BytesMut, log_id: Option<&LogIdOf<TypeConfig>>) {
    let LogId { term, index } = log_id.map_or(LogId { term: 0, index: 0 }, from_raft);
    out.put_u8(log_id.is_some().into());
    out.put_u64(term);
    out.put_u64(index);
}

fn get_log_id(bytes: &mut Bytes) -> io::Result<Option<LogIdOf<TypeConfig>>> {
    let is_present = bytes.try_get_u8()? != 0;
    let log_id = LogId { term: bytes.try_get_u64()?, index: bytes.try_get_u64()? };
    Ok(is_present.then(|| to_raft(log_id)))
}

/// Splits `len` bytes off the front.
pub(super) fn take(bytes: &mut Bytes, len: usize) -> io::Result<Bytes> {
    if len > bytes.len() {
        return Err(malformed(format!("a field needs {len} bytes, but only {} remain", bytes.len())));
    }
    Ok(bytes.split_to(len))
}

/// Encodes an append request. Each batch's records become a chunk of their own, which the checksum leaves out.
pub(super) fn put_append(request: AppendEntriesRequest<TypeConfig>) -> io::Result<Chunks> {
    let mut pieces = Vec::with_capacity(2 * request.entries.len() + 1);
    let mut out = BytesMut::with_capacity(APPEND_CAPACITY + ENTRY_CAPACITY * request.entries.len());
    let mut crc = Crc32c::default();

    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.prev_log_id.as_ref());
    put_log_id(&mut out, request.leader_commit.as_ref());
    out.put_u32(request.entries.len() as u32);

    for RaftEntry { log_id, payload } in request.entries {
        let LogId { term, index } = from_raft(&log_id);
        out.put_u64(term);
        out.put_u64(index);

        match payload {
            Payload::Copy { batch, appended_ms } => {
                out.put_u8(BATCH);
                out.put_i64(appended_ms);
                let (head, records) = batch.into_parts();
                out.put_slice(&head);

                crc.update(&out);
                pieces.push(out.split().freeze());
                pieces.push(records);
            }
            payload => {
                let control = payload
                    .encode_control()
                    .ok_or_else(|| malformed("a batch that was not read from the log"))?;
                out.put_u8(CONTROL);
                out.put_u32(control.len() as u32);
                out.put_slice(&control);
            }
        }
    }

    crc.update(&out);
    out.put_u32(crc.finish());
    pieces.push(out.freeze());
    Ok(pieces)
}

/// Decodes an append request, and verifies its checksum and those of its batches.
pub(crate) fn get_append(mut bytes: Bytes) -> io::Result<AppendEntriesRequest<TypeConfig>> {
    let whole = bytes.clone();
    let position = |unread: &Bytes| whole.len() - unread.len();
    let bytes = &mut bytes;

    // The checksum skips the records of each batch. `unsummed_from` is where the last records ended.
    let mut crc = Crc32c::default();
    let mut unsummed_from = 0;

    let vote = get_vote(bytes)?;
    let prev_log_id = get_log_id(bytes)?;
    let leader_commit = get_log_id(bytes)?;
    let count = bytes.try_get_u32()? as usize;
    if count > bytes.len() / MIN_ENTRY_BYTES {
        return Err(malformed(format!("{count} entries in {} bytes", bytes.len())));
    }

    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        let log_id = to_raft(LogId { term: bytes.try_get_u64()?, index: bytes.try_get_u64()? });
        let payload = match bytes.try_get_u8()? {
            CONTROL => {
                let len = bytes.try_get_u32()? as usize;
                Payload::decode_control(&take(bytes, len)?)?
            }
            BATCH => {
                let appended_ms = bytes.try_get_i64()?;
                let records_start = position(bytes) + HEADER_BYTES;
                let batch = get_batch(bytes)?;

                crc.update(&whole[unsummed_from..records_start]);
                unsummed_from = position(bytes);
                Payload::Copy { batch, appended_ms }
            }
            kind => return Err(malformed(format!("unknown entry kind {kind}"))),
        };
        entries.push(RaftEntry { log_id, payload });
    }

    crc.update(&whole[unsummed_from..position(bytes)]);
    if bytes.try_get_u32()? != crc.finish() {
        return Err(malformed("an append request was corrupted in transit"));
    }
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

/// Splits one record batch off the front, and verifies its checksum.
fn get_batch(bytes: &mut Bytes) -> io::Result<RecordBatch> {
    let Some(batch) = RecordBatch::take_first(bytes).map_err(io::Error::other)? else {
        return Err(malformed("a truncated batch"));
    };
    if !batch.is_crc_valid() {
        return Err(malformed(format!(
            "the batch at offset {} was corrupted in transit",
            batch.base_offset()
        )));
    }
    Ok(batch)
}

pub(super) fn put_appended(response: &AppendEntriesResponse<TypeConfig>) -> Chunks {
    let mut out = BytesMut::with_capacity(1 + LOG_ID_BYTES);
    match response {
        AppendEntriesResponse::Success => out.put_u8(SUCCESS),
        AppendEntriesResponse::PartialSuccess(last_matching) => {
            out.put_u8(PARTIAL_SUCCESS);
            put_log_id(&mut out, last_matching.as_ref());
        }
        AppendEntriesResponse::Conflict => out.put_u8(CONFLICT),
        AppendEntriesResponse::HigherVote(vote) => {
            out.put_u8(HIGHER_VOTE);
            put_vote(&mut out, vote);
        }
    }
    vec![out.freeze()]
}

pub(crate) fn get_appended(bytes: &mut Bytes) -> io::Result<AppendEntriesResponse<TypeConfig>> {
    match bytes.try_get_u8()? {
        SUCCESS => Ok(AppendEntriesResponse::Success),
        PARTIAL_SUCCESS => Ok(AppendEntriesResponse::PartialSuccess(get_log_id(bytes)?)),
        CONFLICT => Ok(AppendEntriesResponse::Conflict),
        HIGHER_VOTE => Ok(AppendEntriesResponse::HigherVote(get_vote(bytes)?)),
        kind => Err(malformed(format!("unknown append response kind {kind}"))),
    }
}

pub(super) fn put_vote_request(request: &VoteRequest<TypeConfig>) -> Chunks {
    let mut out = BytesMut::with_capacity(VOTE_BYTES + LOG_ID_BYTES + 1);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.last_log_id.as_ref());
    out.put_u8(request.leadership_transfer.into());
    vec![out.freeze()]
}

pub(crate) fn get_vote_request(mut bytes: Bytes) -> io::Result<VoteRequest<TypeConfig>> {
    let vote = get_vote(&mut bytes)?;
    let last_log_id = get_log_id(&mut bytes)?;
    let leadership_transfer = bytes.try_get_u8()? != 0;
    Ok(VoteRequest { vote, last_log_id, leadership_transfer })
}

pub(super) fn put_voted(response: &VoteResponse<TypeConfig>) -> Chunks {
    let mut out = BytesMut::with_capacity(VOTE_BYTES + LOG_ID_BYTES + 1);
    put_vote(&mut out, &response.vote);
    out.put_u8(response.vote_granted.into());
    put_log_id(&mut out, response.last_log_id.as_ref());
    vec![out.freeze()]
}

pub(crate) fn get_voted(bytes: &mut Bytes) -> io::Result<VoteResponse<TypeConfig>> {
    let vote = get_vote(bytes)?;
    let vote_granted = bytes.try_get_u8()? != 0;
    let last_log_id = get_log_id(bytes)?;
    Ok(VoteResponse { vote, vote_granted, last_log_id })
}

pub(super) fn put_transfer_leader(request: &TransferLeaderRequest<TypeConfig>) -> Chunks {
    let mut out = BytesMut::with_capacity(VOTE_BYTES + size_of::<u64>() + LOG_ID_BYTES);
    put_vote(&mut out, request.from_leader());
    out.put_u64(*request.to_node_id());
    put_log_id(&mut out, request.last_log_id());
    vec![out.freeze()]
}

pub(crate) fn get_transfer_leader(mut bytes: Bytes) -> io::Result<TransferLeaderRequest<TypeConfig>> {
    let leader_vote = get_vote(&mut bytes)?;
    let target_replica = bytes.try_get_u64()?;
    let last_log_id = get_log_id(&mut bytes)?;
    Ok(TransferLeaderRequest::new(leader_vote, target_replica, last_log_id))
}

pub(super) fn put_snapshot(
    vote: &VoteOf<TypeConfig>,
    snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
) -> Chunks {
    let contents = snapshot.snapshot.encode();
    let mut out = BytesMut::with_capacity(VOTE_BYTES + size_of::<u32>() + contents.len());
    put_vote(&mut out, vote);
    out.put_u32(contents.len() as u32);
    out.put_slice(&contents);
    vec![out.freeze(), snapshot.snapshot.producers]
}

pub(crate) fn get_snapshot(
    mut bytes: Bytes,
) -> io::Result<(VoteOf<TypeConfig>, SnapshotOf<TypeConfig, SnapshotContents>)> {
    let vote = get_vote(&mut bytes)?;
    let len = bytes.try_get_u32()? as usize;
    let contents = SnapshotContents::decode(&take(&mut bytes, len)?)?;
    let mut snapshot = contents.ok_or_else(|| malformed("a snapshot without contents"))?;

    // The producer state is the rest of the message.
    snapshot.producers = bytes;
    Ok((vote, SnapshotOf::<TypeConfig, SnapshotContents> { meta: snapshot.meta(), snapshot }))
}

pub(super) fn put_installed(response: &SnapshotResponse<TypeConfig>) -> Chunks {
    let mut out = BytesMut::with_capacity(VOTE_BYTES);
    put_vote(&mut out, &response.vote);
    vec![out.freeze()]
}

pub(crate) fn get_installed(bytes: &mut Bytes) -> io::Result<SnapshotResponse<TypeConfig>> {
    Ok(SnapshotResponse { vote: get_vote(bytes)? })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::{EmptyNode, Membership};
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::tests::batch;

    fn joined(pieces: Chunks) -> Bytes {
        Bytes::from(pieces.concat())
    }

    fn entries() -> Vec<RaftEntry> {
        let mut second = batch(&["b", "c"]);
        second.set_base_offset(1);
        let members = BTreeMap::from([1, 2].map(|id| (id, EmptyNode {})));
        let membership = Membership::new(vec![BTreeSet::from([1, 2])], members).unwrap();
        [
            Payload::Blank,
            Payload::Membership(membership),
            Payload::Copy { batch: batch(&["a"]), appended_ms: 7 },
            Payload::Trim { log_start: 1 },
            Payload::Copy { batch: second, appended_ms: -1 },
        ]
        .into_iter()
        .zip(3..)
        .map(|(payload, index)| RaftEntry { log_id: to_raft(LogId { term: 2, index }), payload })
        .collect()
    }

    fn append() -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: vote_to_raft(Vote { term: 2, node: 9, committed: true }),
            prev_log_id: Some(to_raft(LogId { term: 1, index: 2 })),
            entries: entries(),
            leader_commit: None,
        }
    }

    /// Requests and responses round-trip, and truncated messages are rejected.
    #[test]
    fn messages_round_trip() {
        let bytes = joined(put_append(append()).unwrap());
        let debug = |request: AppendEntriesRequest<TypeConfig>| format!("{request:?}");
        assert_eq!(debug(get_append(bytes.clone()).unwrap()), debug(append()));
        for len in 0..bytes.len() {
            assert!(get_append(bytes.slice(..len)).is_err(), "cut to {len}");
        }
        for at in 0..bytes.len() {
            let mut corrupt = bytes.to_vec();
            corrupt[at] ^= 1;
            assert!(get_append(corrupt.into()).is_err(), "byte {at}");
        }

        let vote = vote_to_raft(Vote { term: 5, node: 3, committed: false });
        let last_log_id = Some(to_raft(LogId { term: 4, index: 77 }));
        for response in [
            AppendEntriesResponse::Success,
            AppendEntriesResponse::PartialSuccess(last_log_id),
            AppendEntriesResponse::Conflict,
            AppendEntriesResponse::HigherVote(vote),
        ] {
            assert_eq!(get_appended(&mut joined(put_appended(&response))).unwrap(), response);
        }
        let request = VoteRequest { vote, last_log_id, leadership_transfer: true };
        assert_eq!(get_vote_request(joined(put_vote_request(&request))).unwrap(), request);
        let response = VoteResponse { vote, vote_granted: true, last_log_id: None };
        assert_eq!(get_voted(&mut joined(put_voted(&response))).unwrap(), response);
        let request = TransferLeaderRequest::new(vote, 8, last_log_id);
        assert_eq!(get_transfer_leader(joined(put_transfer_leader(&request))).unwrap(), request);
        let snapshot = SnapshotContents {
            log_id: Some(LogId { term: 4, index: 77 }),
            next_offset: 12,
            local_start: 3,
            producers: Bytes::from_static(b"state"),
            ..SnapshotContents::default()
        };
        let sent = SnapshotOf::<TypeConfig, SnapshotContents> { meta: snapshot.meta(), snapshot };
        let (by, got) = get_snapshot(joined(put_snapshot(&vote, sent.clone()))).unwrap();
        assert_eq!((by, got.snapshot), (vote, sent.snapshot));
        assert_eq!(get_installed(&mut joined(put_installed(&SnapshotResponse { vote }))).unwrap().vote, vote);
    }

    proptest! {
        /// On arbitrary input, decoding neither panics nor allocates for a count that exceeds the input.
        #[test]
        fn decoding_handles_arbitrary_bytes(
            cut in 0..400_usize,
            changes in vec((0..400_usize, any::<u8>()), 0..4),
            tail in vec(any::<u8>(), 0..40),
        ) {
            let mut bytes = joined(put_append(append()).unwrap()).to_vec();
            for (at, byte) in changes {
                let len = bytes.len();
                bytes[at % len] = byte;
            }
            bytes.truncate(cut);
            bytes.extend(tail);
            let bytes = Bytes::from(bytes);
            let _ = get_append(bytes.clone());
            let _ = get_appended(&mut bytes.clone());
            let _ = get_vote_request(bytes.clone());
            let _ = get_voted(&mut bytes.clone());
            let _ = get_snapshot(bytes.clone());
            let _ = get_transfer_leader(bytes.clone());
            let _ = get_installed(&mut bytes.clone());
        }
    }
}
