//! Tests of `demo`: its burst, its traffic, the commands in its startup banner, and its cleanup.

use std::{
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    process::{Command, Stdio},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use serde_json::Value;

use super::{Running, rows, run_with};
use crate::support::{broker::COMMAND_TIMEOUT, wait::eventually};

/// Spawns a demo that keeps its temporary directories in `folder`. `folder/bin` may contain the `alluvium` binary.
fn spawn(folder: &Path, arguments: &[&str]) -> Running {
    let mut command = Command::new(env!("CARGO_BIN_EXE_alluvium"));
    spawn_in(folder, command.arg("demo").args(arguments))
}

fn spawn_in(folder: &Path, command: &mut Command) -> Running {
    let path = std::env::var("PATH").expect("a path");
    let child = command
        .env("TMPDIR", folder)
        .env("HOME", folder)
        .env("PATH", format!("{}/bin:{path}", folder.display()))
        .env_remove("ALLUVIUM_BROKERS")
        .envs([COMMAND_TIMEOUT])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("starting the command");
    Running::of(child)
}

/// Starts a demo on free ports, without the burst. Returns the process, the first line of its banner and its bootstrap
/// address.
pub(crate) fn start(folder: &Path, more: &[&str]) -> (Running, String, String) {
    start_with_burst(folder, &[&["--no-burst"], more].concat())
}

/// Six demos that start at once on two cores can take longer than a test waits.
fn turn_to_start() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn start_with_burst(folder: &Path, more: &[&str]) -> (Running, String, String) {
    let _turn = turn_to_start();
    let mut demo = spawn(folder, &[&["--port", "0"], more].concat());
    let first = demo.line();
    let bootstrap =
        first.split_whitespace().find(|word| word.starts_with("127.0.0.1:")).expect("its address");
    let bootstrap = bootstrap.trim_end_matches([',', '.']).to_owned();
    (demo, first, bootstrap)
}

/// Reads the rest of the startup banner, whose first line is `first`, and checks its width.
fn read_banner(demo: &mut Running, first: &str) -> String {
    let mut banner = first.to_owned();
    while !banner.contains("Ctrl-C") {
        banner = banner + "\n" + &demo.line();
    }
    assert!(banner.lines().all(|line| line.chars().count() <= 80), "{banner}");
    banner
}

/// Extracts from the banner every command that runs `program`. A command may continue over several lines.
pub(crate) fn commands(banner: &str, program: &str) -> Vec<String> {
    let (mut commands, mut command) = (Vec::new(), String::new());
    for line in banner.lines() {
        command = command + line + "\n";
        if !line.ends_with('\\') {
            commands.push(std::mem::take(&mut command).trim().to_owned());
        }
    }
    commands.retain(|command| command.split(' ').next() == Some(program));
    commands
}

/// Creates a temporary directory with a `bin/alluvium` symlink, so that the commands in the demo's startup banner do
/// not depend on the checkout path.
fn folder() -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a directory");
    let bin = folder.path().join("bin");
    std::fs::create_dir(&bin).expect("a directory");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_alluvium"), bin.join("alluvium")).expect("a link");
    folder
}

/// The response body for a URL. Any status but 200 is an error.
fn get(url: &str) -> io::Result<Value> {
    let (address, path) = url.trim_start_matches("http://").split_once('/').expect("a path");
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    stream.write_all(format!("GET /{path} HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.split(' ').nth(1) == Some("200") => Ok(serde_json::from_str(body)?),
        _ => Err(io::Error::other(response)),
    }
}

fn http_urls(banner: &str) -> Vec<&str> {
    let urls = banner.lines().find_map(|line| line.strip_prefix("HTTP API: ")).expect("the HTTP addresses");
    urls.split(", ").collect()
}

/// Checks that three brokers serve HTTP on consecutive ports.
fn assert_http_is_served(urls: &[&str]) {
    let port = |url: &&str| url.rsplit(':').next().expect("a port").parse::<u32>().expect("a number");
    let first = port(&urls[0]);
    assert_eq!(urls.iter().map(port).collect::<Vec<_>>(), [first, first + 1, first + 2]);
    for url in urls {
        eventually(url, || get(&format!("{url}/v1/topics/orders")).is_ok());
    }
}

/// Waits until the demo's queue worker has finished all existing jobs and at least one new job.
fn queue_advances(bootstrap: &str) {
    let mut end = None;
    eventually("the end of the queue", || {
        end = query_rows(bootstrap, "topic offsets emails").first().and_then(|row| row["log_end"].as_i64());
        end.is_some()
    });
    eventually("the worker finishes a new job", || {
        query_rows(bootstrap, "queue describe mailers").iter().any(|row| row["start"].as_i64() > end)
    });
}

/// Waits until the number at `pointer` in the response for `url` has grown.
fn grows(url: &str, pointer: &str) {
    let mut first = None;
    eventually(&format!("{pointer} of {url} grows"), || {
        let number = get(url).ok().and_then(|response| response.pointer(pointer)?.as_i64());
        number.is_some_and(|number| number > *first.get_or_insert(number))
    });
}

/// Waits for a new payment, job, AMQP message and MQTT message.
fn other_traffic_advances(http: &str) {
    std::thread::scope(|scope| {
        for topic in ["card-payments", "sales-reports", "parcels.all", "mqtt"] {
            let url = format!("{http}/v1/topics/{topic}/records?offset=-1");
            scope.spawn(move || grows(&url, "/records/0/offset"));
        }
    });
}

/// The names of the burst's topics and groups.
fn names_of_burst(bootstrap: &str) -> Vec<String> {
    let listed = ["topic", "group"].map(|kind| {
        let ran = run_with(bootstrap, &format!("{kind} list -O name --timeout 60s"), "");
        assert_eq!(ran.code, 0, "{ran:?}");
        ran.stdout
    });
    listed.concat().lines().filter(|name| name.starts_with("demo-burst")).map(str::to_owned).collect()
}

/// The size of a file, or of all files below a directory.
fn bytes_below(path: &Path) -> io::Result<u64> {
    if path.is_dir() {
        std::fs::read_dir(path)?.map(|entry| bytes_below(&entry?.path())).sum()
    } else {
        Ok(path.metadata()?.len())
    }
}

/// The directories of the burst's partitions on all three brokers.
fn files_of_burst(keep: &Path) -> Vec<String> {
    let entries =
        (1..=3).flat_map(|node| std::fs::read_dir(keep.join(format!("broker-{node}"))).expect("its data"));
    let names = entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned());
    names.filter(|name| name.starts_with("demo-burst")).collect()
}

fn stop(demo: Running) {
    demo.interrupt();
    let ran = demo.end();
    assert_eq!(ran.code, 130, "{ran:?}");
}

/// Waits until each of the two members of the group `dashboard` owns half of the partitions.
pub(crate) fn wait_for_stable_group(bootstrap: &str) {
    eventually("both members of dashboard have their half", || {
        let rows = query_rows(bootstrap, "group describe dashboard");
        let of = |client: &str| rows.iter().filter(|row| row["client_id"] == client).count();
        rows.len() == 6 && of("dashboard-1") == 3 && of("dashboard-2") == 3
    });
}

/// Runs a command against the demo and returns its rows, or no rows if it fails.
fn query_rows(bootstrap: &str, line: &str) -> Vec<Value> {
    let ran = run_with(bootstrap, &format!("{line} -O json"), "");
    if ran.code == 0 { rows(&ran) } else { Vec::new() }
}

/// Events acknowledged so far, in all partitions.
fn events(bootstrap: &str) -> i64 {
    query_rows(bootstrap, "topic offsets orders").iter().filter_map(|row| row["log_end"].as_i64()).sum()
}

/// `demo` prints a banner with example commands and a status line, and generates the traffic the banner describes. On
/// Ctrl-C it cleans up and exits with status 130.
#[test]
fn demo_runs_and_cleans_up() {
    let folder = tempfile::tempdir().expect("a directory");
    let (mut demo, _, bootstrap) = start(folder.path(), &[]);
    let read = run_with(&bootstrap, "consume orders -o start -n 20 --jsonl", "");
    assert_eq!(read.stdout.lines().count(), 20, "{read:?}");
    assert_eq!(query_rows(&bootstrap, "topic describe orders").len(), 6, "six partitions");

    // The demo produces 200 events/s, and catches up whenever it falls behind. A busy machine can therefore distort the
    // count only at the start and end of the measurement.
    let (before, began) = (events(&bootstrap), Instant::now());
    eventually("five seconds of events", || events(&bootstrap) >= before + 1000);
    let took = began.elapsed();
    assert!(took >= Duration::from_millis(2500), "1000 events within {took:?}: far more than 200 a second");

    wait_for_stable_group(&bootstrap);
    eventually("the replay group has finished", || {
        let rows = query_rows(&bootstrap, "group describe replay");
        rows.len() == 6 && rows.iter().all(|row| row["client_id"] == "replay-1" && row["committed"].is_i64())
    });

    let mut banner = Vec::new();
    while !banner.last().is_some_and(|line: &String| line.contains("acknowledged,")) {
        banner.push(demo.line());
    }
    for line in ["alluvium consume orders", "alluvium group lag dashboard", "kcat", "python3", "Ctrl-C"] {
        assert!(banner.iter().any(|printed| printed.contains(line)), "{line}: {banner:?}");
    }
    let live = banner.last().expect("the status line");
    for part in ["/s", "dashboard", "lag", "replay", "times through"] {
        assert!(live.contains(part), "{part}: {live}");
    }
    demo.interrupt();
    let ran = demo.end();
    assert_eq!(ran.code, 130, "{ran:?}");
    let left: Vec<_> = std::fs::read_dir(folder.path()).expect("the directory").collect();
    assert!(left.is_empty(), "{left:?}");
}

/// The demo's startup banner fits 80 columns with five-digit ports, and its example commands work in a shell. The
/// demo's job queue has a worker and a dead-lettered record.
#[test]
fn demo_banner_and_queue_work() {
    let folder = folder();
    let (mut demo, first, bootstrap) = start(folder.path(), &["--rate", "20"]);
    let banner = read_banner(&mut demo, &first);
    assert!(banner.contains("Console: http://") && banner.contains("--chaos"), "{banner}");
    assert_http_is_served(&http_urls(&banner));

    let printed = commands(&banner, "alluvium").into_iter().map(|command| {
        let ran = spawn_in(folder.path(), Command::new("sh").args(["-c", &format!("exec {command}")])).end();
        assert!(ran.code == 0 && !ran.stdout.is_empty(), "{command}: {ran:?}");
        ran.stdout
    });
    let [orders, _, replay, _, queue, dead_letter] = &printed.collect::<Vec<_>>()[..] else {
        panic!("{banner}")
    };
    assert_eq!(orders.lines().count(), 1 + 5, "{orders}");
    assert!(replay.contains("REPLAYED"), "{replay}");
    assert!(queue.contains("emails"), "{queue}");
    for part in ["customer-000.example.com", "__dlq.errors.group", "mailers"] {
        assert!(dead_letter.contains(part), "{part}: {dead_letter}");
    }
    let curl = &commands(&banner, "curl")[0];
    let response = get(curl.split('\'').nth(1).expect("a URL")).expect("a response");
    assert_eq!(response["records"][0]["topic"], "orders", "{response}");

    queue_advances(&bootstrap);
    let dead_letters = run_with(&bootstrap, "consume emails.dead -e -f %v\\n", "");
    assert!(dead_letters.code == 0 && !dead_letters.stdout.contains('@'), "{dead_letters:?}");
    stop(demo);
}

/// The demo begins by writing a million events and replaying them twice, while the console responds. It then deletes
/// the burst's topic, groups and files.
#[test]
#[ignore = ".ci/run long, not drawn"]
fn the_burst_is_counted_and_its_space_is_given_back() {
    let folder = folder();
    let keep = folder.path().join("data");
    let (mut demo, first, bootstrap) =
        start_with_burst(folder.path(), &["--keep", keep.to_str().expect("a path")]);
    let console = demo.line();
    let console = console.trim().strip_prefix("Console: ").expect("the console's address");
    get(&format!("{console}/v1/cluster")).expect("a response during the burst");

    let banner = read_banner(&mut demo, &first);
    for part in [
        "Wrote: 1,000,000 events",
        "to 3 replicas with acks=all",
        "Replayed: 2 consumer groups x 1,000,000 events",
        "Checked: each group read every event once and in order",
    ] {
        assert!(banner.contains(part), "{part}: {banner}");
    }
    assert_eq!(banner.matches(" events/s").count(), 2, "{banner}");
    assert_eq!(names_of_burst(&bootstrap), [""; 0]);
    assert_eq!(files_of_burst(&keep), [""; 0]);
    // The burst's segments take over 300 MB. Each broker's write-ahead log has at most eight small files.
    eventually("the burst's space is free", || bytes_below(&keep).is_ok_and(|bytes| bytes < 120 << 20));
    stop(demo);
}

/// The topic of a burst is deleted after Ctrl-C, or by the next run after a kill. A user's topic with a similar name
/// stays.
#[test]
#[ignore = ".ci/run long, not drawn"]
fn an_unfinished_burst_leaves_nothing_behind() {
    const OF_USER: &str = "demo-burst-0123456789abcdef";
    let folder = folder();
    let keep = folder.path().join("data");
    let arguments = ["--keep", keep.to_str().expect("a path")];
    let begin_burst = || {
        let (demo, ..) = start_with_burst(folder.path(), &arguments);
        eventually("the burst's topic", || !files_of_burst(&keep).is_empty());
        demo
    };
    stop(begin_burst());
    assert_eq!(files_of_burst(&keep), [""; 0]);

    drop(begin_burst());
    let (demo, _, bootstrap) = start(folder.path(), &arguments);
    assert_eq!(names_of_burst(&bootstrap), [""; 0]);
    assert_eq!(files_of_burst(&keep), [""; 0]);
    assert_eq!(run_with(&bootstrap, &format!("topic create {OF_USER}"), "").code, 0);
    stop(demo);

    let (demo, _, bootstrap) = start(folder.path(), &arguments);
    assert_eq!(names_of_burst(&bootstrap), [OF_USER]);
    stop(demo);
}

/// With `--no-burst`, the demo goes straight to its traffic, which gives each page of the console something to show.
/// The banner names every protocol, and shows a message that was published over MQTT and read over Kafka.
#[test]
#[ignore = ".ci/run long"]
fn every_page_of_the_console_has_data() {
    let folder = folder();
    let (mut demo, first, bootstrap) = start(folder.path(), &["--rate", "20"]);
    let banner = read_banner(&mut demo, &first);
    assert!(!banner.contains("Wrote:") && !banner.contains("events/s"), "{banner}");
    for name in ["Kafka at", "gRPC", "SQS", "schema registry", "amqp://", "mqtt://", "Admin: http://"] {
        assert!(banner.contains(name), "{name}: {banner}");
    }
    let message = run_with(&bootstrap, "consume mqtt -o start -n 1 -f %v", "").stdout;
    assert!(message.contains("celsius") && banner.matches(&message).count() == 2, "{message}: {banner}");

    let http = http_urls(&banner)[0];
    for (path, pointer) in [
        ("stats/topics", "/topics/0"),
        ("subjects", "/subjects/0"),
        ("topics/card-payments/records?decode=true", "/records/0/value_schema_id"),
        ("stats/groups?queues=false", "/groups/0"),
        ("stats/groups?queues=true", "/groups/0"),
        ("jobs", "/queues/0"),
        ("jobs/sales-reports?state=completed", "/jobs/0"),
        ("jobs/sales-reports/schedules", "/schedules/0"),
        ("exchanges", "/exchanges/0/bindings/1"),
        ("stats/cluster", "/brokers/2"),
        ("users", "/users/0"),
        ("quotas", "/quotas/0"),
        ("events", "/events/0"),
    ] {
        let url = format!("{http}/v1/{path}");
        eventually(&format!("{pointer} in {url}"), || {
            get(&url).is_ok_and(|it| it.pointer(pointer).is_some())
        });
    }
    stop(demo);
}

/// Two demos that compete for the default ports both start, each on ports of its own.
#[test]
#[ignore = ".ci/run long"]
fn two_demos_start_at_the_same_time() {
    let folder = folder();
    let _turn = turn_to_start();
    let mut demos = [(); 2].map(|()| spawn(folder.path(), &["--rate", "5", "--print-ready", "json"]));
    let mut addresses = std::collections::BTreeSet::new();
    for demo in &mut demos {
        let ready: Value = serde_json::from_str(&demo.line()).expect("JSON");
        let list = |name: &str| -> Vec<&str> {
            ready[name].as_array().expect(name).iter().filter_map(Value::as_str).collect()
        };
        assert_eq!((&ready["http"], &ready["bootstrap"]), (&ready["http_urls"][0], &ready["brokers"][0]));
        assert_http_is_served(&list("http_urls"));
        addresses.extend([list("http_urls"), list("brokers")].concat().into_iter().map(str::to_owned));
    }
    assert_eq!(addresses.len(), 2 * 6, "{addresses:?}");
    for demo in demos {
        stop(demo);
    }
}

#[test]
fn demo_fails_if_the_requested_port_is_taken() {
    let folder = tempfile::tempdir().expect("a directory");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = taken.local_addr().expect("its address").port().to_string();
    let ran = spawn(folder.path(), &["--port", &port]).end();
    assert!(ran.code == 1 && ran.stderr.contains(&port), "{ran:?}");
    assert_eq!(std::fs::read_dir(folder.path()).expect("the directory").count(), 0);
}

/// The demo names the broker that cannot start and the cause, and stops the others.
#[test]
fn demo_fails_if_a_later_broker_cannot_start() {
    for mode in [&[][..], &["--chaos"]] {
        let folder = tempfile::tempdir().expect("a directory");
        std::fs::write(folder.path().join("broker-3"), "a file in place of the data directory")
            .expect("a file");
        let keep = folder.path().to_str().expect("a path");
        let ran = spawn(folder.path(), &[&["--port", "0", "--keep", keep], mode].concat()).end();
        assert_eq!(ran.code, 1, "{mode:?}: {ran:?}");
        assert!(
            ran.stderr.contains("broker 3 did not start") && ran.stderr.contains("broker-3"),
            "{mode:?}: {ran:?}"
        );
    }
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn records_of_an_earlier_run_are_not_counted_as_duplicates() {
    let folder = tempfile::tempdir().expect("a directory");
    let keep = folder.path().to_str().expect("a path");
    let (demo, ..) = start(folder.path(), &["--keep", keep]);
    stop(demo);
    let (mut demo, ..) = start(folder.path(), &["--keep", keep, "--chaos"]);
    let counted = |line: &String| line.contains(" duplicated of ") && !line.contains(" duplicated of 0");
    let status = std::iter::repeat_with(|| demo.line()).find(counted).expect("a status line");
    assert!(status.contains("0 lost, 0 duplicated of "), "{status}");
    stop(demo);
}

/// Runs the live replay that the banner suggests, and returns the number of records to replay.
fn replay_live(folder: &Path, banner: &str) -> i64 {
    let seek = commands(banner, "alluvium").into_iter().find(|command| command.contains("--live"));
    let script = format!("exec {} -O json", seek.expect("a live replay"));
    let ran = spawn_in(folder, Command::new("sh").args(["-c", &script])).end();
    assert_eq!(ran.code, 0, "{ran:?}");
    rows(&ran).iter().filter_map(|row| row["replayed"].as_i64()).sum()
}

#[test]
#[ignore = ".ci/run long"]
fn the_dashboard_keeps_its_members_through_the_suggested_replay() {
    let folder = folder();
    let (mut demo, first, bootstrap) = start(folder.path(), &["--rate", "50"]);
    let banner = read_banner(&mut demo, &first);
    wait_for_stable_group(&bootstrap);

    let members = || -> Vec<Value> {
        query_rows(&bootstrap, "group describe dashboard").iter().map(|row| row["member"].clone()).collect()
    };
    let before = members();
    assert!(replay_live(folder.path(), &banner) > 0);

    let end = events(&bootstrap);
    eventually("dashboard has caught up", || {
        let rows = query_rows(&bootstrap, "group lag dashboard");
        rows.iter().filter_map(|row| row["committed"].as_i64()).sum::<i64>() >= end
    });
    assert!(before.iter().all(Value::is_string) && members() == before, "{before:?}");
    stop(demo);
}

/// The count of lost and duplicated records is of the topic, so a group that reads records twice does not change it.
#[test]
#[ignore = ".ci/run long, not drawn"]
fn the_suggested_replay_is_not_counted_as_duplicates() {
    let folder = folder();
    let (mut demo, first, _) = start(folder.path(), &["--chaos"]);
    let banner = read_banner(&mut demo, &first);
    assert!(replay_live(folder.path(), &banner) > 0);

    let status = std::iter::repeat_with(|| demo.line()).find(|line| line.contains("is back"));
    let status = status.expect("a status line");
    assert!(status.contains("0 lost, 0 duplicated of "), "{status}");
    stop(demo);
}

/// `demo --chaos` survives a broker kill and restart with no lost or duplicated records. CLI commands wait for the new
/// leader or group coordinator. The broker keeps its ports, and the demo's queue worker and its other
/// clients continue afterwards.
#[test]
#[ignore = ".ci/run long, not drawn"]
fn demo_survives_its_chaos() {
    let folder = folder();
    let (mut demo, first, _) = start(folder.path(), &["--chaos"]);
    let banner = read_banner(&mut demo, &first);
    let urls = http_urls(&banner);
    let words = first.split_whitespace().map(|word| word.trim_end_matches([',', '.']));
    let bootstrap = words.filter(|word| word.starts_with("127.0.0.1:")).collect::<Vec<_>>().join(",");
    wait_for_stable_group(&bootstrap);
    let mut commands = 0;
    let counted = loop {
        for line in ["group lag dashboard", "group list", "topic offsets orders"] {
            // On a busy machine, an election may take longer than the default timeout.
            let ran = run_with(&bootstrap, &format!("{line} --timeout 60s"), "");
            assert_eq!(ran.code, 0, "{line}, after {commands} others: {ran:?}");
            commands += 1;
            let taken = TcpListener::bind(urls[0].trim_start_matches("http://")).is_err();
            assert!(taken, "{} was released", urls[0]);
        }
        let lines: Vec<String> = std::iter::from_fn(|| demo.lines.try_recv().ok()).collect();
        if let Some(line) = lines.into_iter().find(|line| line.contains("is back")) {
            break line;
        }
    };
    assert!(counted.contains("0 lost, 0 duplicated of "), "{counted}");
    assert_http_is_served(&urls);
    queue_advances(&bootstrap);
    other_traffic_advances(urls[0]);
    stop(demo);
}
