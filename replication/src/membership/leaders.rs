//! How a node tells its peers which partitions it leads. A peer names the version that it knows, and gets only the
//! changes since then.
//!
//! ```text
//!  request     u64 known version; empty if there is none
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
use log_store::{LeaderEpoch, ReplicaId};
use uuid::Uuid;

use super::Membership;
use crate::{
    Partition,
    partition::changes::{ChangeLog, Changed},
};

/// The epoch that says that a replica does not lead.
const NOT_LEADER: LeaderEpoch = LeaderEpoch::NONE;
/// The last byte of a list of changes.
const END_OF_CHANGES: u8 = 1;

/// The leader replicas on a node.
pub(super) type LedPartitions = HashMap<ReplicaId, Lead>;

/// What a node announces about a replica that leads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Lead {
    pub(super) epoch: LeaderEpoch,
    /// The ISR, as a bit for each position in the partition's list of nodes.
    pub(super) in_sync: u32,
}

impl Lead {
    /// Stands for a replica that does not lead, in a list of changes.
    const NONE: Self = Self { epoch: NOT_LEADER, in_sync: 0 };

    /// What to announce for a local replica; `None` if peers should not regard it as the leader.
    fn of(partition: &Partition) -> Option<Self> {
        let epoch = partition.offsets().ok()?.epoch;
        if partition.is_stuck() {
            return None;
        }
        Some(Self { epoch, in_sync: partition.in_sync() })
    }

    fn encode(self, replica: ReplicaId, out: &mut BytesMut) {
        out.put_u64(replica.0);
        out.put_i32(self.epoch.get());
        out.put_u32(self.in_sync);
    }
}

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

        let mut all = HashMap::new();
        let mut changes = Vec::new();
        while bytes.len() > size_of_val(&END_OF_CHANGES) {
            let replica = ReplicaId(bytes.try_get_u64()?);
            let lead = Lead { epoch: LeaderEpoch::new(bytes.try_get_i32()?), in_sync: bytes.try_get_u32()? };
            if is_whole {
                all.insert(replica, lead);
            } else {
                let topic = Uuid::from_u128(bytes.try_get_u128()?);
                let partition = bytes.try_get_i32()?;
                changes.push((Changed { replica, topic, partition }, lead));
            }
        }

        let contents = if is_whole { Contents::All(all) } else { Contents::Changes(changes) };
        Ok(Self { version, contents })
    }

    /// The replicas that are reported as leaders, and their epochs.
    pub(super) fn epochs(&self) -> Vec<(ReplicaId, LeaderEpoch)> {
        match &self.contents {
            Contents::All(all) => all.iter().map(|(replica, lead)| (*replica, lead.epoch)).collect(),
            Contents::Changes(changes) => changes
                .iter()
                .filter(|(_, lead)| lead.epoch != NOT_LEADER)
                .map(|(changed, lead)| (changed.replica, lead.epoch))
                .collect(),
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
                    let is_news = if lead.epoch == NOT_LEADER {
                        leads.remove(&changed.replica).is_some()
                    } else {
                        leads.insert(changed.replica, lead) != Some(lead)
                    };
                    if is_news {
                        reported.note(changed);
                    }
                }
            }
        }
    }
}

impl Membership {
    /// Responds to `NodeRequest::Leaders`.
    pub(crate) fn encode_leaders(&self, mut request: Bytes) -> Bytes {
        let replicas = &self.context.replicas;
        let metadata = &self.context.metadata;

        // Read the version first. If leadership changes meanwhile, the peer later sees a newer version and asks again.
        let (version, changes) = match request.try_get_u64() {
            Ok(known) => replicas.changes().since(known),
            Err(_) => (replicas.changes().version(), None),
        };
        let mut out = BytesMut::new();
        out.put_u64(version);

        let Some(changes) = changes else {
            for partition in replicas.partitions().iter().chain([metadata]) {
                if let Some(lead) = Lead::of(partition) {
                    lead.encode(partition.replica(), &mut out);
                }
            }
            return out.freeze();
        };

        for Changed { replica, topic, partition } in changes {
            // The metadata replica is not among `replicas`. Any other replica that is missing or has been replaced
            // fails the comparison of IDs.
            let local = replicas.partition(topic, partition).unwrap_or_else(|| Arc::clone(metadata));
            let lead = if local.replica() == replica { Lead::of(&local) } else { None };
            lead.unwrap_or(Lead::NONE).encode(replica, &mut out);
            out.put_slice(topic.as_bytes());
            out.put_i32(partition);
        }
        out.put_u8(END_OF_CHANGES);
        out.freeze()
    }

    /// [`ChangeLog::since`] for the changes that peers have reported.
    pub(crate) fn reported_since(&self, version: u64) -> (u64, Option<BTreeSet<Changed>>) {
        self.cluster.as_ref().map_or((0, Some(BTreeSet::new())), |cluster| cluster.reported.since(version))
    }
}
