//! Property test of pauses. Consumers read, commit, restart and lose responses, and the coordinator fails over, while an
//! administrator pauses, seeks and resumes. After a seek that was accepted, the partition's next reader must start at
//! its target. An owner's commit must be stored. Once nothing is paused, every partition must have a reader again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use bytes::{BufMut, Bytes, BytesMut};
use proptest::prelude::*;
use uuid::Uuid;

use crate::{
    Coordinator, GroupConfig, GroupError, Outcome, Record, Request, Response, SEEK_GENERATION, Token,
    assigned::{Catalog, Kind, LEAVE_GROUP_EPOCH, MemberHeartbeat, NoTopics, PartitionId, Rules, SizedTopic},
    consumer_protocol::{decode_assignment, decode_subscription, encode_assignment},
    pause::Pauses,
    record::put_string,
    request::{
        Heartbeat, JoinGroup, JoinedGroup, LeaveGroup, LeavingMember, OffsetCommit, OffsetFetch,
        PartitionCommit, SyncGroup,
    },
};

const GROUP: &str = "group";
const TOPIC: &str = "topic";
const TOPIC_ID: Uuid = Uuid::max();
const PARTITIONS: i32 = 3;
const CONSUMERS: usize = 2;
const STEP_MS: i64 = 20;
/// Longer than any history, so that no member is removed while it still reads.
const TIMEOUT_MS: i32 = 600_000;

/// One topic, and the values that the setting `paused` has had.
#[derive(Debug, Default)]
struct Settings(Mutex<Vec<Pauses>>);

impl Catalog for Settings {
    fn version(&self) -> i64 {
        self.0.lock().unwrap().len() as i64
    }

    fn topic(&self, _: &str) -> Option<SizedTopic> {
        Some(SizedTopic { id: TOPIC_ID, partition_count: PARTITIONS })
    }

    fn name(&self, _: Uuid) -> Option<Arc<str>> {
        Some(TOPIC.into())
    }

    fn pauses(&self, _: &str) -> Pauses {
        self.0.lock().unwrap().last().cloned().unwrap_or_default()
    }

    fn rules(&self, group: &str, kind: Kind) -> Rules {
        Rules { assignment_interval_ms: 0, ..NoTopics.rules(group, kind) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    /// Stops reading for a rebalance, but keeps its position in a partition that it is given again.
    Eager,
    Cooperative,
    Kip848,
}

#[derive(Clone, Debug)]
enum Step {
    /// The consumer sends its next request to stay in the group.
    Advance {
        consumer: usize,
        loses_response: bool,
    },
    /// The consumer reads one record of each of its partitions, or fetches its position there.
    Read {
        consumer: usize,
    },
    Commit {
        consumer: usize,
    },
    Restart {
        consumer: usize,
    },
    SetPaused {
        setting: &'static str,
        lasts_ms: Option<i64>,
    },
    Seek {
        partition: i32,
    },
    FailOver {
        is_compacted: bool,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let consumer = || 0..CONSUMERS;
    let setting = prop::sample::select(&["", "", "*", "topic", "topic:0", "topic:1"][..]);
    prop_oneof![
        40 => (consumer(), prop::bool::weighted(0.1))
            .prop_map(|(consumer, loses_response)| Step::Advance { consumer, loses_response }),
        8 => consumer().prop_map(|consumer| Step::Read { consumer }),
        8 => consumer().prop_map(|consumer| Step::Commit { consumer }),
        1 => consumer().prop_map(|consumer| Step::Restart { consumer }),
        4 => (setting, prop::option::of(100..1000_i64))
            .prop_map(|(setting, lasts_ms)| Step::SetPaused { setting, lasts_ms }),
        10 => (0..PARTITIONS).prop_map(|partition| Step::Seek { partition }),
        1 => any::<bool>().prop_map(|is_compacted| Step::FailOver { is_compacted }),
    ]
}

#[derive(Clone, Debug, Default)]
enum Phase {
    #[default]
    MustJoin,
    MustSync(JoinedGroup),
    Awaits {
        token: Token,
        loses_response: bool,
    },
    Stable,
}

#[derive(Clone, Debug, Default)]
struct Consumer {
    member_id: Arc<str>,
    generation: i32,
    phase: Phase,
    /// The partitions that it owns. A position is `None` until it is fetched.
    positions: BTreeMap<i32, Option<i64>>,
    /// The last position in every partition that it has ever read.
    remembered: BTreeMap<i32, i64>,
}

impl Consumer {
    /// Returns whether it has lost a partition.
    fn take_assignment(&mut self, assigned: &BTreeSet<i32>) -> bool {
        let owned_before = self.positions.len();
        self.positions.retain(|partition, _| assigned.contains(partition));
        let has_lost_some = self.positions.len() < owned_before;
        for &partition in assigned {
            self.positions.entry(partition).or_default();
        }
        has_lost_some
    }
}

struct World {
    protocol: Protocol,
    /// Whether consumers also commit partitions that they no longer own. Such histories have no failover.
    commits_remembered: bool,
    settings: Arc<Settings>,
    coordinator: Coordinator,
    log: Vec<Record>,
    consumers: Vec<Consumer>,
    /// The targets of the seeks that no consumer has fetched yet.
    targets: BTreeMap<i32, i64>,
    now_ms: i64,
    requests: u64,
}

fn empty_coordinator(settings: &Arc<Settings>) -> Coordinator {
    Coordinator::with_catalog(
        GroupConfig { initial_rebalance_delay_ms: 0, ..GroupConfig::default() },
        settings.clone(),
    )
}

impl World {
    fn new(protocol: Protocol, commits_remembered: bool) -> Self {
        let settings = Arc::default();
        Self {
            protocol,
            commits_remembered,
            coordinator: empty_coordinator(&settings),
            settings,
            log: Vec::new(),
            consumers: vec![Consumer::default(); CONSUMERS],
            targets: BTreeMap::new(),
            now_ms: 0,
            requests: 0,
        }
    }

    fn run(&mut self, step: &Step) {
        self.now_ms += STEP_MS;
        match *step {
            Step::Advance { consumer, loses_response } if self.protocol == Protocol::Kip848 => {
                self.send_member_heartbeat(consumer, loses_response);
            }
            Step::Advance { consumer, loses_response } => self.advance_classic(consumer, loses_response),
            Step::Read { consumer } => self.read(consumer),
            Step::Commit { consumer } => self.commit(consumer),
            Step::Restart { consumer } => self.restart(consumer),
            Step::SetPaused { setting, lasts_ms } => {
                let text = match lasts_ms {
                    Some(lasts_ms) if !setting.is_empty() => format!("{setting}@{}", self.now_ms + lasts_ms),
                    _ => setting.to_owned(),
                };
                self.settings.0.lock().unwrap().push(text.parse().unwrap());
            }
            Step::Seek { partition } => self.seek(partition),
            Step::FailOver { .. } if self.commits_remembered => {}
            Step::FailOver { is_compacted } => self.fail_over(is_compacted),
        }
        self.coordinator.check_invariants();
    }

    /// Returns the response, unless it is one to JoinGroup or SyncGroup. Those go to the consumer that awaits them.
    fn send(&mut self, request: Request) -> Option<Response> {
        self.requests += 1;
        let outcome =
            self.coordinator.handle(request, Token(self.requests), self.requests.into(), self.now_ms);
        self.log.extend(outcome.records);

        let mut own = None;
        for (token, response) in outcome.replies {
            match response {
                Response::JoinGroup(_) | Response::SyncGroup(_) => self.deliver(token, response),
                other => own = Some(other),
            }
        }
        own
    }

    fn deliver(&mut self, answered: Token, response: Response) {
        for consumer in &mut self.consumers {
            let Phase::Awaits { token, loses_response } = consumer.phase else { continue };
            if token != answered {
                continue;
            }

            consumer.phase = Phase::MustJoin;
            match &response {
                Response::JoinGroup(Ok(joined)) => {
                    consumer.member_id = joined.member_id.clone();
                    consumer.generation = joined.generation;
                    consumer.phase = Phase::MustSync(joined.clone());
                }
                Response::SyncGroup(Ok(synced)) if !loses_response => {
                    let (topics, user_data) = decode_assignment(&synced.assignment).unwrap();
                    assert_eq!(user_data.as_deref(), Some(&b"kept"[..]));
                    assert_eq!(topics.len(), 1, "KafkaJS needs the topic, even without partitions");
                    let assigned = topics.into_iter().flat_map(|(_, partitions)| partitions).collect();
                    let has_lost_some = consumer.take_assignment(&assigned);
                    if !(has_lost_some && self.protocol == Protocol::Cooperative) {
                        consumer.phase = Phase::Stable;
                    }
                }
                Response::JoinGroup(Err(GroupError::UnknownMember)) => *consumer = Consumer::default(),
                _ => {}
            }
        }
    }

    fn advance_classic(&mut self, index: usize, loses_response: bool) {
        let consumer = self.consumers[index].clone();
        let request = match &consumer.phase {
            Phase::Awaits { .. } => return,
            Phase::MustJoin => Request::JoinGroup(self.join_request(&consumer)),
            Phase::MustSync(joined) => Request::SyncGroup(sync_request(joined)),
            Phase::Stable => {
                let Consumer { member_id, generation, .. } = consumer;
                let heartbeat =
                    Heartbeat { group_id: GROUP.into(), member_id, instance_id: None, generation };
                if self.send(Request::Heartbeat(heartbeat)) != Some(Response::Heartbeat(Ok(()))) {
                    self.commit(index);
                    self.consumers[index].phase = Phase::MustJoin;
                }
                return;
            }
        };
        self.consumers[index].phase = Phase::Awaits { token: Token(self.requests + 1), loses_response };
        self.send(request);
    }

    fn join_request(&self, consumer: &Consumer) -> JoinGroup {
        let (assignor, owned) = match self.protocol {
            Protocol::Cooperative => ("cooperative-sticky", consumer.positions.keys().copied().collect()),
            _ => ("range", Vec::new()),
        };
        JoinGroup {
            group_id: GROUP.into(),
            member_id: consumer.member_id.clone(),
            instance_id: None,
            client_id: "client".into(),
            client_host: "/127.0.0.1".into(),
            session_timeout_ms: TIMEOUT_MS,
            rebalance_timeout_ms: TIMEOUT_MS,
            protocol_type: "consumer".into(),
            protocols: vec![(assignor.into(), subscription(&owned))],
            requires_known_member_id: false,
            supports_skip_assignment: true,
            reason: None,
        }
    }

    fn send_member_heartbeat(&mut self, index: usize, loses_response: bool) {
        let heartbeat = self.member_heartbeat(index);
        let mut outcome = Outcome::default();
        let response = self.coordinator.heartbeat(heartbeat, self.now_ms, &mut outcome);
        self.log.extend(outcome.records);
        if loses_response {
            return;
        }

        let Ok(response) = response else {
            self.consumers[index] = Consumer::default();
            return;
        };
        let consumer = &mut self.consumers[index];
        consumer.member_id = index.to_string().into();
        consumer.generation = response.epoch;
        consumer.phase = Phase::Stable;

        self.commit(index);
        let assigned = response.assignment.unwrap().iter().map(|partition| partition.index).collect();
        self.consumers[index].take_assignment(&assigned);
    }

    fn member_heartbeat(&self, index: usize) -> MemberHeartbeat {
        let consumer = &self.consumers[index];
        MemberHeartbeat {
            group_id: GROUP.into(),
            member_id: index.to_string().into(),
            epoch: consumer.generation,
            rebalance_timeout_ms: Some(TIMEOUT_MS),
            names: Some([TOPIC.to_owned()].into()),
            owned: Some(consumer.positions.keys().map(|&index| PartitionId::new(TOPIC_ID, index)).collect()),
            ..MemberHeartbeat::default()
        }
    }

    fn read(&mut self, index: usize) {
        if self.protocol == Protocol::Eager && !matches!(self.consumers[index].phase, Phase::Stable) {
            return;
        }

        for (partition, position) in self.consumers[index].positions.clone() {
            let next = match position {
                Some(position) => {
                    assert!(
                        !self.targets.contains_key(&partition),
                        "partition {partition} is read past a seek"
                    );
                    position + 1
                }
                None => self.fetch(partition),
            };
            self.consumers[index].positions.insert(partition, Some(next));
            self.consumers[index].remembered.insert(partition, next);
        }
    }

    fn fetch(&mut self, partition: i32) -> i64 {
        let topics = Some(vec![(TOPIC.into(), vec![partition])]);
        self.send(Request::OffsetFetch(OffsetFetch {
            group_id: GROUP.into(),
            topics,
            report_unstable: false,
        }));

        let offset = self.coordinator.committed_offset(GROUP, TOPIC, partition).unwrap_or(0);
        if let Some(target) = self.targets.remove(&partition) {
            assert_eq!(offset, target, "the seek of partition {partition} was overwritten");
        }
        offset
    }

    fn commit(&mut self, index: usize) {
        let consumer = &self.consumers[index];
        let mut offsets = consumer.remembered.clone();
        if !self.commits_remembered {
            offsets.retain(|partition, _| consumer.positions.get(partition).is_some_and(Option::is_some));
        }
        if offsets.is_empty() {
            return;
        }

        let Consumer { member_id, generation, phase, positions, .. } = consumer.clone();
        let response = self.send(commit_request(member_id, generation, &offsets));
        if matches!(response, Some(Response::OffsetCommit(Ok(_)))) && matches!(phase, Phase::Stable) {
            for (partition, position) in positions {
                let stored = self.coordinator.committed_offset(GROUP, TOPIC, partition);
                assert!(
                    position.is_none() || stored == position,
                    "the owner's commit of {partition} was ignored"
                );
            }
        }
    }

    fn seek(&mut self, partition: i32) {
        let target = self.now_ms * 1000;
        let is_paused = self.settings.pauses(GROUP).covers(TOPIC, partition, self.now_ms);
        let is_released = is_paused && self.coordinator.release(GROUP, self.now_ms).is_complete;

        let response = self.send(commit_request("".into(), -1, &[(partition, target)].into()));
        if response == Some(Response::OffsetCommit(Ok(vec![Ok(())]))) {
            self.targets.insert(partition, target);
        } else {
            assert!(!is_released, "the seek of a released partition got {response:?}");
        }
    }

    fn restart(&mut self, index: usize) {
        let member_id = self.consumers[index].member_id.clone();
        if member_id.is_empty() {
            return;
        }

        if self.protocol == Protocol::Kip848 {
            let heartbeat = MemberHeartbeat { epoch: LEAVE_GROUP_EPOCH, ..self.member_heartbeat(index) };
            let mut outcome = Outcome::default();
            self.coordinator.heartbeat(heartbeat, self.now_ms, &mut outcome).unwrap();
            self.log.extend(outcome.records);
        } else {
            let members = vec![LeavingMember { member_id, instance_id: None, reason: None }];
            self.send(Request::LeaveGroup(LeaveGroup { group_id: GROUP.into(), members }));
        }
        self.consumers[index] = Consumer::default();
    }

    fn fail_over(&mut self, is_compacted: bool) {
        if is_compacted {
            self.log = self.coordinator.snapshot_records().collect();
        }
        self.coordinator = empty_coordinator(&self.settings);
        for record in &self.log {
            self.coordinator.replay(&record.key, record.value.as_deref()).unwrap();
        }
        self.log.extend(self.coordinator.loaded(self.now_ms).records);

        // A member that has left may still be in the stored generation. Its session would expire.
        let stored = self.send(Request::DescribeGroup(GROUP.into()));
        if let Some(Response::DescribeGroup(Some(group))) = stored {
            for member in group.members {
                if self.consumers.iter().all(|consumer| consumer.member_id != member.member_id) {
                    let members =
                        vec![LeavingMember { member_id: member.member_id, instance_id: None, reason: None }];
                    self.send(Request::LeaveGroup(LeaveGroup { group_id: GROUP.into(), members }));
                }
            }
        }
        for consumer in &mut self.consumers {
            if !matches!(consumer.phase, Phase::Stable) {
                consumer.phase = Phase::MustJoin;
            }
        }
    }

    /// Sets the pauses, lets the group settle, and returns the partitions that are then read.
    fn settle(&mut self, setting: &'static str) -> Vec<i32> {
        self.run(&Step::SetPaused { setting, lasts_ms: None });
        for turn in 0..30 * CONSUMERS {
            self.run(&Step::Advance { consumer: turn % CONSUMERS, loses_response: false });
        }

        let mut read = Vec::new();
        for consumer in 0..CONSUMERS {
            self.run(&Step::Read { consumer });
            read.extend(self.consumers[consumer].positions.keys());
        }
        read.sort_unstable();
        read
    }
}

/// Version 1, which lists the owned partitions.
fn subscription(owned: &[i32]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_i16(1);
    out.put_i32(1);
    put_string(&mut out, TOPIC);
    out.put_i32(-1);

    out.put_i32(1);
    put_string(&mut out, TOPIC);
    out.put_i32(owned.len() as i32);
    for &partition in owned {
        out.put_i32(partition);
    }
    out.freeze()
}

/// The leader leaves each partition with the member that owns it, and deals out the others.
fn sync_request(joined: &JoinedGroup) -> SyncGroup {
    let mut owners = BTreeMap::new();
    for (index, member) in joined.members.iter().enumerate() {
        let (_, owned) = decode_subscription(&member.metadata).unwrap();
        owners.extend(owned[0].1.iter().map(|&partition| (partition, index)));
    }

    let mut assignments = Vec::new();
    for (index, member) in joined.members.iter().enumerate() {
        let owner =
            |partition: i32| *owners.get(&partition).unwrap_or(&(partition as usize % joined.members.len()));
        let partitions = (0..PARTITIONS).filter(|&partition| owner(partition) == index).collect();
        let assignment = encode_assignment(&vec![(TOPIC.into(), partitions)], Some(b"kept"));
        assignments.push((member.member_id.clone(), assignment));
    }

    SyncGroup {
        group_id: GROUP.into(),
        member_id: joined.member_id.clone(),
        instance_id: None,
        generation: joined.generation,
        protocol_type: None,
        protocol: None,
        assignments,
    }
}

fn commit_request(member_id: Arc<str>, generation: i32, offsets: &BTreeMap<i32, i64>) -> Request {
    let offsets = offsets.iter().map(|(&partition, &offset)| PartitionCommit {
        topic: TOPIC.into(),
        topic_id: TOPIC_ID,
        partition,
        offset,
        leader_epoch: -1,
        metadata: "".into(),
    });
    Request::OffsetCommit(OffsetCommit {
        group_id: GROUP.into(),
        member_id,
        instance_id: None,
        generation,
        supports_group_not_found: true,
        retention_ms: None,
        offsets: offsets.collect(),
    })
}

#[test]
fn a_remembered_offset_does_not_undo_a_skip() {
    let mut world = World::new(Protocol::Eager, true);
    world.settle("");
    world.settle("topic:1");
    for consumer in 0..CONSUMERS {
        world.commit(consumer);
    }
    let owner_of =
        |world: &World| world.consumers.iter().position(|consumer| consumer.positions.contains_key(&1));
    let stale = world.coordinator.committed_offset(GROUP, TOPIC, 1).unwrap();

    world.send(commit_request("".into(), SEEK_GENERATION, &[(1, stale + 1)].into()));
    world.settle("");
    let Consumer { member_id, generation, .. } = world.consumers[owner_of(&world).unwrap()].clone();
    for (offset, stored) in [(stale, stale + 1), (stale + 2, stale + 2), (stale, stale)] {
        world.now_ms += STEP_MS;
        world.send(commit_request(member_id.clone(), generation, &[(1, offset)].into()));
        assert_eq!(world.coordinator.committed_offset(GROUP, TOPIC, 1), Some(stored));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_seek_of_a_paused_partition_is_followed_exactly(
        protocol in prop::sample::select(&[Protocol::Eager, Protocol::Cooperative, Protocol::Kip848][..]),
        commits_remembered in any::<bool>(),
        steps in prop::collection::vec(step(), 0..400),
    ) {
        let mut world = World::new(protocol, commits_remembered);
        for step in &steps {
            world.run(step);
        }

        prop_assert_eq!(world.settle("topic:1"), [0, 2]);
        prop_assert!(world.coordinator.release(GROUP, world.now_ms).is_complete);
        world.run(&Step::Seek { partition: 1 });
        world.run(&Step::FailOver { is_compacted: false });
        prop_assert_eq!(world.settle(""), [0, 1, 2]);
        prop_assert!(world.targets.is_empty());
    }
}
