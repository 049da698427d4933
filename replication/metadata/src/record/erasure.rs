//! Encodes the changes of erasures, and the reports that nodes send to the controller.
//!
//! ```text
//!  key      directory 16, i32 partition
//!  change   u8 0, directory 16, i64 begun
//!           u8 1, key: the erasure has ended
//!           u8 2, key, topic id 16, text topic, i64 begun, i64 restarted, erased { u64 replica }, u8 bucket is erased,
//!                 swept { i32 node }, problems { i32 node, text }
//!           u8 3, key, u32 number, bytes of `ErasedOffsets::encode`
//!  report   key, i32 node, i64 version, u8 step (0: u64 replica follows; 1: bucket; 2: sweep; 3: a text follows)
//! ```

use std::{io, sync::Arc};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::{ReplicaId, erasure::ErasedOffsets};

use super::fields::{LENGTH_BYTES, get_bytes, get_list, get_text, get_uuid, malformed, put_bytes, put_text};
use crate::{
    NodeId,
    erasures::{ErasureChange, ErasureKey, Progress, Report, Step},
};

const TOPIC: u8 = 0;
const ENDED: u8 = 1;
const PROGRESS: u8 = 2;
const OFFSETS: u8 = 3;

const REPLICA: u8 = 0;
const BUCKET: u8 = 1;
const SWEEP: u8 = 2;
const PROBLEM: u8 = 3;

pub(super) fn put(out: &mut BytesMut, change: &ErasureChange) {
    match change {
        ErasureChange::Topic { directory, begun } => {
            out.put_u8(TOPIC);
            out.put_slice(directory.as_bytes());
            out.put_i64(*begun);
        }
        ErasureChange::Progress { key, progress: None } => {
            out.put_u8(ENDED);
            put_key(out, *key);
        }
        ErasureChange::Progress { key, progress: Some(progress) } => {
            out.put_u8(PROGRESS);
            put_key(out, *key);
            put_progress(out, progress);
        }
        ErasureChange::Offsets { key, number, offsets } => {
            out.put_u8(OFFSETS);
            put_key(out, *key);
            out.put_u32(*number);
            put_bytes(out, &offsets.encode());
        }
    }
}

/// Fields are read in the order in which they stand here.
pub(super) fn get(bytes: &mut &[u8]) -> io::Result<ErasureChange> {
    Ok(match bytes.try_get_u8()? {
        TOPIC => ErasureChange::Topic { directory: get_uuid(bytes)?, begun: bytes.try_get_i64()? },
        ENDED => ErasureChange::Progress { key: get_key(bytes)?, progress: None },
        PROGRESS => ErasureChange::Progress { key: get_key(bytes)?, progress: Some(get_progress(bytes)?) },
        OFFSETS => ErasureChange::Offsets {
            key: get_key(bytes)?,
            number: bytes.try_get_u32()?,
            offsets: ErasedOffsets::decode(&get_bytes(bytes)?)
                .map(Arc::new)
                .ok_or_else(|| malformed("invalid offsets of an erasure".to_owned()))?,
        },
        other => return Err(malformed(format!("unknown change {other} of an erasure"))),
    })
}

fn put_key(out: &mut BytesMut, key: ErasureKey) {
    out.put_slice(key.directory.as_bytes());
    out.put_i32(key.partition);
}

fn get_key(bytes: &mut &[u8]) -> io::Result<ErasureKey> {
    Ok(ErasureKey { directory: get_uuid(bytes)?, partition: bytes.try_get_i32()? })
}

fn put_progress(out: &mut BytesMut, progress: &Progress) {
    out.put_slice(progress.topic_id.as_bytes());
    put_text(out, &progress.topic);
    out.put_i64(progress.begun);
    out.put_i64(progress.restarted);
    out.put_u32(progress.erased_replicas.len() as u32);
    for replica in &progress.erased_replicas {
        out.put_u64(replica.0);
    }
    out.put_u8(progress.is_bucket_erased.into());
    out.put_u32(progress.swept_nodes.len() as u32);
    for node in &progress.swept_nodes {
        out.put_i32(node.0);
    }
    out.put_u32(progress.problems.len() as u32);
    for (node, reason) in &progress.problems {
        out.put_i32(node.0);
        put_text(out, reason);
    }
}

fn get_progress(bytes: &mut &[u8]) -> io::Result<Progress> {
    let get_replica = |bytes: &mut &[u8]| Ok(ReplicaId(bytes.try_get_u64()?));
    let get_node = |bytes: &mut &[u8]| Ok(NodeId(bytes.try_get_i32()?));
    let get_problem = |bytes: &mut &[u8]| Ok((NodeId(bytes.try_get_i32()?), get_text(bytes)?));
    Ok(Progress {
        topic_id: get_uuid(bytes)?,
        topic: get_text(bytes)?,
        begun: bytes.try_get_i64()?,
        restarted: bytes.try_get_i64()?,
        erased_replicas: get_list(bytes, size_of::<u64>(), get_replica)?.into_iter().collect(),
        is_bucket_erased: bytes.try_get_u8()? != 0,
        swept_nodes: get_list(bytes, size_of::<i32>(), get_node)?.into_iter().collect(),
        problems: get_list(bytes, size_of::<i32>() + LENGTH_BYTES, get_problem)?.into_iter().collect(),
    })
}

impl Report {
    pub fn encode_all(reports: &[Self]) -> Bytes {
        let mut out = BytesMut::new();
        for Self { key, node, version, step } in reports {
            put_key(&mut out, *key);
            out.put_i32(node.0);
            out.put_i64(*version);
            match step {
                Step::Replica(replica) => {
                    out.put_u8(REPLICA);
                    out.put_u64(replica.0);
                }
                Step::Bucket => out.put_u8(BUCKET),
                Step::Sweep => out.put_u8(SWEEP),
                Step::Problem(reason) => {
                    out.put_u8(PROBLEM);
                    put_text(&mut out, reason);
                }
            }
        }
        out.freeze()
    }

    pub fn decode_all(mut bytes: &[u8]) -> io::Result<Vec<Self>> {
        let mut reports = Vec::new();
        while !bytes.is_empty() {
            let key = get_key(&mut bytes)?;
            let node = NodeId(bytes.try_get_i32()?);
            let version = bytes.try_get_i64()?;
            let step = match bytes.try_get_u8()? {
                REPLICA => Step::Replica(ReplicaId(bytes.try_get_u64()?)),
                BUCKET => Step::Bucket,
                SWEEP => Step::Sweep,
                PROBLEM => Step::Problem(get_text(&mut bytes)?),
                other => return Err(malformed(format!("unknown step {other} of an erasure"))),
            };
            reports.push(Self { key, node, version, step });
        }
        Ok(reports)
    }
}
