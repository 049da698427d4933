//! Job queues whose logs have lost records, in a repair or a restore.

use std::fs;

use log_store::BatchHeader;

use super::{
    harness::Tiered,
    operator::{MANUAL_UPLOADS, fails, start_clone},
    repair::lose_segment,
    repair_gaps::repair_and_start,
};
use crate::{
    mirrors::site::Site,
    support::{cluster::StopMode, wait::eventually},
};

fn start() -> Tiered {
    Tiered::one_node(&[MANUAL_UPLOADS, "http.listen=127.0.0.1:0"])
}

fn create(tiered: &Tiered, queue: &str, limit: usize, jobs: &[&str]) {
    tiered.ok(&format!("queue create {queue} --jobs --partitions 1 --max-records {limit}"));
    submit(tiered, queue, jobs);
}

fn submit(site: &Site, queue: &str, jobs: &[&str]) {
    for id in jobs {
        site.ok(&format!("job submit {queue} input-{id} --id {id}"));
    }
}

fn corrupt_batch(tiered: &Tiered, topic: &str, number: usize) {
    let path = &tiered.segments(0, topic)[0];
    let mut bytes = fs::read(path).expect("a segment");
    let end = (0..=number).fold(0, |at, _| at + BatchHeader::parse(&bytes[at..]).expect("a batch").size());
    bytes[end - 2] ^= 1;
    fs::write(path, bytes).expect("writing a segment");
}

/// Runs the jobs, and waits until the coordinator has stored that.
fn finish_jobs(tiered: &Tiered, queue: &str) {
    let end = tiered.offset(queue, -1);
    tiered.ok(&format!("work {queue} --exit -- cat"));
    eventually("the queue's start offset has passed its jobs", || {
        tiered.json(&format!("queue describe {queue}"))["data"][0]["start"].as_i64() >= Some(end)
    });
}

/// Runs the jobs of a queue that has a limit of three, and then fills it.
#[track_caller]
fn assert_room_for_three(site: &Site, queue: &str) {
    site.ok(&format!("work {queue} --exit -- cat"));
    submit(site, queue, &["x", "y", "z"]);
    fails(site, &format!("job submit {queue} more"), 1, "3 unfinished");
}

#[test]
#[ignore = ".ci/run long"]
fn lost_jobs_do_not_fill_their_queue() {
    let mut tiered = start();
    let queues = [("start", 0), ("before-event", 0), ("middle", 1), ("end", 2)];
    for (queue, _) in queues.iter() {
        create(&tiered, queue, 3, &["a", "b", "c"]);
    }
    tiered.ok("job cancel before-event c");
    tiered.stop(0, StopMode::Stopped);
    for (queue, lost) in queues.iter() {
        corrupt_batch(&tiered, queue, *lost);
    }
    repair_and_start(&mut tiered, 0);
    tiered.ok("tier flush");
    let clone = start_clone(&tiered, "clone");
    for (queue, _) in queues {
        assert_room_for_three(&clone, queue);
        tiered.ok(&format!("work {queue} --exit -- cat"));
    }
    // The totals now come from the last event.
    tiered.restart();
    for (queue, _) in queues.iter() {
        assert_room_for_three(&tiered, queue);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_job_whose_result_is_lost_is_listed_and_can_be_cancelled() {
    let mut tiered = start();
    create(&tiered, "q", 3, &["forgotten"]);
    finish_jobs(&tiered, "q");
    submit(&tiered, "q", &["later"]);
    finish_jobs(&tiered, "q");
    tiered.stop(0, StopMode::Stopped);
    // The job and the start of its attempt come first.
    corrupt_batch(&tiered, "q", 2);
    repair_and_start(&mut tiered, 0);
    assert!(tiered.ok("job list q --state running").contains("forgotten"));
    tiered.ok("job cancel q forgotten");
    assert_room_for_three(&tiered, "q");
}

#[test]
#[ignore = ".ci/run long"]
fn a_restore_runs_the_jobs_whose_results_were_not_uploaded() {
    let tiered = start();
    create(&tiered, "q", 3, &["done"]);
    tiered.ok("work q --exit -- cat");
    submit(&tiered, "q", &["a", "b"]);
    tiered.ok("topic create other -p 1");
    tiered.ok("tier flush");
    finish_jobs(&tiered, "q");
    tiered.ok("tier flush other");

    let clone = start_clone(&tiered, "clone");
    clone.ok("work q --exit -- rev");
    for (id, result) in [("done", "input-done"), ("a", "a-tupni"), ("b", "b-tupni")] {
        let job = clone.ok(&format!("job get q {id}"));
        assert!(job.contains("completed") && job.contains(result), "{job}");
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_restore_runs_the_jobs_that_a_repair_has_lost() {
    let mut tiered = start();
    create(&tiered, "q", 2, &["lost", "too"]);
    tiered.ok("tier flush");
    tiered.stop(0, StopMode::Stopped);
    lose_segment(&tiered, 0, "q", 0);
    repair_and_start(&mut tiered, 0);
    submit(&tiered, "q", &["new", "also"]);
    finish_jobs(&tiered, "q");
    tiered.ok("tier flush");

    let clone = start_clone(&tiered, "clone");
    clone.ok("work q --exit -- cat");
    assert!(clone.ok("job get q lost").contains("completed"));
    submit(&clone, "q", &["x", "y"]);
    fails(&clone, "job submit q more", 1, "2 unfinished");
}
