//! `topic erase` with a bucket: on three nodes that fail, and before an undelete.

use std::{
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use super::{
    harness::{LATEST, RELEASING, Tiered},
    operator::{MANUAL_UPLOADS, start_clone},
    undelete::wait_for_archive,
};
use crate::{
    clients::java::tool,
    erasure::{
        produce,
        traces::{assert_no_trace, marked_files},
    },
    mirrors::site::Site,
    support::{
        cluster::StopMode,
        http::ok,
        machine::heavy_test,
        toolchain::{self, run_checked},
        wait::{eventually, wait_for},
    },
};

const ERASE: &str = "topic erase t --key MARKED-1 --key MARKED-2";

/// Marked records in each codec: among others, in batches of their own, and in a committed and an aborted transaction.
fn fill(site: &Site, round: &str) {
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        let padding = "x".repeat(200);
        let mixed = format!("a=v-{round}-{codec}{padding} MARKED-1=MARKED{padding} b=v-{round}-{codec}");
        produce(site, &format!("t -z {codec}"), &mixed);
        produce(site, &format!("t -z {codec}"), &format!("MARKED-2=MARKED{padding}"));
        produce(site, &format!("t -z {codec}"), "MARKED-1=MARKED");
    }
    produce(site, "t -z zstd --tx", &format!("MARKED-1=MARKED c=v-{round}-committed"));
    let lines = format!(
        "{{\"key\":\"MARKED-2\",\"value\":\"MARKED\"}}\n{{\"value\":\"v-{round}-aborted\"}}\ninvalid\n"
    );
    assert!(
        toolchain::run(&mut site.command("produce t -z lz4 --tx --jsonl"), &lines).stderr.contains("aborted")
    );
    site.wait_until_stable("t");
}

/// Each record with its offset and timestamp.
fn lines(site: &Site, isolation: &str) -> Vec<String> {
    let all = site.ok(&format!("consume t -o start -e --isolation {isolation} -f %o,%d,%k,%v\\n"));
    all.lines().map(str::to_owned).collect()
}

/// Returns the cluster after it has checked that the marked records are gone, and no others.
fn erase_under_load_and_through_kills() -> Tiered {
    let mut tiered = Tiered::three_nodes(&[]);
    tiered.ok(&format!("topic create t -p 1 -r 3 {RELEASING}"));
    let site = Site { brokers: tiered.cluster.bootstrap.clone(), urls: Vec::new() };
    fill(&site, "released");
    tiered.wait_until_released("t", tiered.offset("t", LATEST));
    tiered.ok("topic config unset t local.retention.ms");
    fill(&site, "local");
    tiered.ok("tier flush");

    let kept = ["read_committed", "read_uncommitted"].map(|isolation| {
        (
            isolation,
            Vec::from_iter(lines(&site, isolation).into_iter().filter(|line| !line.contains("MARKED"))),
        )
    });
    for directory in [tiered.bucket.clone(), tiered.data(0).join("wal"), tiered.data(2).join("t-0")] {
        assert!(!marked_files(&directory).is_empty(), "{directory:?}");
    }

    let is_done = AtomicBool::new(false);
    let acknowledged = thread::scope(|scope| {
        let load = scope.spawn(|| {
            let values = (0..)
                .take_while(|_| !is_done.load(Ordering::Relaxed))
                .take(5000)
                .map(|number| format!("v-load-{number}"));
            Vec::from_iter(values.filter(|value| site.run(&format!("produce t {value}")).success))
        });

        let down = (tiered.leader_at("t") + 1) % 3;
        tiered.stop(down, StopMode::Killed);
        eventually("the erasure is confirmed", || site.run(&format!("{ERASE} --yes")).success);
        assert!(lines(&site, "read_uncommitted").iter().all(|line| !line.contains("MARKED")));
        let waited = toolchain::run(
            Command::new(crate::support::broker::program()).args([
                "topic",
                "erase",
                "t",
                "--wait",
                "--timeout",
                "2s",
                "-B",
                &tiered.bootstrap(),
            ]),
            "",
        );
        assert!(!waited.success, "a node that is down still has the bytes");

        let leader = tiered.leader_at("t");
        tiered.stop(leader, StopMode::Killed);
        tiered.start_all();
        tiered.stop(3 - down - leader, StopMode::Killed);
        tiered.start_all();
        site.ok("topic erase t --wait");
        assert_no_trace(tiered.cluster.folder.path());
        assert_no_trace(&tiered.bucket);

        is_done.store(true, Ordering::Relaxed);
        load.join().expect("the load")
    });

    site.ok("produce t v-load-last");
    eventually("the bucket has all", || tiered.run("tier flush").success);
    tiered.ok("tier verify --records");
    let clone = start_clone(&tiered, "clone");
    for site in [&site, &clone] {
        for (isolation, kept) in &kept {
            let all = lines(site, isolation);
            assert_eq!(
                Vec::from_iter(all.iter().filter(|line| !line.contains("v-load"))),
                Vec::from_iter(kept)
            );
            assert!(acknowledged.iter().all(|value| all.iter().any(|line| line.ends_with(value))));
        }
    }
    assert_no_trace(&clone.data);
    tiered
}

#[test]
#[ignore = ".ci/run cluster"]
fn erased_records_are_in_no_file_no_object_and_no_restore() {
    let _turn = heavy_test();
    erase_under_load_and_through_kills();
}

#[test]
#[ignore = ".ci/run interop"]
fn java_librdkafka_and_kafka_go_read_all_other_records() {
    let _turn = heavy_test();
    let tiered = erase_under_load_and_through_kills();
    let expected = tiered.ok("consume t -o start -e --isolation read_uncommitted -f %v\\n");
    let broker = &tiered.brokers[0];
    let count = expected.lines().count().to_string();

    let mut java =
        tool("consumer.ConsoleConsumer", &["--bootstrap-server", broker, "--topic", "t", "--from-beginning"]);
    java.args(["--max-messages", &count, "--timeout-ms", "60000"]);
    let mut kcat = Command::new(toolchain::kcat());
    kcat.args(["-b", broker, "-C", "-t", "t", "-e", "-q", "-X", "isolation.level=read_uncommitted"]);
    let mut go = Command::new(toolchain::kafka_go());
    go.args([broker, "t", "v-load-last"]);

    for client in [&mut java, &mut kcat, &mut go] {
        let read = run_checked(client, "").stdout;
        // kafka-go returns transaction markers as records.
        let values = read.lines().filter(|line| !line.starts_with('\0'));
        assert_eq!(Vec::from_iter(values), Vec::from_iter(expected.lines()), "{client:?}");
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_erasure_waits_for_the_purge_of_an_earlier_topic_with_its_name() {
    let tiered = Tiered::one_node(&[]);
    wait_for_archive(&tiered);
    tiered.ok("topic create t -p 1");
    produce(&tiered, "t", "MARKED-1=earlier");
    tiered.ok("topic delete t --yes");
    tiered.ok("topic create t -p 1");

    tiered.ok(&format!("{ERASE} --yes"));
    let id = wait_for(|| {
        let status = ok(&tiered.urls[0], "GET /v1/topics/t/erasure", serde_json::Value::Null);
        let (_, id) = status["unfinished"][0]["waits_for"].as_str()?.split_once("--purge --id ")?;
        Some(id.trim_end_matches('\'').to_owned())
    });
    tiered.ok(&format!("topic delete t --purge --id {id} --yes"));
    tiered.ok("topic create t-old -p 1");
    produce(&tiered, "t-old", "a=earlier");
    tiered.ok("topic delete t-old --yes");
    assert!(tiered.run("topic erase t* --wait").stderr.contains("the deleted topic 't-old' matches too"));
    tiered.ok("topic erase t --wait");
    assert_no_trace(&tiered.bucket);
    assert_no_trace(&tiered.data(0));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_clone_cannot_erase_what_it_reads_from_the_originals_bucket() {
    let tiered = Tiered::one_node(&[]);
    tiered.create_released("t", 10, 10);
    tiered.ok("tier flush");
    let refused = start_clone(&tiered, "clone").run(&format!("{ERASE} --yes"));
    assert!(!refused.success && refused.stderr.contains("bucket of another cluster"), "{}", refused.stderr);
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_undelete_brings_no_erased_record_back() {
    let tiered = Tiered::one_node(&[MANUAL_UPLOADS]);
    wait_for_archive(&tiered);
    tiered.ok("topic create t -p 1 -c retention.ms=-1");
    produce(&tiered, "t -z gzip", "MARKED-1=trimmed a=trimmed");
    tiered.ok("tier flush");
    produce(&tiered, "t", "MARKED-2=served b=served");
    tiered.ok("tier flush");
    tiered.ok("topic trim t --before 2 --yes");

    tiered.ok(&format!("{ERASE} --yes --wait"));
    assert_no_trace(&tiered.bucket);
    tiered.ok("topic undelete t --as trimmed");
    assert_eq!(tiered.ok("consume trimmed -o start -e -f %k=%v,"), "a=trimmed,");
    tiered.ok("topic delete t --yes");
    tiered.ok("topic undelete t");
    assert_eq!(tiered.ok("consume t -o 2 -e -f %k=%v,"), "b=served,");
    assert_no_trace(&tiered.data(0));
}
