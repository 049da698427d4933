//! A real S3 server: the contract of `Bucket`, and the manual from the setup to the restore of a lost cluster.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use alluvium_config::bucket::URL;
use replication::bucket::Condition;
use serde_json::Value;

use super::{
    s3::{ENDPOINT, KEYS},
    store::{
        assert_all_requests_fail, assert_contract, assert_failed, assert_no_update_is_lost, open, put, wait,
    },
};
use crate::{
    flights::Flights,
    mirrors::site::Site,
    support::{
        broker::program,
        cluster::{Cluster, StopMode},
        machine::heavy_test,
        minio::{BUCKET, Minio},
        toolchain::{run, run_checked},
        wait::eventually,
    },
};

const MANUAL: &str = concat!(
    include_str!("../../deploy/manual/operate/tiered-storage.md"),
    include_str!("../../deploy/manual/operate/restore-from-a-bucket.md"),
);

#[test]
#[ignore = ".ci/run interop"]
fn minio_keeps_the_contract_over_tls() {
    let minio = Minio::start("https");
    let trusted = ("AWS_CA_BUNDLE", minio.certificate.to_str().unwrap());
    let client = |path: &str, variables: &[(&str, &str)]| {
        open(&[(URL, &format!("s3://{path}")), (ENDPOINT, &minio.endpoint)], &[&KEYS, variables].concat())
    };
    assert_contract(&*client(BUCKET, &[trusted]));
    assert_no_update_is_lost(&|| client(BUCKET, &[trusted]));
    let prefixed = client(&format!("{BUCKET}/stage=test/eu"), &[trusted]);
    assert_contract(&*prefixed);

    // A page of a listing has 1,000 names.
    let names = Vec::from_iter((0..1010).map(|it| format!("{it:04}")));
    for name in &names {
        put(&*prefixed, &format!("many/{name}"), "x", Condition::None).unwrap();
    }
    assert_eq!(wait(prefixed.list("many")).unwrap().objects, names);

    assert_all_requests_fail(&*client("missing", &[trusted]), "the bucket does not exist");
    for (variable, _) in KEYS {
        assert_all_requests_fail(&*client(BUCKET, &[trusted, (variable, "dummywrong")]), "rejects the keys");
    }
    assert_failed(wait(client(BUCKET, &[]).check()), "TLS handshake failed");
}

#[test]
#[ignore = ".ci/run interop"]
fn the_flights_are_released_replayed_and_restored_as_the_manual_says() {
    let _turn = heavy_test();
    let flights = Flights::fetch();
    let totals = flights.json(&["totals", flights.csv()]);
    let records = totals["records"].to_string();
    let minio = Minio::start("http");
    let folder = tempfile::tempdir().unwrap();
    let alluvium = in_the_manuals_environment(folder.path(), &minio);
    let mut cluster = Cluster::start_as(alluvium.clone());
    let site = site_of(&cluster);
    cluster.ignore_disk_use();
    for command in commands("alluvium topic create events") {
        site.ok(command);
    }

    site.ok("topic create flights -p 12 -c retention.ms=-1 -c local.retention.ms=1000");
    let lines = run_checked(&mut flights.command(&["jsonl", flights.csv()]), "").stdout;
    run_checked(&mut site.command("produce flights --jsonl"), &lines);
    site.ok("tier flush");
    eventually("all flights are released", || {
        let rows = rows(&site, "tier status flights");
        totals["records"] == rows.iter().filter_map(|it| it["local_start"].as_i64()).sum::<i64>()
    });
    let assert_replay = |site: &Site, group: &str| {
        let counted = flights.json(&["count", &site.bootstrap(), "flights", group, &records]);
        assert_eq!(counted["carriers"], totals["carriers"], "{group}");
        let since = flights.json(&[
            "since",
            &site.bootstrap(),
            "flights",
            "by-time",
            &totals["since_ms"].to_string(),
        ]);
        assert_eq!(since["records"], totals["since"], "{group}");
    };
    assert_replay(&site, "finished");
    let half = flights.json(&["count", &site.bootstrap(), "flights", "halfway", "150000"]);
    let state = |site: &Site| {
        ["group export finished", "group export halfway", "topic offsets flights -O csv"]
            .map(|it| site.ok(it))
    };
    let before = state(&site);
    site.ok("tier flush");

    let data = ["1", "2", "3"].map(|node| cluster.folder.path().join(node));
    for at in 0..3 {
        cluster.end(at, StopMode::Killed);
    }
    for folder in data.iter() {
        fs::remove_dir_all(folder).unwrap();
    }
    let mut restore = Command::new(alluvium);
    let words = commands("# Template for the first node")[0].split(' ').chain(["--yes"]);
    restore.args(words.map(|it| it.replace("/var/lib/alluvium", data[0].to_str().unwrap())));
    let too_soon = run(&mut restore, "");
    assert!(!too_soon.success && too_soon.stderr.contains("--force"), "{}", too_soon.stderr);
    run_checked(restore.arg("--force"), "");
    cluster.start_nodes(&[0], &mut Vec::new);
    cluster.start_all(&mut Vec::new);
    let site = site_of(&cluster);
    eventually("each partition has three replicas again", || {
        let rows = rows(&site, "topic describe flights");
        rows.iter().filter(|it| it["replicas"].as_array().is_some_and(|all| all.len() == 3)).count() == 12
    });
    site.ok("cluster health --wait");

    assert_eq!(state(&site), before);
    assert_replay(&site, "restored");
    let count = |value: &Value| value.as_i64().unwrap_or(0);
    let left = count(&totals["records"]) - count(&half["records"]);
    let rest = flights.json(&["count", &site.bootstrap(), "flights", "halfway", &left.to_string()]);
    for (carrier, total) in totals["carriers"].as_object().unwrap() {
        assert_eq!(
            count(&half["carriers"][carrier]) + count(&rest["carriers"][carrier]),
            count(total),
            "{carrier}"
        );
    }
    for command in ["produce events again", "tier flush", "tier verify --records"] {
        site.ok(command);
    }
    let events = site.ok("consume events --offset start --exit");
    assert!(events.contains("hello") && events.contains("again"), "{events}");
}

/// The manual's code block that has this text.
fn block(text: &str) -> &'static str {
    let block = MANUAL.split("```").skip(1).step_by(2).find(|it| it.contains(text)).expect(text);
    block.strip_prefix("sh\n").expect("a shell block")
}

fn commands(text: &str) -> Vec<&'static str> {
    block(text).lines().filter_map(|it| it.split('#').next()?.trim().strip_prefix("alluvium ")).collect()
}

/// Returns a script that runs the program.
pub(super) fn in_the_manuals_environment(folder: &Path, minio: &Minio) -> PathBuf {
    let variables = block("# Template for each node").replace("http://127.0.0.1:9000", &minio.endpoint);
    assert!(variables.contains(&format!("export ALLUVIUM_REMOTE_LOG_STORAGE_ENDPOINT={}", minio.endpoint)));
    let script =
        format!("#!/bin/sh\nunset AWS_SESSION_TOKEN\n{variables}\nexec '{}' \"$@\"\n", program().display());
    let path = folder.join("alluvium");
    // If this process wrote it, another test's child could inherit the descriptor, and cause ETXTBSY.
    run_checked(Command::new("sh").args(["-c", r#"cat >"$0" && chmod +x "$0""#]).arg(&path), &script);
    path
}

pub(super) fn site_of(cluster: &Cluster) -> Site {
    Site {
        brokers: cluster.bootstrap.clone(),
        urls: cluster.nodes.iter().flatten().map(|it| it.http.clone()).collect(),
    }
}

pub(super) fn rows(site: &Site, command: &str) -> Vec<Value> {
    site.run(&format!("{command} -O jsonl"))
        .stdout
        .lines()
        .map(|it| serde_json::from_str(it).expect("JSON"))
        .collect()
}
