//! A group of any kind, with its offsets.

use std::sync::Arc;

use super::pauses::Unfetched;
use crate::{
    State,
    assigned::{AssignedGroup, Kind},
    classic::ClassicGroup,
    request::{CommittedOffset, ListedGroup, OffsetsByTopic, Rebalance},
};

#[derive(Debug)]
pub(crate) struct Group {
    /// The group's state under the classic protocol. While `assigned` holds a consumer or share group, this state is
    /// unused: it has no members and no stored record.
    pub(super) classic: ClassicGroup,
    pub(super) assigned: Option<Box<AssignedGroup>>,
    pub(super) offsets: OffsetsByTopic,
    pub(super) unfetched: Unfetched,
    pub(super) earlier_members: super::pauses::EarlierMembers,
}

impl Group {
    pub(super) fn new(id: &Arc<str>, now_ms: i64) -> Self {
        Self {
            classic: ClassicGroup::new(Arc::clone(id), now_ms),
            assigned: None,
            offsets: OffsetsByTopic::new(),
            unfetched: Unfetched::new(),
            earlier_members: Default::default(),
        }
    }

    pub(super) fn offset(&self, topic: &str, partition: i32) -> Option<&CommittedOffset> {
        self.offsets.get(topic)?.get(&partition)
    }

    pub(super) fn state(&self) -> State {
        self.assigned.as_ref().map_or(self.classic.state(), |group| group.state())
    }

    pub(super) fn members(&self) -> usize {
        self.assigned.as_ref().map_or(self.classic.members(), |group| group.members())
    }

    pub(super) fn rebalances(&self) -> impl Iterator<Item = &Rebalance> {
        self.classic.rebalances().chain(self.assigned.iter().flat_map(|group| group.rebalances()))
    }

    pub(super) fn listed(&self, id: &Arc<str>) -> ListedGroup {
        let (kind, protocol_type) = match &self.assigned {
            Some(group) => (group.kind().name(), Arc::from(group.kind().name())),
            None => ("classic", self.classic.protocol_type().cloned().unwrap_or_default()),
        };
        ListedGroup { group_id: Arc::clone(id), protocol_type, state: self.state(), kind }
    }

    /// Whether the group may be removed once it has no offsets. A share group remains until it is deleted explicitly.
    pub(super) fn is_removable(&self) -> bool {
        self.classic.is_removable()
            && self
                .assigned
                .as_ref()
                .is_none_or(|group| group.kind() == Kind::Consumer && group.members() == 0)
    }

    pub(crate) fn is_subscribed_to(&self, topic: &str) -> bool {
        match &self.assigned {
            Some(group) => group.is_subscribed_to(topic),
            None => self.classic.is_subscribed_to(topic),
        }
    }

    /// When an offset's retention period starts; `None` if the offset cannot currently expire.
    pub(crate) fn retention_start_ms(&self, commit_ms: i64) -> Option<i64> {
        match &self.assigned {
            Some(group) => match group.empty_since_ms() {
                Some(empty_since_ms) => Some(empty_since_ms.max(commit_ms)),
                None => Some(commit_ms),
            },
            None => self.classic.retention_start_ms(commit_ms),
        }
    }
}
