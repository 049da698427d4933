//! Finds what a cutover to this cluster still waits for. The answer comes from a *reading* of the source's groups and
//! end offsets that is at most as old as the operator allows.
//!
//! The controller notes the request in the mirror's report. Its supervisor then reads the source, checks each group at its
//! coordinator here, and leaves `Findings`.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    rpc::{Call, CallId},
};
use alluvium_service_queues::jobs::schedules::is_schedule;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{
    Mirrors,
    groups::{GroupOffsets, HeldOffset},
    report::TopicState,
    status,
    view::{self, Mirror},
};

/// Well within the timeout of a call between nodes.
const READING_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Goal {
    /// Every topic has caught up, and all group offsets are current.
    CaughtUp,
    /// These groups have no members at the source, and the same offsets here.
    Groups(Vec<String>),
    /// A promotion of these topics, or of the whole mirror if there are none, would succeed.
    Promotion(Vec<String>),
}

/// Those that need an operator come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ObstacleKind {
    /// The mirror is paused, or the source cannot be read.
    Source,
    /// An excluded topic is still mirrored, and is not ready.
    ExcludedTopic,
    MissingTopic,
    /// The group is in use in both clusters, so its offsets are not copied.
    UncopiedGroup,
    /// The group has stopped at the source, and continues here. Only `Goal::Groups` minds that.
    MovedGroup,
    /// The group has not read all records below the mirror's start position.
    BehindStart,
    /// A partition is not being copied, or its end at the source is unknown.
    Failed,
    /// The group has members at the source, or a job queue's schedules still run there.
    ActiveGroup,
    OpenTransaction,
    /// The source's partition has had writes within the last seconds.
    Writes,
    Lag,
    /// A group's last offsets are not copied yet.
    Offsets,
    /// The operator should know this before a promotion, which does not wait for it.
    Warning,
}

impl ObstacleKind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::ExcludedTopic => "excluded_topic",
            Self::MissingTopic => "missing_topic",
            Self::UncopiedGroup => "uncopied_group",
            Self::MovedGroup => "moved_group",
            Self::BehindStart => "behind_start",
            Self::Failed => "failed",
            Self::ActiveGroup => "active_group",
            Self::OpenTransaction => "open_transaction",
            Self::Writes => "writes",
            Self::Lag => "lag",
            Self::Offsets => "offsets",
            Self::Warning => "warning",
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Obstacle {
    pub kind: ObstacleKind,
    /// The topics whose promotion it holds up. `ObstacleKind::Source` holds up all.
    pub topics: Vec<String>,
    pub partition: Option<i32>,
    pub group: Option<String>,
    /// A whole sentence, which names its subject.
    pub reason: String,
}

impl Obstacle {
    pub fn of_source(reason: String) -> Self {
        Self { kind: ObstacleKind::Source, topics: Vec::new(), partition: None, group: None, reason }
    }

    pub fn of_topic(kind: ObstacleKind, topic: &str, reason: String) -> Self {
        Self { kind, topics: vec![topic.to_owned()], partition: None, group: None, reason }
    }

    /// Whether it holds up a promotion of the topics for which `is_promoted` holds.
    pub fn holds_up(&self, is_promoted: impl Fn(&str) -> bool) -> bool {
        match self.kind {
            ObstacleKind::Source => true,
            ObstacleKind::MovedGroup | ObstacleKind::Warning => false,
            _ => self.topics.iter().any(|topic| is_promoted(topic)),
        }
    }
}

/// A group whose coordinator here has not taken all of the source's offsets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HeldGroup {
    pub copy: GroupOffsets,
    /// The partitions in which it has kept another offset.
    pub held: Vec<HeldOffset>,
}

/// What the supervisor has found in one reading.
#[derive(Debug)]
pub struct Findings {
    pub began: Instant,
    pub obstacles: Vec<Obstacle>,
    /// The source's groups that have members, or offsets in the topics that the mirror wants.
    pub groups: HashSet<String>,
    pub held: HashMap<String, HeldGroup>,
}

impl Findings {
    pub fn failed(began: Instant, reason: String) -> Self {
        let obstacles = vec![Obstacle::of_source(reason)];
        Self { began, obstacles, groups: HashSet::new(), held: HashMap::new() }
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Readiness {
    pub(super) obstacles: Vec<Obstacle>,
    /// The groups of `Goal::Groups` that have kept other offsets here.
    pub(super) held: Vec<HeldGroup>,
}

impl Readiness {
    fn without_source(reason: String) -> Self {
        Self { obstacles: vec![Obstacle::of_source(reason)], held: Vec::new() }
    }
}

/// To the controller.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct CheckReadiness {
    pub(super) name: String,
    pub(super) goal: Goal,
    pub(super) max_age_ms: u64,
}

impl Call for CheckReadiness {
    type Response = Readiness;
    const ID: CallId = CallId::Plain(173);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Readiness, ServiceError> {
        if !broker.node().handles_metadata_changes() {
            return Err(ErrorCode::NotController.into());
        }
        let now = Instant::now();
        let since = now.checked_sub(Duration::from_millis(self.max_age_ms)).unwrap_or(now);
        let mirror = Arc::clone(view::current(broker).mirror(&self.name)?);
        check_names(&mirror, &self.goal)?;

        if !needs_source(&mirror, &self.goal) {
            return Ok(Readiness::default());
        }
        if mirror.is_paused() {
            let name = &mirror.name;
            let reason = format!("mirror '{name}' is paused: run 'alluvium mirror resume {name}'");
            return Ok(Readiness::without_source(reason));
        }
        if let Err(reason) = &mirror.settings {
            return Ok(Readiness::without_source(reason.clone()));
        }
        let Some(findings) = findings_since(broker, &mirror.name, since).await else {
            return Ok(Readiness::without_source("the source has not responded yet".to_owned()));
        };

        let mut readiness = match &self.goal {
            Goal::CaughtUp => caught_up(broker, &mirror, &findings, since).await,
            Goal::Groups(groups) => of_groups(&mirror, &findings, groups)?,
            Goal::Promotion(topics) => of_promotion(&mirror, &findings, topics),
        };
        readiness.obstacles.sort_by_key(|obstacle| obstacle.kind);
        Ok(readiness)
    }
}

fn check_names(mirror: &Mirror, goal: &Goal) -> Result<(), ServiceError> {
    match goal {
        Goal::CaughtUp => {}
        Goal::Promotion(topics) => {
            for topic in topics {
                mirror.source_of(topic)?;
            }
        }
        Goal::Groups(groups) => {
            for group in groups {
                if mirror.settings.as_ref().is_ok_and(|settings| !settings.groups.contains(group)) {
                    return Err(unknown_group(mirror, group, "see its settings groups and groups.exclude"));
                }
            }
        }
    }
    Ok(())
}

fn unknown_group(mirror: &Mirror, group: &str, why: &str) -> ServiceError {
    let reason = format!("mirror '{}' does not copy group '{group}': {why}", mirror.name);
    ServiceError::new(ErrorCode::GroupIdNotFound, reason)
}

fn needs_source(mirror: &Mirror, goal: &Goal) -> bool {
    match goal {
        Goal::Groups(_) => true,
        Goal::Promotion(topics) if !topics.is_empty() => topics.iter().any(|topic| mirror.wants(topic)),
        Goal::Promotion(_) | Goal::CaughtUp => mirror.adds_topics() || mirror.copied().next().is_some(),
    }
}

/// Requests a reading, and returns the first one that began at `since` or later.
async fn findings_since(broker: &Broker, mirror: &str, since: Instant) -> Option<Arc<Findings>> {
    let reports = &broker.state::<Mirrors>().reports;
    let deadline = Instant::now() + READING_TIMEOUT;
    lock(reports).entry(mirror.to_owned()).or_default().is_reading_requested = true;

    while Instant::now() < deadline {
        let findings = lock(reports).get(mirror)?.findings.clone();
        if let Some(findings) = findings
            && findings.began >= since
        {
            return Some(findings);
        }
        sleep(POLL_INTERVAL).await;
    }
    None
}

fn of_promotion(mirror: &Mirror, findings: &Findings, topics: &[String]) -> Readiness {
    let named: HashSet<&str> = topics.iter().map(String::as_str).collect();
    let is_promoted = |topic: &str| named.is_empty() || named.contains(topic);
    let mut obstacles = findings.obstacles.clone();
    obstacles.retain(|obstacle| obstacle.holds_up(is_promoted));

    if obstacles.is_empty() && mirror.topics.is_empty() && mirror.stopped.is_empty() {
        obstacles.push(Obstacle::of_source(format!("mirror '{}' has no topics yet", mirror.name)));
    }

    let warnings = findings.obstacles.iter().filter(|obstacle| obstacle.kind == ObstacleKind::Warning);
    obstacles
        .extend(warnings.filter(|warning| warning.topics.iter().any(|topic| is_promoted(topic))).cloned());
    Readiness { obstacles, held: Vec::new() }
}

/// A schedule goes on at the source after a promotion, and workers there would run each job a second time.
pub(super) fn schedule_obstacles(broker: &Broker, mirror: &Mirror) -> Vec<Obstacle> {
    let image = broker.node().metadata();
    let reports = lock(&broker.state::<Mirrors>().reports);
    let is_paused =
        |queue: &str| reports.get(&mirror.name).is_some_and(|report| report.paused_queues.contains(queue));

    let mut obstacles = Vec::new();
    for topic in mirror.copied().filter(|topic| !is_paused(topic.name())) {
        if image.catalog.of_topic(topic.id()).any(|(name, _)| is_schedule(name)) {
            let queue = topic.name();
            let reason = format!(
                "the schedules of job queue '{queue}' would run at both sites: run 'alluvium queue pause {queue}' at the source"
            );
            obstacles.push(Obstacle::of_topic(ObstacleKind::ActiveGroup, queue, reason));
        }
    }
    obstacles
}

fn of_groups(mirror: &Mirror, findings: &Findings, groups: &[String]) -> Result<Readiness, ServiceError> {
    let mut readiness = Readiness::default();
    let unread = findings.obstacles.iter().find(|obstacle| obstacle.kind == ObstacleKind::Source);

    for group in groups {
        if findings.groups.contains(group) {
            let own = findings.obstacles.iter().filter(|obstacle| obstacle.group.as_ref() == Some(group));
            readiness.obstacles.extend(own.cloned());
            readiness.held.extend(findings.held.get(group).cloned());
        } else if let Some(unread) = unread {
            readiness.obstacles.push(Obstacle { group: Some(group.clone()), ..unread.clone() });
        } else {
            let why = "the source shows no such group with offsets in the topics that are being copied";
            return Err(unknown_group(mirror, group, why));
        }
    }
    Ok(readiness)
}

/// The obstacles to `Goal::CaughtUp`. Producers and consumers may go on, but all that the source had at `since` must be
/// here.
async fn caught_up(broker: &Arc<Broker>, mirror: &Mirror, findings: &Findings, since: Instant) -> Readiness {
    use ObstacleKind::{Failed, Lag, MissingTopic, Offsets, Source, UncopiedGroup};
    let mut obstacles = findings.obstacles.clone();
    obstacles.retain(|obstacle| matches!(obstacle.kind, Source | MissingTopic | Failed | UncopiedGroup));

    // Taken before the ages, which therefore cannot seem too low.
    let elapsed_ms = since.elapsed().as_millis() as i64;
    let is_after_since = |age_ms: Option<i64>| age_ms.is_some_and(|age_ms| age_ms < elapsed_ms);
    let status = status::of(broker, mirror).await;

    for topic in &status.topics {
        let is_copied = matches!(topic.state, TopicState::Mirroring | TopicState::Promoting);
        if is_copied && !is_after_since(topic.behind_ms) {
            let reason = match status.lag_of(topic) {
                Some(lag @ 1..) => format!("topic '{}' has a lag of {lag}", topic.name),
                _ => format!("topic '{}' has not caught up yet", topic.name),
            };
            obstacles.push(Obstacle::of_topic(Lag, &topic.name, reason));
        }
    }
    if mirror.copied().next().is_some() && !is_after_since(status.offsets_age_ms) {
        let cause = status.offsets_problem.as_deref().unwrap_or("the next copy is under way");
        let reason = format!("the group offsets are not current: {cause}");
        obstacles.push(Obstacle { kind: Offsets, ..Obstacle::of_source(reason) });
    }
    Readiness { obstacles, held: Vec::new() }
}
