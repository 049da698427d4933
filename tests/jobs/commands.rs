//! `alluvium work` and `alluvium job`, and the examples of the manual.

use std::{
    fs,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{SETTINGS, Worker, append, command, get, run, run_ok, start, submit, when};
use crate::support::{
    broker::{Broker, program},
    http::{each, ok},
    ports::free_addresses,
    toolchain::run_checked,
    wait::{eventually, wait_for, with_lifetime},
};

const MANUAL: &str = include_str!("../../deploy/manual/guides/jobs.md");

/// Runs the manual's first `sh` block after `heading`, in an empty directory, and then `after`.
fn run_example(broker: &Broker, heading: &str, after: &str) -> String {
    let block = MANUAL
        .split(heading)
        .nth(1)
        .and_then(|it| it.split("```").nth(1)?.strip_prefix("sh\n"))
        .expect("an example");
    assert!(block.lines().count() <= 10, "{block}");
    let folder = tempfile::tempdir().expect("a directory");
    std::os::unix::fs::symlink(program(), folder.path().join("alluvium")).expect("a link");
    let script = format!("cd \"$0\"; PATH=$0:$PATH\n{after}\n{block}");
    run_checked(
        Command::new("sh")
            .args(["-ec", &script])
            .arg(folder.path())
            .env("ALLUVIUM_BROKERS", &broker.bootstrap),
        "",
    )
    .stdout
}

#[test]
fn the_invoice_worker_of_the_manual_works() {
    let printed = run_example(&start(), "## A worker", "trap 'kill $! || true; wait' EXIT");
    assert!(
        printed.contains("\ninvoice for order 1042\n")
            && printed.contains("exit code 1: the tax service is down"),
        "{printed}"
    );
}

#[test]
fn the_exit_code_decides_what_becomes_of_a_job() {
    let (broker, folder) = (start(), tempfile::tempdir().expect("a directory"));
    let (base, at) = (&broker.http, &broker.bootstrap);
    let script = r#"case $ALLUVIUM_JOB_ID in
        echo) cat; printf '\377' ;;
        flaky) [ $ALLUVIUM_JOB_ATTEMPT = 2 ] || kill -9 $$ ;;
        broken) echo "no such customer" >&2; exit 65 ;;
        hopeless) seq 9999 >&2; exit 3 ;;
        chatty) seq 99999 ;;
        esac"#;
    // The worker waits for its queue.
    let _worker = Worker::start(at, "q -j 3", folder.path(), script);
    run_ok(at, "queue create q --jobs --attempts 2 --backoff 10ms", "");
    for id in ["echo", "flaky", "broken", "hopeless", "chatty"] {
        run_ok(at, &format!("job submit q --id {id}"), &id.repeat(if id == "echo" { 1 } else { 50_000 }));
    }
    assert_eq!(run_ok(at, "job wait q echo", ""), "echo\u{fffd}");
    assert_eq!(each(&when(base, "flaky", "completed")["history"], "error")[1], "killed by signal 9");
    for (id, attempts, words) in [
        ("broken", 1, "exit code 65: no such customer"),
        ("hopeless", 2, "9998\n9999"),
        ("chatty", 1, "256 KiB"),
    ] {
        let job = when(base, id, "failed");
        assert!(
            job["attempts"] == attempts && job["error"].as_str().is_some_and(|it| it.contains(words)),
            "{}",
            job["error"]
        );
        assert_eq!(run(at, &format!("job wait q {id}"), "").code, Some(1));
    }
    assert_eq!(
        run_ok(at, "job list -O csv", ""),
        "queue,pending,running,completed,failed,cancelled\nq,0,0,2,3,0\n"
    );
    assert_eq!(run_ok(at, "job list q --state failed -O name", "").lines().count(), 3);
    assert_eq!(
        [run(at, "job get q none", "").code, run(at, "job submit q x --delay soon", "").code],
        [Some(3), Some(2)]
    );
    assert_eq!(run(at, "work q -- no-such-program", "").code, Some(2));
    run_ok(at, "job submit q x --id later --delay 1h", "");
    assert_eq!(run(at, "job wait q later --max-wait 50ms", "").code, Some(4));
    assert!(run_ok(at, "job cancel q later -O csv", "").contains("later,cancelled,0,"));
    run_ok(at, "job retry q later", "");
    when(base, "later", "completed");
}

/// Waits until the command of a job has written its process ID, and returns a check for whether that process has ended.
fn started(folder: &Path, id: &str) -> impl Fn() -> bool + use<> {
    let pid = wait_for(|| fs::read_to_string(folder.join(id)).ok().filter(|it| it.ends_with('\n')));
    move || {
        fs::read_to_string(format!("/proc/{}/status", pid.trim())).map_or(true, |it| it.contains("State:\tZ"))
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_running_command_keeps_its_lock_and_is_stopped_when_it_must() {
    let (broker, folder) = (start(), tempfile::tempdir().expect("a directory"));
    let (base, at, folder) = (&broker.http, &broker.bootstrap, folder.path());
    let script = "echo \"attempt $ALLUVIUM_JOB_ATTEMPT\" >&3; echo $$ >$ALLUVIUM_JOB_ID; until [ -e go ]; do sleep 0.05; done";
    ok(base, "PUT /v1/queues/q", json!({"jobs": true, "backoff": 0}));
    let worker = Worker::start(at, "q -j 2 --lock 10s", folder, script);
    for query in ["id=cancelled", "id=orphan"] {
        submit(base, query, "");
    }
    let (is_cancelled, is_orphan_gone) = (started(folder, "cancelled"), started(folder, "orphan"));
    ok(base, "DELETE /v1/jobs/q/cancelled", Value::Null);
    eventually("the cancelled command ends", is_cancelled);
    eventually("progress is reported", || get(base, "jobs/q/orphan")["progress"] == "attempt 1");
    assert_eq!(get(base, "jobs/q/orphan?wait=11")["state"], "running", "the lock is renewed");
    drop(worker);
    eventually("the command dies with its worker", is_orphan_gone);
    let mut worker = Worker::start(at, "q", folder, script);
    eventually("another worker takes over", || get(base, "jobs/q/orphan")["progress"] == "attempt 2");
    submit(base, "id=waiting", "");
    kill_process(Pid::from_child(&worker.0), Signal::TERM).expect("a signal");
    assert_eq!(get(base, "jobs/q/orphan?wait=1")["state"], "running");
    fs::write(folder.join("go"), "").expect("writing");
    assert!(worker.0.wait().expect("the worker").success());
    assert_eq!(
        [&get(base, "jobs/q/orphan")["state"], &get(base, "jobs/q/waiting")["state"]],
        ["completed", "pending"]
    );
    let _worker =
        Worker::start(at, "q --time-limit 300ms", folder, "sleep 600 & echo $! >$ALLUVIUM_JOB_ID; wait");
    assert_eq!(when(base, "waiting", "failed")["error"], "the time limit of 300ms has passed");
    eventually("the whole process group ends", started(folder, "waiting"));
}

#[test]
fn a_worker_that_stops_runs_every_job_that_it_was_given() {
    let (broker, folder) = (start(), tempfile::tempdir().expect("a directory"));
    let base = &broker.http;
    ok(base, "PUT /v1/queues/q", json!({"jobs": true, "lock": "1h"}));
    append(base, "q", (0..5000).map(|_| json!({"value": ""})).collect());
    for _ in 0..5 {
        let counts = || get(base, "jobs/q?limit=1")["counts"].take();
        let (before, mut worker) =
            (counts(), Worker::start(&broker.bootstrap, "q -j 8", folder.path(), "true"));
        eventually("jobs complete", || counts()["completed"] != before["completed"]);
        kill_process(Pid::from_child(&worker.0), Signal::TERM).expect("a signal");
        assert!(worker.0.wait().expect("the worker").success() && counts()["running"] == 0, "{}", counts());
    }
}

#[test]
fn a_blocked_standard_error_does_not_stop_renewals() {
    // A slow machine may miss the renewal of a short lock. A worker that does not renew loses a lock of any length.
    with_lifetime(3, |seconds| {
        let broker = start();
        submit(&broker.http, "id=a", "");
        let work = format!("work q --lock {seconds}s");
        let mut command = command(&broker.bootstrap, &work, &["--", "sh", "-c", "exec seq 999999 >&2"]);
        let _worker = Worker(command.stderr(Stdio::piped()).spawn().expect("a worker"));

        when(&broker.http, "a", "running");
        get(&broker.http, &format!("jobs/q/a?wait={}", seconds + 1))["state"] == "running"
    });
}

/// Forwards connections to `base`, and delays each `ack` request. Returns its own URL.
fn delay_acks(base: &str, delay: Duration) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let (url, target) =
        (format!("http://{}", listener.local_addr().expect("an address")), base[7..].to_owned());
    thread::spawn(move || {
        for mut near in listener.incoming().flatten() {
            let Ok(mut far) = TcpStream::connect(&target) else { return };
            let [mut from, mut to] = [&far, &near].map(|it| it.try_clone().expect("a descriptor"));
            thread::spawn(move || io::copy(&mut from, &mut to));
            thread::spawn(move || {
                let mut bytes = [0; 4096];
                while let Ok(count @ 1..) = near.read(&mut bytes) {
                    if bytes[..count].starts_with(b"POST /v1/queues/q/ack") {
                        thread::sleep(delay);
                    }
                    let _ = far.write_all(&bytes[..count]);
                }
            });
        }
    });
    url
}

#[test]
#[ignore = ".ci/run long"]
fn a_lock_is_renewed_until_the_outcome_is_stored() {
    with_lifetime(4, |seconds| {
        let broker = start();
        ok(
            &broker.http,
            "PUT /v1/queues/q",
            json!({"jobs": true, "lock": format!("{seconds}s"), "attempts": 1}),
        );
        submit(&broker.http, "id=a", "");

        let url = delay_acks(&broker.http, Duration::from_secs(u64::from(seconds) + 2));
        let _worker = Worker::start(&broker.bootstrap, &format!("q --url {url}"), Path::new("/"), "true");
        get(&broker.http, "jobs/q/a?wait=60")["state"] == "completed"
    });
}

#[test]
fn a_worker_follows_a_broker_to_its_new_http_address() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::restart(data.path(), &free_addresses(1)[0], &SETTINGS);
    let _worker = Worker::start(&broker.bootstrap, "q", data.path(), "true");
    assert_eq!(submit(&broker.http, "wait=60", "").1["state"], "completed");
    broker.kill();
    let broker = Broker::restart(data.path(), &broker.bootstrap, &SETTINGS);
    assert_eq!(submit(&broker.http, "wait=60", "").1["state"], "completed");
}

#[test]
fn a_named_queue_without_jobs_has_workers_too() {
    let broker = start();
    run_ok(&broker.bootstrap, "queue create q", "");
    append(&broker.http, "q", json!([{"value": "0"}, {"value": "65"}]));
    run_checked(&mut command(&broker.bootstrap, "work q --exit", &["--", "sh", "-c", "exit $(cat)"]), "");
    assert_eq!(each(&get(&broker.http, "topics/q.dead/records?wait=60")["records"], "value"), json!(["65"]));
}
