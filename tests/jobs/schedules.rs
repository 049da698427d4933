//! Cron schedules.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{SETTINGS, assert_rejected, command, get, run, run_ok, start, start_on, take};
use crate::support::{
    broker::Broker,
    http::{ok, send_json},
    toolchain::run_checked,
};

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

/// A listing confirms the metadata, and often finds a change that is committed but not yet applied.
#[test]
#[ignore = ".ci/run cluster"]
fn a_single_broker_lists_schedules_while_they_change() {
    let broker = start();
    let base = &broker.http;
    let set = |minute: u32| {
        ok(base, "PUT /v1/jobs/q/schedules/s", json!({"cron": format!("{} 0 1 1 *", minute % 60)}))
    };
    set(0);
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                for minute in 1..200 {
                    set(minute);
                }
            });
        }
        for _ in 0..400 {
            assert_eq!(get(base, "jobs/q/schedules")["schedules"][0]["name"], "s");
        }
    });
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
        ("a", json!({"cron": "* * 2 8-14 3 +0", "time_zone": "America/New_York"}), "matches no future time"),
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

#[test]
fn other_dialects_are_kept_as_written_and_tick() {
    let broker = start();
    // Nodes of 0.3.0 must be able to read what is stored.
    for (cron, stored) in [
        ("rate(5 minutes)", "rate(5 minutes)"),
        ("rate(30 seconds)", "@every 30s"),
        ("@every 1 day", "@every 86400s"),
        ("@every 1.5h", "@every 5400s"),
    ] {
        ok(&broker.http, "PUT /v1/jobs/q/schedules/s", json!({"cron": cron}));
        assert_eq!(get(&broker.http, "jobs/q/schedules/s")["cron"], stored);
    }

    for cron in ["0/15 22-2 * * FRI-MON", "cron(0 18 ? * 2-6 *)", "0 15 10 L-2 * ?", "@every 1s"] {
        ok(&broker.http, "PUT /v1/jobs/q/schedules/s", json!({"cron": cron}));
        let shown = get(&broker.http, "jobs/q/schedules/s");
        assert!(shown["cron"] == cron && shown["next_at"].is_i64() && shown["warning"].is_null(), "{shown}");
    }
    assert!(take(&broker.http, "")["job"].as_str().is_some_and(|id| id.starts_with("s@2")));
    let set =
        command(&broker.bootstrap, "job schedule set q s", &["0 0 12 ? * 2"]).output().expect("the CLI");
    assert!(String::from_utf8_lossy(&set.stderr).contains("weekday 1 is taken as Monday"), "{set:?}");
}

#[test]
fn the_systems_time_zones_win_over_the_built_in_ones() {
    let zones = tempfile::tempdir().expect("a directory");
    // RFC 8536, version 1: no transitions, and one local time type, which is five hours ahead of UTC.
    let numbers = [0, 0, 0, 0, 1, 4, 5 * 3600].map(i32::to_be_bytes).concat();
    let file = [&b"TZif"[..], &[0; 16], &numbers, b"\0\0NEW\0"].concat();
    std::fs::create_dir(zones.path().join("Europe")).expect("a directory");
    std::fs::write(zones.path().join("Europe/Berlin"), file).expect("writing");
    let broker =
        Broker::ephemeral_after_shell(&format!("export TZDIR='{}'", zones.path().display()), &SETTINGS);
    for (zone, utc_hour) in [("Europe/Berlin", 7), ("Asia/Tokyo", 3)] {
        let set =
            ok(&broker.http, "PUT /v1/jobs/q/schedules/s", json!({"cron": "0 12 * * *", "time_zone": zone}));
        assert_eq!(set["next_at"].as_i64().map(|it| it / 3_600_000 % 24), Some(utc_hour), "{zone}");
    }
}

#[test]
#[ignore = ".ci/run timing"]
fn listing_the_costliest_patterns_does_not_delay_other_requests() {
    let broker = Broker::ephemeral_with(&[&SETTINGS[..], &["--set=node.threads=1"]].concat());
    let base = &broker.http;
    let cron = format!("0 0 0 29 2 +MON {}", ["1-4999"; 26].join(","));
    for at in 0..200 {
        ok(base, &format!("PUT /v1/jobs/q/schedules/s{at}"), json!({"cron": cron}));
    }
    std::thread::scope(|scope| {
        let lists = [(); 3].map(|()| scope.spawn(|| get(base, "jobs/q/schedules")));
        while lists.iter().any(|it| !it.is_finished()) {
            let started = Instant::now();
            get(base, "jobs/q/schedules/s0");
            assert!(started.elapsed() < Duration::from_millis(500), "{:?}", started.elapsed());
        }
    });
}
