//! A running broker whose S3 store begins to reject its requests.

use super::{
    clients::KAFKA_STORAGE_ERROR,
    harness::RELEASING,
    operator::row,
    s3::{ENDPOINT, KEYS},
    s3_mock::{Mock, error},
};
use crate::{
    mirrors::site::Site,
    support::{
        broker::Broker,
        peer,
        wait::{eventually, wait_for},
    },
};

fn start(mock: &Mock) -> (Broker, Site) {
    let broker = Broker::ephemeral_after_shell(
        &KEYS.map(|(name, value)| format!("export {name}={value}")).join("; "),
        &[
            "--set=remote.log.storage.url=s3://bucket/prefix",
            &format!("--set={ENDPOINT}={}", mock.url),
            "--set=remote.log.upload.interval.ms=100",
            "--set=http.listen=127.0.0.1:0",
        ],
    );
    let site = Site { brokers: vec![broker.bootstrap.clone()], urls: vec![broker.http.clone()] };
    (broker, site)
}

fn assert_outlasts(status: u16, code: &'static str) {
    let mock = Mock::start();
    let (_broker, site) = start(&mock);
    let fetch = |offset: i64| wait_for(|| peer::fetch(&mut site.connect("t", 0)?, "t", 0, offset, 0).ok());
    let is_released = |end: i64| row(&site, "tier status", "t")["local_start"] == end;
    site.ok(&format!("topic create t -p 1 {RELEASING}"));
    site.write("t", "a");
    eventually("the first record is released", || is_released(1));

    mock.set_fault(move |_| Some(error(status, code)));
    assert_eq!(site.write("t", "b"), 1);
    eventually("the health check fails", || {
        site.run("cluster health").stdout.contains("tiered storage fails")
    });
    eventually("the status names the cause", || site.run("tier status").stderr.contains(code));
    eventually("a cold fetch fails", || {
        let error_code = fetch(0).error_code;
        assert!([0, KAFKA_STORAGE_ERROR].contains(&error_code), "error {error_code}");
        error_code == KAFKA_STORAGE_ERROR
    });
    assert_eq!(fetch(1).records.len(), 1);

    mock.set_fault(|_| None);
    eventually("the second record is released", || is_released(2));
    assert_eq!(site.read("t").listing(), "0:a 1:b");
    site.ok("cluster health --wait");
}

#[test]
#[ignore = ".ci/run long"]
fn a_throttled_broker_loses_nothing_and_recovers() {
    assert_outlasts(503, "SlowDown");
}

#[test]
#[ignore = ".ci/run long"]
fn a_broker_whose_keys_are_rejected_loses_nothing_and_recovers() {
    assert_outlasts(403, "InvalidAccessKeyId");
}

#[test]
#[ignore = ".ci/run long"]
fn nothing_is_released_to_a_store_that_loses_every_object() {
    let mock = Mock::start();
    let (_broker, site) = start(&mock);
    mock.set_fault(|request| request.headers.contains_key("range").then(|| error(404, "NoSuchKey")));
    site.ok(&format!("topic create t -p 1 {RELEASING}"));
    site.write("t", "a");
    eventually("the status names the cause", || {
        let status = row(&site, "tier status", "t");
        assert_ne!(status["local_start"], 1);
        status.to_string().contains("does not exist")
    });
    assert_eq!(site.read("t").listing(), "0:a");
    mock.set_fault(|_| None);
    eventually("the record is released", || row(&site, "tier status", "t")["local_start"] == 1);
    assert_eq!(site.read("t").listing(), "0:a");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_shutdown_does_not_wait_for_a_store_that_hangs() {
    let mock = Mock::start();
    let (mut broker, site) = start(&mock);
    site.ok("tier flush");

    // Requests hang until the sender is dropped.
    let (_hanging, ended) = std::sync::mpsc::channel::<()>();
    mock.set_fault(move |_| ended.recv().ok().and(None));
    broker.terminate();
    assert!(broker.wait().success());
    broker.wait_for_log("the bucket does not respond");
}
