//! The requests that the controller sends to take a checkpoint (a copy of the groups' offsets in the bucket), and their
//! answers. They travel between nodes, so their layout may not change.
//!
//! ```text
//!  request    u8 step | name | u32 partitions { position }
//!  response   u32 answers { u8 kind | its fields }
//! ```
//! `crate::archive::checkpoint` has the layouts of a name, which identifies an object, and of a position, which is a
//! partition with a leader epoch and an offset.

use bytes::{Buf, BufMut, Bytes};
use log_store::LeaderEpoch;

use crate::archive::{Corrupt, checkpoint::Position, get_list, object::Name};

const UNKNOWN_TAG: Corrupt = Corrupt("a newer release sent it");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// To each replica: report the high watermark as the leader, or else the latest term.
    ReportRole = 0,
    /// To the leader: report the high watermark, once a majority has confirmed the leadership.
    ConfirmLeadership = 1,
    /// To the leader of one partition: upload a snapshot, a copy of the log that reaches at least the position.
    Snapshot = 2,
    /// To the leader: upload the records below the position soon, and report whether the bucket has them.
    Upload = 3,
}

pub(crate) struct Request {
    pub(crate) step: Step,
    /// For the object that a `Step::Snapshot` writes.
    pub(crate) name: Name,
    pub(crate) partitions: Vec<Position>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// The high watermark, or after `Step::Upload` the offset that the bucket has reached.
    Leader {
        epoch: LeaderEpoch,
        offset: i64,
    },
    Follower {
        term: u64,
    },
    /// The snapshot is in the bucket.
    SnapshotStored(Name),
    Uploading,
    UploadsDisabled,
    /// Why the step cannot be done now.
    Blocked(String),
}

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = vec![self.step as u8];
        self.name.put(&mut out);
        out.put_u32(self.partitions.len() as u32);
        for position in &self.partitions {
            position.put(&mut out);
        }
        out.into()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, Corrupt> {
        let step = match bytes.try_get_u8()? {
            0 => Step::ReportRole,
            1 => Step::ConfirmLeadership,
            2 => Step::Snapshot,
            3 => Step::Upload,
            _ => return Err(UNKNOWN_TAG),
        };
        Ok(Self { step, name: Name::get(&mut bytes)?, partitions: get_list(&mut bytes, Position::get)? })
    }
}

impl Answer {
    pub(super) fn encode_all(answers: &[Self]) -> Bytes {
        let mut out = Vec::new();
        out.put_u32(answers.len() as u32);
        for answer in answers {
            answer.put(&mut out);
        }
        out.into()
    }

    pub(crate) fn decode_all(mut bytes: Bytes) -> Result<Vec<Self>, Corrupt> {
        get_list(&mut bytes, Self::get)
    }

    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Leader { epoch, offset } => {
                out.put_u8(0);
                out.put_i32(epoch.get());
                out.put_i64(*offset);
            }
            Self::Follower { term } => {
                out.put_u8(1);
                out.put_u64(*term);
            }
            Self::SnapshotStored(name) => {
                out.put_u8(2);
                name.put(out);
            }
            Self::Uploading => out.put_u8(3),
            Self::UploadsDisabled => out.put_u8(4),
            Self::Blocked(reason) => {
                out.put_u8(5);
                out.put_u32(reason.len() as u32);
                out.put_slice(reason.as_bytes());
            }
        }
    }

    fn get(bytes: &mut Bytes) -> Result<Self, Corrupt> {
        Ok(match bytes.try_get_u8()? {
            0 => Self::Leader { epoch: LeaderEpoch::new(bytes.try_get_i32()?), offset: bytes.try_get_i64()? },
            1 => Self::Follower { term: bytes.try_get_u64()? },
            2 => Self::SnapshotStored(Name::get(bytes)?),
            3 => Self::Uploading,
            4 => Self::UploadsDisabled,
            5 => {
                let len = (bytes.try_get_u32()? as usize).min(bytes.len());
                Self::Blocked(String::from_utf8_lossy(&bytes.split_to(len)).into_owned())
            }
            _ => return Err(UNKNOWN_TAG),
        })
    }
}
