//! The periodic check of closed segments.

use std::{fs, os::unix::fs::FileExt, thread, time::Duration};

use rustix::process::Signal;

use super::run;
use crate::support::{
    broker::Broker,
    wait::{eventually, wait_for},
};

const EVERY_SECOND: [&str; 1] = ["--set=log.check.interval.ms=1000"];

#[test]
#[ignore = ".ci/run long"]
fn the_check_of_closed_segments_continues_after_a_restart() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    let mut broker = Broker::on(&data, &[]);
    run(&broker.bootstrap, "topic create orders -p 1 --config segment.bytes=4194304", "").succeeds();
    let records = format!("{}\n", "x".repeat(100_000)).repeat(1200);
    run(&broker.bootstrap, "produce orders", &records).succeeds();
    broker.terminate();
    assert!(broker.wait().success());

    let next_offset = || {
        let progress = fs::read_to_string(data.join("scrub-progress")).ok()?;
        progress.split_whitespace().nth(2)?.parse::<i64>().ok()
    };
    let mut broker = Broker::on(&data, &EVERY_SECOND);
    // The progress is saved once a second, and a whole check takes less. So the broker runs only in short slices.
    let offset = wait_for(|| {
        broker.signal(Signal::CONT);
        thread::sleep(Duration::from_millis(10));
        broker.signal(Signal::STOP);
        thread::sleep(Duration::from_millis(300));
        next_offset().filter(|offset| *offset > 0)
    });
    broker.kill();

    // A check from the start would find the first of these before the second.
    let segments = [0, offset].map(|base| format!("{base:020}.log"));
    for name in &segments {
        let file = fs::OpenOptions::new().write(true).open(data.join("orders-0").join(name));
        file.expect("the segment").write_all_at(b"y", 50_000).expect("writing");
    }
    let broker = Broker::on(&data, &EVERY_SECOND);
    let first_found = wait_for(|| {
        let log = broker.log();
        log.lines().find_map(|line| segments.iter().position(|name| line.contains(name)))
    });
    assert_eq!(first_found, 1, "{}", broker.log());
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_restart_does_not_hide_what_the_check_has_found() {
    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("data");
    let mut broker = Broker::on(&data, &[]);
    run(&broker.bootstrap, "topic create orders -p 1 --config segment.bytes=1048576", "").succeeds();
    run(&broker.bootstrap, "produce orders", &format!("{}\n", "x".repeat(100_000)).repeat(40)).succeeds();
    broker.terminate();
    assert!(broker.wait().success());

    let segment = format!("{:020}.log", 0);
    let file = fs::OpenOptions::new().write(true).open(data.join("orders-0").join(&segment));
    file.expect("the segment").write_all_at(b"y", 50_000).expect("writing");
    let mut broker = Broker::on(&data, &["--set=log.check.interval.ms=5000"]);
    broker.wait_for_log(&segment);
    eventually("the check has ended", || data.join("scrub-progress").exists());
    broker.terminate();
    assert!(broker.wait().success());

    // The next check would be due in a week. The broker leaves its disk alone for a minute.
    let broker = Broker::on(&data, &[]);
    thread::sleep(Duration::from_secs(55));
    broker.wait_for_log(&segment);
}
