//! Records offset resets and expired offsets in the audit trail.
//!
//! The Kafka protocol has no request for a reset: a tool commits without being a member, and so does a consumer that
//! calls `assign()`. Unlike a consumer, a tool first describes the group, to check that it is empty. Alluvium's own tools
//! mark a reset with `SEEK_GENERATION`. Of any other client, only a commit that moves offsets back is recorded.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_security::log_limit::LineLimit;
use consumer_groups::{Outcome, SEEK_GENERATION, request::OffsetCommit};
use replication::metadata::access::acl::ResourceType;

use super::Groups;
use crate::{
    access::trail::{self, Actor, Change},
    broker::{Broker, BrokerInternals},
    context::Context,
};

const EXPIRY_INTERVAL: Duration = Duration::from_secs(2);
/// How the default client ID of Java's `Admin` begins.
const JAVA_ADMIN: &str = "adminclient-";
/// Two consumers that share a partition by mistake move its offset back all the time.
const REWINDS_PER_SECOND: u64 = 2;

pub struct OffsetMove {
    pub partition: i32,
    /// `None` if the group had no offset.
    pub from: Option<i64>,
    pub to: i64,
}

impl OffsetMove {
    fn is_backward(&self) -> bool {
        self.from.is_some_and(|from| self.to < from)
    }

    fn skipped(&self) -> u64 {
        match self.from {
            Some(from) if (0..self.to).contains(&from) => self.to.abs_diff(from),
            _ => 0,
        }
    }
}

/// Adds the number of skipped records to the change. Records nothing if no offset has moved.
pub fn record_moves(
    broker: &Broker,
    context: &Context,
    action: &'static str,
    group: &str,
    topic: &str,
    moves: &[OffsetMove],
) {
    let mut described = Vec::new();
    for OffsetMove { partition, from, to } in moves {
        match from {
            Some(from) if from == to => {}
            Some(from) => described.push(format!("partition {partition} from {from} to {to}")),
            None => described.push(format!("partition {partition} to {to}")),
        }
    }
    if described.is_empty() {
        return;
    }

    let what =
        format!("moved the offsets of group '{group}' in topic '{topic}': {}", trail::listed(&described));
    let skipped = moves.iter().map(OffsetMove::skipped).fold(0, u64::saturating_add);
    let change = Change::new(action, (ResourceType::Group, group), what).in_topic(topic);
    trail::record(broker, Actor::Client(context), change.records((skipped > 0).then_some(skipped)));
}

/// The generation of a commit as its coordinator gets it, which is `SEEK_GENERATION` for a tool's.
pub(super) fn generation_of(context: &Context, requested: i32) -> i32 {
    if requested >= 0 || context.is_forwarded {
        return requested;
    }

    let is_from_tool = context.connection.has_described_groups() || context.client_id.starts_with(JAVA_ADMIN);
    if is_from_tool { SEEK_GENERATION } else { requested }
}

/// A commit that may be a reset, with the offsets that it replaces.
pub(super) struct PossibleReset {
    group: Arc<str>,
    is_from_tool: bool,
    /// In the order of the request.
    moves: Vec<(Arc<str>, OffsetMove)>,
}

impl PossibleReset {
    /// Call this before the commit is submitted. The sender of a forwarded commit knows whether it is a reset.
    pub(super) async fn of(broker: &Broker, context: &Context, commit: &OffsetCommit) -> Option<Self> {
        let is_from_member = commit.generation >= 0;
        if is_from_member || context.is_forwarded {
            return None;
        }

        let groups = broker.state::<Groups>();
        let host = groups.coordinators.of(broker, &commit.group_id).ok()?;
        host.wait_until_loaded(groups.load_timeout).await;

        let mut moves = Vec::new();
        host.read(|state| {
            for offset in &commit.offsets {
                let from =
                    state.coordinator.committed_offset(&commit.group_id, &offset.topic, offset.partition);
                moves.push((
                    Arc::clone(&offset.topic),
                    OffsetMove { partition: offset.partition, from, to: offset.offset },
                ));
            }
        });

        let is_from_tool = commit.is_seek();
        let is_possible = is_from_tool || moves.iter().any(|(_, moved)| moved.is_backward());
        is_possible.then(|| Self { group: Arc::clone(&commit.group_id), is_from_tool, moves })
    }

    /// `results` has the coordinator's result for each offset.
    pub(super) fn record<E>(self, broker: &Broker, context: &Context, results: &[Result<(), E>]) {
        static REWINDS: LineLimit = LineLimit::new(REWINDS_PER_SECOND);

        let mut by_topic: BTreeMap<Arc<str>, Vec<OffsetMove>> = BTreeMap::new();
        for ((topic, moved), result) in self.moves.into_iter().zip(results) {
            if result.is_ok() && (self.is_from_tool || moved.is_backward()) {
                by_topic.entry(topic).or_default().push(moved);
            }
        }

        for (topic, moves) in by_topic {
            if self.is_from_tool {
                record_moves(broker, context, "offsets_reset", &self.group, &topic, &moves);
            } else if REWINDS.allow(broker.clock.now_ms()).is_some() {
                record_moves(broker, context, "offsets_rewound", &self.group, &topic, &moves);
            }
        }
    }
}

pub(super) async fn record_expired(broker: Weak<Broker>) {
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        let Some(broker) = broker.upgrade() else { return };

        let mut expired = BTreeMap::new();
        for host in broker.state::<Groups>().coordinators.all(&broker) {
            let mut has_expired = false;
            host.read(|state| has_expired = state.coordinator.has_expired());
            if has_expired {
                host.change(|state, _| {
                    expired.extend(state.coordinator.take_expired());
                    Outcome::default()
                });
            }
        }

        for (group, partitions) in expired {
            let what = format!("deleted offsets of group '{group}' (partitions: {partitions})");
            let change = Change::new("offsets_deleted", (ResourceType::Group, &group), what);
            trail::record(&broker, Actor::Broker("they have expired (offsets.retention.minutes)"), change);
        }
    }
}
