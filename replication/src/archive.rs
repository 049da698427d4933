//! A cluster's objects in a bucket: their formats, the requests for them, and the cache of downloads.
//!
//! ```text
//!  <archive ID>/archive                       a marker: a node that does not find it writes nothing
//!              /cluster                       the metadata, and the `checkpoint` of the groups' offsets
//!              /offsets-<name>                a snapshot that the checkpoint lists
//!              /<topic ID>/deleted            what an undelete needs besides the records
//!              /<topic ID>/<partition>/manifest
//!              /<topic ID>/<partition>/<generation>-<leader epoch>-<random>      record batches
//!              /<topic ID>/<partition>/page-<such a name>                        a part of a long manifest
//! ```
//! The marker, the metadata, `deleted` and the manifests are `document`s, which are replaced on a condition. The others never change. Each checksum also
//! covers the key, so an object in the wrong place counts as corrupt. `crate::tier` has the rules for writers.

pub(crate) mod cache;
pub(crate) mod check;
pub(crate) mod checkpoint;
pub(crate) mod cluster;
pub(crate) mod deleted;
pub(crate) mod document;
pub(crate) mod lost;
pub(crate) mod manifest;
pub(crate) mod object;
pub(crate) mod pages;
mod rebuild;
pub(crate) mod removed;
pub(crate) mod retry;
pub(crate) mod store;
pub(crate) mod stored;

use bytes::{Buf, BufMut, Bytes, TryGetError};
use log_store::batch::Crc32c;
use uuid::Uuid;

use crate::ReplicationError;

pub(crate) const MARKER: &str = "archive";
pub(crate) const CLUSTER: &str = "cluster";

/// The directory of a partition's objects.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Prefix {
    /// `TopicInfo::directory`, which is not the ID of an undeleted topic.
    pub(crate) topic: Uuid,
    pub(crate) partition: i32,
}

impl Prefix {
    pub(crate) fn directory(self) -> String {
        format!("{}/{}", self.topic, self.partition)
    }

    pub(crate) fn manifest(self) -> String {
        format!("{}/manifest", self.directory())
    }

    pub(crate) fn object(self, name: object::Name) -> String {
        format!("{}/{name}", self.directory())
    }

    pub(crate) fn page(self, name: object::Name) -> String {
        format!("{}/{}{name}", self.directory(), pages::KEY_PREFIX)
    }
}

/// Why the bytes of an object cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Corrupt(pub(crate) &'static str);

impl Corrupt {
    /// The error for the object with this key.
    pub(crate) fn of(self, key: &str) -> ReplicationError {
        ReplicationError::Bucket(format!("the object {key} is corrupt: {}", self.0))
    }
}

impl From<TryGetError> for Corrupt {
    fn from(_: TryGetError) -> Self {
        Self("it is too short")
    }
}

fn checksum(key: &str, bytes: &[u8]) -> u32 {
    let mut crc = Crc32c::default();
    crc.update(key.as_bytes());
    crc.update(bytes);
    crc.finish()
}

/// Appends the CRC-32C of the key and the bytes.
pub(crate) fn seal(key: &str, mut bytes: Vec<u8>) -> Bytes {
    bytes.put_u32(checksum(key, &bytes));
    bytes.into()
}

/// Checks and removes the CRC-32C that [`seal`] has appended.
fn unseal(key: &str, bytes: &Bytes) -> Result<Bytes, Corrupt> {
    match bytes.split_last_chunk() {
        Some((body, crc)) if checksum(key, body) == u32::from_be_bytes(*crc) => Ok(bytes.slice_ref(body)),
        _ => Err(Corrupt("its checksum does not match")),
    }
}

/// Writes a `u32` count and the items.
fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: fn(&T, &mut Vec<u8>)) {
    out.put_u32(items.len() as u32);
    for item in items {
        put(item, out);
    }
}

/// Reads a `u32` count and that many items. Memory is allocated only for those that are there.
pub(crate) fn get_list<T>(
    bytes: &mut Bytes,
    get: fn(&mut Bytes) -> Result<T, Corrupt>,
) -> Result<Vec<T>, Corrupt> {
    let mut items = Vec::new();
    for _ in 0..bytes.try_get_u32()? {
        items.push(get(bytes)?);
    }
    Ok(items)
}
