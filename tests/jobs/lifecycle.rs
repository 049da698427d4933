//! The states of a job, over HTTP.

use std::{collections::BTreeSet, path::Path, thread, time::Duration};

use serde_json::{Value, json};

use super::{
    Worker, append, assert_rejected, get, receive, run, run_ok, settle, start, start_on, submit, take, when,
};
use crate::support::{
    http::{each, ok, send, send_json},
    wait::eventually,
};

fn counts(base: &str) -> Value {
    let counts = &get(base, "jobs/q?limit=1")["counts"];
    ["pending", "running", "completed", "failed", "cancelled"].map(|state| counts[state].clone()).into()
}

#[test]
fn a_job_is_retried_and_ends_with_its_result() {
    let broker = start();
    let base = &broker.http;
    assert_eq!(submit(base, "id=a", "input"), (201, json!({"id": "a", "state": "pending", "attempts": 0})));
    let first = take(base, "");
    assert_eq!(
        (&first["job"], &first["value"], counts(base)),
        (&json!("a"), &json!("input"), json!([0, 1, 0, 0, 0]))
    );
    assert_eq!(settle(base, "renew", &first, json!({"progress": "half"})).0, 200);
    assert_eq!(get(base, "jobs/q/a")["progress"], "half");
    assert_eq!(settle(base, "release", &first, json!({"error": "no ink", "delay": 0})).0, 200);
    let second = take(base, "");
    assert_eq!(second["delivery_count"], 2);
    assert_rejected(settle(base, "ack", &first, json!({"result": "stale"})), 409, "expired");
    let job = thread::scope(|scope| {
        let waiting = scope.spawn(|| get(base, "jobs/q/a?wait=60"));
        assert_eq!(
            [(); 2].map(|()| settle(base, "ack", &second, json!({"result": {"pages": 2}})).0),
            [200; 2]
        );
        waiting.join().expect("the job")
    });
    assert_eq!(
        (&job["result"], &job["payload"], &job["error"]),
        (&json!(r#"{"pages":2}"#), &json!("input"), &Value::Null)
    );
    assert_eq!(each(&job["history"], "state"), json!(["running", "pending", "running", "completed"]));
    assert_eq!(each(&job["history"], "error"), json!([null, "no ink", null, null]));
    assert_eq!(settle(base, "reject", &second, json!({})).0, 409);
    assert_eq!(submit(base, "id=a", "other"), (200, job));
    assert_eq!((counts(base), receive(base, "").len()), (json!([0, 0, 1, 0, 0]), 0));
    // Another share group gets the jobs without their events.
    let other = ok(base, "POST /v1/queues/audit/receive?topic=q&limit=9&wait=20", Value::Null);
    assert_eq!((each(&other["records"], "value"), counts(base)), (json!(["input"]), json!([0, 0, 1, 0, 0])));
    assert_eq!(
        [submit(base, "id=a&reuse=true", "again").0, submit(base, "id=a&reuse=true", "twice").0],
        [201, 200]
    );
    assert_eq!(take(base, "")["value"], "again");
}

#[test]
fn a_job_that_fails_for_good_is_dead_lettered_and_can_run_again() {
    let broker = start();
    let base = &broker.http;
    ok(base, "PUT /v1/queues/q", json!({"jobs": true, "attempts": 2, "backoff": 0}));
    submit(base, "id=a", "input");
    let abandoned = take(base, "lock=1s");
    assert_eq!(take(base, "lock=1s")["delivery_count"], 2);
    assert_eq!(when(base, "a", "failed")["error"], "the worker did not renew its lock");
    assert_eq!(settle(base, "renew", &abandoned, json!({})).0, 409);
    assert_eq!(get(base, "topics/q.dead/records?wait=60")["records"][0]["key"], "a");
    assert_eq!(ok(base, "POST /v1/queues/q/redrive", Value::Null)["sent"], 1);
    assert_rejected(send_json(base, "POST /v1/jobs/q/a/retry", Value::Null), 409, "still pending");
    settle(base, "reject", &take(base, ""), json!({"error": "bad input"}));
    assert_eq!(ok(base, "POST /v1/jobs/q/a/retry", Value::Null)["state"], "pending");
    let again = take(base, "");
    assert_eq!(
        (&again["value"], &again["delivery_count"], counts(base)),
        (&json!("input"), &json!(1), json!([0, 1, 0, 0, 0]))
    );
}

#[test]
fn a_job_that_is_submitted_again_is_counted_once_also_after_a_crash() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = start_on(data.path());
    ok(&broker.http, "PUT /v1/queues/q", json!({"jobs": true}));
    for id in ["a", "b"] {
        submit(&broker.http, &format!("id={id}"), "");
        settle(&broker.http, "reject", &take(&broker.http, ""), json!({}));
    }
    submit(&broker.http, "id=a&reuse=true&delay=1h", "");
    assert_eq!(counts(&broker.http), json!([1, 0, 0, 1, 0]));

    broker.kill();
    let broker = start_on(data.path());
    let base = &broker.http;
    assert_eq!(counts(base), json!([1, 0, 0, 1, 0]));
    assert_eq!(each(&get(base, "jobs/q?state=failed")["jobs"], "id"), json!(["b"]));

    for delayed in [get(base, "jobs/q/a"), get(base, "jobs/q?state=pending")["jobs"][0].take()] {
        let due_at = delayed["submitted_at"].as_i64().expect("a time") + 3_600_000;
        assert_eq!(delayed["retry_at"], due_at);
    }
}

#[test]
fn a_retry_that_is_repeated_runs_the_job_once() {
    let broker = start();
    let base = &broker.http;
    let retry =
        |key| send(base, "POST /v1/jobs/q/a/retry", &[("Idempotency-Key", key)], b"").1["state"].take();
    submit(base, "id=a", "");
    settle(base, "ack", &take(base, ""), json!({}));
    assert_eq!([retry("one"), retry("one")], ["pending", "pending"]);
    settle(base, "ack", &take(base, ""), json!({}));
    assert_eq!([retry("one"), retry("two")], ["completed", "pending"]);
}

#[test]
fn cancelled_jobs_do_not_hold_up_later_ones() {
    let broker = start();
    let base = &broker.http;
    ok(base, "PUT /v1/queues/q", json!({"jobs": true}));
    // More than the queue reads ahead.
    for _ in 0..3 {
        let job = |at: usize| json!({"value": "", "headers": {"alluvium-priority": (at % 3).to_string()}});
        append(base, "q", (0..4000).map(job).collect());
    }
    assert_eq!(
        run_ok(&broker.bootstrap, "queue purge q --yes -O csv", ""),
        "queue,purged,result\nq,12000,purged\n"
    );
    submit(base, "id=late&ttl=100ms", "");
    when(base, "late", "failed");
    eventually("the queue is empty", || get(base, "groups/q")["counts"]["ready"] == 0);
}

#[test]
fn early_progress_is_stored_without_a_further_report() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = start_on(data.path());
    submit(&broker.http, "id=a", "");
    let job = take(&broker.http, "lock=1h");
    for progress in ["begun", "half"] {
        assert_eq!(settle(&broker.http, "renew", &job, json!({"progress": progress, "lock": "1h"})).0, 200);
    }
    eventually("the progress is stored", || {
        get(&broker.http, "topics/q/records").to_string().contains("half")
    });
    broker.kill();
    let broker = start_on(data.path());
    assert_eq!(get(&broker.http, "jobs/q/a")["progress"], "half");
    assert_eq!(settle(&broker.http, "ack", &job, json!({})).0, 200);
}

#[test]
fn a_new_leader_ends_attempts_and_writes_dead_letters_without_a_worker() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = start_on(data.path());
    ok(&broker.http, "PUT /v1/queues/q", json!({"jobs": true, "attempts": 1}));
    let [rejected, _] = [("rejected", "1h"), ("abandoned", "3s")].map(|(id, lock)| {
        submit(&broker.http, &format!("id={id}"), "");
        take(&broker.http, &format!("lock={lock}"))
    });
    broker.kill();
    let broker = start_on(data.path());
    let base = &broker.http;
    assert_eq!(settle(base, "reject", &rejected, json!({})).0, 200);
    assert_eq!(when(base, "abandoned", "failed")["error"], "the worker did not renew its lock");
    eventually("both jobs are dead-lettered", || {
        let keys = each(&get(base, "topics/q.dead/records")["records"], "key");
        ["abandoned", "rejected"].iter().all(|id| keys.as_array().is_some_and(|it| it.contains(&json!(id))))
    });
}

#[test]
#[ignore = ".ci/run long"]
fn a_delayed_job_that_was_cancelled_does_not_return_after_a_crash() {
    for order in ["none", "key"] {
        let data = tempfile::tempdir().expect("a directory");
        let mut broker = start_on(data.path());
        ok(&broker.http, "PUT /v1/queues/q", json!({"jobs": true, "order": order}));
        submit(&broker.http, "id=a&delay=1h", "");
        let start = |base: &str| run_ok(base, "queue describe q -O csv", "");
        eventually("the job is read", || get(&broker.http, "groups/q")["counts"]["delayed"] == 1);
        thread::sleep(Duration::from_millis(1100));
        submit(&broker.http, "id=other", "");
        settle(&broker.http, "ack", &take(&broker.http, ""), json!({}));
        ok(&broker.http, "DELETE /v1/jobs/q/a", Value::Null);
        broker.kill();
        let broker = start_on(data.path());
        ok(&broker.http, "POST /v1/jobs/q/a/retry", Value::Null);
        assert_eq!(settle(&broker.http, "ack", &take(&broker.http, ""), json!({})).0, 200);
        eventually("the queue is finished", || start(&broker.bootstrap).ends_with("\nq,0,8,0\n"));
    }
}

#[test]
fn a_redrive_skips_a_job_that_has_been_retried() {
    let broker = start();
    let (base, at) = (&broker.http, &broker.bootstrap);
    ok(base, "PUT /v1/queues/q", json!({"jobs": true}));
    // These jobs expire although the queue has never had a worker.
    for (id, offset) in [("a", 0), ("b", 1)] {
        submit(base, &format!("id={id}&ttl=1s&delay=1h"), "");
        get(base, &format!("topics/q.dead/records?wait=60&offset={offset}"));
    }
    submit(base, "id=a&reuse=true", "");
    settle(base, "ack", &take(base, ""), json!({}));
    assert!(run(at, "queue redrive q", "").stderr.contains("a job with this ID exists"));
    assert_eq!(get(base, "jobs/q/a")["state"], "completed");
    assert!(get(base, "jobs/q/b")["headers"].to_string().contains("alluvium-reuse"));
}

#[test]
fn a_redrive_submits_the_last_run_of_a_job() {
    let broker = start();
    let (base, at) = (&broker.http, &broker.bootstrap);
    ok(base, "PUT /v1/queues/q", json!({"jobs": true}));
    let mut dead_letters = 0..;
    for id in ["http", "cli"] {
        for (payload, offset) in ["old", "new"].into_iter().zip(&mut dead_letters) {
            submit(base, &format!("id={id}&reuse=true"), payload);
            settle(base, "reject", &take(base, ""), json!({}));
            get(base, &format!("topics/q.dead/records?wait=60&offset={offset}"));
        }
        match id {
            "http" => assert_eq!(ok(base, "POST /v1/queues/q/redrive", Value::Null)["sent"], 1),
            _ => drop(run(at, "queue redrive q", "")),
        }
        let record = take(base, "");
        assert_eq!([&record["job"], &record["value"]], [id, "new"]);
        settle(base, "ack", &record, json!({}));
    }
}

#[test]
fn jobs_that_expire_together_all_fail_and_their_dead_letters_do_not_expire() {
    let broker = start();
    let base = &broker.http;
    ok(base, "PUT /v1/queues/q", json!({"jobs": true}));
    run_ok(&broker.bootstrap, "queue seek inspectors q.dead --to start --create", "");
    // The queue expires them in the order of their priorities, not of their offsets.
    let job = |n: u8| {
        let headers = json!({"alluvium-ttl": "500", "alluvium-priority": (n % 3).to_string()});
        json!({"key": n.to_string(), "value": "", "headers": headers})
    };
    assert_eq!(append(base, "q", (0..6).map(job).collect()).0, 200);
    eventually("all jobs have failed", || counts(base) == json!([0, 0, 0, 6, 0]));
    get(base, "topics/q.dead/records?wait=60&offset=5");
    thread::sleep(Duration::from_millis(600));
    let mut keys = BTreeSet::new();
    eventually("all dead letters are delivered", || {
        let received = ok(base, "POST /v1/queues/inspectors/receive?topic=q.dead&limit=9", Value::Null);
        keys.extend(received["records"].as_array().into_iter().flatten().map(|it| it["key"].to_string()));
        keys.len() == 6
    });
}

#[test]
fn a_produce_quota_delays_new_jobs_but_not_running_ones() {
    let broker = start();
    let base = &broker.http;
    for id in ["large", "small", "next"] {
        submit(base, &format!("id={id}"), "");
    }
    let [large, small] = [(); 2].map(|()| take(base, "lock=10s"));
    run_ok(&broker.bootstrap, "quota set --for-user * producer_byte_rate=1000", "");
    assert_eq!(settle(base, "ack", &large, json!({"result": "x".repeat(200_000)})).0, 200);
    assert_eq!(settle(base, "renew", &small, json!({"progress": "half"})).0, 200);
    assert_eq!(settle(base, "ack", &small, json!({"result": "done"})).0, 200);
    let _worker = Worker::start(&broker.bootstrap, "q", Path::new("."), "true");
    assert_eq!(get(base, "jobs/q/next?wait=2")["state"], "pending");
}

#[test]
fn jobs_are_cancelled_delayed_prioritized_and_expire() {
    let broker = start();
    let base = &broker.http;
    for query in [
        "id=cancelled",
        "id=late&delay=1h",
        "id=plain",
        "id=urgent&priority=9",
        "id=stale&ttl=1ms&delay=1h",
        "id=purged",
    ] {
        assert_eq!(submit(base, query, "").0, 201);
    }
    assert_eq!(ok(base, "DELETE /v1/jobs/q/cancelled", Value::Null)["state"], "cancelled");
    let (urgent, plain) = (take(base, ""), take(base, ""));
    assert_eq!([&urgent["job"], &plain["job"]], ["urgent", "plain"]);
    assert_eq!(when(base, "stale", "failed")["attempts"], 0);
    ok(base, "DELETE /v1/jobs/q/urgent", Value::Null);
    for verb in ["renew", "ack"] {
        let (status, body) = settle(base, verb, &urgent, json!({}));
        assert_eq!((status, &body["cancelled"]), (409, &json!([urgent["receipt"]])));
    }
    assert_eq!(ok(base, "POST /v1/queues/q/purge", Value::Null)["purged"], 2);
    assert_eq!(settle(base, "ack", &plain, json!({})).0, 200);
    assert_rejected(send_json(base, "DELETE /v1/jobs/q/plain", Value::Null), 409, "already completed");
    assert_eq!((counts(base), receive(base, "").len()), (json!([0, 0, 1, 1, 4]), 0));
}

#[test]
fn a_bad_job_changes_nothing() {
    let broker = start();
    let (base, at) = (&broker.http, &broker.bootstrap);
    let long = format!("id={}", "x".repeat(256));
    for (query, words) in [
        ("id=", "1 to 255 bytes"),
        (&long, "not 256"),
        ("id=a%0Ab", "control characters"),
        ("id=%FF", "UTF-8"),
        ("id=schedules", "cannot be"),
        ("delay=soon", "the delay 'soon'"),
        ("ttl=0", "alluvium-ttl"),
        ("priority=256", "priority"),
        ("wait=x", "wait=x"),
    ] {
        assert_rejected(submit(base, query, ""), 400, words);
    }
    assert_rejected(submit(base, "", &"x".repeat(2 << 20)), 413, "max.message.bytes");
    assert_eq!(get(base, "jobs")["queues"], json!([]));
    submit(base, "id=a%2F%C3%BC", "");
    assert_rejected(send_json(base, "GET /v1/jobs/q/b", Value::Null), 404, "has no job 'b'");
    assert_rejected(
        append(base, "q", json!([{"key": "a", "value": "", "headers": {"alluvium-job": "completed"}}])),
        400,
        "only the broker",
    );
    for (line, words) in [
        ("produce q x", "a job needs a key"),
        ("produce q x --key a/ü", "a job with this ID exists"),
        ("produce q x --key b --header alluvium-job-totals={}", "only the broker"),
        ("queue seek q q --to end", ""),
        ("consume q --group q -n 1", ""),
        ("topic trim q --before 1 --yes", ""),
        ("topic config set q cleanup.policy=compact", "cannot be compacted"),
    ] {
        let ran = run(at, line, "");
        assert!(!ran.success && ran.stderr.contains(words), "{line}: {}", ran.stderr);
    }
    let job = take(base, "");
    assert_rejected(settle(base, "ack", &job, json!({"result": "x".repeat(257 << 10)})), 413, "256 KiB");
    assert_rejected(settle(base, "release", &job, json!({"result": "x"})), 400, "only ack");
    assert_eq!(
        (&get(base, "jobs/q/a%2F%C3%BC")["state"], counts(base)),
        (&json!("running"), json!([0, 1, 0, 0, 0]))
    );
    run_ok(at, "topic create plain", "");
    assert_rejected(send_json(base, "POST /v1/jobs/plain", Value::Null), 400, "not a job queue");
}

#[test]
fn jobs_are_listed_once_each_and_counted_after_a_crash() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = start_on(data.path());
    ok(
        &broker.http,
        "PUT /v1/queues/q",
        json!({"jobs": true, "partitions": 3, "max_records": 200, "lock": "1h"}),
    );
    assert_eq!(
        append(&broker.http, "q", (0..200).map(|id| json!({"key": id.to_string(), "value": ""})).collect()).0,
        200
    );
    run_ok(&broker.bootstrap, "produce q -f%k:%v\\n", "by-kafka:x\n");
    let once = || send(&broker.http, "POST /v1/jobs/q", &[("Idempotency-Key", "k")], b"").1["id"].take();
    assert_eq!(once(), once());
    let mut held = Vec::new();
    eventually("50 jobs run", || {
        held.extend(receive(&broker.http, &format!("limit={}&wait=5", 50 - held.len())));
        held.len() == 50
    });
    let receipts = |records: &[Value]| each(&records.into(), "receipt");
    ok(
        &broker.http,
        "POST /v1/queues/q/ack",
        json!({"receipts": receipts(&held[..30]), "results": Vec::from_iter(0..30)}),
    );
    broker.kill();
    let broker = start_on(data.path());
    let base = &broker.http;
    assert_eq!(counts(base), json!([152, 20, 30, 0, 0]));
    for (state, count) in [("", 202), ("&state=pending", 152), ("&state=running", 20), ("&state=failed", 0)] {
        let (mut ids, mut cursor) = (Vec::new(), Some(String::new()));
        while let Some(from) = cursor {
            let page = get(base, &format!("jobs/q?limit=17&cursor={from}{state}"));
            ids.extend(page["jobs"].as_array().expect("jobs").iter().map(|job| job["id"].to_string()));
            cursor = page["next"].as_str().map(str::to_owned);
        }
        let listed = ids.len();
        ids.sort();
        ids.dedup();
        assert_eq!((listed, ids.len()), (count, count), "{state}");
    }
    assert_eq!(get(base, &format!("jobs/q/{}", held[7]["job"].as_str().expect("an ID")))["result"], "7");
    ok(base, "POST /v1/queues/q/ack", json!({"receipts": receipts(&held[30..40])}));
    let mut rest = Vec::new();
    eventually("the pending jobs run", || {
        rest.extend(receive(base, "limit=500&wait=1"));
        rest.len() >= 152
    });
    assert_eq!((rest.len(), receive(base, "").len(), counts(base)), (152, 0, json!([0, 162, 40, 0, 0])));
    assert_rejected(append(base, "q", (0..600).map(|_| json!({"value": ""})).collect()), 429, "is full");
}

#[test]
fn a_kafka_share_consumer_moves_the_states() {
    let broker = start();
    let (base, at) = (&broker.http, &broker.bootstrap);
    ok(base, "PUT /v1/queues/q", json!({"jobs": true, "backoff": 0}));
    submit(base, "id=a", "input");
    for (verdict, state) in [("--release", "pending"), ("--ack", "completed")] {
        assert_eq!(run_ok(at, &format!("consume q --share-group q -n 1 {verdict} -f%v"), ""), "input");
        assert_eq!(get(base, "jobs/q/a")["state"], state);
    }
    let events = run_ok(at, "consume q -e --jsonl", "");
    assert!(events.lines().count() == 5 && events.contains(r#"["alluvium-job","completed"]"#), "{events}");
}
