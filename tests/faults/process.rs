//! Process-level faults: failed or slow fsyncs, and repeated signals.

use std::os::unix::process::ExitStatusExt;

use super::{connect, read, values};
use crate::support::{
    broker::Broker,
    peer::{self, Connection},
    wait::eventually,
};

/// Produces batches of 10 until the broker exits; returns how many values were acknowledged.
fn produce_until_gone(broker: &Broker, topic: &str) -> usize {
    let mut connection = connect(broker);
    let mut acknowledged = 0;
    loop {
        let batch = peer::batch(&values(topic, acknowledged..acknowledged + 10));
        match peer::produce(&mut connection, topic, 0, batch) {
            Ok((0, base)) => {
                assert_eq!(base, acknowledged as i64);
                acknowledged += 10;
            }
            // After a rejection or disconnect, this broker acknowledges no further writes.
            Ok(_) | Err(_) => return acknowledged,
        }
    }
}

/// The first failed fsync aborts the process, with no further acknowledgements. All acknowledged records survive the
/// restart. The in-flight batch is either complete or absent.
#[test]
fn a_failed_sync_aborts_the_process() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &["--simulate-power-cuts", "seed=7,fail-sync=60"]);
    let code = peer::create_topic(&mut connect(&broker), "synced", 1).expect("a response");
    assert_eq!(code, 0);
    let acknowledged = produce_until_gone(&broker, "synced");
    while let Ok(mut connection) = Connection::open(&broker.bootstrap) {
        let batch = peer::batch(&values("synced", acknowledged..acknowledged + 10));
        let response = peer::produce(&mut connection, "synced", 0, batch);
        assert!(!matches!(response, Ok((0, _))), "acknowledged after a failed sync: {response:?}");
    }
    let status = broker.wait();
    assert_eq!(status.signal(), Some(6), "the broker must abort: {status}\n{}", broker.log());
    assert!(broker.log().to_lowercase().contains("sync"), "{}", broker.log());
    assert!(acknowledged > 0, "the sync failed before anything was acknowledged: the test proves nothing");
    let broker = Broker::on(data.path(), &[]);
    let found = read(&broker, "synced");
    assert!(
        [acknowledged, acknowledged + 10].contains(&found.len()),
        "{acknowledged} acknowledged, {} found",
        found.len()
    );
    assert_eq!(found, values("synced", 0..found.len()));
    let mut connection = connect(&broker);
    let batch = peer::batch(&values("synced", found.len()..found.len() + 1));
    assert_eq!(
        peer::produce(&mut connection, "synced", 0, batch).expect("a response"),
        (0, found.len() as i64)
    );
}

/// A batch that is not committed in time gets one REQUEST_TIMED_OUT response, but is still committed when the disk
/// recovers.
#[test]
fn a_sync_that_takes_too_long_is_a_timeout() {
    let data = tempfile::tempdir().expect("a data directory");
    let broker = Broker::on(data.path(), &["--simulate-power-cuts", "slow-sync=60"]);
    let mut connection = connect(&broker);
    assert_eq!(peer::create_topic(&mut connection, "slow", 1).expect("a response"), 0);
    let mut sent = 0;
    let mut timeouts = Vec::new();
    while timeouts.is_empty() || sent < 1000 {
        assert!(sent < 10_000, "no sync was slow");
        let batch = peer::batch(&values("slow", sent..sent + 10));
        // Once a request has timed out, later batches wait for the same slow fsync. Give them a long timeout, so that
        // only one request times out.
        let timeout_ms = if timeouts.is_empty() { 200 } else { 30_000 };
        match peer::produce_within(&mut connection, "slow", 0, batch, timeout_ms).expect("a response") {
            (0, base) => assert_eq!(base, sent as i64),
            response => timeouts.push(response),
        }
        sent += 10;
    }
    assert_eq!(timeouts, [(7, -1)]);
    assert_eq!(read(&broker, "slow"), values("slow", 0..sent));
}

/// A second SIGTERM exits immediately, even with a request pending, and loses no acknowledged records.
#[test]
fn a_second_sigterm_exits_immediately() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut broker = Broker::on(data.path(), &[]);
    peer::create_topic(&mut connect(&broker), "loaded", 1).expect("a response");
    peer::create_topic(&mut connect(&broker), "quiet", 1).expect("a response");
    // Leave a fetch pending. The first signal starts a graceful shutdown, which then has to wait for this fetch.
    let mut held = connect(&broker);
    held.send(&peer::fetch_request("quiet", 0, 0, 20_000), 11).expect("sending");
    let acknowledged = std::thread::scope(|scope| {
        let producing = scope.spawn(|| produce_until_gone(&broker, "loaded"));
        eventually("something is acknowledged", || !read(&broker, "loaded").is_empty());
        broker.terminate();
        broker.wait_for_log("stopping: finishing requests");
        broker.terminate();
        producing.join().expect("the producer")
    });
    broker.wait_for_log("second signal: exiting immediately");
    let status = broker.wait();
    assert!(status.success(), "{status}");
    // Only a graceful shutdown logs "stopped".
    assert!(!broker.log().contains("stopped"), "{}", broker.log());
    let broker = Broker::on(data.path(), &[]);
    let found = read(&broker, "loaded");
    assert!(found.len() >= acknowledged);
    assert_eq!(found[..acknowledged], values("loaded", 0..acknowledged));
}
