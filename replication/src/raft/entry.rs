//! The types that openraft works with: ids, entries and their payloads, and the responder.
//!
//! ```text
//!  Proposal    what is proposed (openraft's `D`)
//!  Payload     what an entry contains
//!  Applied     the result of applying an entry (openraft's `R`)
//!  Responder   passes that result to a Completion, without a oneshot
//! ```
//!
//! A batch stays as it arrived: the 61 bytes of its header are owned, and the records are a slice of the received frame.
//! Entries that are read back for `apply` have only the header. Control entries (all except batches) are stored as the
//! bytes that [`Payload::encode_control`] writes:
//!
//! ```text
//!  u8 version = 1 | u8 kind | body
//!                     0 blank        -
//!                     1 membership   u32 configs { u32 voters { u64 replica } }  u32 nodes { u64 replica }
//!                     2 trim         i64 log start
//!                     3 reset producers   -
//!                     4 release      i64 local start
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::{BatchHeader, LogId, RecordBatch, Vote, coverage};
use openraft::{
    EmptyNode, Membership, RaftTypeConfig,
    entry::RaftPayload,
    impls::leader_id_std::LeaderId,
    raft::{ClientWriteResult, responder::Responder as RaftResponder},
    type_config::alias::{LogIdOf, VoteOf},
    vote::{RaftLeaderId, RaftVote},
};

use super::runtime::Runtime;
use crate::{
    ReplicationError,
    appends::completion::{Appended, Ticket},
};

/// The openraft type configuration shared by all Raft groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type AsyncRuntime = Runtime;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type D = Proposal;
    type Entry = RaftEntry;
    type ErrorSource = openraft::impls::BoxedErrorSource;
    type LeaderId = LeaderId<u64, u64>;
    type Node = EmptyNode;
    type NodeId = u64;
    type Payload = Payload;
    type R = Applied;
    type Responder<T>
        = Responder<T>
    where
        T: openraft::OptionalSend + 'static;
    type Term = u64;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
}

/// openraft's leader ID as stored in log IDs: only the term, because standard Raft allows one leader per term.
pub(crate) type Committed = <LeaderId<u64, u64> as RaftLeaderId>::Committed;

/// An entry as openraft handles it.
pub(crate) type RaftEntry = openraft::Entry<Committed, Payload>;

/// Converts openraft's log id to ours.
pub(crate) fn from_raft(log_id: &LogIdOf<TypeConfig>) -> LogId {
    LogId { term: log_id.leader_id.term, index: log_id.index }
}

/// Converts our log id to openraft's.
pub(crate) fn to_raft(log_id: LogId) -> LogIdOf<TypeConfig> {
    LogIdOf::<TypeConfig>::new(Committed::new(log_id.term), log_id.index)
}

/// Converts openraft's vote to ours.
pub(crate) fn vote_from_raft(vote: &VoteOf<TypeConfig>) -> Vote {
    Vote { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.is_committed() }
}

/// Converts our vote to openraft's.
pub(crate) fn vote_to_raft(vote: Vote) -> VoteOf<TypeConfig> {
    VoteOf::<TypeConfig>::from_leader_id(LeaderId::new(vote.term, vote.node), vote.committed)
}

/// A proposal to a Raft group.
#[derive(Debug)]
pub(crate) enum Proposal {
    Batch {
        /// The offset and leader epoch are not assigned yet.
        batch: RecordBatch,
        /// The append's completion handle. Set only for `acks=0` and `acks=1`, which complete before the commit.
        ticket: Option<Ticket>,
    },
    /// Advances the log start offset.
    Trim {
        log_start: i64,
    },
    /// Advances the local start offset.
    Release {
        local_start: i64,
    },
    Mirrored(Mirrored),
}

/// A mirror's write. It takes effect only if the log ends at the offset that it names.
#[derive(Debug)]
pub(crate) enum Mirrored {
    Batch(RecordBatch),
    /// A batch that counts as appended at an earlier time.
    Dated {
        batch: RecordBatch,
        appended_ms: i64,
    },
    ResetProducers {
        next_offset: i64,
    },
}

impl Mirrored {
    pub(crate) fn appended_ms(&self) -> Option<i64> {
        match self {
            Self::Dated { appended_ms, .. } => Some(*appended_ms),
            Self::Batch(_) | Self::ResetProducers { .. } => None,
        }
    }

    /// The entry to store in a log that ends at `log_end`.
    pub(crate) fn resolve(self, log_end: i64) -> Payload {
        match self {
            Self::Batch(batch) | Self::Dated { batch, .. } if batch.base_offset() == log_end => {
                Payload::Batch { batch, ticket: None }
            }
            Self::ResetProducers { next_offset } if next_offset == log_end => Payload::ResetProducers,
            _ => {
                coverage::mark("a mirror's write does not continue the log");
                Payload::Blank
            }
        }
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Batch { batch, .. } => write!(f, "batch of {} bytes", batch.size()),
            Self::Trim { log_start } => write!(f, "trim to {log_start}"),
            Self::Release { local_start } => write!(f, "release to {local_start}"),
            Self::Mirrored(write) => write!(f, "{write:?}"),
        }
    }
}

/// The result of applying a Raft entry. It is returned to the caller that proposed the entry.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Applied {
    Nothing,
    /// Offset and log start of the appended batch.
    Appended(Appended),
    /// The log start offset after applying a `Trim` or `Release` entry.
    Trimmed(i64),
}

impl Applied {
    pub(crate) fn is_trim(&self) -> bool {
        matches!(self, Self::Trimmed(_))
    }
}

/// What a Raft entry contains.
#[derive(Debug)]
pub(crate) enum Payload {
    /// The no-op entry that a new leader appends.
    Blank,
    /// Voters and learners.
    Membership(Membership<u64, EmptyNode>),
    /// Advances the log start offset.
    Trim { log_start: i64 },
    /// Advances the local start offset. The records below it are in the bucket.
    Release { local_start: i64 },
    /// Forgets all producers, but not the aborted transactions.
    ResetProducers,
    /// A mirror's write before it is appended. It is never sent or stored.
    Mirrored(Mirrored),
    /// A newly proposed record batch.
    Batch {
        batch: RecordBatch,
        /// The append's completion handle. Set only on the proposing replica, and only for `acks=0` and `acks=1`.
        ticket: Option<Ticket>,
    },
    /// A batch replicated from the leader, with its offset and leader epoch already assigned.
    Copy {
        batch: RecordBatch,
        /// When the leader appended the batch.
        appended_ms: i64,
    },
    /// Only the header of a batch, as `apply` reads it.
    Head(BatchHeader),
    /// A placeholder in a leader's request that omits entries; see `merged`. It is never sent or stored.
    Skipped,
}

/// Encoding version of control entries (Raft entries other than record batches).
const CONTROL_VERSION: u8 = 1;
const KIND_BLANK: u8 = 0;
const KIND_MEMBERSHIP: u8 = 1;
const KIND_TRIM: u8 = 2;
const KIND_RESET_PRODUCERS: u8 = 3;
const KIND_RELEASE: u8 = 4;

/// Size of a control entry's version and kind.
const CONTROL_HEADER_BYTES: usize = 2;
const OFFSET_BYTES: usize = 8;
const COUNT_BYTES: usize = 4;
const REPLICA_ID_BYTES: usize = 8;

impl Payload {
    pub(crate) fn is_batch(&self) -> bool {
        matches!(self, Self::Batch { .. } | Self::Copy { .. } | Self::Head(_))
    }

    /// The batch size in bytes, or 0 if the entry carries no record data.
    pub(crate) fn size(&self) -> usize {
        match self {
            Self::Batch { batch, .. }
            | Self::Copy { batch, .. }
            | Self::Mirrored(Mirrored::Batch(batch) | Mirrored::Dated { batch, .. }) => batch.size(),
            _ => 0,
        }
    }

    /// Encodes a control entry. Returns `None` for a record batch, and for the payloads that are never stored.
    pub(crate) fn encode_control(&self) -> Option<Bytes> {
        match self {
            Self::Blank => Some(Bytes::from_static(&[CONTROL_VERSION, KIND_BLANK])),
            Self::Membership(membership) => {
                let mut out = BytesMut::with_capacity(64);
                out.put_slice(&[CONTROL_VERSION, KIND_MEMBERSHIP]);
                encode_membership(membership, &mut out);
                Some(out.freeze())
            }
            Self::Trim { log_start } => Some(encode_offset_entry(KIND_TRIM, *log_start)),
            Self::Release { local_start } => Some(encode_offset_entry(KIND_RELEASE, *local_start)),
            Self::ResetProducers => Some(Bytes::from_static(&[CONTROL_VERSION, KIND_RESET_PRODUCERS])),
            Self::Batch { .. } | Self::Copy { .. } | Self::Head(_) | Self::Mirrored(_) | Self::Skipped => {
                None
            }
        }
    }

    /// Reads what [`Self::encode_control`] wrote.
    pub(crate) fn decode_control(mut bytes: &[u8]) -> io::Result<Self> {
        if bytes.remaining() < CONTROL_HEADER_BYTES {
            return Err(malformed("a control entry is shorter than its header"));
        }

        let version = bytes.get_u8();
        let kind = bytes.get_u8();
        if version != CONTROL_VERSION {
            return Err(malformed(&format!(
                "control entry of version {version}, this binary reads {CONTROL_VERSION}"
            )));
        }

        match kind {
            KIND_BLANK => Ok(Self::Blank),
            KIND_RESET_PRODUCERS => Ok(Self::ResetProducers),
            KIND_MEMBERSHIP => Ok(Self::Membership(decode_membership(&mut bytes)?)),
            KIND_RELEASE if bytes.remaining() == OFFSET_BYTES => {
                Ok(Self::Release { local_start: bytes.get_i64() })
            }
            KIND_TRIM if bytes.remaining() == OFFSET_BYTES => Ok(Self::Trim { log_start: bytes.get_i64() }),
            _ => Err(malformed(&format!("control entry of kind {kind} with {} bytes", bytes.remaining()))),
        }
    }
}

/// Encodes a control entry whose body is one offset.
fn encode_offset_entry(kind: u8, offset: i64) -> Bytes {
    let mut out = BytesMut::with_capacity(CONTROL_HEADER_BYTES + OFFSET_BYTES);
    out.put_slice(&[CONTROL_VERSION, kind]);
    out.put_i64(offset);
    out.freeze()
}

/// Writes the voter sets, of which there are two during a joint consensus, and then all voters and learners.
pub(crate) fn encode_membership(membership: &Membership<u64, EmptyNode>, out: &mut BytesMut) {
    let configs = membership.get_joint_config();
    out.put_u32(configs.len() as u32);
    for config in configs {
        out.put_u32(config.len() as u32);
        for voter in config {
            out.put_u64(*voter);
        }
    }

    let nodes: Vec<u64> = membership.nodes().map(|(id, _)| *id).collect();
    out.put_u32(nodes.len() as u32);
    for node in nodes {
        out.put_u64(node);
    }
}

/// Reads what [`encode_membership`] wrote.
pub(crate) fn decode_membership(bytes: &mut &[u8]) -> io::Result<Membership<u64, EmptyNode>> {
    // An empty voter set still has its count.
    let config_count = get_count(bytes, COUNT_BYTES)?;
    let mut configs = Vec::new();
    for _ in 0..config_count {
        configs.push(get_ids(bytes)?);
    }
    let nodes: BTreeMap<u64, EmptyNode> = get_ids(bytes)?.into_iter().map(|id| (id, EmptyNode {})).collect();

    // The membership of a group that has not been initialized.
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).map_err(|error| malformed(&format!("membership: {error}")))
}

fn get_ids(bytes: &mut &[u8]) -> io::Result<BTreeSet<u64>> {
    let count = get_count(bytes, REPLICA_ID_BYTES)?;
    Ok((0..count).map(|_| bytes.get_u64()).collect())
}

/// Reads an element count, and checks that this many elements can fit in the remaining bytes.
fn get_count(bytes: &mut &[u8], min_element_bytes: usize) -> io::Result<usize> {
    if bytes.remaining() < COUNT_BYTES {
        return Err(malformed("a count is missing"));
    }

    let count = bytes.get_u32() as usize;
    if count > bytes.remaining() / min_element_bytes {
        return Err(malformed(&format!("{count} elements in {} bytes", bytes.remaining())));
    }
    Ok(count)
}

fn malformed(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blank => f.write_str("blank"),
            Self::Skipped => f.write_str("skipped"),
            Self::ResetProducers => f.write_str("reset of the producers"),
            Self::Mirrored(write) => write!(f, "{write:?}"),
            Self::Membership(membership) => write!(f, "membership {membership}"),
            Self::Release { local_start } => write!(f, "release to {local_start}"),
            Self::Trim { log_start } => write!(f, "trim to {log_start}"),
            Self::Batch { batch, .. } | Self::Copy { batch, .. } => {
                write!(f, "batch of {} bytes", batch.size())
            }
            Self::Head(header) => write!(f, "header of a batch of {} bytes", header.size()),
        }
    }
}

impl RaftPayload for Payload {
    type D = Proposal;
    type Node = EmptyNode;
    type NodeId = u64;

    fn blank() -> Self {
        Self::Blank
    }

    fn with_normal(self, data: Proposal) -> Self {
        match data {
            Proposal::Batch { batch, ticket } => Self::Batch { batch, ticket },
            Proposal::Trim { log_start } => Self::Trim { log_start },
            Proposal::Release { local_start } => Self::Release { local_start },
            Proposal::Mirrored(write) => Self::Mirrored(write),
        }
    }

    fn with_membership(self, membership: Membership<u64, EmptyNode>) -> Self {
        Self::Membership(membership)
    }

    fn get_membership(&self) -> Option<Membership<u64, EmptyNode>> {
        match self {
            Self::Membership(membership) => Some(membership.clone()),
            _ => None,
        }
    }
}

/// Delivers a write's result to its proposer without a oneshot channel or an allocation: `ticket` holds all state, and
/// `complete` is a function pointer.
pub(crate) struct Responder<T> {
    ticket: Ticket,
    complete: fn(Ticket, T),
}

impl<T> Responder<T> {
    pub(crate) fn new(ticket: Ticket, complete: fn(Ticket, T)) -> Self {
        Self { ticket, complete }
    }
}

impl<T> RaftResponder<TypeConfig, T> for Responder<T>
where
    T: openraft::OptionalSend + 'static,
{
    fn on_complete(self, result: T) {
        (self.complete)(self.ticket, result);
    }
}

/// Completes a write that was waiting to be committed, using the result from openraft.
pub(crate) fn finish_write(ticket: Ticket, result: ClientWriteResult<TypeConfig>) {
    match result.map(|response| response.data) {
        Ok(Applied::Appended(appended)) => ticket.succeed(appended),
        // A mirror's write that was stored as a blank entry.
        Ok(Applied::Nothing) => ticket.fail(&ReplicationError::NotLeader),
        Ok(other) => ticket.fail(&ReplicationError::Storage(format!("a batch was applied as {other:?}"))),
        Err(_) => ticket.fail(&ReplicationError::NotLeader),
    }
}
