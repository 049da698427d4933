//! Scenarios with persistent faults. The majority must keep serving, and the last copy of a record must never be
//! deleted.

use std::{
    collections::BTreeSet,
    fs,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::FutureExt;
use log_store::{data_directory::PEER_PROGRESS_FILE, unclaimed::UNCLAIMED};
use openraft::ChangeMembers;
use tokio::time::{Instant, timeout};

use super::{
    Cluster, CrashKind, Member, Mutation, contents,
    faults::{Fault, RESUME_WITHIN, corrupt, segments},
    on_virtual_time, sleep_ms,
};
use crate::{
    Acks, Completion, NodeId,
    cluster::{
        elections::candidate::step_down_and_campaign,
        placement::{Move, Pinning},
    },
    metadata::{Configs, MetadataError, NewTopic},
    partition::Health,
    tests::batch,
    tests::node_ids,
};

const SECOND: Duration = Duration::from_secs(1);

impl Cluster {
    /// Starts three nodes, with the controller as preferred leader of every topic. Also returns the node indexes,
    /// controller first.
    pub(super) async fn led_by_controller(seed: u64) -> (Self, [usize; 3]) {
        let mut cluster = Self::unstarted(seed, 3, Mutation::None);
        cluster.heal().await;
        // Until its first heartbeat, a node counts as down.
        while (0..3).any(|at| (1..=3).any(|id| !cluster.node(at).is_alive(NodeId(id)))) {
            sleep_ms(1).await;
        }
        let first = cluster.elected().await.context.options.broker.id.0 as usize - 1;
        let order = [first, (first + 1) % 3, (first + 2) % 3];
        cluster.create_topics(order.map(|at| NodeId(at as i32 + 1)).into()).await;
        cluster.longest_gap(usize::MAX, 3 * SECOND).await;
        assert_eq!(cluster.node_of(&*cluster.wait_for_leader(0).await), first);
        (cluster, order)
    }

    async fn move_controller(&self, from: usize, to: usize) {
        let successor = (self.members[to].id, self.node(to).context.metadata.replica());
        self.node(from)
            .elections
            .transfer_leadership(Arc::clone(&self.node(from).context.metadata), successor)
            .await;
        sleep_ms(500).await;
    }

    async fn assert_serves(&self, faulty: usize) {
        let gap = self.longest_gap(faulty, 10 * SECOND).await;
        assert!(gap <= RESUME_WITHIN, "no write for {gap:?}");
    }

    /// The contents of the `orders` segments that a node has preserved under `unclaimed/` after removing their replica.
    fn orders_set_aside(&self, at: usize) -> Vec<u8> {
        let mut files = segments(&self.members[at].dir.path().join(UNCLAIMED));
        files.retain(|file| file.to_string_lossy().contains("orders-0"));
        files.iter().flat_map(|file| fs::read(file).unwrap()).collect()
    }

    /// Backs up the leader, and commits a record while one follower is down. Then restores the leader from the backup,
    /// so that the leader loses that record. Leaves all nodes stopped.
    async fn lose_leader_writes(&mut self, [leader, witness, lagging]: [usize; 3]) {
        let kept = self.snapshot(leader);
        self.crash_node(lagging, CrashKind::Killed).await;
        self.wait_for_leader(0).await.append_committed(batch(&["forgotten"])).await.unwrap();
        sleep_ms(2500).await;
        self.restore_backup(leader, &kept).await;
        self.crash_node(witness, CrashKind::Killed).await;
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

/// Tests each fault on a node that is the controller and leads every partition.
fn test_leader_faults(faults: &[Fault]) {
    for (seed, fault) in (60..).zip(faults) {
        on_virtual_time(async {
            let (mut cluster, [leader, ..]) = Cluster::led_by_controller(seed).await;
            cluster.run_with_fault(*fault, leader, async |_| {}).await;
            cluster.recover().await;
            cluster.assert_nothing_lost().await;
            cluster.end().await;
        });
    }
}

#[test]
fn a_leader_with_a_broken_network_is_replaced() {
    test_leader_faults(&[
        Fault::NoOutbound,
        Fault::NoInbound,
        Fault::LargeFramesDropped,
        Fault::StaleName,
        Fault::LateName,
    ]);
}

/// The followers cannot connect to the leader, but the leader can still replicate to them. Clients keep appending. By
/// the time a candidate's vote request arrives, the other follower therefore always has a longer log.
#[test]
fn an_unreachable_busy_leader_transfers_leadership() {
    on_virtual_time(async {
        let (cluster, [leader, second, third]) = Cluster::led_by_controller(94).await;
        let (partition, id) = (cluster.wait_for_leader(0).await, cluster.members[leader].id);
        cluster.network.corrupt_no_frames();
        for other in [second, third] {
            cluster.network.block_calls(cluster.members[other].id, id);
            cluster
                .node(other)
                .context
                .peer_transport
                .as_ref()
                .unwrap()
                .delays_votes
                .store(true, Ordering::Relaxed);
        }
        let busy = async {
            loop {
                partition.append(batch(&["busy"]), Acks::All, Completion::Discard);
                sleep_ms(5).await;
            }
        };
        let watch = async {
            sleep_ms(1600).await;
            assert_eq!(
                cluster.node_of(&*cluster.wait_for_leader(0).await),
                leader,
                "the followers cannot replace it"
            );
            sleep_ms(2400).await;
            assert_ne!(cluster.node_of(&*cluster.wait_for_leader(0).await), leader);
        };
        tokio::select! {
            () = watch => {}
            () = busy => {}
        }
        cluster.assert_serves(leader).await;
        drop(partition);
        cluster.end().await;
    });
}

/// A node that no other node can reach must not start an election. In this test, the other nodes have slow disks, so
/// they are still electing a leader when the unreachable node's election timeout expires.
#[test]
fn a_node_that_no_node_reaches_leaves_elections_to_the_others() {
    on_virtual_time(async {
        let (cluster, [leader, second, third]) = Cluster::led_by_controller(95).await;
        let (partition, others) =
            (cluster.wait_for_leader(0).await, [second, third].map(|at| cluster.members[at].id));
        let before = partition.vote();
        cluster.network.corrupt_no_frames();
        cluster.slow_down(&others, SECOND * 9 / 10);
        for other in &others {
            cluster.network.block_calls(*other, cluster.members[leader].id);
        }
        for _ in 0..120 {
            sleep_ms(50).await;
            assert!(
                partition.vote() == before || partition.vote().unwrap().node != partition.replica().0,
                "it has campaigned"
            );
        }
        cluster.slow_down(&[], Duration::ZERO);
        cluster.assert_serves(leader).await;
        drop(partition);
        cluster.end().await;
    });
}

/// When a node fails to commit on one partition, the idle partitions that it leads fail over too. Otherwise a
/// transaction that writes to those partitions in sequence would wait for one failover after another.
#[test]
fn idle_leaders_follow_one_that_could_not_commit() {
    on_virtual_time(async {
        let (cluster, [leader, other, _]) = Cluster::led_by_controller(96).await;
        cluster.network.corrupt_no_frames();
        cluster.network.drop_large_frames(cluster.members[leader].id);
        let begun = Instant::now();
        while cluster.write(other, cluster.topics[0].id).await.is_none() {
            assert!(begun.elapsed() < RESUME_WITHIN);
            sleep_ms(50).await;
        }
        sleep_ms(2000).await;
        assert!(cluster.write(other, cluster.topics[1].id).await.is_some());
        cluster.end_faults();
        cluster.end().await;
    });
}

#[test]
fn a_leader_with_a_broken_disk_is_replaced() {
    test_leader_faults(&[Fault::HungDisk, Fault::SlowDisk, Fault::FullDisk, Fault::CorruptByte]);
}

/// One of three replicas has a disk so slow that it cannot vote in time. Of the two healthy replicas, one has the
/// longest log and the other has the highest term. A leader must still be elected.
#[test]
fn a_replica_that_cannot_win_does_not_use_up_every_term() {
    for round_time in [40 * SECOND, SECOND * 3 / 2] {
        on_virtual_time(async {
            let (cluster, [behind, slow, ahead]) = Cluster::led_by_controller(90).await;
            let topic = &cluster.topics[0];
            cluster.node(behind).move_leader(topic, 0, cluster.members[ahead].id).await.unwrap();
            sleep_ms(200).await;
            let replica = |at| cluster.node(at).partition(topic.id, 0).unwrap();
            let reject_entries = |is_on: bool| {
                for at in [behind, slow] {
                    let id = if is_on { replica(at).replica().0 } else { 0 };
                    cluster
                        .node(at)
                        .context
                        .peer_transport
                        .as_ref()
                        .unwrap()
                        .rejects_entries_of
                        .store(id, Ordering::Relaxed);
                }
            };
            reject_entries(true);
            timeout(SECOND / 10, replica(ahead).append_committed(batch(&["uncommitted"]))).await.unwrap_err();
            cluster.slow_down(&[cluster.members[slow].id], round_time);
            for _ in 0..3 {
                cluster.node(behind).elections.take_over(replica(behind).replica()).await;
                sleep_ms(20).await;
            }
            reject_entries(false);
            cluster.assert_serves(slow).await;
            cluster.slow_down(&[], Duration::ZERO);
            cluster.end().await;
        });
    }
}

/// An election needs three disk syncs: for the voter's vote, for the winner's own vote and for the new leader's first
/// entry. The election completes even if each sync takes most of the election timeout.
#[test]
fn an_election_ends_although_all_disks_are_slow() {
    for round_ms in [200, 300, 450] {
        on_virtual_time(async {
            let (mut cluster, [leader, other, _]) = Cluster::led_by_controller(91).await;
            let epoch = cluster.wait_for_leader(0).await.offsets().unwrap().epoch;
            cluster.slow_down(&node_ids(1..=3), Duration::from_millis(round_ms));
            cluster.crash_node(leader, CrashKind::Killed).await;
            let gap = cluster.longest_gap(leader, 20 * SECOND).await;
            let replica = cluster.node(other).partition(cluster.topics[0].id, 0).unwrap();
            let terms = replica.vote().unwrap().term - epoch.term();
            assert!(
                gap < 12 * SECOND && terms < 3,
                "{terms} terms and no write for {gap:?} with rounds of {round_ms} ms"
            );
            drop(replica);
            cluster.slow_down(&[], Duration::ZERO);
            cluster.end().await;
        });
    }
}

/// A new leader stays leader even if probing for the followers' log ends takes longer than the election timeout.
#[test]
fn a_new_leader_with_a_long_log_is_not_deposed() {
    on_virtual_time(async {
        let (cluster, [leader, other, _]) = Cluster::led_by_controller(97).await;
        cluster.network.corrupt_no_frames();
        let (old, record) = (cluster.wait_for_leader(0).await, batch(&["x"]));
        for _ in 0..25 {
            let appends = (0..200).map(|_| old.append_committed(record.clone()));
            futures_util::future::try_join_all(appends).await.unwrap();
        }
        cluster.network.delay_transfers(Duration::from_millis(60));
        let new = cluster.node(other).partition(cluster.topics[0].id, 0).unwrap();
        let (epoch, begun) = (old.offsets().unwrap().epoch, Instant::now());
        cluster
            .node(leader)
            .elections
            .transfer_leadership(old, (cluster.members[other].id, new.replica()))
            .await;
        assert_eq!(cluster.wait_for_leader(0).await.offsets().unwrap().epoch.term(), epoch.term() + 1);
        assert!(begun.elapsed() > SECOND, "the probes took only {:?}", begun.elapsed());
        drop(new);
        cluster.network.delay_transfers(Duration::ZERO);
        cluster.end().await;
    });
}

/// A crashed Raft task is restarted, even on a follower where no write arrives to reveal the crash.
#[test]
fn crashed_raft_tasks_are_restarted() {
    test_leader_faults(&[Fault::RaftTasksCrash]);
    on_virtual_time(async {
        let (cluster, [_, follower, _]) = Cluster::led_by_controller(70).await;
        let replica = cluster.node(follower).partition(cluster.topics[0].id, 0).unwrap();
        let raft_handle = replica.awake().await.unwrap();
        raft_handle.shutdown().await.unwrap();
        sleep_ms(8000).await;
        drop(raft_handle);
        assert!(replica.awake().await.unwrap().is_initialized().await.unwrap());
        cluster.end().await;
    });
}

#[test]
fn disks_that_stall_together_cause_no_election() {
    on_virtual_time(async {
        let (cluster, _) = Cluster::led_by_controller(71).await;
        let leader = cluster.wait_for_leader(0).await;
        let epoch = leader.offsets().unwrap().epoch;
        cluster.slow_down(&node_ids(1..=3), 4 * SECOND);
        cluster.longest_gap(usize::MAX, 20 * SECOND).await;
        cluster.slow_down(&[], Duration::ZERO);
        cluster.assert_serves(usize::MAX).await;
        assert_eq!(leader.offsets().unwrap().epoch, epoch);
        cluster.end().await;
    });
}

/// One of three nodes is down, so no node can relay between the other two. If their connection silently drops traffic,
/// they must reopen it.
#[test]
fn a_silent_connection_is_replaced() {
    on_virtual_time(async {
        let (mut cluster, [.., down]) = Cluster::led_by_controller(89).await;
        cluster.crash_node(down, CrashKind::Killed).await;
        cluster.network.silence_connections(Duration::ZERO);
        let gap = cluster.longest_gap(down, 10 * SECOND).await;
        assert!(SECOND < gap && gap < 3 * SECOND, "no write for {gap:?}");
        cluster.end().await;
    });
}

/// A node detects that its connection for forwarded requests is dead. Heartbeats cannot reveal this, because they use
/// another connection. Nor can a late response, because a forwarded request may take arbitrarily long.
#[test]
fn a_silent_connection_for_forwarded_requests_is_replaced() {
    on_virtual_time(async {
        let (cluster, [controller, other, _]) = Cluster::led_by_controller(92).await;
        cluster.network.corrupt_no_frames();
        let id = cluster.members[controller].id;
        cluster.node(controller).set_client_handler(Arc::new(|request, _| async { Some(request) }.boxed()));
        let forward =
            async || cluster.node(other).forward_to_node(id, "request".into(), SECOND / 5).await.is_ok();
        // Forwarded requests take turns on the connections. There is one for each worker.
        let on_all = async || futures_util::future::join_all([(); 4].map(|()| forward())).await;
        assert_eq!(on_all().await, [true; 4]);
        sleep_ms(300).await;
        cluster.network.silence_connections(SECOND / 4);
        assert!(on_all().await.contains(&false));
        let begun = Instant::now();
        while on_all().await.contains(&false) {
            assert!(begun.elapsed() < 3 * SECOND);
            sleep_ms(50).await;
        }
        cluster.end().await;
    });
}

#[test]
fn nodes_that_reach_the_metadata_quorum_are_not_cut_off() {
    on_virtual_time(async {
        let (mut cluster, _) = Cluster::led_by_controller(93).await;
        cluster.members.push(Member::new(4));
        cluster.heal().await;
        sleep_ms(2000).await;
        for at in [3, 2] {
            cluster.crash_node(at, CrashKind::Killed).await;
        }
        sleep_ms(5000).await;
        assert!(!cluster.node(0).has_stale_view());
        cluster.crash_node(1, CrashKind::Killed).await;
        sleep_ms(3000).await;
        assert!(cluster.node(0).has_stale_view());
        cluster.end().await;
    });
}

/// The link between the controller and one other node is cut. The two must then communicate through the third node.
/// Once the link is restored, they must use it directly again.
#[test]
fn a_cut_link_is_relayed() {
    on_virtual_time(async {
        let (cluster, [controller, far, _]) = Cluster::led_by_controller(72).await;
        let (controller, far) = (cluster.node(controller), cluster.node(far));
        let ids = [&controller, &far].map(|node| node.context.options.broker.id);
        cluster.network.sever(ids[0], ids[1]);
        let new = NewTopic {
            name: "new".to_owned(),
            partitions: vec![vec![ids[0]]],
            configs: Configs::new(),
            is_pinned: true,
            is_automatic: false,
        };
        let topic = controller.create_topics(vec![new], false).await.remove(0).unwrap();
        sleep_ms(4000).await;
        assert!(far.confirmed_metadata().await.unwrap().topics.contains_key("new"));
        assert_eq!(far.leader(&topic, 0).map(|leader| leader.node), Some(ids[0]));
        assert!(controller.is_alive(ids[1]) && controller.is_metadata_leader());
        let relay = || far.context.peer_transport.as_ref().unwrap().relay_of(&super::address(ids[0]));
        assert!(relay().is_some());
        cluster.network.heal_all();
        sleep_ms(8000).await;
        assert_eq!(relay(), None);
        drop((controller, far));
        cluster.end().await;
    });
}

/// Two nodes restart with swapped addresses, and DNS catches up three seconds later.
#[test]
fn stale_names_split_no_cluster() {
    on_virtual_time(async {
        let (mut cluster, [_, a, b]) = Cluster::led_by_controller(73).await;
        let ids = [a, b].map(|at| cluster.members[at].id);
        cluster.crash_node(a, CrashKind::Killed).await;
        cluster.crash_node(b, CrashKind::Killed).await;
        cluster.network.misdirect(ids[0], ids[1]);
        cluster.network.misdirect(ids[1], ids[0]);
        let names = async {
            sleep_ms(3000).await;
            cluster.network.heal_all();
        };
        let started = timeout(20 * SECOND, async { tokio::join!(cluster.boot(a), cluster.boot(b), names) });
        let (first, second, ()) = started.await.expect("both nodes join");
        (cluster.members[a].node, cluster.members[b].node) = (Some(first), Some(second));
        cluster.recover().await;
        sleep_ms(8000).await;
        for at in 0..3 {
            let node = cluster.node(at);
            assert_eq!(node.membership.live_peers().len(), 2);
            assert!((1..=3).all(|id| {
                node.context.peer_transport.as_ref().unwrap().relay_of(&super::address(NodeId(id))).is_none()
            }));
        }
        cluster.end().await;
    });
}

/// A deposed controller still believes that it leads, and has not seen a topic that its successor created. It must not
/// conclude that the topic was deleted.
#[test]
fn only_a_quorum_confirms_the_metadata() {
    on_virtual_time(async {
        let (cluster, [old, a, b]) = Cluster::led_by_controller(74).await;
        let (old, others) = (cluster.node(old), [a, b].map(|at| cluster.members[at].id));
        for other in &others {
            cluster.network.sever(old.context.options.broker.id, *other);
        }
        sleep_ms(5000).await;
        let new = NewTopic {
            name: "new".to_owned(),
            partitions: vec![others.into()],
            configs: Configs::new(),
            is_pinned: true,
            is_automatic: false,
        };
        let controller =
            [a, b].map(|at| cluster.node(at)).into_iter().find(|it| it.is_metadata_leader()).unwrap();
        controller.create_topics(vec![new], false).await.remove(0).unwrap();
        assert!(old.is_metadata_leader() && old.complete_metadata().is_none());
        assert!(old.confirmed_metadata().await.is_err());
        cluster.network.heal_all();
        sleep_ms(8000).await;
        assert!(old.confirmed_metadata().await.unwrap().topics.contains_key("new"));
        drop((old, controller));
        cluster.end().await;
    });
}

/// The controller is replaced if its heartbeats reach the other nodes but a large metadata record does not.
#[test]
fn a_controller_that_commits_nothing_is_replaced() {
    on_virtual_time(async {
        let (cluster, [at, other, _]) = Cluster::led_by_controller(86).await;
        cluster.network.corrupt_no_frames();
        cluster.network.drop_large_frames(cluster.members[at].id);
        let (old, begun) = (cluster.node(at), Instant::now());
        let large = NewTopic {
            name: "large".to_owned(),
            partitions: vec![node_ids([1, 2, 3]); 100],
            configs: Configs::new(),
            is_pinned: true,
            is_automatic: false,
        };
        assert!(timeout(SECOND, old.create_topics(vec![large], false)).await.is_err());
        while cluster.node(other).controller_client.request_producer_ids().await.is_err() {
            assert!(begun.elapsed() < 2 * RESUME_WITHIN, "no controller");
        }
        assert!(!old.is_metadata_leader());
        drop(old);
        cluster.end().await;
    });
}

/// A controller that is elected but never becomes active is replaced. In this test, the network drops large frames, and
/// the only follower that the new controller reaches lacks a large entry. That connection therefore keeps failing and
/// reconnecting.
#[test]
fn a_controller_that_cannot_begin_is_replaced() {
    on_virtual_time(async {
        let (cluster, [at, next, other]) = Cluster::led_by_controller(90).await;
        cluster.network.corrupt_no_frames();
        let large = NewTopic {
            name: "large".to_owned(),
            partitions: vec![node_ids([1, 2, 3]); 100],
            configs: Configs::new(),
            is_pinned: true,
            is_automatic: false,
        };
        let id = |at: usize| cluster.members[at].id;
        cluster.network.cut(id(at), id(other), true);
        cluster.node(at).create_topics(vec![large], false).await.remove(0).unwrap();
        cluster.network.drop_large_frames(id(next));
        cluster.network.cut(id(next), id(at), true);
        cluster.move_controller(at, next).await;
        cluster.network.cut(id(at), id(other), false);
        assert!(cluster.node(next).context.metadata.is_elected() && !cluster.node(next).is_metadata_leader());
        let begun = Instant::now();
        while cluster.node(other).controller_client.request_producer_ids().await.is_err() {
            assert!(begun.elapsed() < 2 * RESUME_WITHIN, "no controller");
        }
        cluster.end().await;
    });
}

#[test]
fn a_demoted_controller_is_replaced() {
    on_virtual_time(async {
        let (cluster, [at, other, _]) = Cluster::led_by_controller(75).await;
        let metadata = Arc::clone(&cluster.node(at).context.metadata);
        let mut voters: BTreeSet<u64> = metadata.voters();
        voters.remove(&metadata.replica().0);
        metadata
            .raft_handle()
            .unwrap()
            .change_membership(ChangeMembers::ReplaceAllVoters(voters), true)
            .await
            .unwrap();
        assert!(cluster.node(other).controller_client.request_producer_ids().await.is_ok());
        cluster.end().await;
    });
}

/// The followers' disks fill up, then the leader's, and the leader restarts. Records stay readable, and retention frees
/// space.
#[test]
fn full_disks_can_be_trimmed() {
    on_virtual_time(async {
        let (mut cluster, [first, a, b]) = Cluster::led_by_controller(76).await;
        let leader = cluster.wait_for_leader(0).await;
        cluster.fill_disk(a);
        cluster.fill_disk(b);
        let accepted = timeout(SECOND, leader.append_committed(batch(&["accepted"]))).await;
        accepted.expect("what the leader has accepted commits").unwrap();
        sleep_ms(500).await;
        assert!(cluster.node(first).followers_are_full(&leader));
        assert_eq!(timeout(SECOND, leader.trim(3)).await.expect("a trim commits").unwrap(), 3);
        drop(leader);
        cluster.crash_node(first, CrashKind::Killed).await;
        sleep_ms(3000).await;
        let leader = cluster.wait_for_leader(0).await;
        assert_eq!(contents(&leader).last().unwrap().1, "accepted");
        timeout(SECOND, leader.trim(-1)).await.expect("a trim commits").unwrap();
        drop(leader);
        cluster.recover().await;
        cluster.assert_serves(usize::MAX).await;
        cluster.end().await;
    });
}

#[test]
fn a_partition_without_a_quorum_delays_no_other_retention() {
    on_virtual_time(async {
        let (mut cluster, [first, _, dead]) = Cluster::led_by_controller(77).await;
        let node = cluster.node(first);
        let nodes = [first, dead].map(|at| cluster.members[at].id);
        let two = NewTopic {
            name: "two".to_owned(),
            partitions: vec![nodes.into(); 8],
            configs: Configs::new(),
            is_pinned: true,
            is_automatic: false,
        };
        let two = node.create_topics(vec![two], false).await.remove(0).unwrap();
        for index in 0..8 {
            node.partition(two.id, index).unwrap().append_committed(batch(&["x"])).await.unwrap();
        }
        let expire = Configs::from([("log.retention.ms".to_owned(), "1".to_owned())]);
        node.alter_broker(None, |_| Ok::<_, MetadataError>(expire)).await.unwrap();
        cluster.crash_node(dead, CrashKind::Killed).await;
        for _ in 0..2 {
            cluster.longest_gap(dead, SECOND).await;
            let run = timeout(2 * SECOND, node.retention((node.context.options.now)() + 1000, i64::MAX));
            run.await.expect("a run ends");
            let offsets = cluster.wait_for_leader(0).await.offsets().unwrap();
            assert_eq!(offsets.log_start, offsets.high_watermark);
        }
        drop(node);
        cluster.end().await;
    });
}

/// A follower catches up despite two obstacles. Retention runs three times a second and keeps deleting the entries that
/// the follower needs. Also, the leader's retry backoff has grown to one second.
#[test]
fn a_follower_catches_up_although_retention_runs_often() {
    on_virtual_time(async {
        let (cluster, [_, offline, _]) = Cluster::led_by_controller(87).await;
        let leader = cluster.wait_for_leader(0).await;
        let traffic = async {
            for round in 0..u32::MAX {
                sleep_ms(100).await;
                let appended = leader.append_committed(batch(&[&"x".repeat(2000)])).await.unwrap();
                if round % 3 == 0 {
                    leader.trim((appended.base_offset - 40).max(0)).await.unwrap();
                }
            }
        };
        let returns = async {
            let rejects = |it| {
                cluster
                    .node(offline)
                    .context
                    .peer_transport
                    .as_ref()
                    .unwrap()
                    .rejects_entries_of
                    .store(it, Ordering::Relaxed)
            };
            rejects(cluster.topics[0].replicas[0][1].0);
            sleep_ms(8000).await;
            rejects(0);
            sleep_ms(8000).await;
            leader.in_sync()
        };
        tokio::select! { in_sync = returns => assert_eq!(in_sync & 0b111, 0b111), () = traffic => {} }
        drop(leader);
        cluster.end().await;
    });
}

/// A reassignment waits unless a majority of its target replicas is alive. The test covers two cases: a target
/// replica's node is dead, or the node is alive but the replica is offline.
#[test]
fn a_reassignment_does_not_count_on_a_dead_replica() {
    for is_node_down in [true, false] {
        on_virtual_time(async {
            let (mut cluster, [first, _, dead]) = Cluster::led_by_controller(78).await;
            let (topic, nodes) = (cluster.topics[0].id, [first, dead].map(|at| cluster.members[at].id));
            sleep_ms(2000).await;
            if is_node_down {
                cluster.crash_node(dead, CrashKind::Killed).await;
            } else {
                cluster.node(dead).partition(topic, 0).unwrap().fail("planted");
            }
            let to = Move { topic, partition: 0, to: Some(nodes.into()), pinning: Pinning::Pin };
            cluster.node(first).reassign(vec![to]).await.remove(0).unwrap();
            sleep_ms(4000).await;
            cluster.assert_serves(dead).await;
            cluster.end().await;
        });
    }
}

/// One follower lags, because the replication throttle is far below the write rate. Then the in-sync follower dies, so
/// commits depend on the lagging follower. The throttle must not delay those commits.
#[test]
fn the_throttle_delays_no_commit() {
    on_virtual_time(async {
        let (mut cluster, [first, a, b]) = Cluster::led_by_controller(79).await;
        let leader = cluster.wait_for_leader(0).await;
        let slow = Configs::from([("leader.replication.throttled.rate".to_owned(), "10000".to_owned())]);
        cluster.node(first).alter_broker(None, |_| Ok::<_, MetadataError>(slow)).await.unwrap();
        cluster.crash_node(b, CrashKind::Killed).await;
        let large = batch(&[&"x".repeat(60_000)]);
        let appends =
            futures_util::future::try_join_all((0..150).map(|_| leader.append_committed(large.clone())));
        timeout(10 * SECOND, appends).await.expect("uncommitted records are not throttled").unwrap();
        cluster.heal().await;
        sleep_ms(3000).await;
        assert!(cluster.node(b).partition(leader.topic_id(), 0).unwrap().size() < 4 << 20, "it is throttled");
        cluster.crash_node(a, CrashKind::Killed).await;
        let begun = Instant::now();
        leader.append_committed(batch(&["next"])).await.unwrap();
        assert!(begun.elapsed() <= RESUME_WITHIN, "{:?}", begun.elapsed());
        cluster.end().await;
    });
}

/// Two replicas are corrupt. While the first is being replaced, the second becomes leader. As it replicates its log to
/// the replacement, the new leader reads its own corrupt byte.
#[test]
fn two_corrupt_replicas_are_replaced_in_turn() {
    on_virtual_time(async {
        let (mut cluster, [first, second, _]) = Cluster::led_by_controller(80).await;
        // Checkpoint first, so that the segments are on disk and recovery cannot repair them from the WAL.
        for (at, segment) in [(first, 0), (second, 2)] {
            cluster.node(at).context.flusher.checkpoint_now();
            corrupt(&segments(&cluster.members[at].dir.path().join("orders-0"))[segment]);
        }
        let replicas = cluster.topics[0].replicas[0].clone();
        cluster.scrub(first);
        let is_set_aside = async {
            while cluster.set_aside(first).is_empty() {
                sleep_ms(10).await;
            }
        };
        let (gap, kept) =
            tokio::join!(cluster.longest_gap(usize::MAX, 40 * SECOND), timeout(20 * SECOND, is_set_aside));
        assert!(gap <= RESUME_WITHIN && kept.is_ok(), "{gap:?}, {kept:?}");
        cluster.recover().await;
        let now = cluster.elected().await.metadata().topics["orders"].replicas[0].clone();
        assert_eq!([0, 1, 2].map(|at| now[at] == replicas[at]), [false, false, true]);
        cluster.assert_nothing_lost().await;
        sleep_ms(6000).await;
        assert_eq!([first, second].map(|at| cluster.set_aside(at).len()), [0, 0], "their successors vote");
        cluster.end().await;
    });
}

/// A reassignment must not leave a partition with only a corrupt replica. The corruption is still undetected when the
/// reassignment starts, and the corrupt replica's node restarts while the reassignment is pending.
#[test]
fn a_reassignment_keeps_an_intact_replica() {
    on_virtual_time(async {
        let (mut cluster, [first, second, _]) = Cluster::led_by_controller(88).await;
        let (topic, ids) = (cluster.topics[0].id, [first, second].map(|at| cluster.members[at].id));
        let reassign = async |cluster: &Cluster, to: &[NodeId]| {
            let to = Move { topic, partition: 0, to: Some(to.into()), pinning: Pinning::Pin };
            cluster.elected().await.reassign(vec![to]).await.remove(0).unwrap();
            sleep_ms(10_000).await;
        };
        reassign(&cluster, &ids).await;
        cluster.node(first).context.flusher.checkpoint_now();
        corrupt(&segments(&cluster.members[first].dir.path().join("orders-0"))[0]);
        reassign(&cluster, &ids[..1]).await;
        cluster.crash_node(first, CrashKind::Killed).await;
        cluster.heal().await;
        sleep_ms(15_000).await;
        let intact = cluster.node(second).partition(topic, 0).expect("the intact replica is kept");
        let epoch = intact.offsets().expect("it leads").epoch;
        sleep_ms(10_000).await;
        assert_eq!(intact.offsets().unwrap().epoch, epoch, "it remains the leader");
        drop(intact);
        // The documented fix: reassign the partition away from the node, then back.
        reassign(&cluster, &ids[1..]).await;
        reassign(&cluster, &ids).await;
        assert_eq!(cluster.node(first).partition(topic, 0).unwrap().health(), Health::Healthy);
        cluster.assert_nothing_lost().await;
        cluster.end().await;
    });
}

/// A node that leads many partitions must transfer their leadership when its disk fills. Here both followers are on
/// probation after a disk stall, so they would normally be avoided as leaders.
#[test]
fn a_full_leader_hands_over_to_nodes_on_probation() {
    on_virtual_time(async {
        let (cluster, order @ [leader, a, b]) = Cluster::led_by_controller(89).await;
        cluster.network.corrupt_no_frames();
        let partitions = vec![order.map(|at| cluster.members[at].id).into(); 160];
        let many = NewTopic {
            name: "many".to_owned(),
            partitions,
            configs: Configs::new(),
            is_pinned: true,
            is_automatic: false,
        };
        cluster.node(leader).create_topics(vec![many], false).await.remove(0).unwrap();
        for at in [a, b] {
            cluster.slow_down(&[cluster.members[at].id], 4 * SECOND);
            cluster.longest_gap(at, 3 * SECOND).await;
            cluster.slow_down(&[], Duration::ZERO);
            cluster.longest_gap(at, 7 * SECOND).await;
            assert!(cluster.node(at).context.replicas.progress().is_on_probation());
        }
        cluster.fill_disk(leader);
        sleep_ms(2000).await;
        assert!(cluster.node(leader).context.replicas.partitions().iter().all(|it| !it.is_leader()));
        cluster.assert_serves(leader).await;
        let partitions = vec![order.map(|at| cluster.members[at].id).into()];
        for name in ["new", "newer"] {
            let new = NewTopic {
                name: name.to_owned(),
                partitions: partitions.clone(),
                configs: Configs::new(),
                is_pinned: true,
                is_automatic: false,
            };
            let topic = cluster.elected().await.create_topics(vec![new], false).await.remove(0).unwrap();
            sleep_ms(1500).await;
            assert!(cluster.write(a, topic.id).await.is_some(), "a new partition leaves the full disk too");
        }
        cluster.end().await;
    });
}

#[test]
fn a_replaced_replica_makes_room_for_its_successor() {
    on_virtual_time(async {
        let (mut cluster, [_, second, _]) = Cluster::led_by_controller(84).await;
        cluster.node(second).context.flusher.checkpoint_now();
        corrupt(&segments(&cluster.members[second].dir.path().join("orders-0"))[0]);
        let old = cluster.topics[0].replicas[0][1];
        cluster.fill_disk(second);
        cluster.scrub(second);
        sleep_ms(20_000).await;
        let image = cluster.elected().await.metadata();
        let orders = &image.topics["orders"];
        assert!(orders.is_moving(0) && orders.replica(0, cluster.members[second].id) != Some(old));
        assert_eq!(cluster.set_aside(second), [""; 0]);
        cluster.recover().await;
        cluster.assert_nothing_lost().await;
        cluster.end().await;
    });
}

/// Two partitions share a congested link, and each waits more than three seconds to send. This must not cause an
/// election.
#[test]
fn congestion_causes_no_election() {
    on_virtual_time(async {
        let (cluster, _) = Cluster::led_by_controller(85).await;
        cluster.network.corrupt_no_frames();
        cluster.network.limit_bandwidth(600_000);
        let (leaders, large) = (
            [cluster.wait_for_leader(0).await, cluster.wait_for_leader(1).await],
            batch(&[&"x".repeat(60_000)]),
        );
        let epochs = || leaders.each_ref().map(|leader| leader.offsets().map(|it| it.epoch).ok());
        let before = epochs();
        let appends = (0..140).map(|at| leaders[at % 2].append_committed(large.clone()));
        futures_util::future::try_join_all(appends).await.unwrap();
        assert_eq!(epochs(), before);
        assert!(cluster.members.iter().flat_map(|it| &it.node).all(|node| {
            !node.events().iter().any(|event| format!("{event:?}").contains("leaders cannot commit"))
        }));
        drop(leaders);
        cluster.end().await;
    });
}

/// Lost writes are detected even on a node that led every partition, and so never responded to a Raft request.
#[test]
fn lost_writes_on_a_leader_are_detected() {
    on_virtual_time(async {
        let (mut cluster, order) = Cluster::led_by_controller(81).await;
        cluster.lose_leader_writes(order).await;
        cluster.recover().await;
        assert_eq!(contents(&*cluster.wait_for_leader(0).await).last().unwrap().1, "forgotten");
        cluster.assert_nothing_lost().await;
        cluster.end().await;
    });
}

/// The leader loses acknowledged records, and no node detects the loss. Only one other node has those records, and it
/// is down while the cluster continues without them. When that node returns, its replica has diverged from the leader.
/// The replica's files must be kept.
#[test]
fn a_replica_that_diverged_keeps_its_files() {
    on_virtual_time(async {
        let (mut cluster, order @ [leader, witness, lagging]) = Cluster::led_by_controller(82).await;
        cluster.node(witness).context.flusher.checkpoint_now();
        let kept = cluster.snapshot(leader);
        cluster.crash_node(lagging, CrashKind::Killed).await;
        cluster.wait_for_leader(0).await.append_committed(batch(&["forgotten"])).await.unwrap();
        sleep_ms(500).await;
        // The checkpoint persists the commit index.
        cluster.node(witness).context.flusher.checkpoint_now();
        for at in order {
            cluster.crash_node(at, CrashKind::PowerCut).await;
            _ = fs::remove_file(cluster.members[at].dir.path().join(PEER_PROGRESS_FILE));
        }
        cluster.restore_backup(leader, &kept).await;
        cluster.start_nodes(vec![leader, lagging]).await;
        cluster.assert_serves(witness).await;
        cluster.heal().await;
        sleep_ms(2000).await;
        assert_eq!(
            cluster.node(witness).partition(cluster.topics[0].id, 0).unwrap().health(),
            Health::Corrupt
        );
        cluster.recover().await;
        sleep_ms(20_000).await;
        assert!(contains(&cluster.orders_set_aside(witness), "forgotten"));
        cluster.end().await;
    });
}

/// A committed record survives only on the `witness` node. The record was committed after that node's last checkpoint.
/// The test covers three cases:
/// - The new leader's entry at the record's index is from a newer term.
/// - The new leader's entry at that index is from an older term.
/// - The new leader was elected in the same term as the record.
#[test]
fn a_killed_replica_remembers_what_was_committed() {
    for (stale_entries, has_new_epoch) in [(0, true), (5, true), (5, false)] {
        on_virtual_time(async {
            let (mut cluster, [lagging, restored, witness]) = Cluster::led_by_controller(91).await;
            cluster.move_controller(lagging, witness).await;
            let kept = cluster.snapshot(restored);
            let id = |at: usize| NodeId(at as i32 + 1);
            for at in [restored, witness] {
                cluster.network.sever(id(lagging), id(at));
            }
            let deposed = cluster.wait_for_leader(0).await;
            for _ in 0..stale_entries {
                timeout(SECOND / 100, deposed.append_committed(batch(&["stale"]))).await.unwrap_err();
            }
            drop(deposed);
            cluster.crash_node(lagging, CrashKind::Killed).await;
            cluster.network.heal_all();
            cluster.wait_for_leader(0).await.append_committed(batch(&["forgotten"])).await.unwrap();
            sleep_ms(2500).await;
            cluster.restore_backup(restored, &kept).await;
            cluster.crash_node(witness, CrashKind::Killed).await;
            cluster.start_nodes(vec![lagging, restored]).await;
            if has_new_epoch {
                step_down_and_campaign(&cluster.wait_for_leader(0).await).await;
            }
            cluster.assert_serves(witness).await;
            cluster.crash_node(restored, CrashKind::Killed).await;
            cluster.start_nodes(vec![witness]).await;
            sleep_ms(10_000).await;
            let replica = cluster.node(witness).partition(cluster.topics[0].id, 0).unwrap();
            assert!(replica.has_diverged(), "{stale_entries} stale entries, new epoch: {has_new_epoch}");
            assert!(contents(&replica).iter().any(|(_, value)| value == "forgotten"));
            drop(replica);
            cluster.end().await;
        });
    }
}

/// A node that lost acknowledged writes still holds the last intact copy of some records, because the second replica is
/// offline and the third lags. The node must keep its files and wait to rejoin.
#[test]
fn rejoining_keeps_the_last_copy() {
    on_virtual_time(async {
        let (mut cluster, [leader, forgetful, lagging]) = Cluster::led_by_controller(83).await;
        cluster.crash_node(lagging, CrashKind::Killed).await;
        cluster.wait_for_leader(0).await.append_committed(batch(&["precious"])).await.unwrap();
        cluster.node(forgetful).context.flusher.checkpoint_now();
        let kept = cluster.snapshot(forgetful);
        cluster.longest_gap(lagging, 2 * SECOND).await;
        cluster.restore_backup(forgetful, &kept).await;
        cluster.node(leader).partition(cluster.topics[0].id, 0).unwrap().fail("planted");
        cluster.start_nodes(vec![lagging]).await;
        assert!(timeout(30 * SECOND, cluster.try_boot(forgetful)).await.is_err(), "it waits");
        let files = segments(&cluster.members[forgetful].dir.path().join("orders-0"));
        assert!(files.iter().any(|file| contains(&fs::read(file).unwrap(), "precious")));
        assert_eq!(cluster.elected().await.metadata().topics["orders"].replicas, cluster.topics[0].replicas);
        cluster.end().await;
    });
}
