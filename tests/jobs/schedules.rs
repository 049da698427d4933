//! Cron schedules.

use serde_json::{Value, json};

use super::{assert_rejected, command, get, run, run_ok, start, start_on, take};
use crate::support::{http::send_json, toolchain::run_checked};

#[test]
fn a_schedule_submits_a_job_per_tick_until_it_is_deleted() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = start_on(data.path());
    run_checked(&mut command(&broker.bootstrap, "job schedule set q tick", &["* * * * * *", "payload"]), "");
    run_ok(&broker.bootstrap, "job schedule set q yearly @yearly --time-zone Asia/Kolkata", "");
    let first = take(&broker.http, "");
    assert!(
        first["value"] == "payload"
            && first["job"].as_str().is_some_and(|id| id.starts_with("tick@2") && id.len() == 25),
        "{first}"
    );
    broker.kill();
    let broker = start_on(data.path());
    let (base, at) = (&broker.http, &broker.bootstrap);
    let ids = [first, take(base, ""), take(base, "")].map(|it| it["job"].to_string());
    assert!(ids[0] < ids[1] && ids[1] < ids[2], "{ids:?}");
    run_ok(at, "job schedule delete q tick", "");
    assert_eq!(run(at, "job schedule delete q tick", "").code, Some(3));
    let listed = run_ok(at, "job schedule list q -O csv", "");
    assert!(listed.lines().count() == 2 && listed.contains("-12-31T18:30:00.000Z"), "{listed}");
    run_ok(at, "topic delete q --yes", "");
    run_ok(at, "queue create q --jobs", "");
    assert_eq!(get(base, "jobs/q/schedules")["schedules"], json!([]));
}

#[test]
fn a_bad_schedule_changes_nothing() {
    let broker = start();
    for (name, schedule, words) in [
        ("a", json!({"cron": "61 * * * *"}), "the cron pattern '61 * * * *' is invalid"),
        ("a", json!({"cron": "* * *"}), "MINUTE HOUR DAY"),
        ("a", json!({"cron": "0 0 30 2 *"}), "matches no future time"),
        ("a", json!({"cron": "@daily", "time_zone": "Mars/Olympus"}), "unknown time zone 'Mars/Olympus'"),
        ("a", json!({"cron": "@daily", "payload": "x".repeat(5000)}), "at most 4096 bytes"),
        ("a", json!({"corn": "@daily"}), "unknown field 'corn'"),
        ("a@b", json!({"cron": "@daily"}), "a schedule's name"),
    ] {
        assert_rejected(
            send_json(&broker.http, &format!("PUT /v1/jobs/q/schedules/{name}"), schedule),
            400,
            words,
        );
    }
    assert_rejected(
        send_json(&broker.http, "GET /v1/jobs/q/schedules", Value::Null),
        404,
        "no job queue 'q'",
    );
}
