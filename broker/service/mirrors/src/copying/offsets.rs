//! Copies group offsets, in rounds. Each round:
//! 1. takes a *reading*: the groups' offsets, and then the source's high watermarks,
//! 2. approves the offsets of the newest reading whose records have arrived (`readings`),
//! 3. commits them (`copies`),
//! 4. tells promotions and waiting operators what is still missing (`promotion`).
//!
//! No round waits for long, so a reading that is held up delays nothing else.
//!
//! An application may delete its input once it has committed, as Kafka Streams does. So the logs here follow only those
//! log start offsets of the source that were seen before a fully copied reading began, unless that takes too long or
//! the disks are full (`Replica::limit_start_delay`).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_service_core::broker::BrokerInternals;
use consumer_groups::assigned::PartitionId;
use futures_util::{FutureExt, StreamExt, stream};
use tokio::time::{Instant, sleep};

use crate::{
    copying::{
        Context, TICK,
        copies::Copies,
        groups,
        promotion::{self, Promotions},
        readings::{Arrived, Cause, Local, Progress, Reading, Readings},
        source::Source,
    },
    group_notes,
    groups::GroupOffsets,
    progress,
    readiness::{Findings, Obstacle},
    view::Mirror,
};

/// Unchanged offsets are sent again this often, because their group may have had members here, or they were deleted.
const RESEND_INTERVAL: Duration = Duration::from_secs(60);
/// How long a round waits for the records of its own reading.
const ROUND_WAIT: Duration = Duration::from_millis(600);
const CONCURRENT_COMMITS: usize = 128;

struct OffsetCopier<'a> {
    context: &'a Context,
    source: Source,
    promotions: Promotions,
    readings: Readings,
    copies: Copies,
    /// When all copies were last sent.
    resent: Instant,
    /// The source's new log start offsets, as of the last round.
    starts: Vec<(PartitionId, i64)>,
}

pub(crate) async fn run(context: &Context) {
    let settings = &context.settings;
    let mut copier = OffsetCopier {
        context,
        source: context.source(),
        promotions: Promotions::default(),
        readings: Readings::default(),
        copies: Copies::default(),
        resent: Instant::now(),
        starts: Vec::new(),
    };
    loop {
        let is_requested = context.take_reading_request();
        let began = Instant::now();
        let mirror = context.mirror().filter(|mirror| is_requested || mirror.copied().next().is_some());
        let is_idle = mirror.is_none();
        if let Some(mirror) = mirror
            && let Err(reason) = copier.run_round(mirror, is_requested).await
        {
            copier.report_failure(began, reason);
        }

        loop {
            sleep(TICK).await;
            // Half a tick rounds the interval to the nearest tick.
            let is_due = began.elapsed() + TICK / 2 >= settings.offset_sync_interval;
            let is_promoting = context.mirror().is_some_and(|mirror| has_promotion(&mirror));
            if is_idle || is_due || is_promoting || context.is_reading_requested() {
                break;
            }
        }
    }
}

fn has_promotion(mirror: &Mirror) -> bool {
    mirror.copied().any(|topic| topic.promotion().is_some())
}

impl OffsetCopier<'_> {
    /// `is_requested` says that an operator waits for the findings.
    async fn run_round(&mut self, mirror: Arc<Mirror>, is_requested: bool) -> Result<(), String> {
        let context = self.context;
        let latest = Arc::new(self.read(mirror, is_requested).await?);
        self.promotions.note_changes(&latest);
        let local = self.wait_for_records(&latest).await?;
        let starts = local.progress.iter().filter_map(|(id, progress)| Some((*id, progress.new_start?)));
        self.starts = starts.collect();

        let arrived = self.readings.advance(&latest, &local);
        self.approve(&arrived, &latest, &local).await?;

        let needs_obstacles = is_requested || has_promotion(&latest.mirror);
        let mut obstacles = Vec::new();
        if needs_obstacles {
            obstacles = self.promotions.obstacles(context, &latest, &local.progress);
        }
        let resends_all = is_requested
            || promotion::any_is_ready(&latest, &obstacles)
            || self.resent.elapsed() >= RESEND_INTERVAL;
        if resends_all {
            self.resent = latest.began;
        }
        let due = self.copies.due(resends_all);
        let mut definitions_error = None;
        context.report(|report| {
            report.share_groups = latest.share_groups();
            definitions_error = report.definitions_error.clone().or_else(|| report.acls_error.clone());
        });
        let errors = self.commit(due).await;
        self.copies.update_notes(&latest);
        self.store_notes().await?;

        let error = errors.values().next().or(latest.groups.problem.as_ref());
        self.conclude(arrived, error.cloned()).await;

        if needs_obstacles {
            obstacles.extend(definitions_error.map(Obstacle::of_source));
            obstacles.extend(promotion::offset_obstacles(&latest, &self.copies, &errors));
        }
        promotion::advance(context, &latest, &obstacles).await;
        if is_requested {
            self.publish(&latest, obstacles);
        }
        Ok(())
    }

    async fn read(&self, mirror: Arc<Mirror>, is_requested: bool) -> Result<Reading, String> {
        let began = Instant::now();
        // An operator's check and the promotion of a whole mirror must see new topics too.
        let needs_all = is_requested || mirror.copied().any(|topic| topic.closes_mirror());
        let names = (!needs_all).then(|| mirror.copied().map(|topic| &**topic.name()).collect());
        let cluster = self.source.metadata(names, false).await?;
        let mut groups = groups::read(&self.source, &cluster, &self.context.settings).await;
        crate::copying::start::raise_offsets(&mut groups, &mirror);

        let mut leaders = Vec::new();
        for topic in mirror.copied() {
            for index in topic.indexes() {
                if let Ok(leader) = cluster.leader(topic.name(), topic.source_id, index) {
                    leaders.push(((Arc::clone(topic.name()), index), leader));
                }
            }
        }
        let ends = self.source.ends(leaders).await;
        Ok(Reading {
            began,
            ended: Instant::now(),
            mirror,
            cluster,
            groups,
            ends,
            starts: self.starts.clone(),
        })
    }

    /// Gives the records of the latest reading a moment to arrive, as they usually do.
    async fn wait_for_records(&self, latest: &Reading) -> Result<Local, String> {
        let context = self.context;
        let mut interval = TICK / 10;
        loop {
            let asked = Instant::now();
            let progress = progress::gather(&context.broker, &context.name, &[]).boxed().await;
            let mirror = context.mirror().ok_or("the mirror is deleted")?;
            self.store_caught_up(&mirror, &progress).await;

            let local = Local { mirror, progress, asked };
            let wait = latest.wait(latest, &local);
            // `Void` means that the records will never arrive.
            if wait.is_none_or(|wait| wait.cause == Cause::Void) || latest.ended.elapsed() >= ROUND_WAIT {
                return Ok(local);
            }
            sleep(interval).await;
            interval *= 2;
        }
    }

    /// Chooses the offsets to commit: all of a consistent reading, whose records are here, and those of stopped groups
    /// from an overdue one, which waits only for partitions with errors.
    async fn approve(&mut self, arrived: &Arrived, latest: &Reading, local: &Local) -> Result<(), String> {
        self.copies.notes = group_notes::read(&self.context.broker.node().metadata(), &self.context.name);
        if let Some(reading) = &arrived.consistent {
            self.copies.approve(reading, &local.progress);
        }
        if let Some(reading) = &arrived.overdue {
            self.copies.approve_stopped(reading, latest, &local.progress);
            // These offsets may be ahead of their groups' output. The notes that say so are stored first, so that a
            // failover can name the groups.
            if let Err(reason) = self.store_notes().await {
                self.copies.withdraw_ahead();
                return Err(reason);
            }
        }
        self.copies.keep_copied(&local.mirror);
        Ok(())
    }

    async fn store_notes(&self) -> Result<(), String> {
        let notes = self.copies.notes.clone();
        let stored = group_notes::store(&self.context.broker, &self.context.name, notes).boxed().await;
        stored.map_err(|error| format!("the state of the groups cannot be stored: {}", error.reason))
    }

    /// Reports on the round. If it has copied all offsets of a reading, the logs may follow the source's starts.
    async fn conclude(&self, arrived: Arrived, error: Option<String>) {
        let context = self.context;
        let copied = arrived.consistent.filter(|reading| error.is_none() && reading.groups.problem.is_none());
        context.report(|report| {
            report.groups = self.copies.count();
            if let Some(reading) = &copied {
                report.offsets_read = Some(reading.began);
                report.offsets_problem = None;
            } else if let Some(problem) = error.or(arrived.delay) {
                report.offsets_problem = Some(problem);
            }
        });

        if let Some(reading) = copied
            && !reading.starts.is_empty()
        {
            // This lets retention delete the records below them. A replica that misses it reports its start again.
            progress::gather(&context.broker, &context.name, &reading.starts).boxed().await;
        }
    }

    /// Leaves the findings for the operator who waits for them.
    fn publish(&self, latest: &Reading, obstacles: Vec<Obstacle>) {
        let groups = promotion::known_groups(latest);
        let held =
            groups.iter().filter_map(|group| Some((group.clone(), self.copies.held(group)?))).collect();
        let findings = Findings { began: latest.began, obstacles, groups, held };
        self.context.report(|report| report.findings = Some(Arc::new(findings)));
    }

    fn report_failure(&self, began: Instant, reason: String) {
        let context = self.context;
        let promotions: Vec<_> = context
            .mirror()
            .iter()
            .flat_map(|mirror| mirror.copied())
            .filter_map(|topic| topic.promotion())
            .collect();
        context.report(|report| {
            report.promotions = promotions.into_iter().map(|id| (id, reason.clone())).collect();
            report.findings = Some(Arc::new(Findings::failed(began, reason.clone())));
            report.offsets_problem = Some(reason);
        });
    }

    /// Makes it known to later leaders and controllers that a topic has caught up.
    async fn store_caught_up(&self, mirror: &Mirror, progress: &Progress) {
        let now_ms = self.context.now_ms();
        let times = mirror.copied().filter_map(|topic| {
            let live = topic.indexes().filter(|index| topic.divergence(*index).is_none());
            let behind = live
                .map(|index| progress.get(&PartitionId::new(topic.id(), index))?.behind_ms)
                .collect::<Option<Vec<_>>>()?;
            Some((&**topic, now_ms - behind.into_iter().max()?))
        });
        // The next round tries again.
        let _ = self.context.store_caught_up(times.collect()).await;
    }

    /// Returns the reason of each failure, by group.
    async fn commit(&mut self, copies: Vec<GroupOffsets>) -> BTreeMap<String, String> {
        let broker = &self.context.broker;
        let mut commits = Vec::new();
        for copy in copies {
            let commit = async move {
                let result = crate::groups::send(broker, &copy).boxed().await;
                (copy, result)
            };
            commits.push(commit.boxed());
        }

        let mut errors = BTreeMap::new();
        let mut commits = stream::iter(commits).buffer_unordered(CONCURRENT_COMMITS);
        while let Some((copy, result)) = commits.next().await {
            match result {
                Ok(held) => self.copies.deliver(copy, held),
                Err(error) => {
                    let reason = format!(
                        "the offsets of group '{}' cannot be stored here: {}",
                        copy.group, error.reason
                    );
                    errors.insert(copy.group, reason);
                }
            }
        }
        errors
    }
}
