//! Builds the status of mirrors on the controller, from the metadata, the partition leaders' progress, and the
//! controller's own report on the source.

use std::{collections::HashMap, sync::Arc, time::Duration};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    lock,
};
use consumer_groups::assigned::PartitionId;
use log_store::config::MirrorState;

use super::{
    Mirrors, group_notes,
    progress::{self, PartitionProgress, SourceReport},
    report::{MirrorStatus, PartitionProblem, Severity, TopicState, TopicStatus},
    settings,
    stored::StoppedTopic,
    view::{self, Mirror, MirroredTopic},
};

/// The age at which offsets that are held up count as stale, as in the alert `AlluviumMirrorOffsetsStale`.
const STALE_AFTER: Duration = Duration::from_secs(300);

pub(super) async fn of(broker: &Arc<Broker>, mirror: &Mirror) -> MirrorStatus {
    // Taken before the wait: a topic whose adoption ends during it is neither in `mirror` nor in later metadata's adoptions.
    let image = broker.node().metadata();
    let progress = if mirror.topics.is_empty() {
        HashMap::new()
    } else {
        progress::gather(broker, &mirror.name, &[]).await
    };
    let report = lock(&broker.state::<Mirrors>().reports).get(&mirror.name).cloned().unwrap_or_default();
    let now_ms = broker.clock.now_ms();

    let mut topics: Vec<_> =
        mirror.topics.values().map(|topic| mirrored(topic, &progress, &report, now_ms)).collect();
    topics.extend(mirror.stopped.iter().map(|(name, topic)| stopped(mirror, name, topic, &report)));
    super::returns::add_to_status(&broker.node().metadata(), mirror, &mut topics);
    topics.sort_by(|one, next| one.name.cmp(&next.name));

    let is_held_up = report.offsets_problem.is_some() && mirror.copied().next().is_some();
    let mut skipped = report.skipped;
    skipped.retain(|name, _| mirror.wants(name));
    super::reverse::explain_skipped(broker, &image, mirror, &mut skipped);

    MirrorStatus {
        name: mirror.name.clone(),
        settings: settings::shown(&mirror.stored.settings),
        source_cluster_id: mirror.source_cluster_id().to_owned(),
        is_paused: mirror.is_paused(),
        adds_topics: mirror.adds_topics(),
        source_error: mirror.settings.clone().err().or(report.error),
        offsets_age_ms: report.offsets_read.map(|read| read.elapsed().as_millis() as i64),
        are_offsets_stale: is_held_up
            && report.offsets_read.or(report.since).is_some_and(|since| since.elapsed() > STALE_AFTER),
        offsets_problem: if mirror.copied().next().is_some() { report.offsets_problem } else { None },
        groups: report.groups,
        topics,
        skipped,
        uncopied_groups: Vec::new(),
        groups_ahead: Vec::new(),
        definition_problems: Vec::new(),
    }
}

/// Fills in what the controller does not send, because each node has it in its metadata.
pub(super) fn add_stored(broker: &Broker, status: &mut MirrorStatus) {
    let view = view::current(broker);
    let Some(mirror) = view.mirrors.get(&status.name) else { return };
    let noted = group_notes::current(broker, mirror);
    status.uncopied_groups = noted.uncopied;
    status.groups_ahead = noted.ahead;
    for topic in &mut status.topics {
        topic.ends = mirror.stopped.get(&topic.name).map(|stopped| stopped.ends.clone());
    }
}

fn mirrored(
    topic: &MirroredTopic,
    progress: &HashMap<PartitionId, PartitionProgress>,
    report: &SourceReport,
    now_ms: i64,
) -> TopicStatus {
    let partitions = || topic.indexes().map(|index| progress.get(&PartitionId::new(topic.id(), index)));
    let stored_behind_ms = topic.caught_up_ms().map(|time_ms| (now_ms - time_ms).max(0));
    let behind_ms =
        partitions().map(|progress| progress.and_then(|known| known.behind_ms).or(stored_behind_ms));

    let problems = topic.indexes().zip(partitions()).filter_map(|(partition, progress)| {
        let (severity, reason) = match (progress, topic.divergence(partition)) {
            (None, None) => (Severity::Retrying, "the partition has no leader in this cluster".to_owned()),
            (None, Some(reason)) => (Severity::Diverged, reason.to_owned()),
            (Some(progress), _) if topic.state.is_copying() => progress.problem.clone()?,
            (Some(_), _) => return None,
        };
        Some(PartitionProblem { partition, severity, reason })
    });

    let (state, note) = match topic.state {
        MirrorState::Mirroring => {
            (TopicState::Mirroring, topic.stored.note.as_ref().or(report.notes.get(&**topic.name())))
        }
        MirrorState::Promoting => (TopicState::Promoting, report.promotions.get(&topic.stored.promotion_ms)),
        MirrorState::Stopping => (TopicState::Stopping, None),
    };

    TopicStatus {
        name: topic.name().to_string(),
        state,
        partitions: topic.indexes().len(),
        last_lag: partitions().map(|progress| progress?.last_lag()).sum(),
        behind_ms: behind_ms.collect::<Option<Vec<_>>>().and_then(|all| all.into_iter().max()),
        missed: topic.missed(),
        open_transactions: partitions().flatten().map(|progress| progress.open_transactions).sum(),
        note: note.cloned(),
        problems: problems.collect(),
        ends: None,
    }
}

/// The status of a topic that was promoted or failed over. Its lag is what was written at the source since.
fn stopped(mirror: &Mirror, name: &str, topic: &StoppedTopic, report: &SourceReport) -> TopicStatus {
    let is_checked = !mirror.excludes(name);
    let last_lag = if is_checked { report.later_writes.get(name).copied() } else { None };
    let obstacle = if is_checked && !mirror.is_paused() { report.unchecked.get(name) } else { None };

    TopicStatus {
        name: name.to_owned(),
        state: TopicState::Stopped,
        partitions: topic.ends.len(),
        last_lag,
        behind_ms: None,
        missed: topic.missed,
        open_transactions: 0,
        note: obstacle.map(|reason| format!("it cannot be checked for late writes: {reason}")),
        problems: Vec::new(),
        ends: None,
    }
}
