//! How a node tells its peers which partitions it leads. A peer names the version that it knows, and gets only the
//! changes since then.
//!
//! ```text
//!  request     u64 known version; empty if there is none, and from older nodes
//!  whole list  u64 version | { u64 replica | i32 leader epoch | u32 ISR bitmask }
//!  changes     u64 version | { u64 replica | i32 leader epoch, or -1 | u32 ISR bitmask | topic ID 16 | i32 partition } | u8 1
//! ```
//! The last byte gives a list of changes an odd length, which distinguishes it from a whole list.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::Arc,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use log_store::ReplicaId;
use uuid::Uuid;

use super::Membership;
use crate::{
    Partition,
    partition::changes::{ChangeLog, Changed},
};

/// A leader's epoch and ISR bitmask.
type Lead = (i32, u32);
/// The leader replicas on a node.
pub(super) type LedPartitions = HashMap<ReplicaId, Lead>;

/// The epoch that says that a replica does not lead.
const NOT_LEADER: i32 = -1;

/// A peer's response to `NodeRequest::Leaders`.
pub(crate) struct Report {
    pub(super) version: u64,
    contents: Contents,
}

enum Contents {
    All(LedPartitions),
    Changes(Vec<(Changed, Lead)>),
}

impl Report {
    pub(crate) fn decode(mut bytes: Bytes) -> io::Result<Self> {
        let version = bytes.try_get_u64()?;
        let is_whole = bytes.len().is_multiple_of(2);
        let (mut all, mut changes) = (HashMap::new(), Vec::new());
        while bytes.len() > 1 {
            let (replica, lead) =
                (ReplicaId(bytes.try_get_u64()?), (bytes.try_get_i32()?, bytes.try_get_u32()?));
            if is_whole {
                all.insert(replica, lead);
            } else {
                let (topic, partition) = (Uuid::from_u128(bytes.try_get_u128()?), bytes.try_get_i32()?);
                changes.push((Changed { replica, topic, partition }, lead));
            }
        }
        Ok(Self { version, contents: if is_whole { Contents::All(all) } else { Contents::Changes(changes) } })
    }

    /// The replicas that are reported as leaders, and their epochs.
    pub(super) fn epochs(&self) -> Vec<(ReplicaId, i32)> {
        match &self.contents {
            Contents::All(all) => all.iter().map(|(replica, (epoch, _))| (*replica, *epoch)).collect(),
            Contents::Changes(changes) => {
                let epochs = changes.iter().map(|(changed, (epoch, _))| (changed.replica, *epoch));
                epochs.filter(|(_, epoch)| *epoch != NOT_LEADER).collect()
            }
        }
    }

    /// Updates the peer's list of leaders, and records in `reported` what has changed.
    pub(super) fn apply(self, leads: &mut LedPartitions, reported: &ChangeLog) {
        match self.contents {
            Contents::All(all) => {
                *leads = all;
                reported.note_all();
            }
            Contents::Changes(changes) => {
                for (changed, lead) in changes {
                    let lead = (lead.0 != NOT_LEADER).then_some(lead);
                    let before = match lead {
                        Some(lead) => leads.insert(changed.replica, lead),
                        None => leads.remove(&changed.replica),
                    };
                    if before != lead {
                        reported.note(changed);
                    }
                }
            }
        }
    }
}

/// What to announce for a local replica; `None` if peers should not regard it as the leader.
fn lead_of(partition: &Partition) -> Option<Lead> {
    let epoch = partition.offsets().ok().filter(|_| !partition.is_stuck())?.epoch;
    Some((epoch, partition.in_sync()))
}

impl Membership {
    /// Responds to `NodeRequest::Leaders`.
    pub(crate) fn leads(&self, mut request: Bytes) -> Bytes {
        let (replicas, metadata) = (&self.context.replicas, &self.context.metadata);
        // Read the version first. If leadership changes meanwhile, the peer later sees a newer version and asks again.
        let (version, changes) = match request.try_get_u64() {
            Ok(known) => replicas.changes().since(known),
            Err(_) => (replicas.changes().version(), None),
        };
        let mut out = BytesMut::new();
        out.put_u64(version);
        let put = |out: &mut BytesMut, replica: ReplicaId, (epoch, in_sync): Lead| {
            out.put_u64(replica.0);
            out.put_i32(epoch);
            out.put_u32(in_sync);
        };
        let Some(changes) = changes else {
            for partition in replicas.partitions().iter().chain([metadata]) {
                lead_of(partition).into_iter().for_each(|lead| put(&mut out, partition.replica(), lead));
            }
            return out.freeze();
        };
        for Changed { replica, topic, partition } in changes {
            let local = replicas.partition(topic, partition).unwrap_or_else(|| Arc::clone(metadata));
            let lead = lead_of(&local).filter(|_| local.replica() == replica);
            put(&mut out, replica, lead.unwrap_or((NOT_LEADER, 0)));
            out.put_slice(topic.as_bytes());
            out.put_i32(partition);
        }
        out.put_u8(1);
        out.freeze()
    }

    /// [`ChangeLog::since`] for the changes that peers have reported.
    pub(crate) fn reported_since(&self, version: u64) -> (u64, Option<BTreeSet<Changed>>) {
        self.cluster.as_ref().map_or((0, Some(BTreeSet::new())), |cluster| cluster.reported.since(version))
    }
}
