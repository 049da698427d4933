//! The metrics of mirrors. Each leader reports its partitions, and the controller reports the source.

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    lock,
};
use alluvium_service_mirrors::{Mirrors, Severity, group_notes, progress, view};

use super::families::Families;

pub(super) fn add(broker: &Broker, families: &mut Families) {
    let state = broker.state::<Mirrors>();
    let now_ms = broker.clock.now_ms();
    let is_controller = broker.node().handles_metadata_changes();

    for (name, mirror) in &view::current(broker).mirrors {
        if is_controller && let Some(report) = lock(&state.reports).get(name) {
            for (topic, count) in &report.later_writes {
                // A paused mirror does not look for late writes.
                if *count == 0 && mirror.is_paused() {
                    continue;
                }
                let help = "Offsets that the source has beyond the copy of a stopped topic";
                let labels = [("mirror", name.as_str()), ("topic", topic.as_str())];
                families.gauge("alluvium_mirror_late_offsets", help, &labels, *count as f64);
            }
        }
        // A mirror without topics is finished if it adds no new ones, or if it has stopped those that it had.
        if mirror.topics.is_empty() && (!mirror.adds_topics() || mirror.stopped().next().is_some()) {
            continue;
        }

        let of_mirror = [("mirror", name.as_str())];
        let copied = lock(&state.copied_bytes).get(name).copied().unwrap_or(0);
        families.counter(
            "alluvium_mirror_copied_bytes_total",
            "Bytes that a mirror has copied to this node",
            &of_mirror,
            copied,
        );

        let mut gauge =
            |name, help, labels: &[(&str, &str)], value: f64| families.gauge(name, help, labels, value);
        for topic in mirror.copied() {
            let labels = [of_mirror[0], ("topic", &**topic.name())];
            if is_controller {
                let help = "Offsets that the source deleted before the mirror copied them";
                gauge("alluvium_mirror_missed_offsets", help, &labels, topic.missed() as f64);
            }

            let led: Vec<_> =
                progress::local(broker, topic).into_iter().map(|(_, progress)| progress).collect();
            // For a partition whose leader has not caught up with the source since it was elected.
            let stored_behind_ms = now_ms - topic.caught_up_ms().unwrap_or(mirror.created_ms());
            let behind_ms = led.iter().map(|partition| partition.behind_ms.unwrap_or(stored_behind_ms)).max();
            let Some(behind_ms) = behind_ms else { continue };

            let mut failed: usize = 0;
            for partition in &led {
                if partition.problem.as_ref().is_some_and(|problem| problem.0 >= Severity::Failed) {
                    failed += 1;
                }
            }

            let lag: Option<i64> = led.iter().map(|partition| partition.lag(mirror.is_paused())).sum();
            if let Some(lag) = lag {
                let help =
                    "Offsets of the source that this node's partitions lack; absent while that is unknown";
                gauge("alluvium_mirror_lag_offsets", help, &labels, lag as f64);
            }
            let help = "Time since this node's partitions last had all records of the source";
            gauge("alluvium_mirror_lag_seconds", help, &labels, behind_ms.max(0) as f64 / 1e3);
            let help = "Partitions of this node that have failed or diverged";
            gauge("alluvium_mirror_failed_partitions", help, &labels, failed as f64);
        }

        if !is_controller {
            continue;
        }
        gauge("alluvium_mirror_paused", "Whether a mirror is paused", &of_mirror, mirror.is_paused().into());
        let help = "Groups that are in use in both clusters, so that their offsets are not being copied";
        let uncopied = group_notes::current(broker, mirror).uncopied.len();
        gauge("alluvium_mirror_uncopied_groups", help, &of_mirror, uncopied as f64);

        let Some(report) = lock(&state.reports).get(name).cloned() else { continue };
        let help = "Whether the source responded to the last request for its topics";
        gauge("alluvium_mirror_source_up", help, &of_mirror, report.error.is_none().into());
        let help = "Topics of the source that match a mirror's patterns and cannot be copied";
        gauge("alluvium_mirror_skipped_topics", help, &of_mirror, report.skipped.len() as f64);
        if !mirror.is_paused() && report.error.is_none() {
            let help = "Definitions of queues, and ACLs, that do not follow a mirror's source";
            let problems = report.definition_problems.len() + report.acl_problems.len();
            gauge("alluvium_mirror_definition_problems", help, &of_mirror, problems as f64);
        }
        if let Some(read) = report.offsets_read.or(report.since) {
            let help = "Time since the copied group offsets were read at the source";
            gauge("alluvium_mirror_offsets_age_seconds", help, &of_mirror, read.elapsed().as_secs_f64());
        }
    }
}
