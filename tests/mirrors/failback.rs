//! Two sites of three nodes fail over and back, while queues and jobs are in use and nodes fail.

use std::{collections::BTreeSet, thread, time::Duration};

use serde_json::{Value, json};

use super::{
    Running, batch,
    reversing::{reverse_line, saved},
    site::{Node, Site},
};
use crate::support::{
    broker::http_get,
    cluster::StopMode,
    http::{each, ok, send},
    nodes::{Nodes, random},
    seed::seed,
    toolchain::run_checked,
    wait::{eventually, wait_for},
};

type Names = BTreeSet<String>;

/// What the applications have been told, and what they have done, at either site.
#[derive(Default)]
struct Work {
    acknowledged: Names,
    processed: Names,
}

impl Work {
    /// Writes `count` events, queue messages and jobs.
    fn submit(&mut self, site: &Site, phase: &str, count: i32) {
        for number in 0..count {
            for (topic, partitions) in [("events", 3), ("tasks", 1)] {
                let name = format!("{topic}-{phase}-{number}");
                assert_eq!(site.produce(topic, number % partitions, &batch(&name)).0, 0);
                self.acknowledged.insert(name);
            }

            let name = format!("reports-{phase}-{number}");
            let line = format!("POST /v1/jobs/reports?id={name}");
            eventually("the job is stored", || {
                [200, 201].contains(&send(&site.urls[0], &line, &[], name.as_bytes()).0)
            });
            self.acknowledged.insert(name);
        }
    }

    /// Finishes up to `limit` messages of a queue.
    fn work(&mut self, site: &Site, queue: &str, limit: usize) {
        let line = format!("POST /v1/queues/{queue}/receive?wait=2&limit={limit}");
        let records = ok(&site.urls[0], &line, Value::Null)["records"].take();
        let Some(received) = records.as_array().filter(|received| !received.is_empty()) else { return };

        ok(
            &site.urls[0],
            &format!("POST /v1/queues/{queue}/ack"),
            json!({"receipts": each(&records, "receipt")}),
        );
        for record in received {
            self.processed.insert(record["value"].as_str().expect("text").to_owned());
        }
    }

    fn work_on_both(&mut self, site: &Site, limit: usize) {
        self.work(site, "tasks", limit);
        self.work(site, "reports", limit);
    }
}

fn copied_bytes(nodes: &Nodes) -> u64 {
    let mut total = 0;
    for node in nodes.cluster.nodes.iter().flatten() {
        let metrics = http_get(&node.admin, "/metrics");
        for line in metrics.lines().filter(|line| line.starts_with("alluvium_mirror_copied_bytes_total")) {
            total +=
                line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok()).expect("a number") as u64;
        }
    }
    total
}

#[test]
#[ignore = ".ci/run long"]
fn two_sites_fail_over_and_back_with_queues_and_jobs() {
    const BULK_BYTES: usize = 100_000;
    let (mut first_nodes, first) = Site::three_nodes();
    let (_second_nodes, second) = Site::three_nodes();
    let mut work = Work::default();
    first.ok("topic create events -p 3");
    first.ok("queue create tasks --partitions 1");
    first.ok("queue create reports --jobs --partitions 1");
    for round in 0..60 {
        assert_eq!(first.produce("events", round % 3, &batch(&"x".repeat(BULK_BYTES))).0, 0);
    }
    work.submit(&first, "before", 30);
    work.work_on_both(&first, 10);
    second.mirror(&first);
    for (topic, partitions) in [("events", 3), ("tasks", 1), ("reports", 1)] {
        second.wait_for_copy(&first, topic, partitions);
    }
    second.wait_for_status(|status| status["groups"] == 2 && status["offsets_age_ms"].is_number());

    // The link fails first. The first site's workers get ahead of all that the second site has.
    second.ok("mirror pause m");
    thread::sleep(Duration::from_secs(1));
    work.submit(&first, "lost", 10);
    work.work_on_both(&first, 35);
    for node in 0..3 {
        first_nodes.cluster.end(node, StopMode::Killed);
    }
    second.fail_over();
    work.submit(&second, "standby", 30);
    work.work_on_both(&second, 5);

    first_nodes.start_all();
    first.ok("cluster health --wait");
    let folder = tempfile::tempdir().expect("a directory");
    let file = folder.path().join("lost.jsonl");
    first.ok(&reverse_line(&second, &format!("--yes --save-to {}", file.display())));
    work.submit(&second, "reversed", 10);
    first.ok("mirror wait m");
    let bytes = copied_bytes(&first_nodes);
    println!("the reversed mirror copied {bytes} bytes");
    assert!((1..BULK_BYTES as u64).contains(&bytes), "{bytes} bytes were copied");
    // A worker that is no member of its group counts as active for 30 s.
    first.ok("mirror promote m --wait 90s");
    first.ok("mirror verify m");

    second.ok(&reverse_line(&first, "--yes"));
    work.submit(&first, "back", 10);

    let mut lost = Names::new();
    for record in saved(&file) {
        lost.extend(
            record["value"].as_str().filter(|value| work.acknowledged.contains(*value)).map(str::to_owned),
        );
    }
    assert!(lost.len() == 30 && lost.iter().all(|name| name.contains("-lost-")), "{lost:?}");
    let kept: Names = work.acknowledged.difference(&lost).cloned().collect();

    let mut events = Vec::new();
    for partition in 0..3 {
        let records = wait_for(|| first.try_read("events", partition, 0)).records();
        events
            .extend(records.into_iter().map(|(_, value)| value).filter(|value| value.starts_with("events")));
    }
    events.sort();
    assert!(events.iter().eq(kept.iter().filter(|name| name.starts_with("events"))), "{events:?}");

    let lost_jobs =
        saved(&file).into_iter().filter(|line| line["topic"] == "reports" && line["job_state"].is_null());
    let lost_jobs: Vec<String> = lost_jobs.map(|line| line.to_string()).collect();
    assert_eq!(lost_jobs.len(), 10);

    // A job whose result was truncated must run again.
    eventually("all messages and jobs are finished", || {
        work.work_on_both(&first, 100);
        let is_finished = |name: &String| {
            let state =
                || ok(&first.urls[0], &format!("GET /v1/jobs/reports/{name}"), Value::Null)["state"].take();
            work.processed.contains(name) && (name.starts_with("tasks") || state() == "completed")
        };
        kept.iter().filter(|name| !name.starts_with("events")).all(is_finished)
    });
    assert_eq!(send(&first.urls[0], "GET /v1/jobs/reports/reports-lost-0", &[], b"").0, 404);
    run_checked(&mut first.command("produce reports --jsonl"), &lost_jobs.join("\n"));
    ok(&first.urls[0], "GET /v1/jobs/reports/reports-lost-0", Value::Null);

    for (topic, partitions) in [("events", 3), ("tasks", 1), ("reports", 1)] {
        second.wait_for_copy(&first, topic, partitions);
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_reversal_survives_kills_and_a_replica_that_is_down() {
    let seed = seed();
    let (mut nodes, first) = Site::three_nodes();
    let second = Node::start(&[]);
    // More topics than are replaced at once, so that a kill finds them at different steps.
    let topics: Vec<String> = (0..12).map(|number| format!("t{number}")).collect();
    for topic in &topics {
        first.ok(&format!("topic create {topic} -p 1"));
        for _ in 0..4 {
            first.write(topic, &"x".repeat(400_000));
        }
    }
    second.mirror(&first);
    for topic in &topics {
        second.wait_for_copy(&first, topic, 1);
    }
    second.fail_over();
    for topic in &topics {
        first.write(topic, "lost");
        first.commit("g", topic, 5);
        second.write(topic, "new newer");
    }

    let file = second.folder.path().join("lost.jsonl");
    let line = reverse_line(&second, &format!("--yes --save-to {}", file.display()));
    nodes.cluster.end(2, StopMode::Killed);
    let command = Running::start(&mut first.command(&line));
    first.wait_for_status(|status| {
        status["skipped"]["t0"].as_str().is_some_and(|it| it.contains("being adopted"))
    });
    drop(command);
    for round in 0..3 {
        thread::sleep(Duration::from_millis(random((seed, round)) % 700));
        // All nodes at first, and then one.
        for node in (0..3).filter(|node| round == 0 || *node == random((seed, round, "node")) as usize % 3) {
            nodes.cluster.end(node, StopMode::Killed);
        }
        nodes.start_all();
        first.wait_for_status(|status| !status.is_null());
    }
    eventually("the repeated command succeeds", || first.run(&line).success);

    assert_eq!(each(&saved(&file).into(), "value"), json!(vec!["lost"; topics.len()]));
    for topic in &topics {
        first.wait_for_copy(&second, topic, 1);
        assert_eq!(first.committed("g", topic).0, 4, "{topic}");
    }
    assert!(copied_bytes(&nodes) < 10_000);
    eventually("the spare topics are deleted", || !first.run("topic list").stdout.contains("__reverse"));
}
