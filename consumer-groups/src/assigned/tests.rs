use proptest::{collection::vec, prelude::*};
use uuid::Uuid;

use super::*;
use crate::{
    Coordinator, GroupConfig, Outcome,
    record::{GroupMetadata, Key, MemberMetadata},
};

#[derive(Debug)]
struct OneTopic;

impl Catalog for OneTopic {
    fn version(&self) -> i64 {
        0
    }

    fn topic(&self, _: &str) -> Option<SizedTopic> {
        Some(SizedTopic { id: Uuid::max(), partition_count: 7 })
    }

    fn name(&self, _: Uuid) -> Option<Arc<str>> {
        Some("t".into())
    }
}

#[derive(Clone, Default)]
struct Client {
    epoch: i32,
    reads: BTreeSet<PartitionId>,
}

proptest! {
    /// Members join, leave, stop heartbeating and lose responses, and the coordinator fails over. No partition ever has
    /// two consumers, and eventually every partition has one.
    #[test]
    fn no_partition_has_two_consumers(steps in vec((0..10, 0..4_usize, 0..3000_i64), 0..120)) {
        let empty = || Coordinator::with_catalog(GroupConfig::default(), Arc::new(OneTopic));
        let (mut coordinator, mut log, mut now_ms) = (empty(), Outcome::default(), 0);
        let mut clients = vec![Client::default(); 4];
        for (step, at, pause_ms) in steps.into_iter().chain((0..32).map(|context| (9, context % 4, 500))) {
            now_ms += pause_ms;
            log.records.extend(coordinator.tick(now_ms).records);
            if step == 0 {
                let before = coordinator.describe("g", Kind::Consumer);
                if at == 0 {
                    log.records = coordinator.snapshot_records().collect();
                }
                coordinator = empty();
                for record in &log.records {
                    coordinator.replay(&record.key, record.value.as_deref()).unwrap();
                }
                coordinator.loaded(now_ms);
                prop_assert_eq!(coordinator.describe("g", Kind::Consumer), before);
            }
            let heartbeat = MemberHeartbeat {
                group_id: "g".into(),
                member_id: at.to_string().into(),
                instance_id: (at == 0).then(|| "static".into()),
                epoch: match (step, at) { (1, 0) => STATIC_LEAVE_EPOCH, (1, _) => LEAVE_GROUP_EPOCH, _ => clients[at].epoch },
                rebalance_timeout_ms: Some(9000),
                names: Some(["t".to_owned()].into()),
                owned: Some(clients[at].reads.clone()),
                ..MemberHeartbeat::default()
            };
            match coordinator.heartbeat(heartbeat, now_ms, &mut log) {
                _ if step == 2 => {}
                Ok(MemberHeartbeatResponse { epoch, assignment: Some(reads), .. }) => clients[at] = Client { epoch, reads },
                _ => clients[at] = Client::default(),
            }
            coordinator.check_invariants();
            let members = coordinator.describe("g", Kind::Consumer).map(|it| it.members).unwrap_or_default();
            let read: Vec<_> = members.keys().flat_map(|id| &clients[id.parse::<usize>().unwrap()].reads).collect();
            prop_assert_eq!(read.iter().collect::<BTreeSet<_>>().len(), read.len());
        }
        prop_assert_eq!(clients.iter().map(|it| it.reads.len()).sum::<usize>(), 7);
        prop_assert_eq!(coordinator.describe("g", Kind::Consumer).unwrap().state, State::Stable);
    }
}

#[test]
fn a_partition_that_a_classic_member_is_revoking_is_not_reassigned() {
    // A ConsumerProtocolSubscription v1: topic "t", no user data, owned partition 6.
    let subscription = b"\0\x01\0\0\0\x01\0\x01t\0\0\0\0\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\x06";
    let old = MemberMetadata {
        member_id: "old".into(),
        instance_id: None,
        client_id: "".into(),
        client_host: "".into(),
        rebalance_timeout_ms: 9000,
        session_timeout_ms: 9000,
        subscription: subscription[..].into(),
        assignment: vec![0; 10].into(),
    };
    let group = GroupMetadata {
        protocol_type: "consumer".into(),
        generation: 3,
        protocol: Some("cooperative-sticky".into()),
        leader: None,
        state_timestamp_ms: 0,
        members: vec![old],
    };
    let mut coordinator = Coordinator::with_catalog(GroupConfig::default(), Arc::new(OneTopic));
    coordinator.replay(&Key::Group { group_id: "g".into() }.encode(), Some(&group.encode())).unwrap();
    coordinator.loaded(0);
    let heartbeat = MemberHeartbeat {
        group_id: "g".into(),
        member_id: "new".into(),
        rebalance_timeout_ms: Some(9000),
        names: Some(["t".to_owned()].into()),
        owned: Some(BTreeSet::new()),
        ..MemberHeartbeat::default()
    };
    coordinator.heartbeat(heartbeat, 5000, &mut Outcome::default()).unwrap();
    let members = coordinator.describe("g", Kind::Consumer).unwrap().members;
    assert_eq!(["old", "new"].map(|id| members[id].owned().any(|it| it.index == 6)), [true, false]);
}

#[test]
fn the_range_assignor_orders_static_members_by_their_instances() {
    let targets = |member_ids: [&str; 3]| {
        let (mut coordinator, mut log) =
            (Coordinator::with_catalog(GroupConfig::default(), Arc::new(OneTopic)), Outcome::default());
        for (at, (member_id, instance)) in (0..).zip(member_ids.into_iter().zip(["one", "two", "three"])) {
            let heartbeat = MemberHeartbeat {
                group_id: "g".into(),
                member_id: member_id.into(),
                instance_id: Some(instance.into()),
                rebalance_timeout_ms: Some(9000),
                names: Some(["t".to_owned()].into()),
                assignor: Some(Assignor::Range),
                ..MemberHeartbeat::default()
            };
            coordinator.heartbeat(heartbeat, at * 5000, &mut log).unwrap();
        }
        let members = coordinator.describe("g", Kind::Consumer).unwrap().members;
        member_ids.map(|id| members[id].target.clone())
    };
    assert!(targets(["a", "b", "c"]).iter().all(|it| it.len() >= 2));
    assert_eq!(targets(["a", "b", "c"]), targets(["z", "x", "y"]));
}
