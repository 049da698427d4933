//! Raft requests and their answers as bytes. Numbers are big-endian.
//!
//! ```text
//!  vote          u64 term | u64 replica | u8 committed
//!  log id        u8 there is one | u64 term | u64 index
//!
//!  append        vote | log id before | log id committed | u32 entries { u64 term | u64 index | u8 kind | body }
//!                  kind 0 control   u32 bytes | a control entry, see `entry`
//!                  kind 1 batch     i64 when it was appended, ms | the batch
//!                | u32 CRC-32C of all this without the records of batches, which have a checksum of their own
//!   answer       u8 0 all, 1 up to (log id), 2 conflict, 3 higher (vote)
//!  vote          vote | log id last | u8 leadership is handed over
//!   answer       vote | u8 granted | log id last
//!  hand over     vote | u64 replica that is to lead | log id last
//!   answer       nothing
//!  snapshot      vote | u32 bytes | contents, see `snapshot` | state of the producers
//!   answer       vote
//! ```
//! After each answer: u64 run of its node | u64 last durable round there, see `lost_writes`; earlier programs end without it.
//! The records of a batch are sent as the slices that the log has, and stay slices of the received frame.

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

const CONTROL: u8 = 0;
const BATCH: u8 = 1;
/// Fewest bytes of an entry.
const SMALLEST_ENTRY: usize = 21;

/// The pieces of a message, which are sent one after the other.
pub(super) type Pieces = Vec<Bytes>;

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
    let (term, node) = (bytes.try_get_u64()?, bytes.try_get_u64()?);
    Ok(vote_to_raft(Vote { term, node, committed: bytes.try_get_u8()? != 0 }))
}

fn put_log_id(out: &mut BytesMut, log_id: Option<&LogIdOf<TypeConfig>>) {
    let LogId { term, index } = log_id.map_or(LogId { term: 0, index: 0 }, from_raft);
    out.put_u8(log_id.is_some().into());
    out.put_u64(term);
    out.put_u64(index);
}

fn get_log_id(bytes: &mut Bytes) -> io::Result<Option<LogIdOf<TypeConfig>>> {
    let there = bytes.try_get_u8()? != 0;
    let log_id = LogId { term: bytes.try_get_u64()?, index: bytes.try_get_u64()? };
    Ok(there.then(|| to_raft(log_id)))
}

/// Takes so many bytes off the front.
pub(super) fn take(bytes: &mut Bytes, len: usize) -> io::Result<Bytes> {
    if len > bytes.len() {
        return Err(malformed(format!("{len} bytes of a part, and {} are left", bytes.len())));
    }
    Ok(bytes.split_to(len))
}

pub(super) fn put_append(request: AppendEntriesRequest<TypeConfig>) -> io::Result<Pieces> {
    let mut pieces = Vec::with_capacity(2 * request.entries.len() + 1);
    let mut out = BytesMut::with_capacity(64 + 96 * request.entries.len());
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

pub(super) fn get_append(mut bytes: Bytes) -> io::Result<AppendEntriesRequest<TypeConfig>> {
    let whole = bytes.clone();
    let at = |bytes: &Bytes| whole.len() - bytes.len();
    let (mut crc, mut covered) = (Crc32c::default(), 0);
    let bytes = &mut bytes;
    let vote = get_vote(bytes)?;
    let prev_log_id = get_log_id(bytes)?;
    let leader_commit = get_log_id(bytes)?;
    let count = bytes.try_get_u32()? as usize;
    if count > bytes.len() / SMALLEST_ENTRY {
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
                let records_at = at(bytes) + HEADER_BYTES;
                let batch = RecordBatch::take_first(bytes).map_err(io::Error::other)?;
                let batch = batch.ok_or_else(|| malformed("a batch that is cut short"))?;
                if !batch.crc_holds() {
                    return Err(malformed(format!(
                        "the batch at offset {} was damaged on its way",
                        batch.base_offset()
                    )));
                }
                crc.update(&whole[covered..records_at]);
                covered = at(bytes);
                Payload::Copy { batch, appended_ms }
            }
            kind => return Err(malformed(format!("an entry of kind {kind}"))),
        };
        entries.push(RaftEntry { log_id, payload });
    }
    crc.update(&whole[covered..at(bytes)]);
    if bytes.try_get_u32()? != crc.finish() {
        return Err(malformed("an append that was damaged on its way"));
    }
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

pub(super) fn put_appended(answer: &AppendEntriesResponse<TypeConfig>) -> Pieces {
    let mut out = BytesMut::with_capacity(18);
    match answer {
        AppendEntriesResponse::Success => out.put_u8(0),
        AppendEntriesResponse::PartialSuccess(upto) => {
            out.put_u8(1);
            put_log_id(&mut out, upto.as_ref());
        }
        AppendEntriesResponse::Conflict => out.put_u8(2),
        AppendEntriesResponse::HigherVote(vote) => {
            out.put_u8(3);
            put_vote(&mut out, vote);
        }
    }
    vec![out.freeze()]
}

pub(super) fn get_appended(bytes: &mut Bytes) -> io::Result<AppendEntriesResponse<TypeConfig>> {
    Ok(match bytes.try_get_u8()? {
        0 => AppendEntriesResponse::Success,
        1 => AppendEntriesResponse::PartialSuccess(get_log_id(bytes)?),
        2 => AppendEntriesResponse::Conflict,
        3 => AppendEntriesResponse::HigherVote(get_vote(bytes)?),
        kind => return Err(malformed(format!("an answer of kind {kind} to an append"))),
    })
}

pub(super) fn put_vote_request(request: &VoteRequest<TypeConfig>) -> Pieces {
    let mut out = BytesMut::with_capacity(35);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.last_log_id.as_ref());
    out.put_u8(request.leadership_transfer.into());
    vec![out.freeze()]
}

pub(super) fn get_vote_request(mut bytes: Bytes) -> io::Result<VoteRequest<TypeConfig>> {
    let bytes = &mut bytes;
    let (vote, last_log_id) = (get_vote(bytes)?, get_log_id(bytes)?);
    Ok(VoteRequest { vote, last_log_id, leadership_transfer: bytes.try_get_u8()? != 0 })
}

pub(super) fn put_voted(answer: &VoteResponse<TypeConfig>) -> Pieces {
    let mut out = BytesMut::with_capacity(35);
    put_vote(&mut out, &answer.vote);
    out.put_u8(answer.vote_granted.into());
    put_log_id(&mut out, answer.last_log_id.as_ref());
    vec![out.freeze()]
}

pub(super) fn get_voted(bytes: &mut Bytes) -> io::Result<VoteResponse<TypeConfig>> {
    let (vote, vote_granted) = (get_vote(bytes)?, bytes.try_get_u8()? != 0);
    Ok(VoteResponse { vote, vote_granted, last_log_id: get_log_id(bytes)? })
}

pub(super) fn put_hand_over(request: &TransferLeaderRequest<TypeConfig>) -> Pieces {
    let mut out = BytesMut::with_capacity(42);
    put_vote(&mut out, request.from_leader());
    out.put_u64(*request.to_node_id());
    put_log_id(&mut out, request.last_log_id());
    vec![out.freeze()]
}

pub(super) fn get_hand_over(mut bytes: Bytes) -> io::Result<TransferLeaderRequest<TypeConfig>> {
    let bytes = &mut bytes;
    let (from, to) = (get_vote(bytes)?, bytes.try_get_u64()?);
    Ok(TransferLeaderRequest::new(from, to, get_log_id(bytes)?))
}

pub(super) fn put_snapshot(
    vote: &VoteOf<TypeConfig>,
    snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
) -> Pieces {
    let contents = snapshot.snapshot.encode();
    let mut out = BytesMut::with_capacity(21 + contents.len());
    put_vote(&mut out, vote);
    out.put_u32(contents.len() as u32);
    out.put_slice(&contents);
    vec![out.freeze(), snapshot.snapshot.producers]
}

pub(super) fn get_snapshot(
    mut bytes: Bytes,
) -> io::Result<(VoteOf<TypeConfig>, SnapshotOf<TypeConfig, SnapshotContents>)> {
    let vote = get_vote(&mut bytes)?;
    let len = bytes.try_get_u32()? as usize;
    let contents = SnapshotContents::decode(&take(&mut bytes, len)?)?;
    let mut snapshot = contents.ok_or_else(|| malformed("a snapshot without contents"))?;
    snapshot.producers = bytes;
    Ok((vote, SnapshotOf::<TypeConfig, SnapshotContents> { meta: snapshot.meta(), snapshot }))
}

pub(super) fn put_installed(answer: &SnapshotResponse<TypeConfig>) -> Pieces {
    let mut out = BytesMut::with_capacity(17);
    put_vote(&mut out, &answer.vote);
    vec![out.freeze()]
}

pub(super) fn get_installed(bytes: &mut Bytes) -> io::Result<SnapshotResponse<TypeConfig>> {
    Ok(SnapshotResponse { vote: get_vote(bytes)? })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::{EmptyNode, Membership};
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::tests::batch;

    fn joined(pieces: Pieces) -> Bytes {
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

    /// Requests and answers arrive as they were sent, and no shorter message is taken for one.
    #[test]
    fn messages_survive_the_wire() {
        let bytes = joined(put_append(append()).unwrap());
        let told = |request: AppendEntriesRequest<TypeConfig>| format!("{request:?}");
        assert_eq!(told(get_append(bytes.clone()).unwrap()), told(append()));
        for len in 0..bytes.len() {
            assert!(get_append(bytes.slice(..len)).is_err(), "cut to {len}");
        }
        for at in 0..bytes.len() {
            let mut damaged = bytes.to_vec();
            damaged[at] ^= 1;
            assert!(get_append(damaged.into()).is_err(), "byte {at}");
        }

        let vote = vote_to_raft(Vote { term: 5, node: 3, committed: false });
        let last_log_id = Some(to_raft(LogId { term: 4, index: 77 }));
        for answer in [
            AppendEntriesResponse::Success,
            AppendEntriesResponse::PartialSuccess(last_log_id),
            AppendEntriesResponse::Conflict,
            AppendEntriesResponse::HigherVote(vote),
        ] {
            assert_eq!(get_appended(&mut joined(put_appended(&answer))).unwrap(), answer);
        }
        let request = VoteRequest { vote, last_log_id, leadership_transfer: true };
        assert_eq!(get_vote_request(joined(put_vote_request(&request))).unwrap(), request);
        let answer = VoteResponse { vote, vote_granted: true, last_log_id: None };
        assert_eq!(get_voted(&mut joined(put_voted(&answer))).unwrap(), answer);
        let request = TransferLeaderRequest::new(vote, 8, last_log_id);
        assert_eq!(get_hand_over(joined(put_hand_over(&request))).unwrap(), request);
        let snapshot = SnapshotContents {
            log_id: Some(LogId { term: 4, index: 77 }),
            next_offset: 12,
            log_start: 3,
            producers: Bytes::from_static(b"state"),
            ..SnapshotContents::default()
        };
        let sent = SnapshotOf::<TypeConfig, SnapshotContents> { meta: snapshot.meta(), snapshot };
        let (by, got) = get_snapshot(joined(put_snapshot(&vote, sent.clone()))).unwrap();
        assert_eq!((by, got.snapshot), (vote, sent.snapshot));
        assert_eq!(get_installed(&mut joined(put_installed(&SnapshotResponse { vote }))).unwrap().vote, vote);
    }

    proptest! {
        /// Any bytes are read or refused. Nothing panics, and no memory is allocated for a count that the bytes cannot contain.
        #[test]
        fn no_bytes_are_too_much(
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
            let _ = get_hand_over(bytes.clone());
            let _ = get_installed(&mut bytes.clone());
        }
    }
}
