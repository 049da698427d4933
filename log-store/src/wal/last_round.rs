//! The number of the last durable round, stored outside of the write-ahead log.
//!
//! Recovery reads rounds until there are no more. The rounds alone do not show whether the log really ended there or
//! whether its next file is missing, empty, or an old copy; in that case acknowledged records would be lost silently. So
//! the node writes the number of each durable round into this file, and recovery refuses to start when it finds fewer
//! rounds.
//!
//! ```text
//!   <data>/last-round
//!   0  magic         8  "ALVMLAST"
//!   8  version       2  1
//!   10 directory id 16  as in meta.toml: recovery ignores the file of another directory
//!   26 salt          8  of the ring that the round is in
//!   34 round         8
//!   42 crc           4  CRC-32 of all bytes before
//! ```
//! The file is written through the page cache and never synced, so it costs a round next to nothing. After a kill -9 it is
//! exact. After a power cut it may be old, missing or garbled, and then recovery may miss a loss. It never names a round
//! that was not durable, so recovery never refuses to start without reason.

use std::{io::IoSlice, path::Path, sync::Arc};

use bytes::{Buf, BufMut};
use uuid::Uuid;

use crate::{
    LogStoreError,
    disk::{Access, Disk, DiskFile},
};

/// The file's name.
pub const LAST_ROUND: &str = "last-round";

const MAGIC: [u8; 8] = *b"ALVMLAST";
const VERSION: u16 = 1;
const SUMMED: usize = 42;

/// A durable round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotedRound {
    /// Salt of its ring.
    pub salt: u64,
    /// Its number.
    pub round: u64,
}

impl NotedRound {
    /// The last round that the node noted in its data directory; `None` where the file is missing, damaged or belongs to
    /// another directory.
    ///
    /// # Errors
    /// [`LogStoreError::Io`]; [`LogStoreError::Refused`] where a newer version wrote the file.
    pub fn read(disk: &dyn Disk, data: &Path, directory_id: Uuid) -> Result<Option<Self>, LogStoreError> {
        let path = data.join(LAST_ROUND);
        if !disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
            return Ok(None);
        }
        let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
        let bytes = file.read_all().map_err(LogStoreError::io("read", &path))?;
        match decode(&bytes) {
            Some((VERSION, id, noted)) => Ok((id == directory_id).then_some(noted)),
            Some((version, ..)) => Err(LogStoreError::Refused(format!(
                "{} has format {version}, this version of Alluvium knows format {VERSION}: start the version that wrote it",
                path.display()
            ))),
            None => Ok(None),
        }
    }
}

/// Writes the number of each durable round of a ring to the file.
#[derive(Debug)]
pub struct LastRound {
    file: Arc<dyn DiskFile>,
    directory_id: Uuid,
    salt: u64,
}

impl LastRound {
    /// Opens the file, making it where it is missing.
    ///
    /// # Errors
    /// [`LogStoreError::Io`].
    pub fn open(disk: &dyn Disk, data: &Path, directory_id: Uuid, salt: u64) -> Result<Self, LogStoreError> {
        let path = data.join(LAST_ROUND);
        let file = disk.open(&path, Access::Write).map_err(LogStoreError::io("open", &path))?;
        Ok(Self { file, directory_id, salt })
    }

    /// Notes that a round is durable.
    pub fn note(&self, round: u64) {
        let bytes = encode(self.directory_id, NotedRound { salt: self.salt, round });
        // if this fails, the old number stays: recovery may miss a loss, but never refuses to start without reason
        let _ = self.file.write_all_at(&[IoSlice::new(&bytes)], 0);
    }
}

fn encode(directory_id: Uuid, noted: NotedRound) -> [u8; SUMMED + 4] {
    let mut bytes = [0; SUMMED + 4];
    let mut fields = &mut bytes[..SUMMED];
    fields.put_slice(&MAGIC);
    fields.put_u16(VERSION);
    fields.put_slice(directory_id.as_bytes());
    fields.put_u64(noted.salt);
    fields.put_u64(noted.round);
    let crc = crc32fast::hash(&bytes[..SUMMED]);
    bytes[SUMMED..].copy_from_slice(&crc.to_be_bytes());
    bytes
}

/// The version, the directory's id, and the round.
fn decode(bytes: &[u8]) -> Option<(u16, Uuid, NotedRound)> {
    let (summed, mut crc) = bytes.get(..SUMMED + 4)?.split_at(SUMMED);
    let mut fields = summed.strip_prefix(&MAGIC)?;
    if crc.get_u32() != crc32fast::hash(summed) {
        return None;
    }
    let version = fields.get_u16();
    let directory_id = Uuid::from_u128(fields.get_u128());
    Some((version, directory_id, NotedRound { salt: fields.get_u64(), round: fields.get_u64() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealDisk;

    #[test]
    fn a_note_comes_back_to_its_directory_alone() {
        let dir = tempfile::tempdir().unwrap();
        let (id, read) = (Uuid::from_u128(7), |id| NotedRound::read(&RealDisk, dir.path(), id).unwrap());
        assert_eq!(read(id), None, "no file");
        let notes = LastRound::open(&RealDisk, dir.path(), id, 5).unwrap();
        assert_eq!(read(id), None, "an empty one");
        for round in [41, 42] {
            notes.note(round);
            assert_eq!(read(id), Some(NotedRound { salt: 5, round }));
        }
        assert_eq!(read(Uuid::from_u128(8)), None, "of another directory");
    }

    #[test]
    fn damage_says_nothing_and_a_newer_version_is_named() {
        let noted = NotedRound { salt: 5, round: 42 };
        let bytes = encode(Uuid::from_u128(7), noted);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&flipped), None, "bit {bit}");
        }
        assert_eq!(decode(&bytes[..45]), None);
        let dir = tempfile::tempdir().unwrap();
        let mut newer = bytes;
        newer[9] = 2;
        let crc = crc32fast::hash(&newer[..SUMMED]);
        newer[SUMMED..].copy_from_slice(&crc.to_be_bytes());
        std::fs::write(dir.path().join(LAST_ROUND), newer).unwrap();
        let error = NotedRound::read(&RealDisk, dir.path(), Uuid::from_u128(7)).unwrap_err();
        assert!(error.to_string().contains("format 2"), "{error}");
    }
}
