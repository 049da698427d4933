//! `alluvium consume` goes back to the first new record if the log loses records that it has printed.

use std::{
    fs::{self, File},
    process::{Child, Command},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::{CACHING, Nodes, offsets::fetch};
use crate::support::{broker::program, wait::eventually};

/// A running `consume` of the topic `cached`.
struct Consumer {
    child: Child,
    folder: TempDir,
}

impl Consumer {
    fn start(nodes: &Nodes, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("a directory");
        let file = |name: &str| File::create(folder.path().join(name)).expect("a file");
        let child = Command::new(program())
            .args(["consume", "cached", "--format", "%v "])
            .args(flags)
            .env("ALLUVIUM_BROKERS", nodes.site.brokers())
            .env("HOME", folder.path())
            .stdout(file("stdout"))
            .stderr(file("stderr"))
            .spawn()
            .expect("starting alluvium");
        Self { child, folder }
    }

    fn output(&self, stream: &str) -> String {
        fs::read_to_string(self.folder.path().join(stream)).expect("the output")
    }

    /// Waits for the value `last`, or for the exit, and returns all values.
    fn values_until(&mut self, last: &str) -> String {
        eventually("the last record is printed", || {
            self.child.try_wait().expect("a status").is_some() || self.output("stdout").contains(last)
        });
        self.output("stdout").trim_end().to_owned()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("a signal");
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Pauses two consumers at offset 4, while a power cut takes three records and `new_values` are written.
fn assert_nothing_is_skipped(new_values: &str) {
    let mut nodes = Nodes::start(1);
    nodes.create("cached", CACHING);
    nodes.write("cached", "a");
    nodes.write("cached", "x y z");

    let mut consumers = [Consumer::start(&nodes, &[]), Consumer::start(&nodes, &["--group", "g"])];
    for consumer in &mut consumers {
        assert_eq!(consumer.values_until("z"), "a x y z");
    }
    eventually("the group has committed", || fetch(&nodes, "g").committed_offset == 4);
    for consumer in &consumers {
        consumer.signal(Signal::STOP);
    }

    nodes.kill_and_restart_all();
    nodes.write("cached", new_values);
    for consumer in &mut consumers {
        consumer.signal(Signal::CONT);
        assert_eq!(consumer.values_until("last"), format!("a x y z {new_values}"));
    }
    let warnings = consumers[0].output("stderr");
    assert!(warnings.contains("cached-0: the log has lost the records from offset 1 to 3"), "{warnings}");

    let end = nodes.end("cached");
    eventually("the group has committed again", || fetch(&nodes, "g").committed_offset == end);
    assert_eq!(fetch(&nodes, "g").committed_leader_epoch, nodes.leader("cached").epoch);
}

#[test]
#[ignore = ".ci/run long"]
fn consume_goes_back_when_the_new_log_has_passed_its_position() {
    assert_nothing_is_skipped("1 2 3 4 last");
}

#[test]
#[ignore = ".ci/run long"]
fn consume_goes_back_when_the_new_log_ends_below_its_position() {
    assert_nothing_is_skipped("last");
}
