//! Replicas that are killed, added or replaced, and followers.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use alluvium::protocol::{ErrorCode, messages::fetch::FetchRequest};
use log_store::batch::BatchBuilder;
use serde_json::json;

use super::{
    clients::{assert_drains, read_over_http, search, wait_for_health},
    harness::{EARLIEST, EARLIEST_LOCAL, FIRST_TIMESTAMP, LATEST, MAX_TIMESTAMP, RELEASING, Tiered},
};
use crate::{
    conformance::requests::{describe, fetch_from},
    mirrors::site::Site,
    support::{
        cluster::StopMode,
        nodes::random,
        peer,
        seed::seed,
        wait::{eventually, wait_for},
        wire::Wire,
    },
};

/// Appends numbered records to `t` as an idempotent producer, and returns their number.
fn produce_until(site: &Site, is_over: &AtomicBool) -> i64 {
    let mut next = 0;
    while !is_over.load(Ordering::Relaxed) && next < 50_000 {
        let mut batch = BatchBuilder::default().producer(7, 0, next);
        batch.append(peer::now_ms(), None, Some(format!("{next:<20000}").as_bytes()), &[]);
        let batch = batch.build();
        assert_eq!(wait_for(|| Some(site.produce("t", 0, &batch)).filter(|it| it.0 == 0)).1, i64::from(next));
        next += 1;
        thread::sleep(Duration::from_millis(5));
    }
    next.into()
}

#[test]
#[ignore = ".ci/run cluster"]
fn kills_during_uploads_and_releases_lose_nothing() {
    let rounds = std::env::var("ALLUVIUM_CRASH_ROUNDS").map_or(4, |rounds| rounds.parse().expect("a number"));
    kill_during_uploads(rounds);
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn many_kills_of_uploading_nodes_lose_nothing() {
    kill_during_uploads(8);
}

/// Four rounds have each kind of fault.
fn kill_during_uploads(rounds: u32) {
    let mut tiered = Tiered::three_nodes(&[]);
    tiered.ok(&format!("topic create t -p 1 {RELEASING} -c segment.bytes=1048576"));
    let site = Site::clone(&tiered);
    let is_over = AtomicBool::new(false);
    let seed = seed();
    let end = thread::scope(|scope| {
        let producer = scope.spawn(|| produce_until(&site, &is_over));
        for round in 0..rounds {
            let choice = random((seed, round));
            tiered.wait_until_released("t", tiered.offset("t", LATEST));
            thread::sleep(Duration::from_millis(choice % 1000));
            match round % 4 {
                0 | 1 => tiered.stop(tiered.leader_at("t"), StopMode::Killed),
                2 => tiered.stop((choice % 3) as usize, StopMode::Killed),
                _ => tiered.restart(),
            }
            assert_eq!(tiered.offset("t", EARLIEST), 0);
            tiered.start_all();
        }
        is_over.store(true, Ordering::Relaxed);
        producer.join().expect("the producer")
    });
    tiered.wait_until_released("t", end);
    tiered.assert_log("t", 0..end);
    tiered.ok("tier verify t --records");
    eventually("no unlisted object remains", || {
        tiered.json("tier status t")["data"][0]["objects"] == tiered.objects("t").len()
    });
    wait_for_health(&tiered, true);
}

/// Releases 2 MB in each of two leader epochs, and appends ten records that stay local. Returns the epochs.
fn write_history(tiered: &mut Tiered) -> [i32; 2] {
    tiered.create_released("t", 100, 20_000);
    tiered.restart();
    tiered.append("t", 100..200, 20_000);
    tiered.wait_until_released("t", 200);
    tiered.ok("topic config unset t local.retention.ms");
    tiered.append("t", 200..210, 1);
    let epochs = [0, 100].map(|offset| wait_for(|| tiered.look_up("t", FIRST_TIMESTAMP + offset).ok()).1);
    assert!(epochs[0] < epochs[1]);
    epochs
}

/// Makes a node the only replica, and asserts that it serves `write_history` from a small disk.
fn assert_leads_history(tiered: &Tiered, at: usize, [first, second]: [i32; 2]) {
    eventually("the partition is reassigned", || {
        tiered.run(&format!("cluster reassign t 0:{}", at + 1)).success
    });
    eventually("the node leads", || tiered.leader_at("t") == at);
    let look_up = |timestamp| wait_for(|| tiered.look_up("t", timestamp).ok());
    assert_eq!([EARLIEST, FIRST_TIMESTAMP + 155].map(look_up), [(0, first), (155, second)]);
    assert_eq!([EARLIEST_LOCAL, MAX_TIMESTAMP].map(|it| look_up(it).0), [200, 209]);
    let leader = &mut Wire::open(&tiered.cluster.bootstrap[at]);
    let mut diverged = fetch_from(describe(leader, "t").topic_id, 0, 150, 0);
    diverged.topics[0].partitions[0].last_fetched_epoch = first;
    // The leader must confirm its leadership for this answer, while the move is still changing its voters.
    let answer = wait_for(|| {
        let answer = leader.call(&diverged, 13).responses.remove(0).partitions.remove(0);
        (answer.error_code != ErrorCode::NotLeaderOrFollower.number()).then_some(answer)
    });
    assert_eq!((answer.error_code, answer.diverging_epoch.end_offset), (0, 100));
    tiered.assert_log("t", 0..210);
    let bytes: u64 =
        tiered.segments(at, "t").iter().map(|it| it.metadata().expect("the size of a segment").len()).sum();
    assert!((1..100_000).contains(&bytes), "{bytes}");
    tiered.append("t", 210..220, 1);
    tiered.wait_until_uploaded("t", 220);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_new_node_copies_only_the_local_part_and_leads_the_whole_log() {
    let mut tiered = Tiered::one_node(&[]);
    let epochs = write_history(&mut tiered);
    tiered.add_node();
    assert_leads_history(&tiered, 1, epochs);
    let other = &tiered.urls[0];
    assert_eq!(read_over_http(other), Vec::from_iter(0..220));
    assert_eq!(search(other, json!({"text": "55"})), [155, 55]);
    assert_drains(other, 0..220);
}

#[test]
#[ignore = ".ci/run long"]
fn a_node_with_a_new_disk_leads_the_whole_log() {
    let mut tiered = Tiered::three_nodes(&[]);
    let epochs = write_history(&mut tiered);
    tiered.stop(2, StopMode::Killed);
    fs::remove_dir_all(tiered.data(2)).unwrap();
    tiered.start_all();
    wait_for_health(&tiered, true);
    assert_leads_history(&tiered, 2, epochs);
}

#[test]
#[ignore = ".ci/run long"]
fn a_follower_that_missed_a_release_and_a_trim_leads_the_whole_log() {
    let mut tiered = Tiered::three_nodes(&[]);
    tiered.create_released("t", 10, 1);
    tiered.stop(2, StopMode::Killed);
    tiered.append("t", 10..200, 20_000);
    tiered.wait_until_released("t", 200);
    tiered.ok("topic trim t --before 55 --yes");
    tiered.start_all();
    tiered.ok("cluster reassign t 0:3");
    eventually("node 3 leads", || tiered.leader_at("t") == 2);
    tiered.assert_log("t", 55..200);
}

#[test]
#[ignore = ".ci/run long"]
fn only_the_leader_serves_released_records_to_another_rack() {
    let mut tiered = Tiered::one_node(&[]);
    write_history(&mut tiered);
    tiered.arguments.push("--set=broker.rack=b".to_owned());
    tiered.add_node();
    eventually("the partition is reassigned", || tiered.run("cluster reassign t 0:1,2").success);
    let id = describe(&mut Wire::open(&tiered.brokers[0]), "t").topic_id;
    let fetch = |at: usize, offset| {
        let request = FetchRequest { rack_id: "b".into(), ..fetch_from(id, 0, offset, 20_000) };
        let result =
            Wire::open(&tiered.brokers[at]).call(&request, 13).responses.remove(0).partitions.remove(0);
        (result.error_code, result.preferred_read_replica, !result.records.into_bytes().is_empty())
    };
    eventually("local records come from the follower", || {
        [fetch(0, 200), fetch(1, 200)] == [(0, 2, false), (0, -1, true)]
    });
    assert_eq!([fetch(0, 199), fetch(1, 199)], [(0, -1, true), (6, -1, false)]);
}
