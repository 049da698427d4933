//! Tests KIP-848 groups, share groups, Alluvium's queue extensions and HTTP against the real binary. Third-party client
//! and browser tests are in `tests/clients`.

mod consumers;
mod event_time;
mod extensions;
mod forwarding;
mod http;
mod inputs;
mod isolation;
mod jobs;
pub(crate) mod model;
mod pauses;
mod redelivery;
mod rest_proxy;
mod shares;

use std::process::Command;

use crate::support::{
    broker::{Broker, program},
    toolchain::{self, Printed},
    wait::wait_for,
    wire::Wire,
};
use uuid::Uuid;

/// Settings applied to both Alluvium and Kafka.
const SETTINGS: [&str; 6] = [
    "offsets.topic.num.partitions=1",
    "transaction.state.log.num.partitions=1",
    "group.consumer.assignment.interval.ms=0",
    "group.share.assignment.interval.ms=0",
    "group.share.min.record.lock.duration.ms=1000",
    "group.consumer.max.size=3",
];

fn start(more: &[&str]) -> Broker {
    Broker::ephemeral_with(
        &SETTINGS.iter().chain(more).flat_map(|setting| ["--set", setting]).collect::<Vec<_>>(),
    )
}

fn run(at: &str, line: &str, input: &str) -> Printed {
    toolchain::run(
        Command::new(program()).args(line.split(' ')).args(["--brokers", at, "--timeout", "30s"]),
        input,
    )
}

#[track_caller]
fn run_ok(at: &str, line: &str, input: &str) -> String {
    let ran = run(at, line, input);
    assert!(ran.success, "{line}: {}{}", ran.stdout, ran.stderr);
    ran.stdout
}

/// Creates a topic called `name`. Waits for the topic, and for the coordinator of the group that is also called `name`.
fn topic(at: &str, name: &str, partitions: i32) -> Uuid {
    run_ok(at, &format!("topic create {name} --partitions {partitions}"), "");
    wait_for(|| (run(at, &format!("group describe {name}"), "").code == Some(3)).then_some(()));
    let topics = Some(vec![make!(metadata::MetadataRequestTopic { name: Some(name.into()) })]);
    let request = make!(metadata::MetadataRequest { topics });
    wait_for(|| Some(Wire::open(at).call(&request, 12).topics[0].topic_id).filter(|id| !id.is_nil()))
}

/// Sets a group config and waits until it takes effect.
fn configure(at: &str, group: &str, setting: &str) {
    let shown = setting.replace('=', ",");
    wait_for(|| {
        run_ok(at, &format!("group config {group} {setting} -O csv"), "").contains(&shown).then_some(())
    });
}

/// Checks that can run against any broker, given its address.
const CHECKS: [fn(&str); 16] = [
    consumers::partitions_are_reassigned,
    consumers::invalid_requests,
    consumers::static_members,
    consumers::patterns,
    shares::members,
    shares::sessions,
    shares::acknowledgements,
    shares::limits_and_locks,
    shares::start_offsets,
    shares::administration,
    isolation::skipped_by_an_empty_fetch,
    isolation::skipped_behind_a_delivery,
    redelivery::halving,
    redelivery::separate_batches,
    redelivery::mixed_counts,
    redelivery::two_attempts,
];

fn check_all(at: &str) {
    std::thread::scope(|scope| {
        for check in CHECKS {
            scope.spawn(move || check(at));
        }
    });
}

#[test]
fn groups_behave_on_the_wire() {
    check_all(&start(&[]).bootstrap);
}

#[test]
#[ignore = ".ci/run interop"]
fn a_real_kafka_passes_the_same_checks() {
    let state = ["num.partitions", "replication.factor", "min.isr"]
        .map(|name| format!("share.coordinator.state.topic.{name}=1"));
    let kafka = toolchain::kafka_with(|_| SETTINGS.map(str::to_owned).into_iter().chain(state).collect());
    check_all(&kafka.bootstrap);
}
