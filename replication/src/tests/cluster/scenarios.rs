//! Cluster scenarios that each inject one fault and check the expected outcome.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use log_store::{LogId, ReplicaId, Vote, wal::WalRecord};
use openraft::{
    RaftLogReader,
    raft::{AppendEntriesRequest, VoteRequest},
};
use tokio::time::Instant;

use super::{Cluster, CrashKind, Member, Mutation, contents, copy, on_virtual_time, send, sleep_ms};
use crate::{
    NodeId, Partition, ReplicationError,
    cluster::{
        placement::{Move, Pinning},
        reconfiguration::{self, Settled},
    },
    metadata::{Configs, MetadataError, NewTopic},
    partition::adapters::log::RaftLog,
    raft::entry::{to_raft, vote_to_raft},
    storage::flusher::{AfterDurable, Work},
    tests::node_ids,
    tests::{batch, sequenced},
};

/// Appends one single-record batch per sequence number, as an idempotent producer.
pub(super) async fn append(leader: &Arc<Partition>, producer: i64, sequences: std::ops::Range<i32>) {
    for sequence in sequences {
        let value = format!("{producer}:{sequence} {}", "x".repeat(200));
        leader.append_committed(sequenced(producer, 0, sequence, &[&value])).await.unwrap();
    }
}

/// Two replicas campaign in the same term. The loser, which voted for itself, becomes a follower. No node aborts, and
/// all replicas open after a restart.
#[test]
fn a_contested_election_crashes_no_node() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(1, 3).await;
        cluster.wait_for_leader(0).await;
        for _ in 0..20 {
            let replicas = cluster.network.replicas(cluster.topics[0].id);
            for replica in &replicas[..2] {
                replica.awake().await.unwrap().trigger().elect(false).await.unwrap();
            }
            sleep_ms(1000).await;
            cluster.wait_for_leader(0).await.append_committed(batch(&["x"])).await.unwrap();
        }
        cluster.agree().await;
        for at in 0..3 {
            cluster.crash_node(at, CrashKind::PowerCut).await;
        }
        cluster.heal().await;
        let leader = cluster.wait_for_leader(0).await;
        assert_eq!(contents(&leader).len(), 20);
        cluster.end().await;
    });
}

/// A new group's first candidate gets the other replicas' votes, and fails before it sends them an entry.
#[test]
fn replicas_that_have_only_voted_elect_a_leader() {
    for restarts in [false, true] {
        on_virtual_time(async {
            let mut cluster = Cluster::unstarted(1, 3, Mutation::None);
            cluster.heal().await;
            let controller = cluster.elected().await;
            let first = cluster
                .members
                .iter()
                .position(|it| it.node.as_ref().is_some_and(|node| !Arc::ptr_eq(node, &controller)))
                .unwrap();
            let others = [(first + 1) % 3, (first + 2) % 3];
            cluster.crash_node(first, CrashKind::PowerCut).await;
            let topic = NewTopic {
                name: "orders".to_owned(),
                partitions: vec![[first, others[0], others[1]].map(|at| cluster.members[at].id).to_vec()],
                configs: Configs::new(),
                is_pinned: true,
                is_automatic: false,
            };
            let created = controller.controller.commit_topics(vec![topic], false).await;
            cluster.topics = created.into_iter().map(|topic| (*topic.unwrap()).clone()).collect();
            drop(controller);
            sleep_ms(500).await;
            let vote = Vote { term: 1, node: cluster.topics[0].replicas_of(0)[0].0, committed: false };
            assert_eq!(cluster.network.replicas(cluster.topics[0].id).len(), 2);
            for replica in cluster.network.replicas(cluster.topics[0].id) {
                let mut request =
                    VoteRequest::new(vote_to_raft(vote), Some(to_raft(LogId { term: 0, index: 0 })));
                request.leadership_transfer = true;
                assert!(replica.awake().await.unwrap().vote(request).await.unwrap().vote_granted);
                assert!(replica.is_blank());
            }
            if restarts {
                for at in others {
                    cluster.crash_node(at, CrashKind::PowerCut).await;
                }
                cluster.start_nodes(others.to_vec()).await;
            }
            cluster.wait_for_leader(0).await.append_committed(batch(&["x"])).await.unwrap();
            cluster.heal().await;
            cluster.agree().await;
            assert_eq!(contents(&*cluster.wait_for_leader(0).await), [(0, "x".to_owned())]);
            cluster.end().await;
        });
    }
}

/// A WAL record that is inconsistent with its replica's state would keep the replica offline permanently. Such a record
/// is not written, and only that replica stops.
#[test]
fn an_inconsistent_wal_record_stops_only_its_replica() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(2, 1).await;
        let (bad, good) = (cluster.wait_for_leader(0).await, cluster.wait_for_leader(1).await);
        bad.append_committed(batch(&["before"])).await.unwrap();
        let vote = Vote { term: 0, node: 9, committed: false };
        let record = WalRecord::Vote { replica: bad.replica(), vote };
        bad.lane().push(Work::record(record, AfterDurable::Nothing));
        sleep_ms(100).await;
        assert!(matches!(bad.offsets(), Err(ReplicationError::Storage(_))));
        good.append_committed(batch(&["x"])).await.unwrap();
        cluster.crash_node(0, CrashKind::PowerCut).await;
        cluster.heal().await;
        assert_eq!(contents(&*cluster.wait_for_leader(0).await), [(0, "before".to_owned())]);
        cluster.end().await;
    });
}

/// A replica is offline while the leader deletes old records. On its return, the replica gets a snapshot whose offset
/// lies in the deleted range. The snapshot gives it the producer state of the deleted batches. Later, the replica
/// deletes its own segments.
#[test]
fn a_snapshot_includes_producer_state() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(3, 3).await;
        let leader = cluster.wait_for_leader(0).await;
        append(&leader, 7, 0..10).await;
        let offline = (cluster.node_of(&leader) + 1) % 3;
        cluster.crash_node(offline, CrashKind::Killed).await;
        append(&leader, 7, 10..100).await;
        append(&leader, 8, 0..100).await;
        // Offset 185 is in the middle of a segment, so the snapshot ends before that segment.
        assert_eq!(leader.trim(185).await.unwrap(), 185);
        // Wait until openraft notices that the replica is unreachable.
        sleep_ms(3000).await;
        assert!(leader.log().segments()[0].base_offset > 100, "whole segments are gone");
        cluster.heal().await;
        cluster.agree().await;
        let replicas = cluster.network.replicas(leader.topic_id());
        for replica in &replicas {
            assert_eq!(replica.log().log_start(), 185);
            assert_eq!(contents(replica), contents(&leader));
            let known: Vec<_> =
                replica.producers().into_iter().map(|(id, it)| (id, it.last_sequence())).collect();
            assert_eq!(known, [(7, 99), (8, 99)], "{:?}", replica.replica());
        }
        // Cut power to all nodes, so that producer 7's state must be recovered from disk.
        for at in 0..3 {
            cluster.crash_node(at, CrashKind::PowerCut).await;
        }
        cluster.heal().await;
        let leader = cluster.wait_for_leader(0).await;
        append(&leader, 7, 100..101).await;
        let again =
            leader.append_committed(sequenced(7, 0, 99, &[&format!("7:99 {}", "x".repeat(200))])).await;
        assert_eq!(again.unwrap().base_offset, 99, "the batch is known");
        cluster.end().await;
    });
}

/// A replica loses power at various points while installing a snapshot. It installs a resent snapshot and catches up.
#[test]
fn an_interrupted_snapshot_is_resent() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(11, 3).await;
        let leader = cluster.wait_for_leader(0).await;
        let offline = (cluster.node_of(&leader) + 1) % 3;
        for step in 0..25 {
            cluster.crash_node(offline, CrashKind::PowerCut).await;
            append(&leader, 7, 60 * step..60 * (step + 1)).await;
            leader.trim(-1).await.unwrap();
            // Wait until openraft notices that the replica is unreachable.
            sleep_ms(3000).await;
            cluster.start_node(offline).await;
            sleep_ms(step as u64 * 4).await;
        }
        cluster.crash_node(offline, CrashKind::PowerCut).await;
        cluster.heal().await;
        append(&leader, 7, 1500..1501).await;
        cluster.agree().await;
        cluster.end().await;
    });
}

/// A link that flaps five times a second causes no leader change, as long as both ends can reach the third node.
#[test]
fn a_flapping_link_deposes_nobody() {
    on_virtual_time(async {
        let cluster = Cluster::found(12, 3, Mutation::None).await;
        sleep_ms(6000).await;
        let leaders = [cluster.wait_for_leader(0).await, cluster.wait_for_leader(1).await];
        let epochs = || leaders.iter().map(|leader| leader.offsets().map(|offsets| offsets.epoch).ok());
        let before: Vec<_> = epochs().collect();
        let own = cluster.members[cluster.node_of(&leaders[0])].id;
        let other = NodeId(own.0 % 3 + 1);
        for round in 0..600 {
            cluster.network.cut(own, other, round % 2 == 0);
            cluster.network.cut(other, own, round % 2 == 0);
            sleep_ms(200).await;
            if round % 10 == 0 {
                append(&leaders[0], 7, round / 10..round / 10 + 1).await;
            }
        }
        assert_eq!(epochs().collect::<Vec<_>>(), before);
        cluster.network.heal_all();
        cluster.agree().await;
        cluster.end().await;
    });
}

/// Followers delete the same segments as their leader, and measure a segment's age from the leader's append time.
#[test]
fn followers_free_segments_too() {
    on_virtual_time(async {
        let cluster = Cluster::start(4, 3).await;
        let leader = cluster.wait_for_leader(0).await;
        append(&leader, 7, 0..100).await;
        cluster.agree().await;
        let ages = |replica: &Arc<Partition>| replica.log().segments().last().unwrap().last_append_ms;
        let replicas = cluster.network.replicas(leader.topic_id());
        for replica in &replicas {
            assert!(replica.log().segments().len() > 3);
            assert_eq!(ages(replica), ages(&leader));
        }
        leader.trim(-1).await.unwrap();
        cluster.agree().await;
        sleep_ms(1000).await;
        for replica in &replicas {
            assert_eq!(replica.log().size(), 0, "{:?}", replica.log().segments());
        }
        cluster.end().await;
    });
}

/// A node starts while all its peers are down, and serves once a majority is up.
#[test]
fn a_node_starts_without_its_peers() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(5, 3).await;
        cluster.wait_for_leader(0).await.append_committed(batch(&["x"])).await.unwrap();
        for at in 0..3 {
            cluster.crash_node(at, CrashKind::PowerCut).await;
        }
        let begun = tokio::time::Instant::now();
        cluster.start_node(0).await;
        assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
        sleep_ms(3000).await;
        assert!(cluster.network.leader(cluster.topics[0].id).is_none());
        cluster.start_node(2).await;
        assert_eq!(contents(&*cluster.wait_for_leader(0).await), [(0, "x".to_owned())]);
        cluster.end().await;
    });
}

/// A leader that is cut off by a network partition has stale producer state. It must therefore return `NotLeader`
/// rather than a fatal sequence error.
#[test]
fn a_partitioned_leader_returns_no_fatal_producer_error() {
    on_virtual_time(async {
        let cluster = Cluster::start(6, 3).await;
        let old = cluster.wait_for_leader(0).await;
        append(&old, 7, 0..3).await;
        let node = cluster.node_of(&old);
        for other in (0..3).filter(|other| *other != node) {
            cluster.network.cut(cluster.members[node].id, cluster.members[other].id, true);
            cluster.network.cut(cluster.members[other].id, cluster.members[node].id, true);
        }
        sleep_ms(3000).await;
        let new = cluster.wait_for_leader(0).await;
        assert_ne!(new.replica(), old.replica());
        append(&new, 7, 3..6).await;
        let rejected = old.append_committed(sequenced(7, 0, 6, &["x"])).await;
        assert!(matches!(rejected, Err(ReplicationError::NotLeader)), "{rejected:?}");
        let wrong = new.append_committed(sequenced(7, 0, 9, &["x"])).await;
        assert!(matches!(wrong, Err(ReplicationError::OutOfOrderSequence { expected: 6, .. })), "{wrong:?}");
        cluster.end().await;
    });
}

/// The new leader has ended the transaction, and the producer has reused its sequence number. For the old leader, that
/// transaction is still open.
#[test]
fn a_partitioned_leader_takes_no_batch_for_a_retry_in_a_transaction() {
    use crate::tests::transactions::{append, end, in_transaction, write};
    on_virtual_time(async {
        let cluster = Cluster::start(6, 3).await;
        let old = cluster.wait_for_leader(0).await;
        let offset = write(&old, 7, 0, 0).await;
        assert_eq!(append(&old, in_transaction(7, 0, 0), None).await.unwrap().base_offset, offset);

        let node = cluster.node_of(&old);
        for other in (0..3).filter(|other| *other != node) {
            cluster.network.cut(cluster.members[node].id, cluster.members[other].id, true);
            cluster.network.cut(cluster.members[other].id, cluster.members[node].id, true);
        }
        sleep_ms(3000).await;
        let new = cluster.wait_for_leader(0).await;
        end(&new, (7, 0), false, false).await.unwrap();

        let at_old = append(&old, in_transaction(7, 0, 0), old.start_verification(7, 0)).await;
        assert!(matches!(at_old, Err(ReplicationError::NotLeader)), "{at_old:?}");
        let at_new = append(&new, in_transaction(7, 0, 0), new.start_verification(7, 0)).await;
        assert!(matches!(at_new, Err(ReplicationError::SequenceReused { .. })), "{at_new:?}");
        cluster.end().await;
    });
}

/// While a committed batch's response waits at the old leader, the producer sends more batches to the new leader than a
/// partition remembers.
#[test]
fn a_new_leader_recognises_a_retry_behind_many_newer_batches() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(6, 3).await;
        let old = cluster.wait_for_leader(0).await;
        append(&old, 7, 0..3).await;
        cluster.crash_node(cluster.node_of(&old), CrashKind::PowerCut).await;
        sleep_ms(3000).await;
        let new = cluster.wait_for_leader(0).await;
        append(&new, 7, 3..12).await;
        let retried = new.append_committed(sequenced(7, 0, 2, &["x"])).await;
        assert!(
            matches!(retried, Err(ReplicationError::DuplicateSequence { sequence: 2, .. })),
            "{retried:?}"
        );
        assert_eq!(contents(&new).len(), 12);
        cluster.end().await;
    });
}

/// Invalid Raft requests are rejected without stopping the Raft group. The tested requests either have a term too large
/// for a leader epoch, or target an offline or unknown replica.
#[test]
fn invalid_requests_stop_no_raft_group() {
    on_virtual_time(async {
        let cluster = Cluster::start(7, 3).await;
        let leader = cluster.wait_for_leader(0).await;
        let follower = (cluster.node_of(&leader) + 1) % 3;
        let node = cluster.members[follower].node.as_ref().unwrap();
        let replica = cluster.topics[0].replicas[0][follower];
        let vote = |term| vote_to_raft(Vote { term, node: 9, committed: false });
        let too_high = u64::from(i32::MAX.unsigned_abs()) + 1;
        let request = || VoteRequest::new(vote(too_high), None);
        for before in [true, false] {
            assert!(node.context.replicas.vote(replica, request(), before).await.is_err());
        }
        let heartbeat = |term| AppendEntriesRequest {
            vote: vote(term),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        assert!(node.context.replicas.append(replica, heartbeat(too_high), |_| false).await.is_err());
        assert!(node.context.replicas.append(ReplicaId(5), heartbeat(1), |_| false).await.is_err());
        let offline = node.partition(cluster.topics[1].id, 0).unwrap();
        offline.fail("planted");
        assert!(node.context.replicas.append(offline.replica(), heartbeat(1), |_| false).await.is_err());
        leader.append_committed(batch(&["x"])).await.unwrap();
        cluster.end().await;
    });
}

/// A read of purged entries must not return later entries instead.
#[test]
fn a_purged_entry_is_not_skipped() {
    on_virtual_time(async {
        let cluster = Cluster::start(8, 1).await;
        let leader = cluster.wait_for_leader(0).await;
        append(&leader, 7, 0..50).await;
        leader.trim(-1).await.unwrap();
        sleep_ms(500).await;
        let (floor, last) = (leader.log().floor().unwrap().index, leader.log().last_log_id().unwrap().index);
        let mut log = RaftLog::new(Arc::clone(&leader));
        assert!(log.limited_get_log_entries(floor, last + 1).await.unwrap().is_empty());
        append(&leader, 7, 50..51).await;
        assert!(!log.limited_get_log_entries(floor + 1, last + 2).await.unwrap().is_empty());
        cluster.end().await;
    });
}

/// Two nodes join a single-node cluster. Its topics, metadata and existing records grow to three replicas, and survive
/// the loss of the first node.
#[test]
fn a_single_node_cluster_can_be_joined() {
    on_virtual_time(async {
        let mut cluster = Cluster::alone(5).await;
        let leader = cluster.wait_for_leader(0).await;
        append(&leader, 7, 0..100).await;
        assert_eq!(leader.trim(50).await.unwrap(), 50);
        append(&leader, 7, 100..120).await;
        let expected = contents(&leader);
        cluster.members.extend([Member::new(2), Member::new(3)]);
        cluster.heal().await;
        for _ in 0..600 {
            let replicas = cluster.network.replicas(leader.topic_id());
            let is_voter = |replica: &Arc<Partition>| !replica.is_alone() && replica.members().len() == 3;
            if replicas.len() == 3 && replicas.iter().all(is_voter) {
                break;
            }
            sleep_ms(100).await;
        }
        cluster.agree().await;
        cluster.agree_on_metadata().await;
        assert_eq!(cluster.members[2].node.as_ref().unwrap().context.metadata.members().len(), 3);
        sleep_ms(2000).await;
        cluster.crash_node(0, CrashKind::PowerCut).await;
        let leader = cluster.wait_for_leader(0).await;
        append(&leader, 7, 120..121).await;
        let found = contents(&leader);
        assert_eq!(found[..found.len() - 1], expected[..]);
        assert!(cluster.members[1].node.as_ref().unwrap().next_producer_id().await.is_ok());
        cluster.heal().await;
        cluster.agree().await;
        cluster.end().await;
    });
}

/// A follower with a full disk rejects appends while the others continue. A leader with a full disk transfers
/// leadership to a node with free space, and regains it later.
#[test]
fn one_full_disk_does_not_block_writes() {
    on_virtual_time(async {
        let cluster = Cluster::found(9, 3, Mutation::None).await;
        let node = |replica: &Arc<Partition>| cluster.members[cluster.node_of(replica)].node.clone().unwrap();
        let first = cluster.wait_for_leader(0).await;
        append(&first, 7, 0..3).await;
        cluster.agree().await;
        let followers = cluster.network.replicas(first.topic_id());
        let follower = followers.iter().find(|it| it.replica() != first.replica()).unwrap();
        let full = node(follower);
        for sequence in 3..13 {
            full.context.space.mark_full();
            append(&first, 7, sequence..sequence + 1).await;
            sleep_ms(100).await;
        }
        assert_eq!(follower.log().next_offset(), 3);
        full.context.space.forget();
        cluster.agree().await;
        drop(full);

        let full = node(&first);
        let mut leader = cluster.wait_for_leader(0).await;
        for _ in 0..100 {
            full.context.space.mark_full();
            sleep_ms(100).await;
            leader = cluster.wait_for_leader(0).await;
            if leader.replica() != first.replica() {
                break;
            }
        }
        append(&leader, 7, 13..14).await;
        full.context.space.forget();
        for _ in 0..200 {
            sleep_ms(100).await;
            if cluster.wait_for_leader(0).await.replica() == first.replica() {
                break;
            }
        }
        append(&first, 7, 14..15).await;
        cluster.agree().await;
        drop(full);
        cluster.end().await;
    });
}

/// A follower that cannot keep up does not stop the leader from deleting old segments. It catches up from snapshots.
#[test]
fn a_slow_follower_fills_no_disk() {
    on_virtual_time(async {
        let cluster = Cluster::start(10, 3).await;
        let leader = cluster.wait_for_leader(0).await;
        let slow = (cluster.node_of(&leader) + 1) % 3;
        cluster.network.slow(cluster.members[slow].id, Duration::from_millis(300));
        let writing = join_all((0..10).map(|producer| append(&leader, producer, 0..600)));
        let mut max = 0;
        let trimming = async {
            loop {
                sleep_ms(50).await;
                leader.trim(-1).await.unwrap();
                let segments = leader.log().segments();
                max = max.max(segments.last().unwrap().end_offset - segments[0].base_offset);
            }
        };
        tokio::select! { _ = writing => {}, () = trimming => {} }
        assert!(max < 3000, "{max} of 6000 records were there at the same time");
        cluster.network.heal_all();
        cluster.agree().await;
        cluster.end().await;
    });
}

/// Each sync takes ten seconds, first on a follower and then on the leader. Records are still acknowledged within five
/// seconds, because the other two replicas have them.
#[test]
fn one_hung_disk_does_not_block_writes() {
    on_virtual_time(async {
        let cluster = Cluster::found(12, 3, Mutation::None).await;
        let leader = cluster.wait_for_leader(0).await;
        let leader = cluster.node_of(&leader);
        for (round, slow) in (0..).zip([(leader + 1) % 3, leader]) {
            cluster.slow_down(&[cluster.members[slow].id], Duration::from_secs(10));
            let begun = Instant::now();
            for sequence in 0..10 {
                let batch = sequenced(round, 0, sequence, &["x"]);
                while cluster.wait_for_leader(0).await.append_committed(batch.clone()).await.is_err() {
                    sleep_ms(10).await;
                }
            }
            assert!(begun.elapsed() < Duration::from_secs(5), "node {slow}: {:?}", begun.elapsed());
            cluster.slow_down(&[], Duration::ZERO);
            sleep_ms(30_000).await;
        }
        cluster.agree().await;
        cluster.end().await;
    });
}

/// Three nodes join, and all replicas move to them under load. The original nodes are decommissioned. One original node
/// is cut off from the network at the time, and learns later that it was decommissioned. Another restarts and is
/// rejected.
#[test]
fn a_cluster_moves_to_other_nodes() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(14, 3, Mutation::None).await;
        let leader = cluster.wait_for_leader(0).await;
        append(&leader, 7, 0..200).await;
        let expected = contents(&leader);
        drop(leader);
        cluster.members.extend([4, 5, 6].map(Member::new));
        cluster.heal().await;
        for gone in 0..3 {
            let id = cluster.members[gone].id;
            let state = Configs::from([("node.state".to_owned(), "leaves".to_owned())]);
            for _ in 0..100 {
                let Some(node) = cluster.controller() else {
                    sleep_ms(100).await;
                    continue;
                };
                let state = state.clone();
                let requested = node.alter_broker(Some(id), move |_| Ok::<_, MetadataError>(state)).await;
                if requested.is_ok() {
                    break;
                }
            }
            let node = cluster.members[gone].node.clone().unwrap();
            if gone == 2 {
                for other in node_ids(4..=6) {
                    cluster.network.cut(id, other, true);
                    cluster.network.cut(other, id, true);
                }
                while cluster.node(3).metadata().brokers.contains_key(&id) {
                    sleep_ms(100).await;
                }
                cluster.network.heal_all();
            }
            tokio::time::timeout(Duration::from_secs(120), node.wait_until_decommissioned())
                .await
                .expect("the node is decommissioned");
            drop(node);
            cluster.crash_node(gone, CrashKind::Killed).await;
            for sequence in gone as i32 * 10..gone as i32 * 10 + 10 {
                // Retry, because a preferred leader election may interrupt the append.
                let mut attempts = 0..50;
                while cluster
                    .wait_for_leader(0)
                    .await
                    .append_committed(sequenced(8, 0, sequence, &["later"]))
                    .await
                    .is_err()
                {
                    attempts.next().expect("a leader accepts the batch");
                    sleep_ms(100).await;
                }
            }
        }
        let node = cluster.elected().await;
        assert_eq!(node.metadata().brokers.keys().copied().collect::<Vec<_>>(), node_ids([4, 5, 6]));
        assert_eq!(node.context.metadata.voters().len(), 3);
        drop(node);
        let found = contents(&*cluster.wait_for_leader(0).await);
        assert_eq!(found[..expected.len()], expected[..]);
        assert_eq!(found.len(), expected.len() + 30);
        let rejected = cluster.try_boot(0).await;
        assert!(matches!(rejected, Err(ReplicationError::Removed(_))), "{:?}", rejected.err());
        cluster.network.leave(NodeId(1));
        cluster.end().await;
    });
}

/// A topic is created while one of its nodes is offline, and the other replicas are then reassigned. When the node
/// returns, it must not initialize a separate Raft group.
#[test]
fn a_late_node_initializes_no_separate_raft_group() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(15, 5, Mutation::None).await;
        cluster.crash_node(2, CrashKind::Killed).await;
        let late = NewTopic {
            name: "late".to_owned(),
            partitions: vec![node_ids([1, 2, 3])],
            configs: Configs::new(),
            is_pinned: true,
            is_automatic: false,
        };
        let created = loop {
            if let Some(node) = cluster.controller()
                && let Ok(topic) = node.create_topics(vec![late.clone()], false).await.remove(0)
            {
                break topic;
            }
            sleep_ms(100).await;
        };
        cluster.topics.push((*created).clone());
        append(&cluster.wait_for_leader(2).await, 7, 0..20).await;
        let moves = vec![Move {
            topic: created.id,
            partition: 0,
            to: Some(node_ids([4, 5, 3])),
            pinning: Pinning::Pin,
        }];
        while !cluster.controller().is_some_and(|node| node.is_metadata_leader())
            || cluster.controller().unwrap().reassign(moves.clone()).await.remove(0).is_err()
        {
            sleep_ms(100).await;
        }
        cluster.settle().await;
        let expected = contents(&*cluster.wait_for_leader(2).await);

        let node = cluster.boot(2).await;
        for _ in 0..1000 {
            let here = node.context.replicas.partition(created.id, 0);
            assert!(here.is_none_or(|here| !here.is_leader()), "it leads a group of its own");
            sleep_ms(1).await;
        }
        cluster.members[2].node = Some(node);
        sleep_ms(5000).await;
        assert_eq!(cluster.network.replicas(created.id).len(), 3);
        for replica in cluster.network.replicas(created.id) {
            assert_eq!(contents(&replica), expected);
        }
        cluster.end().await;
    });
}

/// A new leader asks its followers about old entries. These probes must not make the leader treat the followers as far
/// behind and throttle them.
#[test]
fn a_long_log_does_not_delay_a_new_leader() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(1, 3).await;
        let leader = cluster.wait_for_leader(0).await;
        for _ in 0..400 {
            leader.append_committed(batch(&[&"x".repeat(60_000)])).await.unwrap();
        }
        sleep_ms(1000).await;
        for node in cluster.members.iter().flat_map(|member| &member.node) {
            node.context.replicas.throttle().set_rate(1000);
        }
        let at = cluster.node_of(&leader);
        drop(leader);
        cluster.crash_node(at, CrashKind::Killed).await;
        let appended = cluster.wait_for_leader(0).await.append_committed(batch(&["next"])).await.unwrap();
        assert_eq!(appended.base_offset, 400);
        cluster.end().await;
    });
}

/// The commit index is piggybacked on the next entries, and sent in a separate request only when appends pause.
#[test]
fn an_append_costs_one_request_for_each_follower() {
    on_virtual_time(async {
        let cluster = Cluster::start(1, 3).await;
        let leader = cluster.wait_for_leader(0).await;
        let before = cluster.network.requests();
        append(&leader, 1, 0..200).await;
        let requests = cluster.network.requests() - before;
        assert!(requests < 450, "{requests} requests, heartbeats included");
        sleep_ms(450).await;
        for replica in cluster.network.replicas(leader.topic_id()) {
            assert_eq!(replica.applied_offsets().unwrap(), Some(0..200));
        }
        drop(leader);
        cluster.end().await;
    });
}

/// A read that waits for followers must not fail because a move removes them meanwhile.
#[test]
fn a_leader_confirms_itself_while_its_followers_are_removed() {
    for seed in 1..=4 {
        on_virtual_time(async {
            let cluster = Cluster::found(seed, 3, Mutation::None).await;
            cluster.network.corrupt_no_frames();
            let leader = cluster.wait_for_leader(0).await;
            let topic = leader.topic_id();
            let leads = |id: &i32| {
                let node = cluster.members[*id as usize - 1].node.as_ref().unwrap();
                node.context.replicas.partition(topic, 0).is_some_and(|replica| replica.is_leader())
            };
            let to = Some(node_ids((1..=3).find(leads)));
            let moves = vec![Move { topic, partition: 0, to, pinning: Pinning::Pin }];
            cluster.elected().await.reassign(moves).await.remove(0).unwrap();

            let mut reads = Vec::new();
            while !leader.is_alone() {
                let leader = Arc::clone(&leader);
                reads.push(tokio::spawn(async move { leader.confirm_leadership().await }));
                sleep_ms(1).await;
            }
            for result in join_all(reads).await {
                assert!(matches!(result, Ok(Ok(()))), "seed {seed}: {result:?}");
            }
            drop(leader);
            cluster.end().await;
        });
    }
}

/// A stale report of a Raft group's voters happens to match the target of a newer reassignment. Completing that
/// reassignment now would remove the replicas that hold the records, so the stale report must not complete it.
#[test]
fn a_stale_report_does_not_complete_a_newer_reassignment() {
    on_virtual_time(async {
        let cluster = Cluster::found(1, 3, Mutation::None).await;
        let (node, topic) = (cluster.elected().await, cluster.topics[0].id);
        let before = node.metadata().next_offset;
        node.reassign(vec![Move { topic, partition: 0, to: Some(vec![NodeId(2)]), pinning: Pinning::Pin }])
            .await
            .remove(0)
            .unwrap();
        let voters = node.metadata().topics_by_id[&topic].wanted(0).map(|it| it.0).collect();
        node.reconfiguration
            .complete_reassignments(reconfiguration::report(
                vec![Settled { topic, partition: 0, voters }],
                before,
            ))
            .await
            .unwrap();
        assert_eq!(node.metadata().topics_by_id[&topic].partitions[0].len(), 3);
        sleep_ms(10_000).await;
        assert_eq!(node.metadata().topics_by_id[&topic].partitions[0], [NodeId(2)]);
        drop(node);
        cluster.end().await;
    });
}

/// A new replica catches up at the throttled rate, and receives nothing while reassignments are paused.
#[test]
fn a_move_keeps_its_rate_and_can_be_paused() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(1, 3, Mutation::None).await;
        let leader = cluster.wait_for_leader(0).await;
        for _ in 0..400 {
            leader.append_committed(batch(&[&"x".repeat(60_000)])).await.unwrap();
        }
        cluster.members.push(Member::new(4));
        cluster.heal().await;
        let (node, topic) = (cluster.elected().await, leader.topic_id());
        let set = async |paused: &str| {
            let settings =
                [("leader.replication.throttled.rate", "1000000"), ("replica.moves.paused", paused)];
            let settings = Configs::from(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
            node.alter_broker(None, move |_| Ok::<_, MetadataError>(settings)).await.unwrap();
        };
        let new = cluster.members[3].node.clone().unwrap();
        let copied = || new.context.replicas.partition(topic, 0).unwrap().size();
        set("false").await;
        node.reassign(vec![Move {
            topic,
            partition: 0,
            to: Some(node_ids([1, 2, 4])),
            pinning: Pinning::Pin,
        }])
        .await
        .remove(0)
        .unwrap();
        sleep_ms(3000).await;
        let before = copied();
        sleep_ms(10_000).await;
        assert!((9_000_000..=11_000_000).contains(&(copied() - before)), "{before}, {}", copied());
        set("true").await;
        sleep_ms(1500).await;
        let before = copied();
        sleep_ms(30_000).await;
        leader.append_committed(batch(&["voters go on"])).await.unwrap();
        assert_eq!(copied(), before);
        set("false").await;
        cluster.settle().await;
        assert_eq!(copied(), leader.size());
        drop((node, new, leader));
        cluster.end().await;
    });
}

/// A node whose clock is days ahead of the others must not delete records as expired.
#[test]
fn a_wrong_clock_deletes_nothing() {
    on_virtual_time(async {
        const MONTH_MS: i64 = 30 * 86_400_000;
        let cluster = Cluster::found(1, 3, Mutation::None).await;
        let leader = cluster.wait_for_leader(0).await;
        append(&leader, 7, 0..100).await;
        let node = cluster.members[cluster.node_of(&leader)].node.clone().unwrap();
        let set_ahead = async |members: &[&Member]| {
            for member in members {
                member.ahead_ms.store(MONTH_MS, Ordering::Relaxed);
            }
            sleep_ms(3000).await;
            node.retention((node.context.options.now)(), i64::MAX).await;
            leader.offsets().unwrap().log_start
        };
        assert_eq!(set_ahead(&[&cluster.members[cluster.node_of(&leader)]]).await, 0);
        assert!(set_ahead(&cluster.members.iter().collect::<Vec<_>>()).await > 0, "a month has passed");
        drop((node, leader));
        cluster.end().await;
    });
}

impl Cluster {
    /// Powers off a node, backs up its data directory, and restarts it.
    async fn back_up(&mut self, at: usize) -> tempfile::TempDir {
        self.crash_node(at, CrashKind::PowerCut).await;
        let kept = tempfile::tempdir().unwrap();
        copy(self.members[at].dir.path(), kept.path());
        self.heal().await;
        kept
    }
}

/// While a node rejoins, the metadata has two voters, and both are needed until the third one's promotion is committed.
#[test]
fn the_controller_may_fail_as_soon_as_a_rejoined_node_is_listed_as_a_voter() {
    for seed in 0..4 {
        on_virtual_time(async {
            let mut cluster = Cluster::found(60 + seed, 3, Mutation::None).await;
            let at = seed as usize % 3;
            let kept = cluster.back_up(at).await;
            for sequence in 0..40 {
                send(&cluster.network, cluster.topics[0].id, 7, sequence).await;
            }
            cluster.agree().await;
            let old_replica = cluster.node(at).context.metadata.replica();
            cluster.restore_backup(at, &kept).await;
            cluster.heal().await;
            assert_ne!(cluster.node(at).context.metadata.replica(), old_replica, "seed {seed}: it rejoins");

            let lists_three_voters = |at: &usize| {
                let quorum = cluster.node(*at).quorum();
                quorum.is_some_and(|quorum| quorum.replicas.iter().all(|replica| replica.votes))
            };
            let mut attempts = 0..60_000;
            let controller = loop {
                if let Some(controller) = (0..3).find(lists_three_voters) {
                    break controller;
                }
                attempts.next().expect("the node is promoted");
                sleep_ms(1).await;
            };

            cluster.crash_node(controller, CrashKind::Killed).await;
            cluster.elected().await;
            cluster.end().await;
        });
    }
}

/// A node restarts from an old backup. In a partition with three replicas, the node's replica is replaced. With two
/// replicas, the lost records are replicated to the node again. With one replica, the partition stays as it was in the
/// backup.
#[test]
fn a_node_that_lost_writes_rejoins() {
    for seed in 0..6 {
        on_virtual_time(async {
            let mut cluster = Cluster::found(40 + seed, 3, Mutation::None).await;
            let at = seed as usize % 3;
            let (own, other) = (NodeId(at as i32 + 1), NodeId((at as i32 + 1) % 3 + 1));
            for (name, nodes) in [("two", vec![other, own]), ("one", vec![own])] {
                let new = NewTopic {
                    name: name.to_owned(),
                    partitions: vec![nodes],
                    configs: Configs::new(),
                    is_pinned: true,
                    is_automatic: false,
                };
                let node = cluster.elected().await;
                let topic = node.create_topics(vec![new], false).await.remove(0).unwrap();
                let fixed = Move {
                    topic: topic.id,
                    partition: 0,
                    to: Some(topic.partitions[0].clone()),
                    pinning: Pinning::Pin,
                };
                node.reassign(vec![fixed]).await.remove(0).unwrap();
                cluster.topics.push((*topic).clone());
            }
            let write = async |cluster: &Cluster, sequences: std::ops::Range<i32>| {
                for (topic, sequence) in
                    sequences.flat_map(|it| cluster.topics.iter().map(move |of| (of.id, it)))
                {
                    send(&cluster.network, topic, 7, sequence).await;
                }
            };
            write(&cluster, 0..20).await;
            let kept = cluster.back_up(at).await;
            write(&cluster, 20..60).await;
            cluster.agree().await;
            cluster.restore_backup(at, &kept).await;
            cluster.heal().await;
            cluster.settle().await;
            cluster.agree().await;
            let image = cluster.elected().await.metadata();
            for (topic, (is_kept, records)) in
                cluster.topics.iter().zip([(false, 60), (false, 60), (true, 60), (true, 20)])
            {
                let now = image.topics_by_id[&topic.id].replica(0, own);
                assert_eq!(now == topic.replica(0, own), is_kept, "seed {seed}: {}", topic.name);
                for replica in cluster.network.replicas(topic.id) {
                    assert_eq!(contents(&replica).len(), records, "seed {seed}: {replica:?}");
                }
            }
            sleep_ms(5000).await;
            let brokers = image.brokers.values().map(|it| it.peer.as_ref().unwrap().replica.0);
            let leader = cluster.elected().await;
            assert_eq!(leader.context.metadata.voters(), brokers.collect(), "seed {seed}");
            assert_eq!(leader.context.metadata.members().len(), 3, "seed {seed}");
            drop(leader);
            cluster.end().await;
        });
    }
}

/// One of a partition's three nodes is down, and a second has lost acknowledged writes. The second node deletes
/// nothing, and rejoins once the first is back.
#[test]
fn a_node_that_lost_writes_waits_for_a_majority_of_others() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(47, 5, Mutation::None).await;
        let moves = cluster.topics.iter().map(|it| Move {
            topic: it.id,
            partition: 0,
            to: Some(node_ids([1, 4, 5])),
            pinning: Pinning::Pin,
        });
        let moves = moves.collect();
        assert!(cluster.elected().await.reassign(moves).await.iter().all(Result::is_ok));
        cluster.settle().await;
        let kept = cluster.back_up(4).await;
        for sequence in 0..30 {
            send(&cluster.network, cluster.topics[0].id, 7, sequence).await;
        }
        cluster.agree().await;
        cluster.crash_node(3, CrashKind::Killed).await;
        cluster.restore_backup(4, &kept).await;
        let before = cluster.elected().await.metadata().topics.clone();
        let other = async {
            sleep_ms(20_000).await;
            assert_eq!(cluster.elected().await.metadata().topics, before);
            cluster.boot(3).await
        };
        let (forgetful, other) = tokio::join!(cluster.boot(4), other);
        (cluster.members[3].node, cluster.members[4].node) = (Some(other), Some(forgetful));
        cluster.settle().await;
        cluster.agree().await;
        assert_ne!(cluster.elected().await.metadata().topics, before);
        assert_eq!(contents(&*cluster.wait_for_leader(0).await).len(), 30);
        cluster.end().await;
    });
}

/// A node that hosts a partition's only replica restarts repeatedly. Each time, the replica becomes leader before its
/// node has joined the cluster. The other nodes may query this node at any point during its startup, and must still
/// learn of the leader.
#[test]
fn other_nodes_learn_the_leader_of_a_single_replica_partition() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(48, 3, Mutation::None).await;
        let single = NewTopic {
            name: "single".to_owned(),
            partitions: vec![vec![NodeId(2)]],
            configs: Configs::new(),
            is_pinned: true,
            is_automatic: false,
        };
        let node = cluster.elected().await;
        let topic = node.create_topics(vec![single], false).await.remove(0).unwrap();
        node.reassign(vec![Move {
            topic: topic.id,
            partition: 0,
            to: Some(vec![NodeId(2)]),
            pinning: Pinning::Pin,
        }])
        .await
        .remove(0)
        .unwrap();
        drop(node);
        for round in 0..20 {
            for at in 0..3 {
                cluster.crash_node(at, CrashKind::Killed).await;
            }
            cluster.heal().await;
            sleep_ms(1000).await;
            for node in cluster.members.iter().flat_map(|member| &member.node) {
                assert_eq!(
                    node.leader(&topic, 0).map(|leader| leader.node),
                    Some(NodeId(2)),
                    "round {round}"
                );
            }
        }
        cluster.end().await;
    });
}

/// A restarted follower learns the commit index without new writes, so consumers that fetch from it see all records.
#[test]
fn a_restarted_follower_learns_the_commit_index() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(49, 3, Mutation::None).await;
        append(&cluster.wait_for_leader(0).await, 7, 0..10).await;
        cluster.agree().await;
        let follower = (cluster.node_of(&*cluster.wait_for_leader(0).await) + 1) % 3;
        cluster.crash_node(follower, CrashKind::PowerCut).await;
        cluster.heal().await;
        cluster.agree().await;
        cluster.end().await;
    });
}
