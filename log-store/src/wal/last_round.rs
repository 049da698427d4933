//! Stores the number of the last durable WAL round (group commit) outside the WAL.
//!
//! Recovery reads group commits until it finds no more. From the WAL alone, recovery cannot tell whether it has reached
//! the real end. The next file could instead be missing, empty or an old copy, and acknowledged records would then be
//! lost silently. The node therefore writes the number of each durable group commit to the `last-round` file. Recovery
//! refuses to start if the WAL ends before that number.
//!
//! ```text
//!   <data>/last-round
//!   0  magic         8  "ALVMLAST"
//!   8  version       2  1
//!   10 directory id 16  as in meta.toml: recovery ignores the file of another directory
//!   26 salt          8  of the WAL ring that holds the round
//!   34 round         8
//!   42 crc           4  CRC-32 of all bytes before
//! ```
//! The file is written through the page cache and never synced, so it adds almost no latency to a round. After a kill -9 it is
//! exact. After a power cut it may be old, missing or garbled, and then recovery may miss a loss. It never names a round
//! that was not durable, so recovery never reports a loss that did not happen.

use std::{io::IoSlice, path::Path, sync::Arc};

use bytes::{Buf, BufMut};
use uuid::Uuid;

use crate::{
    LogStoreError,
    disk::{Access, Disk, DiskFile},
};

/// File name within the data directory.
pub const LAST_ROUND: &str = "last-round";

const MAGIC: [u8; 8] = *b"ALVMLAST";
const VERSION: u16 = 1;
const CHECKSUMMED_BYTES: usize = 42;
const FILE_BYTES: usize = CHECKSUMMED_BYTES + size_of::<u32>();

/// The last durable group commit, according to the `last-round` file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordedRound {
    /// The salt (random identifier) of the WAL that holds the group commit.
    pub salt: u64,
    pub round: u64,
}

impl RecordedRound {
    /// Reads the last recorded group commit; `None` if the file is missing, corrupt or belongs to another data
    /// directory.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]; [`LogStoreError::Rejected`] if a newer version wrote the file.
    pub fn read(disk: &dyn Disk, data: &Path, directory_id: Uuid) -> Result<Option<Self>, LogStoreError> {
        let path = data.join(LAST_ROUND);
        if !disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
            return Ok(None);
        }

        let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
        let bytes = file.read_all().map_err(LogStoreError::io("read", &path))?;
        match decode(&bytes) {
            Some(Contents { version: VERSION, directory_id: owner, recorded_round }) => {
                Ok((owner == directory_id).then_some(recorded_round))
            }
            Some(Contents { version, .. }) => Err(LogStoreError::Rejected(format!(
                "{} has format {version}, but this version of Alluvium supports format {VERSION}: start the version that wrote it",
                path.display()
            ))),
            None => Ok(None),
        }
    }
}

/// Records the number of each durable group commit in the `last-round` file.
#[derive(Debug)]
pub struct LastRound {
    file: Arc<dyn DiskFile>,
    directory_id: Uuid,
    salt: u64,
}

impl LastRound {
    /// Opens the file, creating it if missing.
    ///
    /// # Errors
    /// [`LogStoreError::Io`].
    pub fn open(disk: &dyn Disk, data: &Path, directory_id: Uuid, salt: u64) -> Result<Self, LogStoreError> {
        let path = data.join(LAST_ROUND);
        let file = disk.open(&path, Access::Write).map_err(LogStoreError::io("open", &path))?;
        Ok(Self { file, directory_id, salt })
    }

    /// Records that group commit number `round` is durable.
    pub fn note(&self, round: u64) {
        let bytes = encode(self.directory_id, RecordedRound { salt: self.salt, round });
        // If the write fails, the file keeps the previous number. Recovery may then fail to notice lost group commits,
        // but it never reports a loss that did not happen.
        let _ = self.file.write_all_at(&[IoSlice::new(&bytes)], 0);
    }
}

fn encode(directory_id: Uuid, recorded_round: RecordedRound) -> [u8; FILE_BYTES] {
    let mut bytes = [0; FILE_BYTES];
    let mut fields = &mut bytes[..CHECKSUMMED_BYTES];
    fields.put_slice(&MAGIC);
    fields.put_u16(VERSION);
    fields.put_slice(directory_id.as_bytes());
    fields.put_u64(recorded_round.salt);
    fields.put_u64(recorded_round.round);

    let crc = crc32fast::hash(&bytes[..CHECKSUMMED_BYTES]);
    bytes[CHECKSUMMED_BYTES..].copy_from_slice(&crc.to_be_bytes());
    bytes
}

/// The fields of a `last-round` file.
#[derive(Debug, PartialEq, Eq)]
struct Contents {
    version: u16,
    directory_id: Uuid,
    recorded_round: RecordedRound,
}

/// Returns `None` if the file is corrupt.
fn decode(bytes: &[u8]) -> Option<Contents> {
    let (summed, mut crc) = bytes.get(..FILE_BYTES)?.split_at(CHECKSUMMED_BYTES);
    let mut fields = summed.strip_prefix(&MAGIC)?;
    if crc.get_u32() != crc32fast::hash(summed) {
        return None;
    }

    let version = fields.get_u16();
    let directory_id = Uuid::from_u128(fields.get_u128());
    let recorded_round = RecordedRound { salt: fields.get_u64(), round: fields.get_u64() };
    Some(Contents { version, directory_id, recorded_round })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealDisk;

    #[test]
    fn a_recorded_round_is_read_only_for_its_own_directory() {
        let dir = tempfile::tempdir().unwrap();
        let (id, read) = (Uuid::from_u128(7), |id| RecordedRound::read(&RealDisk, dir.path(), id).unwrap());
        assert_eq!(read(id), None, "no file");
        let notes = LastRound::open(&RealDisk, dir.path(), id, 5).unwrap();
        assert_eq!(read(id), None, "an empty one");
        for round in [41, 42] {
            notes.note(round);
            assert_eq!(read(id), Some(RecordedRound { salt: 5, round }));
        }
        assert_eq!(read(Uuid::from_u128(8)), None, "of another directory");
    }

    #[test]
    fn corruption_is_ignored_and_a_newer_version_is_reported() {
        let recorded_round = RecordedRound { salt: 5, round: 42 };
        let bytes = encode(Uuid::from_u128(7), recorded_round);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&flipped), None, "bit {bit}");
        }
        assert_eq!(decode(&bytes[..45]), None);
        let dir = tempfile::tempdir().unwrap();
        let mut newer = bytes;
        newer[9] = 2;
        let crc = crc32fast::hash(&newer[..CHECKSUMMED_BYTES]);
        newer[CHECKSUMMED_BYTES..].copy_from_slice(&crc.to_be_bytes());
        std::fs::write(dir.path().join(LAST_ROUND), newer).unwrap();
        let error = RecordedRound::read(&RealDisk, dir.path(), Uuid::from_u128(7)).unwrap_err();
        assert!(error.to_string().contains("format 2"), "{error}");
    }
}
