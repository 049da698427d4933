//! Chooses the abandoned groups that give way when the coordinators need their memory.

use std::collections::HashSet;

use replication::metadata::access::acl::ResourceType;

use super::Groups;
use crate::{
    access::trail::{self, Actor, Change},
    broker::{Broker, BrokerInternals},
};

/// The end of the ID of a group whose offsets tell which dead letters have been redriven.
pub const REDRIVE_SUFFIX: &str = ".redrive";

/// Spares the groups that a topic waits for, and the progress of redrives. Returns the number of groups.
pub(super) fn evict(broker: &Broker, bytes: usize) -> usize {
    let topics = broker.partitions.topics();
    let awaited: HashSet<&str> =
        topics.iter().flat_map(|topic| &topic.config.awaited_groups).map(String::as_str).collect();
    let now_ms = broker.clock.now_ms();

    let evicted = broker.state::<Groups>().coordinators.evict_oldest(
        bytes,
        |groups| {
            let mut abandoned = groups.coordinator.abandoned(now_ms);
            abandoned.retain(|group| !awaited.contains(&*group.id) && !group.id.ends_with(REDRIVE_SUFFIX));
            abandoned
        },
        |groups, group, now_ms, outcome| groups.coordinator.evict(&group.id, now_ms, outcome),
    );

    for group in &evicted {
        let what = format!("deleted the unused offsets of group '{}'", group.id);
        let change = Change::new("offsets_deleted", (ResourceType::Group, &group.id), what);
        trail::record(broker, Actor::Broker("the coordinators need their memory"), change);
    }
    evicted.len()
}
