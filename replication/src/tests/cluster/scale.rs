//! Scenarios for what keeps a large cluster cheap: hibernation, pipelining, and work that grows only with what changed.

use std::{cell::Cell, sync::Arc, time::Duration};

use futures_util::future::{join, join_all};
use log_store::{BatchHeader, LogId};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::time::{Instant, timeout};

use super::{Cluster, CrashKind, Member, Mutation, contents, on_virtual_time, scenarios::append, sleep_ms};
use crate::{
    Isolation, NodeId, Partition, ReplicationError, Waiting,
    cluster::placement::{Move, Pinning},
    metadata::{Configs, MetadataError, MetadataRecord, NewTopic, TopicInfo},
    node::start::Opened,
    raft::entry::{Payload, RaftEntry, to_raft, vote_to_raft},
    tests::node_ids,
    tests::{Clock, batch, options_on, sequenced},
};

thread_local!(static LEADER_BYTES: Cell<usize> = const { Cell::new(0) });

/// Counts the bytes with which the simulated nodes tell each other their leaders.
pub(crate) fn count_leader_bytes(bytes: usize) {
    LEADER_BYTES.set(LEADER_BYTES.get() + bytes);
}

thread_local!(static FULL_SCANS: Cell<usize> = const { Cell::new(0) });
thread_local!(static SELECTED: Cell<usize> = const { Cell::new(0) });

/// Counts how often a simulated node visits all of its replicas.
pub(crate) fn count_full_scan() {
    FULL_SCANS.set(FULL_SCANS.get() + 1);
}

/// Counts the other visits of replicas by control loops.
pub(crate) fn count_selected() {
    SELECTED.set(SELECTED.get() + 1);
}

impl Cluster {
    /// Waits until all replicas of the first topic hibernate, and returns its leader.
    async fn hibernating_leader(&self) -> Arc<Partition> {
        for _ in 0..200 {
            sleep_ms(100).await;
            if self.network.replicas(self.topics[0].id).iter().all(|replica| replica.is_hibernating()) {
                return self.wait_for_leader(0).await;
            }
        }
        panic!("the replicas of an idle partition do not hibernate");
    }

    async fn create_topic(&self, name: &str, partitions: Vec<Vec<NodeId>>) -> Arc<TopicInfo> {
        let new = NewTopic {
            name: name.to_owned(),
            partitions,
            configs: Configs::new(),
            is_pinned: true,
            is_automatic: false,
        };
        self.elected().await.create_topics(vec![new], false).await.remove(0).unwrap()
    }

    fn follower_of(&self, leader: &Partition) -> Arc<Partition> {
        let replicas = self.network.replicas(leader.topic_id());
        replicas.into_iter().find(|it| it.replica() != leader.replica()).unwrap()
    }
}

/// A hibernating leader serves reads, and wakes for everything else without an election or a change of its ISR.
#[test]
fn an_idle_leader_hibernates_and_resumes_its_epoch() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(1, 3, Mutation::None).await;
        cluster.network.corrupt_no_frames();
        let leader = cluster.hibernating_leader().await;
        let epoch = leader.offsets().unwrap().epoch;
        let appends = (0..5).map(|sequence| leader.append_committed(sequenced(7, 0, sequence, &["x"])));
        let offsets: Vec<_> = join_all(appends).await.into_iter().map(|it| it.unwrap().base_offset).collect();
        assert_eq!(offsets, [0, 1, 2, 3, 4], "batches that wait for the leader keep their order");
        assert_eq!(contents(&*cluster.hibernating_leader().await).len(), 5);
        assert!(leader.is_hibernating(), "a read wakes nothing");
        assert_eq!(leader.append_committed(sequenced(7, 0, 4, &["x"])).await.unwrap().base_offset, 4);
        cluster.hibernating_leader().await.confirm_leadership().await.unwrap();
        assert_eq!(cluster.hibernating_leader().await.trim(2).await.unwrap(), 2);
        cluster.hibernating_leader().await;
        assert_eq!((leader.offsets().unwrap().epoch, leader.in_sync() & 0b111), (epoch, 0b111));
        let at = cluster.node_of(&leader);
        drop(leader);
        cluster.crash_node(at, CrashKind::PowerCut).await;
        let leader = cluster.wait_for_leader(0).await;
        append(&leader, 7, 5..7).await;
        assert_eq!(leader.offsets().unwrap().high_watermark, 7);
        drop(leader);
        cluster.end().await;
    });
}

/// A leader is deposed while it hibernates and is cut off. When it wakes, it appends nothing.
#[test]
fn a_leader_that_was_deposed_in_hibernation_appends_nothing() {
    on_virtual_time(async {
        let cluster = Cluster::found(2, 3, Mutation::None).await;
        let old = cluster.hibernating_leader().await;
        let (id, end) = (cluster.members[cluster.node_of(&old)].id, old.log().last_log_id());
        for other in node_ids(1..=3) {
            cluster.network.cut(id, other, true);
            cluster.network.cut(other, id, true);
        }
        sleep_ms(5000).await;
        let new = cluster.wait_for_leader(0).await;
        new.append_committed(batch(&["new"])).await.unwrap();
        assert!(old.confirm_leadership().await.is_err());
        let stale = timeout(Duration::from_secs(10), old.append_committed(batch(&["stale"]))).await;
        assert!(matches!(stale, Ok(Err(ReplicationError::NotLeader))), "{stale:?}");
        assert_eq!(old.log().last_log_id(), end);
        cluster.network.heal_all();
        cluster.agree().await;
        assert_eq!(contents(&*cluster.wait_for_leader(0).await), [(0, "new".to_owned())]);
        drop((old, new));
        cluster.end().await;
    });
}

/// The followers' nodes respond, but their replicas do not. A waking leader counts as stuck, like any other.
#[test]
fn a_leader_that_cannot_wake_its_followers_is_replaced() {
    on_virtual_time(async {
        let cluster = Cluster::found(4, 3, Mutation::None).await;
        let old = cluster.hibernating_leader().await;
        for follower in
            cluster.network.replicas(old.topic_id()).iter().filter(|it| it.replica() != old.replica())
        {
            let transport = cluster.node(cluster.node_of(follower)).context.peer_transport.clone().unwrap();
            transport.rejects_entries_of.store(follower.replica().0, std::sync::atomic::Ordering::Relaxed);
        }
        let (epoch, begun) = (old.offsets().unwrap().epoch, Instant::now());
        assert!(old.append_committed(batch(&["x"])).await.is_err());
        assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
        sleep_ms(100).await;
        assert!(old.vote().unwrap().term > epoch.term());
        drop(old);
        cluster.end().await;
    });
}

#[test]
fn a_sole_replica_hibernates() {
    on_virtual_time(async {
        let cluster = Cluster::start(1, 1).await;
        let epoch = cluster.wait_for_leader(0).await.offsets().unwrap().epoch;
        for sequence in 0..3 {
            append(&cluster.hibernating_leader().await, 7, sequence..sequence + 1).await;
        }
        let offsets = cluster.wait_for_leader(0).await.offsets().unwrap();
        assert_eq!((offsets.epoch, offsets.high_watermark), (epoch, 3));
        cluster.end().await;
    });
}

/// A batch does not wait for the response to the previous one.
#[test]
fn several_appends_are_in_flight_to_a_follower() {
    on_virtual_time(async {
        let cluster = Cluster::start(1, 2).await;
        let leader = cluster.wait_for_leader(0).await;
        append(&leader, 1, 0..2).await;
        let round_trip = Duration::from_millis(200);
        cluster.network.slow(cluster.members[cluster.node_of(&cluster.follower_of(&leader))].id, round_trip);
        let mut waits = Vec::new();
        for _ in 0..9 {
            let second = async {
                sleep_ms(20).await;
                let begun = Instant::now();
                leader.append_committed(batch(&["second"])).await.unwrap();
                begun.elapsed()
            };
            waits.push(join(leader.append_committed(batch(&["first"])), second).await.1);
        }
        waits.sort();
        assert!(waits[4] < round_trip * 5 / 4, "{waits:?}");
        drop(leader);
        cluster.end().await;
    });
}

/// The commit index goes to a follower promptly only while consumers read from it.
#[test]
fn a_follower_with_consumers_learns_of_commits_promptly() {
    on_virtual_time(async {
        let cluster = Cluster::found(1, 3, Mutation::None).await;
        let leader = cluster.hibernating_leader().await;
        let follower = cluster.follower_of(&leader);
        let median_lag = async || {
            let mut lags = Vec::new();
            for _ in 0..9 {
                let end = leader.append_committed(batch(&["x"])).await.unwrap().base_offset + 1;
                let begun = Instant::now();
                while follower.follower_offsets().unwrap().high_watermark < end {
                    sleep_ms(1).await;
                }
                lags.push(begun.elapsed().as_millis());
            }
            lags.sort_unstable();
            lags[4]
        };
        let lag = median_lag().await;
        assert!((100..400).contains(&lag), "{lag} ms");
        follower
            .read_as_follower(0, 1, true, Isolation::ReadUncommitted, Waiting::ForDisk)
            .unwrap()
            .ready()
            .unwrap();
        assert!(median_lag().await < 20);
        drop((leader, follower));
        cluster.end().await;
    });
}

#[test]
fn a_follower_catches_up_although_writes_exceed_the_throttle() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(1, 3, Mutation::None).await;
        let leader = cluster.hibernating_leader().await;
        let rate = Configs::from([("leader.replication.throttled.rate".to_owned(), "400000".to_owned())]);
        cluster.elected().await.alter_broker(None, |_| Ok::<_, MetadataError>(rate)).await.unwrap();
        let at = cluster.node_of(&cluster.follower_of(&leader));
        cluster.crash_node(at, CrashKind::Killed).await;
        let large = batch(&[&"x".repeat(60_000)]);
        for _ in 0..170 {
            leader.append_committed(large.clone()).await.unwrap();
        }
        cluster.heal().await;
        let follower = cluster.node(at).partition(leader.topic_id(), 0).unwrap();
        let begun = Instant::now();
        // The writes are about twice as fast as the throttle.
        while leader.size() - follower.size() > 1 << 20 {
            assert!(begun.elapsed() < Duration::from_secs(30), "{} of {}", follower.size(), leader.size());
            leader.append_committed(large.clone()).await.unwrap();
            sleep_ms(60).await;
        }
        assert!(begun.elapsed() > Duration::from_secs(5), "the backlog is throttled: {:?}", begun.elapsed());
        drop((leader, follower));
        cluster.end().await;
    });
}

/// A follower stores a billion emptied entries as one batch, and still has them after a power cut.
#[test]
fn merged_entries_are_copied_as_one_batch() {
    on_virtual_time(async {
        const ENTRIES: u32 = 1_000_000_000;
        let mut cluster = Cluster::found(1, 3, Mutation::None).await;
        append(&cluster.wait_for_leader(0).await, 7, 0..3).await;
        let follower = cluster.follower_of(&*cluster.hibernating_leader().await);
        let (at, topic) = (cluster.node_of(&follower), follower.topic_id());
        let others: Vec<_> = (0..3).filter(|other| *other != at).collect();
        for other in &others {
            cluster.network.cut(cluster.members[*other].id, cluster.members[at].id, true);
        }
        let (prev, size) = (follower.log().last_log_id().unwrap(), follower.size());
        let header = BatchHeader {
            base_offset: 3,
            partition_leader_epoch: prev.term as i32,
            ..batch(&["x"]).header()
        };
        let request = |prev: LogId, base_offset| AppendEntriesRequest {
            vote: vote_to_raft(follower.vote().unwrap()),
            prev_log_id: Some(to_raft(prev)),
            entries: vec![RaftEntry {
                log_id: to_raft(LogId { index: prev.index + 1, ..prev }),
                payload: Payload::Copy {
                    batch: BatchHeader { base_offset, ..header }.part(0, ENTRIES),
                    appended_ms: 0,
                },
            }],
            leader_commit: None,
        };
        let replicas = Arc::clone(&cluster.node(at).context.replicas);
        let response = replicas.append(follower.replica(), request(prev, 3), |_| false).await.unwrap();
        let last = Some(LogId { index: prev.index + u64::from(ENTRIES), ..prev });
        assert_eq!(
            (response, follower.applied().last, follower.size() - size),
            (AppendEntriesResponse::Success, last, 61)
        );
        assert_eq!(follower.follower_offsets().unwrap().high_watermark, 3 + i64::from(ENTRIES));
        let repeated = replicas.append(follower.replica(), request(prev, 3), |_| false).await.unwrap();
        assert!(matches!(repeated, AppendEntriesResponse::PartialSuccess(_)), "{repeated:?}");
        assert_eq!(follower.log().last_log_id(), last, "a duplicate changes nothing");
        drop((replicas, follower));
        for at in 0..3 {
            cluster.crash_node(at, CrashKind::PowerCut).await;
        }
        // Open only the storage. The other replicas never had these entries.
        let member = &cluster.members[at];
        let mut options = options_on(member.disk.clone(), member.dir.path(), &Clock::new());
        (options.broker.id, options.wal_file_bytes) = (member.id, 128 << 10);
        let groups = Opened::recover(&options).unwrap().recovered.groups;
        let log = groups.into_iter().find(|it| it.state.topic_id == topic).unwrap().log.unwrap();
        assert_eq!((log.last_log_id(), log.size()), (last, size + 61));
        cluster.end().await;
    });
}

/// When one node fails, the others exchange bytes and do work for the leaders and ISRs that changed, however many partitions the
/// failure leaves alone. `ALLUVIUM_NODES` sets the size of the cluster.
#[test]
fn a_failure_costs_traffic_only_for_the_leaders_that_changed() {
    on_virtual_time(async {
        let nodes: i32 = std::env::var("ALLUVIUM_NODES").map_or(6, |nodes| nodes.parse().unwrap());
        let mut cluster = Cluster::unstarted(1, 3, Mutation::None);
        cluster.network.corrupt_no_frames();
        cluster.heal().await;
        cluster.members.extend((4..=nodes).map(Member::new));
        cluster.heal().await;
        let bystanders = (1..nodes).flat_map(|node| vec![vec![NodeId(node)]; 40]).collect();
        cluster.create_topic("bystanders", bystanders).await;
        let affected = cluster.create_topic("affected", vec![node_ids([nodes, 1, 2]); 4]).await;
        sleep_ms(6000).await;
        for count in [&LEADER_BYTES, &FULL_SCANS, &SELECTED] {
            count.set(0);
        }
        cluster.crash_node(nodes as usize - 1, CrashKind::Killed).await;
        sleep_ms(3000).await;
        for at in 0..nodes as usize - 1 {
            let leaders = affected.indexes().map(|index| cluster.node(at).leader(&affected, index).unwrap());
            assert!(
                leaders.into_iter().all(|it| it.node <= NodeId(2) && it.in_sync == node_ids([1, 2])),
                "node {}",
                at + 1
            );
        }
        let (bytes, scans) = (LEADER_BYTES.get() / (nodes as usize - 1), FULL_SCANS.get());
        let visits = SELECTED.get() / 2;
        println!(
            "{nodes} nodes, 4 leaders moved: {bytes} bytes per node, {visits} visits per replica's node, {scans} full scans"
        );
        assert!(bytes < 40 * 16, "{bytes} bytes is more than one node's whole list");
        assert!(visits < 4 * 50, "{visits} visits");
        assert!(scans <= 2 * (nodes as usize - 1), "{scans} full scans are more than the periodic ones");
        cluster.end().await;
    });
}

/// A reassignment writes metadata for the partition that moves, not for its whole topic.
#[test]
fn a_reassignment_writes_only_what_changed() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(1, 3, Mutation::None).await;
        let topic = cluster.create_topic("wide", vec![vec![NodeId(1)]; 100]).await.id;
        let written = async |cluster: &Cluster, partition| {
            let node = cluster.elected().await;
            let before = node.context.metadata.size();
            let to = Some(vec![NodeId(2)]);
            node.reassign(vec![Move { topic, partition, to, pinning: Pinning::Pin }])
                .await
                .remove(0)
                .unwrap();
            cluster.settle().await;
            node.context.metadata.size() - before
        };
        let record =
            MetadataRecord::Topic(TopicInfo::clone(&cluster.elected().await.metadata().topics_by_id[&topic]));
        // A reassignment changes its topic twice: when it starts, and when it ends.
        let whole = 2 * record.encode().len() as u64;
        written(&cluster, 0).await;
        let delta = written(&cluster, 1).await;
        assert!(delta * 4 < whole, "{delta} bytes, and {whole} for whole records");
        let expected = Arc::clone(&cluster.elected().await.metadata().topics_by_id[&topic]);
        assert_eq!(expected.partitions[..3], [[2], [2], [1]].map(node_ids));
        for at in 0..3 {
            cluster.crash_node(at, CrashKind::PowerCut).await;
        }
        cluster.heal().await;
        cluster.agree_on_metadata().await;
        assert_eq!(cluster.node(2).metadata().topics_by_id[&topic], expected);
        cluster.end().await;
    });
}

#[test]
fn the_balancer_respects_the_limit_of_a_new_node() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(1, 3, Mutation::None).await;
        let partitions = vec![node_ids([1, 2, 3]); 8];
        let topic = NewTopic {
            name: "wide".to_owned(),
            partitions,
            configs: Configs::new(),
            is_pinned: false,
            is_automatic: false,
        };
        cluster.elected().await.create_topics(vec![topic], false).await.remove(0).unwrap();
        cluster.members.push(Member { replica_limit: 2, ..Member::new(4) });
        cluster.heal().await;
        sleep_ms(60_000).await;
        assert_eq!(cluster.elected().await.metadata().replica_count(NodeId(4)), 2);
        cluster.end().await;
    });
}

#[test]
fn a_reassignment_respects_the_limit_of_its_target() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(1, 3, Mutation::None).await;
        cluster.members.push(Member { replica_limit: 1, ..Member::new(4) });
        cluster.heal().await;
        let node = cluster.elected().await;
        let to_new_node = |topic: &TopicInfo| Move {
            topic: topic.id,
            partition: 0,
            to: Some(node_ids([1, 2, 4])),
            pinning: Pinning::Pin,
        };
        let results = node.reassign(cluster.topics.iter().map(to_new_node).collect()).await;
        assert!(
            matches!(&results[..], [Ok(()), Err(MetadataError::Limit(why))] if why.contains("node 4")),
            "{results:?}"
        );
        assert_eq!(
            (node.metadata().replica_count(NodeId(4)), node.metadata().replica_count(NodeId(1))),
            (1, 2)
        );
        drop(node);
        cluster.end().await;
    });
}

/// More leaders than are transferred at once, and all of them hibernate.
#[test]
fn a_controlled_shutdown_transfers_all_leaders() {
    on_virtual_time(async {
        let cluster = Cluster::found(1, 3, Mutation::None).await;
        cluster.network.corrupt_no_frames();
        let topic = cluster.create_topic("wide", vec![node_ids([1, 2, 3]); 150]).await;
        sleep_ms(6000).await;
        let led_by = |node| {
            topic.indexes().filter(|it| cluster.node(1).leader(&topic, *it).unwrap().node == node).count()
        };
        assert_eq!(led_by(NodeId(1)), 150);
        cluster.node(0).prepare_shutdown().await;
        assert_eq!(led_by(NodeId(2)) + led_by(NodeId(3)), 150);
        cluster.end().await;
    });
}

#[test]
fn a_controlled_shutdown_avoids_a_successor_that_fails_meanwhile() {
    on_virtual_time(async {
        let cluster = Cluster::found(1, 3, Mutation::None).await;
        cluster.network.corrupt_no_frames();
        let topic = cluster.create_topic("wide", vec![node_ids([1, 2, 3]); 400]).await;
        sleep_ms(6000).await;
        for other in node_ids([1, 3]) {
            cluster.network.sever(NodeId(2), other);
        }
        cluster.node(0).prepare_shutdown().await;
        let moved =
            topic.indexes().filter(|it| cluster.node(2).leader(&topic, *it).unwrap().node == NodeId(3));
        assert_eq!(moved.count(), 400);
        cluster.end().await;
    });
}
