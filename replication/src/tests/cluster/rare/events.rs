//! What happens to the cluster while the clients run.

use std::{sync::Arc, time::Duration};

use log_store::batch::BatchBuilder;
use tokio::time::timeout;

use super::{
    super::{CrashKind, Member, TOPICS, copy, sleep_ms},
    COMPACTED, FLUSH_MS, History, images,
    workload::FIRST_DELETED_KEY,
};
use crate::{
    Acks, Completion, NodeId, Partition,
    cluster::placement::{Move, Pinning},
    lock, tasks,
};

pub(super) struct Backup {
    directories: Vec<tempfile::TempDir>,
    metadata_end: i64,
}

impl History {
    /// Whether the history may have restores and unclean elections.
    pub(super) fn may_lose(&self) -> bool {
        self.cluster.seed % 5 == 4
    }

    /// A restore or an unclean election would be a second failure beside a lost tail.
    pub(super) fn has_write_caching(&self) -> bool {
        [2, 7].contains(&(self.cluster.seed % 8)) && !self.may_lose()
    }

    pub(super) async fn switch_write_caching(&mut self) {
        if self.has_write_caching() && self.cluster.chance.one_in(3) {
            let topic = self.cluster.chance.below(TOPICS.len() as u64) as usize;
            let flush_ms = if self.cluster.chance.one_in(3) { None } else { Some(FLUSH_MS.get()) };
            self.cluster.set_caching(topic, flush_ms).await;
        }
    }

    pub(super) async fn next_event(&mut self) {
        self.expire().await;
        let may_lose = self.may_lose();
        let event = self.cluster.chance.below(40);
        tracing::info!(event, "next event");
        match event {
            0..5 => {
                if let Some(((topic, offset), tiering)) = self.cluster.trim().zip(self.tiering.as_mut()) {
                    tiering.allow_trim(topic, offset);
                }
            }
            5..9 => self.reassign(),
            9..12 => self.strand_a_leader().await,
            12 | 13 => self.isolate_for_long().await,
            14 => self.crash_a_raft_task().await,
            15 => self.lose_replicas().await,
            16 | 17 if may_lose => self.elect_unclean().await,
            18..22 if may_lose => self.back_up_or_restore().await,
            22..27 => self.cluster.heal().await,
            27 => self.demote_a_leader().await,
            _ => self.cluster.fault().await,
        }
    }

    /// Applies retention, and expires the producers that have stopped. Each node does so at its own times.
    async fn expire(&mut self) {
        let oldest_ms = lock(&self.workload.model).active.values().min().copied();
        for node in self.cluster.members.iter().filter_map(|it| it.node.clone()) {
            let now_ms = (node.context.options.now)();
            if self.cluster.chance.one_in(2) {
                tasks::spawn(
                    async move { node.retention(now_ms, now_ms - oldest_ms.unwrap_or(now_ms)).await },
                );
            }
        }
        sleep_ms(1).await;
    }

    fn any_topic(&mut self) -> uuid::Uuid {
        self.cluster.topics[self.cluster.chance.below(TOPICS.len() as u64) as usize].id
    }

    fn any_leader(&mut self) -> Option<Arc<Partition>> {
        let topic = self.any_topic();
        self.cluster.network.leader(topic)
    }

    fn any_node(&mut self) -> usize {
        self.cluster.chance.below(self.cluster.members.len() as u64) as usize
    }

    fn isolate(&self, at: usize) {
        let members = &self.cluster.members;
        for other in members {
            self.cluster.network.sever(members[at].id, other.id);
        }
    }

    fn trim_all(&mut self) {
        if let Some(leader) = self.any_leader() {
            let mut offset = -1;
            if let Some(tiering) = &mut self.tiering {
                offset = leader.offsets().unwrap().high_watermark;
                tiering.allow_trim(leader.topic_id(), offset);
            }
            tasks::spawn(async move { leader.trim(offset).await });
        }
    }

    /// Removes a replica of a partition that has three, and otherwise adds replicas.
    fn reassign(&mut self) {
        let topic = self.any_topic();
        let Some(controller) = self.cluster.controller() else { return };
        let mut nodes: Vec<NodeId> = self.cluster.members.iter().map(|it| it.id).collect();
        nodes.rotate_left(self.any_node());
        let is_full = controller.metadata().topics_by_id[&topic].wanted(0).count() == nodes.len();
        nodes.truncate(if is_full { 2 } else { 3 });
        let change = Move { topic, partition: 0, to: Some(nodes), pinning: Pinning::Pin };
        tasks::spawn(async move { controller.reassign(vec![change]).await });
    }

    /// Isolates a leader, which goes on writing batches that cannot be committed.
    async fn strand_a_leader(&mut self) {
        let Some(leader) = self.any_leader() else { return };
        let at = self.cluster.node_of(&leader);
        self.cluster.network.heal_all();
        self.isolate(at);
        for _ in 0..self.cluster.chance.below(200) {
            let mut batch = BatchBuilder::default();
            for _ in 0..4 {
                batch.append(0, Some(&[FIRST_DELETED_KEY]), None, &[]);
            }
            leader.append(batch.build(), Acks::None, Completion::Discard);
        }
        drop(leader);
        sleep_ms(self.cluster.chance.below(4000)).await;
        if !self.cluster.chance.one_in(4) {
            self.cluster.node(at).context.flusher.checkpoint_now();
        }
        self.cluster.network.heal_all();
        if self.cluster.chance.one_in(2) {
            sleep_ms(self.cluster.chance.below(3000)).await;
            self.cluster.crash_node(at, CrashKind::Killed).await;
        }
    }

    /// Isolates a node for so long that it may need snapshots.
    async fn isolate_for_long(&mut self) {
        self.cluster.heal().await;
        let at = self.any_node();
        self.isolate(at);
        for _ in 0..2 {
            sleep_ms(1000 + self.cluster.chance.below(3000)).await;
            if self.cluster.chance.one_in(2) {
                self.trim_all();
            }
        }
        self.cluster.network.heal_all();
    }

    async fn crash_a_raft_task(&mut self) {
        let Some(leader) = self.any_leader() else { return };
        // A replica that crashes again and again stays offline.
        if let Some(raft_handle) = leader.raft_handle().filter(|_| self.crashed_tasks < 3) {
            self.crashed_tasks += 1;
            raft_handle.shutdown().await.unwrap();
        }
    }

    /// A leader commits a membership without itself, as one does that is elected while a reassignment removes it.
    async fn demote_a_leader(&mut self) {
        self.calm_down().await;
        let Some(leader) = self.any_leader() else { return };
        let mut voters = leader.voters();
        voters.remove(&leader.replica().0);
        if let Some(raft_handle) = leader.raft_handle().filter(|_| voters.len() > 1) {
            // Leadership may move meanwhile.
            let _ = timeout(Duration::from_secs(1), raft_handle.change_membership(voters, true)).await;
        }
    }

    /// Ends all faults, and waits until every replica is an in-sync voter.
    async fn calm_down(&mut self) {
        self.cluster.heal().await;
        // The cluster would repair a corrupt replica meanwhile.
        self.check_while_running();
        self.wait_until_whole().await;
    }

    async fn wait_until_whole(&mut self) {
        self.cluster.heal().await;
        self.cluster.settle().await;
        self.cluster.recover().await;
        while self.cluster.has_lost_tails() {
            sleep_ms(100).await;
        }
        for topic in &self.cluster.topics {
            let all_vote = |replicas: Vec<Arc<Partition>>| {
                replicas.iter().all(|it| it.voter_sets().len() == 1 && it.voters().len() == replicas.len())
            };
            while !all_vote(self.cluster.network.replicas(topic.id)) {
                sleep_ms(100).await;
            }
        }
    }

    /// One node gets an empty disk, an old copy of its directory, or a corrupt replica.
    async fn lose_replicas(&mut self) {
        self.calm_down().await;
        let image = self.cluster.elected().await.metadata();
        if image.topics.values().any(|topic| topic.partitions[0].len() < 3 || !topic.is_settled()) {
            return;
        }
        let at = self.any_node();
        match self.cluster.chance.below(3) {
            0 => {
                self.cluster.crash_node(at, CrashKind::PowerCut).await;
                self.cluster.members[at] = Member::new(self.cluster.members[at].id.0);
            }
            1 => {
                let old = self.cluster.snapshot(at);
                sleep_ms(2000).await;
                self.cluster.restore_backup(at, &old).await;
                lock(&self.workload.model).erased_bytes.clear();
            }
            _ => {
                let topic = self.any_topic();
                self.cluster.node(at).partition(topic, 0).inspect(|it| it.corrupt("a simulated fault"));
            }
        }
        self.wait_until_whole().await;
    }

    /// Call this before and after an event that may lose acknowledged records.
    fn note_loss(&self) {
        let mut model = lock(&self.workload.model);
        model.losses += 1;
        model.acknowledged = Default::default();
        model.erased_bytes.clear();
    }

    /// Lets one replica fall behind, kills the others, and elects the one that is left.
    pub(super) async fn elect_unclean(&mut self) {
        self.calm_down().await;
        let topic = self.any_topic();
        let nodes = self.cluster.elected().await.metadata().topics_by_id[&topic].partitions[0].clone();
        let (survivor, lost) = nodes.split_last().unwrap();
        if lost.is_empty() || 2 * lost.len() >= self.cluster.members.len() {
            return;
        }
        self.isolate(survivor.0 as usize - 1);
        sleep_ms(self.cluster.chance.below(2000)).await;
        // What is in the bucket must survive, unless an earlier loss has left that in conflict with the log.
        let at = self.cluster.topics.iter().position(|it| it.id == topic).unwrap();
        let mut uploaded = lock(&self.workload.model).acknowledged[at].clone();
        let tiering = self
            .tiering
            .as_ref()
            .inspect(|it| it.end_outage())
            .filter(|_| lock(&self.workload.model).losses == 0);
        let uploaded_end = tiering.map_or(0, |it| it.uploaded_end(topic));
        uploaded.retain(|offset, _| *offset < uploaded_end);
        // The markers of the last transactions may be lost.
        let cut = tiering.map(|it| it.cut_producers(topic)).unwrap_or_default();
        uploaded.retain(|_, (record, _)| {
            record
                .value
                .as_ref()
                .is_some_and(|value| !cut.iter().any(|it| value.starts_with(&format!("{it}:"))))
        });
        self.note_loss();
        for node in lost {
            self.cluster.crash_node(node.0 as usize - 1, CrashKind::PowerCut).await;
        }
        self.cluster.network.heal_all();
        while self.cluster.elected().await.elect_unclean(vec![(topic, 0)], false).await[0].is_err() {
            sleep_ms(500).await;
        }
        self.note_loss();
        if at != COMPACTED {
            lock(&self.workload.model).acknowledged[at] = uploaded;
        }
    }

    async fn back_up_or_restore(&mut self) {
        let nodes = 0..self.cluster.members.len();
        let backup = self.backup.take();
        if backup.is_some() {
            if let Some(tiering) = &mut self.tiering {
                tiering.is_rewound = true;
            }
            self.note_loss();
        }
        for at in nodes.clone() {
            self.cluster.crash_node(at, CrashKind::Killed).await;
            self.cluster.members[at].cut_power(0);
        }
        if let Some(Backup { directories, metadata_end }) = backup {
            for at in nodes {
                copy(directories[at].path(), self.cluster.members[at].dir.path());
            }
            images::rewind(metadata_end);
            self.note_loss();
        } else {
            let directories = nodes.map(|at| self.cluster.snapshot(at)).collect();
            self.backup = Some(Backup { directories, metadata_end: images::end() });
        }
        self.cluster.heal().await;
    }
}
