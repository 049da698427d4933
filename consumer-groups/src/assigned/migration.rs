//! Classic protocol members in a consumer group, which let an application switch protocols with a rolling restart.
//!
//! A classic member receives its member epoch as the generation, and is never the group leader. The member's JoinGroup
//! request is treated as a heartbeat that reports which partitions the member owns. SyncGroup returns the member's
//! assignment. When the assignment must change, the Heartbeat response tells the member to rejoin.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    AssignedGroup, Catalog, Kind, Member, MemberHeartbeat, PartitionId, Subscription, stored::Classic,
};
use crate::{
    GroupError, State,
    classic::{ClassicGroup, GroupContext},
    consumer_protocol::{TopicPartitions, decode_assignment, decode_subscription, encode_assignment},
    record::{GroupMetadata, MemberMetadata},
    request::{Heartbeat, JoinGroup, JoinedGroup, LeavingMember, RebalanceCause, SyncGroup, SyncedGroup},
};

const CONSUMER: &str = "consumer";

impl AssignedGroup {
    /// Converts a classic group to a consumer group. Returns `None` if the protocol type is not `consumer`. The
    /// conversion would lose a custom assignor's user data, so it also returns `None` if any assignment has such data.
    pub(crate) fn upgraded(id: Arc<str>, classic: &ClassicGroup, context: &GroupContext<'_>) -> Option<Self> {
        let GroupMetadata { protocol_type, generation, members, .. } = classic.metadata();
        let mut group = Self::new(id, Kind::Consumer, context.now_ms);
        if *protocol_type != *CONSUMER || !group.rules(context).upgrades {
            return None;
        }
        group.head.epoch = generation.max(1);
        group.head.target_epoch = group.head.epoch;

        let mut claims = Vec::new();
        for old in members {
            let protocols = classic.protocols_of(&old.member_id);
            let (_, preferred_metadata) = protocols.first()?;
            let ClassicSubscription { names, owned: claimed } =
                read_subscription(preferred_metadata, context.catalog)?;

            let mut owned = if !old.assignment.is_empty() {
                read_plain_assignment(&old.assignment, context.catalog)?
            } else if classic.state() == State::Stable {
                BTreeSet::new()
            } else {
                // A rebalance may have discarded the assignment, so rely on what the member says it owns.
                claimed.clone()
            };
            owned.retain(|partition| !group.owned.contains(partition));
            group.owned.extend(&owned);
            claims.push((Arc::clone(&old.member_id), claimed));

            *group.edit(&old.member_id) = Member {
                instance_id: old.instance_id.as_deref().map(str::to_owned),
                client_id: old.client_id.to_string(),
                client_host: old.client_host.to_string(),
                subscription: Subscription { names, ..Subscription::default() },
                epoch: generation,
                assigned: owned.iter().map(|partition| (*partition, generation)).collect(),
                target: owned,
                rebalance_timeout_ms: old.rebalance_timeout_ms,
                classic: Some(Classic::new(old.session_timeout_ms, protocols)),
                ..Member::default()
            };
        }

        // Between the two rounds of a cooperative rebalance, a member still owns partitions that are assigned to
        // nobody.
        for (id, claimed) in claims {
            let mut revoking = BTreeMap::new();
            for partition in claimed {
                let was_free = group.owned.insert(partition);
                if was_free {
                    revoking.insert(partition, generation);
                }
            }
            group.edit(&id).revoking = revoking;
        }
        Some(group)
    }

    /// Converts this group to a classic group, if only classic members remain and all have reached their target
    /// assignment.
    pub(crate) fn downgraded(&self, context: &GroupContext<'_>) -> Option<GroupMetadata> {
        if !self.members.values().all(Member::is_classic)
            || self.state() != State::Stable
            || !self.rules(context).downgrades
        {
            return None;
        }

        let first_member = self.members.values().next()?.classic.as_ref()?;
        let (protocol, _) = first_member.protocols.iter().find(|(name, _)| self.all_support(name))?;

        let members = self.members.iter().map(|(id, member)| {
            let classic = member.classic.as_ref()?;
            let (_, subscription) = classic.protocols.iter().find(|(name, _)| name == protocol)?;
            Some(MemberMetadata {
                member_id: Arc::clone(id),
                instance_id: member.instance_id.as_deref().map(Arc::from),
                client_id: member.client_id.as_str().into(),
                client_host: member.client_host.as_str().into(),
                rebalance_timeout_ms: member.rebalance_timeout_ms,
                session_timeout_ms: classic.session_timeout_ms,
                subscription: subscription.clone().into(),
                assignment: write_assignment(member, context.catalog),
            })
        });
        let metadata = GroupMetadata {
            protocol_type: CONSUMER.into(),
            generation: self.head.epoch,
            protocol: Some(protocol.as_str().into()),
            leader: None,
            state_timestamp_ms: context.now_ms,
            members: members.collect::<Option<_>>()?,
        };

        let fits_in_record = metadata.encode().len() + self.id.len() < context.config.max_record_bytes;
        fits_in_record.then_some(metadata)
    }

    pub(crate) fn classic_join(
        &mut self,
        join: &JoinGroup,
        new_id: Arc<str>,
        context: &mut GroupContext<'_>,
    ) -> Result<JoinedGroup, GroupError> {
        if self.head.kind != Kind::Consumer || *join.protocol_type != *CONSUMER {
            return Err(GroupError::InconsistentProtocol);
        }
        let common = join.protocols.iter().find(|(name, _)| self.all_support(name));
        let (protocol, metadata) = common.ok_or(GroupError::InconsistentProtocol)?;
        let ClassicSubscription { names, owned } =
            read_subscription(metadata, context.catalog).ok_or(GroupError::InconsistentProtocol)?;

        let bytes = join.protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum();
        if bytes > context.config.max_record_bytes / 2 {
            return Err(GroupError::GroupTooLarge { bytes });
        }

        let instance = join.instance_id.as_deref();
        let member_id = match (&*join.member_id, instance) {
            ("", None) if join.requires_known_member_id => {
                return Err(GroupError::MemberIdRequired { member_id: new_id });
            }
            ("", _) => new_id,
            (id, Some(_)) => {
                self.check_member(id, instance)?;
                id.into()
            }
            (id, None) => id.into(),
        };
        self.admit(&member_id, instance, context)?;
        self.edit(&member_id).classic = Some(Classic::new(join.session_timeout_ms, &join.protocols));

        let beat = MemberHeartbeat {
            member_id: Arc::clone(&member_id),
            client_id: join.client_id.to_string(),
            client_host: join.client_host.to_string(),
            rebalance_timeout_ms: Some(join.rebalance_timeout_ms),
            names: Some(names),
            ..MemberHeartbeat::default()
        };
        self.update(beat, context);
        self.reconcile(&member_id, Some(&owned), context);

        Ok(JoinedGroup {
            generation: self.members[&member_id].epoch,
            protocol_type: Some(CONSUMER.into()),
            protocol: Some(Arc::clone(protocol)),
            leader: Arc::default(),
            skip_assignment: false,
            member_id,
            members: Vec::new(),
        })
    }

    pub(crate) fn classic_sync(
        &self,
        sync: &SyncGroup,
        context: &mut GroupContext<'_>,
    ) -> Result<SyncedGroup, GroupError> {
        let member = self.classic_member(&sync.member_id, sync.instance_id.as_deref(), sync.generation)?;
        self.restart_session(&sync.member_id, context);
        let assignment = write_assignment(member, context.catalog);
        Ok(SyncedGroup { protocol_type: Some(CONSUMER.into()), protocol: sync.protocol.clone(), assignment })
    }

    pub(crate) fn classic_heartbeat(
        &mut self,
        beat: &Heartbeat,
        context: &mut GroupContext<'_>,
    ) -> Result<(), GroupError> {
        self.compute_targets_if_due(context);
        let member = self.classic_member(&beat.member_id, beat.instance_id.as_deref(), beat.generation)?;
        self.restart_session(&beat.member_id, context);

        let is_up_to_date = member.epoch == self.head.target_epoch && self.free_for(member).next().is_none();
        if is_up_to_date {
            return Ok(());
        }

        // The member can only get a new assignment by rejoining.
        self.ensure_rebalance_timeout(&beat.member_id, context);
        Err(GroupError::RebalanceInProgress)
    }

    /// Handles LeaveGroup for one member. Admin clients also use it to remove members of either protocol.
    pub(crate) fn classic_leave(
        &mut self,
        leaving: &LeavingMember,
        context: &mut GroupContext<'_>,
    ) -> Result<(), GroupError> {
        if self.head.kind == Kind::Share {
            return Err(GroupError::UnknownMember);
        }

        let id = match (&*leaving.member_id, leaving.instance_id.as_deref()) {
            ("", Some(instance)) => {
                let (id, _) = self.find_static_member(instance).ok_or(GroupError::UnknownMember)?;
                Arc::clone(id)
            }
            (id, instance) => {
                self.check_member(id, instance)?;
                id.into()
            }
        };

        let cause = RebalanceCause::MemberLeft { member_id: Arc::clone(&id), reason: leaving.reason.clone() };
        self.remove_member(&id, cause, context);
        Ok(())
    }

    fn classic_member(
        &self,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Result<&Member, GroupError> {
        let member = self.member(id, instance)?;
        if !member.is_classic() {
            return Err(GroupError::UnknownMember);
        }
        if member.epoch != generation {
            return Err(GroupError::IllegalGeneration { generation });
        }
        Ok(member)
    }

    /// Whether all classic members support this protocol.
    fn all_support(&self, protocol: &str) -> bool {
        let mut classic = self.members.values().filter_map(|member| member.classic.as_ref());
        classic.all(|classic| classic.protocols.iter().any(|(name, _)| name == protocol))
    }
}

impl Classic {
    fn new(session_timeout_ms: i32, protocols: &[(Arc<str>, Bytes)]) -> Self {
        let protocols =
            protocols.iter().map(|(name, metadata)| (name.to_string(), metadata.to_vec())).collect();
        Self { session_timeout_ms, protocols }
    }
}

/// What a classic consumer reports in JoinGroup.
struct ClassicSubscription {
    /// The subscribed topics.
    names: BTreeSet<String>,
    /// The partitions that the member says it owns, without those that no longer exist.
    owned: BTreeSet<PartitionId>,
}

/// Returns `None` if the subscription is malformed.
fn read_subscription(bytes: &[u8], catalog: &dyn Catalog) -> Option<ClassicSubscription> {
    let (names, owned) = decode_subscription(bytes)?;
    let names = names.iter().map(ToString::to_string).collect();
    Some(ClassicSubscription { names, owned: existing_partitions(owned, catalog) })
}

/// Parses a classic consumer's assignment. Returns `None` if it is malformed or has user data.
fn read_plain_assignment(bytes: &[u8], catalog: &dyn Catalog) -> Option<BTreeSet<PartitionId>> {
    let (assigned, user_data) = decode_assignment(bytes)?;
    if !user_data?.is_empty() {
        return None;
    }
    Some(existing_partitions(assigned, catalog))
}

fn existing_partitions(topics: TopicPartitions, catalog: &dyn Catalog) -> BTreeSet<PartitionId> {
    let mut existing = BTreeSet::new();
    for (name, partitions) in topics {
        let Some(topic) = catalog.topic(&name) else { continue };
        for index in partitions {
            if (0..topic.partition_count).contains(&index) {
                existing.insert(PartitionId::new(topic.id, index));
            }
        }
    }
    existing
}

/// Encodes a member's assignment for the classic protocol, without the topics that no longer exist.
fn write_assignment(member: &Member, catalog: &dyn Catalog) -> Bytes {
    let assigned: Vec<_> = member.assigned.keys().collect();

    let mut topics = TopicPartitions::new();
    for partitions in assigned.chunk_by(|one, next| one.topic_id == next.topic_id) {
        if let Some(name) = catalog.name(partitions[0].topic_id) {
            topics.push((name, partitions.iter().map(|partition| partition.index).collect()));
        }
    }
    encode_assignment(&topics, Some(&[]))
}
