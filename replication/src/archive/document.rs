//! The envelope of the objects that are replaced.
//!
//! ```text
//!  u16 version = 1 | u32 generation | i32 epoch | u64 token | i64 time | u64 random | body | u32 CRC-32C
//! ```
//! The random number gives each write an ETag of its own, so a delayed write never finds its condition true again.

use bytes::{Buf, BufMut, Bytes};
use log_store::LeaderEpoch;

use super::{Corrupt, seal, unseal};

const VERSION: u16 = 1;

/// The size of the fields around the body.
const ENVELOPE_BYTES: usize = 38;

/// Who has written a document.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Writer {
    /// See `ArchiveInfo::generation`.
    pub(crate) generation: u32,
    /// The leader epoch of the partition, or of the metadata.
    pub(crate) epoch: LeaderEpoch,
    /// Random for each start of a node, because the copy of a data directory can lead in the same epoch.
    pub(crate) token: u64,
}

impl Writer {
    /// The epoch with which a take-over rewrites the lost cluster's documents. No leader has it.
    pub(crate) const RESTORE_EPOCH: LeaderEpoch = LeaderEpoch::ZERO;

    /// Why this writer must not replace what `other` has written.
    pub(crate) fn fenced_by(self, other: Self) -> Option<String> {
        if other.generation != self.generation {
            return (other.generation > self.generation).then(|| TAKEN_OVER.to_owned());
        }

        let is_fenced = other.epoch > self.epoch || (other.epoch == self.epoch && other.token != self.token);
        if !is_fenced {
            return None;
        }
        Some(format!(
            "another leader wrote it in epoch {}, and this one has epoch {}, as after the start of an old backup",
            other.epoch, self.epoch
        ))
    }
}

pub(crate) const TAKEN_OVER: &str = "a restored cluster has taken the archive over";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Document {
    pub(crate) writer: Writer,
    pub(crate) written_ms: i64,
    pub(crate) body: Bytes,
}

impl Document {
    pub(super) fn encode(&self, key: &str, random: u64) -> Bytes {
        let mut out = Vec::with_capacity(self.body.len() + ENVELOPE_BYTES);
        out.put_u16(VERSION);
        out.put_u32(self.writer.generation);
        out.put_i32(self.writer.epoch.get());
        out.put_u64(self.writer.token);
        out.put_i64(self.written_ms);
        out.put_u64(random);
        out.put_slice(&self.body);
        seal(key, out)
    }

    pub(crate) fn decode(key: &str, bytes: &Bytes) -> Result<Self, Corrupt> {
        let mut bytes = unseal(key, bytes)?;
        if bytes.try_get_u16()? != VERSION {
            return Err(Corrupt("a newer release wrote it"));
        }

        let writer = Writer {
            generation: bytes.try_get_u32()?,
            epoch: LeaderEpoch::new(bytes.try_get_i32()?),
            token: bytes.try_get_u64()?,
        };
        let written_ms = bytes.try_get_i64()?;
        let _random = bytes.try_get_u64()?;
        Ok(Self { writer, written_ms, body: bytes })
    }
}
