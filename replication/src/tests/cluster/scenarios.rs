//! Single faults of a cluster, each with what must come of it.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use log_store::{ReplicaId, Vote, wal::WalRecord};
use openraft::{
    RaftLogReader,
    raft::{AppendEntriesRequest, VoteRequest},
};
use tokio::time::Instant;

use super::{Cluster, Fall, Member, Mutation, contents, copy, on_virtual_time, pass, send};
use crate::{
    Partition, ReplicationError,
    cluster::placement::{Move, Pinning},
    metadata::{Configs, MetadataError, NewTopic},
    raft::{entry::vote_to_raft, log::RaftLog},
    storage::flusher::{AfterDurable, Work},
    tests::{batch, sequenced},
};

/// Appends so many records of an idempotent producer, each in a batch of its own.
async fn append(leader: &Arc<Partition>, producer: i64, sequences: std::ops::Range<i32>) {
    for sequence in sequences {
        let value = format!("{producer}:{sequence} {}", "x".repeat(200));
        leader.append_committed(sequenced(producer, 0, sequence, &[&value])).await.unwrap();
    }
}

/// Two replicas ask for votes in the same term, and one of them wins: the other one, which voted for itself, follows. No node
/// ends, and all replicas open after a restart.
#[test]
fn a_contested_election_ends_nobody() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(1, 3).await;
        cluster.led(0).await;
        for _ in 0..20 {
            let replicas = cluster.network.replicas(cluster.topics[0].id);
            for replica in &replicas[..2] {
                replica.awake().await.unwrap().trigger().elect(false).await.unwrap();
            }
            pass(1000).await;
            cluster.led(0).await.append_committed(batch(&["x"])).await.unwrap();
        }
        cluster.agree().await;
        for at in 0..3 {
            cluster.end_node(at, Fall::PowerCut).await;
        }
        cluster.heal().await;
        let leader = cluster.led(0).await;
        assert_eq!(contents(&leader).len(), 20);
        cluster.end().await;
    });
}

/// The followers of an idle group end their cores. They store the next record all the same, and elect a leader when theirs is gone.
#[test]
fn idle_followers_rest_until_they_are_needed() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(1, 3, Mutation::None).await;
        for sequence in 0..2 {
            append(&cluster.led(0).await, 7, sequence..sequence + 1).await;
            pass(3000).await;
            let replicas = cluster.network.replicas(cluster.topics[0].id);
            assert_eq!(replicas.iter().filter(|replica| replica.core().is_none()).count(), 2);
        }
        let at = cluster.node_of(&*cluster.led(0).await);
        cluster.end_node(at, Fall::PowerCut).await;
        let leader = cluster.led(0).await;
        append(&leader, 7, 1..3).await;
        assert_eq!(contents(&leader).len(), 3);
        cluster.end().await;
    });
}

/// A record that does not fit its group's state would keep the group offline for good. It is not written, and only this
/// group stops.
#[test]
fn a_record_that_does_not_fit_stops_its_group_only() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(2, 1).await;
        let (bad, good) = (cluster.led(0).await, cluster.led(1).await);
        bad.append_committed(batch(&["before"])).await.unwrap();
        let vote = Vote { term: 0, node: 9, committed: false };
        let record = WalRecord::Vote { replica: bad.replica(), vote };
        bad.lane().push(Work::record(record, AfterDurable::Nothing));
        pass(100).await;
        assert!(matches!(bad.offsets(), Err(ReplicationError::Storage(_))));
        good.append_committed(batch(&["x"])).await.unwrap();
        cluster.end_node(0, Fall::PowerCut).await;
        cluster.heal().await;
        assert_eq!(contents(&*cluster.led(0).await), [(0, "before".to_owned())]);
        cluster.end().await;
    });
}

/// A replica was away while its leader removed old records: it gets a snapshot, which begins inside of what was removed. It
/// then knows the producers of purged batches, and frees its own segments later.
#[test]
fn a_snapshot_brings_the_producers() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(3, 3).await;
        let leader = cluster.led(0).await;
        append(&leader, 7, 0..10).await;
        let away = (cluster.node_of(&leader) + 1) % 3;
        cluster.end_node(away, Fall::Killed).await;
        append(&leader, 7, 10..100).await;
        append(&leader, 8, 0..100).await;
        // inside of a segment: the snapshot ends before it
        assert_eq!(leader.trim(185).await.unwrap(), 185);
        // until openraft notices that the replica does not answer
        pass(3000).await;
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
        // the power fails everywhere: nothing but the files knows producer 7
        for at in 0..3 {
            cluster.end_node(at, Fall::PowerCut).await;
        }
        cluster.heal().await;
        let leader = cluster.led(0).await;
        append(&leader, 7, 100..101).await;
        let again =
            leader.append_committed(sequenced(7, 0, 99, &[&format!("7:99 {}", "x".repeat(200))])).await;
        assert_eq!(again.unwrap().base_offset, 99, "the batch is known");
        cluster.end().await;
    });
}

/// A replica loses its power at any moment while it takes a snapshot: it takes the next one, and has what the others have.
///
/// Proves: fault R08.
#[test]
fn a_snapshot_that_is_broken_off_comes_again() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(11, 3).await;
        let leader = cluster.led(0).await;
        let away = (cluster.node_of(&leader) + 1) % 3;
        for step in 0..25 {
            cluster.end_node(away, Fall::PowerCut).await;
            append(&leader, 7, 60 * step..60 * (step + 1)).await;
            leader.trim(-1).await.unwrap();
            // until openraft notices that the replica does not answer
            pass(3000).await;
            cluster.start_node(away).await;
            pass(step as u64 * 4).await;
        }
        cluster.end_node(away, Fall::PowerCut).await;
        cluster.heal().await;
        append(&leader, 7, 1500..1501).await;
        cluster.agree().await;
        cluster.end().await;
    });
}

/// A link that fails five times a second deposes no leader as long as both of its nodes hear the third one.
///
/// Proves: fault N03.
#[test]
fn a_flapping_link_deposes_nobody() {
    on_virtual_time(async {
        let cluster = Cluster::found(12, 3, Mutation::None).await;
        pass(6000).await;
        let leaders = [cluster.led(0).await, cluster.led(1).await];
        let epochs = || leaders.iter().map(|leader| leader.offsets().map(|offsets| offsets.epoch).ok());
        let before: Vec<_> = epochs().collect();
        let own = cluster.members[cluster.node_of(&leaders[0])].id;
        let other = own % 3 + 1;
        for round in 0..600 {
            cluster.network.cut(own, other, round % 2 == 0);
            cluster.network.cut(other, own, round % 2 == 0);
            pass(200).await;
            if round % 10 == 0 {
                append(&leaders[0], 7, round / 10..round / 10 + 1).await;
            }
        }
        assert_eq!(epochs().collect::<Vec<_>>(), before);
        cluster.network.mend();
        cluster.agree().await;
        cluster.end().await;
    });
}

/// Followers remove segments as their leader does, and count their age from when the leader appended them.
#[test]
fn followers_free_segments_too() {
    on_virtual_time(async {
        let cluster = Cluster::start(4, 3).await;
        let leader = cluster.led(0).await;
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
        pass(1000).await;
        for replica in &replicas {
            assert_eq!(replica.log().size(), 0, "{:?}", replica.log().segments());
        }
        cluster.end().await;
    });
}

/// A node starts although none of its peers is there, and serves once a majority is.
#[test]
fn a_node_starts_without_its_peers() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(5, 3).await;
        cluster.led(0).await.append_committed(batch(&["x"])).await.unwrap();
        for at in 0..3 {
            cluster.end_node(at, Fall::PowerCut).await;
        }
        let begun = tokio::time::Instant::now();
        cluster.start_node(0).await;
        assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
        pass(3000).await;
        assert!(cluster.network.leader(cluster.topics[0].id).is_none());
        cluster.start_node(2).await;
        assert_eq!(contents(&*cluster.led(0).await), [(0, "x".to_owned())]);
        cluster.end().await;
    });
}

/// A leader that is cut off does not know what a producer wrote since: it must not end the producer.
#[test]
fn a_leader_without_peers_ends_no_producer() {
    on_virtual_time(async {
        let cluster = Cluster::start(6, 3).await;
        let old = cluster.led(0).await;
        append(&old, 7, 0..3).await;
        let node = cluster.node_of(&old);
        for other in (0..3).filter(|other| *other != node) {
            cluster.network.cut(cluster.members[node].id, cluster.members[other].id, true);
            cluster.network.cut(cluster.members[other].id, cluster.members[node].id, true);
        }
        pass(3000).await;
        let new = cluster.led(0).await;
        assert_ne!(new.replica(), old.replica());
        append(&new, 7, 3..6).await;
        let refused = old.append_committed(sequenced(7, 0, 6, &["x"])).await;
        assert!(matches!(refused, Err(ReplicationError::NotLeader)), "{refused:?}");
        let wrong = new.append_committed(sequenced(7, 0, 9, &["x"])).await;
        assert!(matches!(wrong, Err(ReplicationError::OutOfOrderSequence { expected: 6, .. })), "{wrong:?}");
        cluster.end().await;
    });
}

/// Requests that no replica may answer: of a term that is no leader epoch, for a replica that is offline or unknown.
#[test]
fn impossible_requests_end_no_group() {
    on_virtual_time(async {
        let cluster = Cluster::start(7, 3).await;
        let leader = cluster.led(0).await;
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

/// Entries that were purged are not replaced by later ones.
#[test]
fn a_purged_entry_is_not_skipped() {
    on_virtual_time(async {
        let cluster = Cluster::start(8, 1).await;
        let leader = cluster.led(0).await;
        append(&leader, 7, 0..50).await;
        leader.trim(-1).await.unwrap();
        pass(500).await;
        let (floor, last) = (leader.log().floor().unwrap().index, leader.log().last_log_id().unwrap().index);
        let mut log = RaftLog::new(Arc::clone(&leader));
        assert!(log.limited_get_log_entries(floor, last + 1).await.unwrap().is_empty());
        append(&leader, 7, 50..51).await;
        assert!(!log.limited_get_log_entries(floor + 1, last + 2).await.unwrap().is_empty());
        cluster.end().await;
    });
}

/// A node that was started alone is joined by two others: its topics, its metadata and its old records get three replicas, and
/// survive the first node.
#[test]
fn a_node_alone_is_joined() {
    on_virtual_time(async {
        let mut cluster = Cluster::alone(5).await;
        let leader = cluster.led(0).await;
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
            pass(100).await;
        }
        cluster.agree().await;
        cluster.agree_on_metadata().await;
        assert_eq!(cluster.members[2].node.as_ref().unwrap().context.metadata.members().len(), 3);
        pass(2000).await;
        cluster.end_node(0, Fall::PowerCut).await;
        let leader = cluster.led(0).await;
        append(&leader, 7, 120..121).await;
        let found = contents(&leader);
        assert_eq!(found[..found.len() - 1], expected[..]);
        assert!(cluster.members[1].node.as_ref().unwrap().next_producer_id().await.is_ok());
        cluster.heal().await;
        cluster.agree().await;
        cluster.end().await;
    });
}

/// A follower whose disk is full takes no records, and the others go on. A leader whose disk is full hands over to a node that has room, and
/// leads again later.
#[test]
fn a_full_disk_holds_up_nobody() {
    on_virtual_time(async {
        let cluster = Cluster::found(9, 3, Mutation::None).await;
        let node = |replica: &Arc<Partition>| cluster.members[cluster.node_of(replica)].node.clone().unwrap();
        let first = cluster.led(0).await;
        append(&first, 7, 0..3).await;
        cluster.agree().await;
        let followers = cluster.network.replicas(first.topic_id());
        let follower = followers.iter().find(|it| it.replica() != first.replica()).unwrap();
        let full = node(follower);
        for sequence in 3..13 {
            full.context.space.met_full_disk();
            append(&first, 7, sequence..sequence + 1).await;
            pass(100).await;
        }
        assert_eq!(follower.log().next_offset(), 3);
        full.context.space.forget();
        cluster.agree().await;
        drop(full);

        let full = node(&first);
        let mut leader = cluster.led(0).await;
        for _ in 0..100 {
            full.context.space.met_full_disk();
            pass(100).await;
            leader = cluster.led(0).await;
            if leader.replica() != first.replica() {
                break;
            }
        }
        append(&leader, 7, 13..14).await;
        full.context.space.forget();
        for _ in 0..200 {
            pass(100).await;
            if cluster.led(0).await.replica() == first.replica() {
                break;
            }
        }
        append(&first, 7, 14..15).await;
        cluster.agree().await;
        drop(full);
        cluster.end().await;
    });
}

/// A follower that takes less than is written does not keep the leader from removing old segments. It gets snapshots, and catches up.
///
/// Proves: fault R15.
#[test]
fn a_slow_follower_fills_no_disk() {
    on_virtual_time(async {
        let cluster = Cluster::start(10, 3).await;
        let leader = cluster.led(0).await;
        let slow = (cluster.node_of(&leader) + 1) % 3;
        cluster.network.slow(cluster.members[slow].id, Duration::from_millis(300));
        let writing = join_all((0..10).map(|producer| append(&leader, producer, 0..600)));
        let mut most = 0;
        let trimming = async {
            loop {
                pass(50).await;
                leader.trim(-1).await.unwrap();
                let segments = leader.log().segments();
                most = most.max(segments.last().unwrap().end_offset - segments[0].base_offset);
            }
        };
        tokio::select! { _ = writing => {}, () = trimming => {} }
        assert!(most < 3000, "{most} of 6000 records were there at the same time");
        cluster.network.mend();
        cluster.agree().await;
        cluster.end().await;
    });
}

/// The disk of a node takes ten seconds for each sync: first that of a follower, then that of the leader. Records are acknowledged within
/// five seconds, for two other disks have them.
///
/// Proves: fault D24.
#[test]
fn a_hanging_disk_holds_up_nobody() {
    on_virtual_time(async {
        let cluster = Cluster::found(12, 3, Mutation::None).await;
        let leader = cluster.led(0).await;
        let leader = cluster.node_of(&leader);
        for (round, slow) in (0..).zip([(leader + 1) % 3, leader]) {
            cluster.slow_down(&[cluster.members[slow].id], Duration::from_secs(10));
            let begun = Instant::now();
            for sequence in 0..10 {
                let batch = sequenced(round, 0, sequence, &["x"]);
                while cluster.led(0).await.append_committed(batch.clone()).await.is_err() {
                    pass(10).await;
                }
            }
            assert!(begun.elapsed() < Duration::from_secs(5), "node {slow}: {:?}", begun.elapsed());
            cluster.slow_down(&[], Duration::ZERO);
            pass(30_000).await;
        }
        cluster.agree().await;
        cluster.end().await;
    });
}

/// Three nodes join, all replicas move to them while records come, and the nodes that had them leave the cluster. One of them is cut off
/// while it is taken out, and hears of it later. Another one is started again, and is refused.
///
/// Proves: fault R05, fault R07.
#[test]
fn a_cluster_moves_to_other_nodes() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(14, 3, Mutation::None).await;
        let leader = cluster.led(0).await;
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
                    pass(100).await;
                    continue;
                };
                let state = state.clone();
                let asked = node.alter_broker(Some(id), move |_| Ok::<_, MetadataError>(state)).await;
                if asked.is_ok() {
                    break;
                }
            }
            let node = cluster.members[gone].node.clone().unwrap();
            if gone == 2 {
                for other in 4..=6 {
                    cluster.network.cut(id, other, true);
                    cluster.network.cut(other, id, true);
                }
                while cluster.node(3).metadata().brokers.contains_key(&id) {
                    pass(100).await;
                }
                cluster.network.mend();
            }
            tokio::time::timeout(Duration::from_secs(120), node.taken_out()).await.expect("it is taken out");
            drop(node);
            cluster.end_node(gone, Fall::Killed).await;
            for sequence in gone as i32 * 10..gone as i32 * 10 + 10 {
                // a preferred leader election may come in between, and the batch is then sent again
                let mut attempts = 0..50;
                while cluster
                    .led(0)
                    .await
                    .append_committed(sequenced(8, 0, sequence, &["later"]))
                    .await
                    .is_err()
                {
                    attempts.next().expect("a leader accepts the batch");
                    pass(100).await;
                }
            }
        }
        let node = cluster.elected().await;
        assert_eq!(node.metadata().brokers.keys().copied().collect::<Vec<_>>(), [4, 5, 6]);
        assert_eq!(node.context.metadata.voters().len(), 3);
        drop(node);
        let found = contents(&*cluster.led(0).await);
        assert_eq!(found[..expected.len()], expected[..]);
        assert_eq!(found.len(), expected.len() + 30);
        let refused = cluster.try_boot(0).await;
        assert!(matches!(refused, Err(ReplicationError::Refused(_))), "{:?}", refused.err());
        cluster.network.leave(1);
        cluster.end().await;
    });
}

/// A topic is made while a node is away, and all replicas but the missing one move to others. When the node comes at last, it does
/// not begin a group of its own.
#[test]
fn a_node_that_comes_late_begins_no_group() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(15, 5, Mutation::None).await;
        cluster.end_node(2, Fall::Killed).await;
        let late = NewTopic {
            name: "late".to_owned(),
            partitions: vec![vec![1, 2, 3]],
            configs: Configs::new(),
            is_pinned: true,
        };
        let created = loop {
            if let Some(node) = cluster.controller()
                && let Ok(topic) = node.create_topics(vec![late.clone()], false).await.remove(0)
            {
                break topic;
            }
            pass(100).await;
        };
        cluster.topics.push((*created).clone());
        append(&cluster.led(2).await, 7, 0..20).await;
        let moves =
            vec![Move { topic: created.id, partition: 0, to: Some(vec![4, 5, 3]), pinning: Pinning::Pin }];
        while !cluster.controller().is_some_and(|node| node.leads_metadata())
            || cluster.controller().unwrap().reassign(moves.clone()).await.remove(0).is_err()
        {
            pass(100).await;
        }
        cluster.settle().await;
        let expected = contents(&*cluster.led(2).await);

        let node = cluster.boot(2).await;
        for _ in 0..1000 {
            let here = node.context.replicas.partition(created.id, 0);
            assert!(here.is_none_or(|here| here.offsets().is_err()), "it leads a group of its own");
            pass(1).await;
        }
        cluster.members[2].node = Some(node);
        pass(5000).await;
        assert_eq!(cluster.network.replicas(created.id).len(), 3);
        for replica in cluster.network.replicas(created.id) {
            assert_eq!(contents(&replica), expected);
        }
        cluster.end().await;
    });
}

/// A new leader probes its followers with old entries. It must not take them for far behind, and wait for the throttle.
#[test]
fn a_long_log_does_not_delay_a_new_leader() {
    on_virtual_time(async {
        let mut cluster = Cluster::start(1, 3).await;
        let leader = cluster.led(0).await;
        for _ in 0..400 {
            leader.append_committed(batch(&[&"x".repeat(60_000)])).await.unwrap();
        }
        pass(1000).await;
        cluster
            .members
            .iter()
            .flat_map(|it| &it.node)
            .for_each(|node| node.context.replicas.throttle().set(1000));
        let at = cluster.node_of(&leader);
        drop(leader);
        cluster.end_node(at, Fall::Killed).await;
        let appended = cluster.led(0).await.append_committed(batch(&["next"])).await.unwrap();
        assert_eq!(appended.base_offset, 400);
        cluster.end().await;
    });
}

/// Followers hear what is committed with the next entries, and by a request of its own only before a pause.
#[test]
fn an_append_costs_one_request_for_each_follower() {
    on_virtual_time(async {
        let cluster = Cluster::start(1, 3).await;
        let leader = cluster.led(0).await;
        let before = cluster.network.requests();
        append(&leader, 1, 0..200).await;
        let requests = cluster.network.requests() - before;
        assert!(requests < 450, "{requests} requests, heartbeats included");
        pass(200).await;
        for replica in cluster.network.replicas(leader.topic_id()) {
            assert_eq!(replica.applied_offsets().unwrap(), Some(0..200));
        }
        drop(leader);
        cluster.end().await;
    });
}

/// A report that a group has certain voters comes so late that the group has left them, and is wanted back. It must not end that move:
/// the replicas with the records would be removed.
///
/// Proves: fault R06, fault R09.
#[test]
fn a_late_report_ends_no_later_move() {
    on_virtual_time(async {
        let cluster = Cluster::found(1, 3, Mutation::None).await;
        let (node, topic) = (cluster.elected().await, cluster.topics[0].id);
        let before = node.metadata().next_offset;
        node.reassign(vec![Move { topic, partition: 0, to: Some(vec![2]), pinning: Pinning::Pin }])
            .await
            .remove(0)
            .unwrap();
        let voters = node.metadata().topics_by_id[&topic].wanted(0).map(|it| it.0).collect();
        node.reconfiguration
            .forget_moves(crate::cluster::reconfiguration::report(vec![(topic, 0, voters)], before))
            .await
            .unwrap();
        assert_eq!(node.metadata().topics_by_id[&topic].partitions[0].len(), 3);
        pass(10_000).await;
        assert_eq!(node.metadata().topics_by_id[&topic].partitions[0], [2]);
        drop(node);
        cluster.end().await;
    });
}

/// A new replica gets its records at the throttle's rate, and none while moves are paused.
#[test]
fn a_move_keeps_its_rate_and_can_be_paused() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(1, 3, Mutation::None).await;
        let leader = cluster.led(0).await;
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
        node.reassign(vec![Move { topic, partition: 0, to: Some(vec![1, 2, 4]), pinning: Pinning::Pin }])
            .await
            .remove(0)
            .unwrap();
        pass(3000).await;
        let before = copied();
        pass(10_000).await;
        assert!((9_000_000..=11_000_000).contains(&(copied() - before)), "{before}, {}", copied());
        set("true").await;
        pass(1500).await;
        let before = copied();
        pass(30_000).await;
        leader.append_committed(batch(&["voters go on"])).await.unwrap();
        assert_eq!(copied(), before);
        set("false").await;
        cluster.settle().await;
        assert_eq!(copied(), leader.size());
        drop((node, new, leader));
        cluster.end().await;
    });
}

/// A node whose clock is days ahead of the others' would take their records for old.
#[test]
fn a_wrong_clock_deletes_nothing() {
    on_virtual_time(async {
        const MONTH_MS: i64 = 30 * 86_400_000;
        let cluster = Cluster::found(1, 3, Mutation::None).await;
        let leader = cluster.led(0).await;
        append(&leader, 7, 0..100).await;
        let node = cluster.members[cluster.node_of(&leader)].node.clone().unwrap();
        let set_ahead = async |members: &[&Member]| {
            members.iter().for_each(|member| member.ahead_ms.store(MONTH_MS, Ordering::Relaxed));
            pass(3000).await;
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
    /// Cuts the power of a node and copies its directory. The node starts again.
    async fn back_up(&mut self, at: usize) -> tempfile::TempDir {
        self.end_node(at, Fall::PowerCut).await;
        let kept = tempfile::tempdir().unwrap();
        copy(self.members[at].dir.path(), kept.path());
        self.heal().await;
        kept
    }

    /// Starts nodes, each after a random time. Returns how many nodes serve half a minute later.
    async fn start_at_random(&mut self, nodes: Vec<usize>) -> usize {
        let delays: Vec<_> = nodes.iter().map(|_| self.chance.below(3) * self.chance.below(700)).collect();
        let starts = nodes.iter().zip(delays).map(async |(at, delay)| {
            pass(delay).await;
            tokio::time::timeout(Duration::from_secs(30), self.try_boot(*at)).await
        });
        for (at, started) in nodes.iter().zip(join_all(starts).await) {
            match started {
                Ok(Ok(node)) => self.members[*at].node = Some(node),
                Ok(Err(ReplicationError::Refused(_))) | Err(_) => self.network.leave(*at as i32 + 1),
                Ok(Err(error)) => panic!("seed {}: {error}", self.seed),
            }
        }
        self.alive()
    }
}

/// A node comes back with an old copy of its directory, and has partitions of three replicas, of two and of one. The first get new
/// replicas, the second its forgotten records again, and the third stays as it was in the copy.
///
/// Proves: fault D13, fault D19.
#[test]
fn a_node_that_forgot_rejoins() {
    for seed in 0..6 {
        on_virtual_time(async {
            let mut cluster = Cluster::found(40 + seed, 3, Mutation::None).await;
            let at = seed as usize % 3;
            let (own, other) = (at as i32 + 1, (at as i32 + 1) % 3 + 1);
            for (name, nodes) in [("two", vec![other, own]), ("one", vec![own])] {
                let new = NewTopic {
                    name: name.to_owned(),
                    partitions: vec![nodes],
                    configs: Configs::new(),
                    is_pinned: true,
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
            cluster.put_back(at, &kept).await;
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
            pass(5000).await;
            let brokers = image.brokers.values().map(|it| it.peer.as_ref().unwrap().replica.0);
            let leader = cluster.elected().await;
            assert_eq!(leader.context.metadata.voters(), brokers.collect(), "seed {seed}");
            assert_eq!(leader.context.metadata.members().len(), 3, "seed {seed}");
            drop(leader);
            cluster.end().await;
        });
    }
}

/// Of a partition's three nodes one is down, and one has forgotten. That one removes nothing, and rejoins once the other is back.
#[test]
fn a_node_that_forgot_waits_for_a_majority_of_others() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(47, 5, Mutation::None).await;
        let moves = cluster.topics.iter().map(|it| Move {
            topic: it.id,
            partition: 0,
            to: Some(vec![1, 4, 5]),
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
        cluster.end_node(3, Fall::Killed).await;
        cluster.put_back(4, &kept).await;
        let before = cluster.elected().await.metadata().topics.clone();
        let other = async {
            pass(20_000).await;
            assert_eq!(cluster.elected().await.metadata().topics, before);
            cluster.boot(3).await
        };
        let (forgetful, other) = tokio::join!(cluster.boot(4), other);
        (cluster.members[3].node, cluster.members[4].node) = (Some(other), Some(forgetful));
        cluster.settle().await;
        cluster.agree().await;
        assert_ne!(cluster.elected().await.metadata().topics, before);
        assert_eq!(contents(&*cluster.led(0).await).len(), 30);
        cluster.end().await;
    });
}

/// A node with a partition's only replica starts again and again. That replica leads before the node has joined, and the others ask for
/// the node's leaders at any moment of its start. They always hear of it.
#[test]
fn others_hear_of_a_leader_that_has_no_peers() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(48, 3, Mutation::None).await;
        let single = NewTopic {
            name: "single".to_owned(),
            partitions: vec![vec![2]],
            configs: Configs::new(),
            is_pinned: true,
        };
        let node = cluster.elected().await;
        let topic = node.create_topics(vec![single], false).await.remove(0).unwrap();
        node.reassign(vec![Move { topic: topic.id, partition: 0, to: Some(vec![2]), pinning: Pinning::Pin }])
            .await
            .remove(0)
            .unwrap();
        drop(node);
        for round in 0..20 {
            for at in 0..3 {
                cluster.end_node(at, Fall::Killed).await;
            }
            cluster.heal().await;
            pass(1000).await;
            for node in cluster.members.iter().flat_map(|member| &member.node) {
                assert_eq!(node.leader(&topic, 0).map(|leader| leader.node), Some(2), "round {round}");
            }
        }
        cluster.end().await;
    });
}

/// Three seeds start in any order, and the disks of the first two may be wiped before the third comes. All nodes that serve belong to
/// one cluster; the others are refused, or wait. `ALLUVIUM_SEEDS=0..1000` runs more starts.
#[test]
fn seeds_found_one_cluster() {
    for seed in super::seeds(0..20) {
        on_virtual_time(async {
            let mut cluster = Cluster::unstarted(seed, 3, Mutation::None);
            let late = cluster.chance.below(3) as usize;
            let first = (0..3).filter(|at| *at != late).collect();
            assert_eq!(cluster.start_at_random(first).await, 2, "seed {seed}");
            let mut wiped = 0;
            for at in (0..3).filter(|at| *at != late) {
                if cluster.chance.one_in(2) {
                    cluster.end_node(at, Fall::PowerCut).await;
                    if cluster.chance.one_in(2) {
                        cluster.members[at] = Member::new(at as i32 + 1);
                        wiped += 1;
                    }
                }
            }
            let missing = (0..3).filter(|at| cluster.members[*at].node.is_none()).collect();
            let serving = cluster.start_at_random(missing).await;
            assert!(serving == 3 || wiped == 1, "seed {seed}: {serving} nodes serve");
            pass(5000).await;
            let nodes = cluster.members.iter().flat_map(|member| &member.node);
            let ids: BTreeSet<_> = nodes.map(|node| node.metadata().cluster_id.clone()).collect();
            assert!(ids.len() <= 1, "seed {seed}: clusters {ids:?}");
            cluster.end().await;
        });
    }
}

/// A follower that starts again learns what is committed although nobody writes, so that consumers who read from it get all records.
#[test]
fn a_follower_that_starts_again_hears_what_is_committed() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(49, 3, Mutation::None).await;
        append(&cluster.led(0).await, 7, 0..10).await;
        cluster.agree().await;
        let follower = (cluster.node_of(&*cluster.led(0).await) + 1) % 3;
        cluster.end_node(follower, Fall::PowerCut).await;
        cluster.heal().await;
        cluster.agree().await;
        cluster.end().await;
    });
}
