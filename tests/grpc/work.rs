//! The stream `Queues/Work`, and what becomes of its records when it ends.

use std::{
    iter, thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::{SETTINGS, assert_fails, bytes, client::Client, produce, start, text, values, verdict};
use crate::support::{broker::Broker, http::each};

/// The response to an ACK.
pub(super) fn finished(delivery: &Value) -> Value {
    json!({"settled": [delivery["receipt"]], "finished": [delivery["receipt"]]})
}

#[test]
fn a_worker_gets_as_much_as_its_credit_and_its_records_return_when_it_ends() {
    let (_broker, client) = start();
    client.call("Topics/Produce", produce("q", "a b c d")).unwrap();
    let mut worker = client.start("Queues/Work").unwrap();
    worker.send(json!({"queue": "q", "credit": 2}));
    let held = worker.until("deliveries");
    assert_eq!(values(each(&held, "record").as_array().unwrap()), "a b");
    worker.send(json!({"verdicts": [verdict(&held[0], "ACK")]}));
    assert_eq!(worker.next(), Ok(Some(finished(&held[0]))));
    worker.send(json!({"credit": 1}));
    assert_eq!(text(&worker.until("deliveries")[0]["record"]["value"]), "c");
    drop(worker);
    let mut left = Vec::new();
    while left.len() < 3 {
        // The wait is shorter than the worker's locks.
        let received = client.call("Queues/Receive", json!({"queue": "q", "wait_ms": 20_000})).unwrap();
        left.push(format!(
            "{}{}",
            text(&received["deliveries"][0]["record"]["value"]),
            received["deliveries"][0]["delivery_count"]
        ));
    }
    left.sort();
    assert_eq!(left, ["b2", "c2", "d1"]);
}

#[test]
fn a_record_that_an_ending_stream_did_not_deliver_returns_at_once_and_loses_no_attempt() {
    let (_broker, client) = start();
    for round in 0..30 {
        client.call("Topics/Produce", produce("q", "a")).unwrap();
        let mut worker = client.start("Queues/Work").unwrap();
        worker.send(json!({"queue": "q", "credit": 1}));
        thread::sleep(Duration::from_micros(200 * round));
        worker.finish();
        let delivered = iter::from_fn(|| worker.next().unwrap()).count() as u64;
        // The wait is shorter than the worker's locks.
        let mut received = client.call("Queues/Receive", json!({"queue": "q", "wait_ms": 20_000})).unwrap();
        let again = received["deliveries"][0].take();
        assert!(again["delivery_count"].as_u64().is_some_and(|it| it <= 1 + delivered), "{round}: {again}");
        client.call("Queues/Settle", json!({"queue": "q", "verdicts": [verdict(&again, "ACK")]})).unwrap();
    }
}

pub(super) fn submit(client: &Client, id: &str) {
    client.call("Jobs/Submit", json!({"queue": "q", "id": id})).expect("a job");
}

#[test]
fn a_verdict_that_fails_spares_the_others_and_the_stream_keeps_its_record() {
    let (_broker, client) = start();
    for id in ["large", "small"] {
        submit(&client, id);
    }
    let mut worker = client.start("Queues/Work").unwrap();
    worker.send(json!({"queue": "q", "credit": 2}));
    let held = worker.until("deliveries");
    let ack = |at: usize, size| json!({"receipt": held[at]["receipt"], "action": "ACK", "result": bytes(&"x".repeat(size))});
    worker.send(json!({"verdicts": [ack(0, 300_000), ack(1, 2)]}));
    let response = worker.next().unwrap().unwrap();
    assert_eq!(response["settled"], json!([held[1]["receipt"]]));
    assert_eq!(each(&response["failures"], "error"), json!(["MESSAGE_TOO_LARGE"]));
    worker.send(json!({"verdicts": [{"receipt": held[0]["receipt"], "action": "ACK", "reason": "none"}]}));
    assert_fails(worker.next(), 3, "take a reason");
    let received = client.call("Queues/Receive", json!({"queue": "q", "wait_ms": 20_000})).unwrap();
    assert_eq!(text(&received["deliveries"][0]["record"]["key"]), "large");
}

#[test]
fn a_running_job_survives_a_restart_and_a_new_stream_resumes_it() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &SETTINGS);
    let client = Client::open(&broker.http);
    submit(&client, "one");
    let mut worker = client.start("Queues/Work").unwrap();
    worker.send(json!({"queue": "q", "credit": 1}));
    let held = worker.until("deliveries");
    broker.terminate();
    assert_fails(worker.next(), 14, "stopping");
    drop((worker, client));
    broker.wait();

    let broker = Broker::on(data.path(), &SETTINGS);
    let client = Client::open(&broker.http);
    let mut worker = client.start("Queues/Work").unwrap();
    worker.send(json!({"queue": "q", "verdicts": [verdict(&held[0], "RENEW")]}));
    assert_eq!(worker.next(), Ok(Some(json!({"settled": [held[0]["receipt"]]}))));
    // Only a stream that renews the lock learns of this.
    client.call("Jobs/Cancel", json!({"queue": "q", "id": "one"})).unwrap();
    assert_eq!(worker.until("failures")[0]["cancelled"], Value::Bool(true));
}

/// Resumes one of the two records of the queue `q` twice, on `new` and on `old`. The streams of `old` end after `meanwhile`.
pub(super) fn assert_old_stream_is_fenced(old: &Client, new: &Client, meanwhile: impl FnOnce()) {
    let (mut first, mut held) = (old.start("Queues/Work").expect("a call"), Vec::new());
    first.send(json!({"queue": "q", "credit": 2}));
    while held.len() < 2 {
        held.extend(first.until("deliveries").as_array().expect("deliveries").iter().cloned());
    }
    // The node of an abandoned stream may handle its request last.
    let [mut last, between] = [new, old].map(|client| {
        let mut stream = client.start("Queues/Work").expect("a call");
        stream.send(json!({"queue": "q", "verdicts": [verdict(&held[0], "RENEW")]}));
        stream.until("settled");
        stream
    });
    meanwhile();
    // The wait is shorter than the locks.
    let released = || {
        let received = new.call("Queues/Receive", json!({"queue": "q", "limit": 2, "wait_ms": 20_000}));
        each(&received.expect("a response")["deliveries"], "record")
    };
    drop((between, first));
    let ended = Instant::now();
    assert_eq!(released(), json!([held[1]["record"]]));
    // A release that waits for notes would have happened by then.
    thread::sleep(Duration::from_secs(9).saturating_sub(ended.elapsed()));
    last.send(json!({"verdicts": [verdict(&held[0], "RENEW")]}));
    assert_eq!(last.next(), Ok(Some(json!({"settled": [held[0]["receipt"]]}))));
    drop(last);
    assert_eq!(released(), json!([held[0]["record"]]));
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_end_of_a_stream_does_not_release_what_another_has_resumed() {
    let (_broker, client) = start();
    for id in ["a", "b"] {
        submit(&client, id);
    }
    assert_old_stream_is_fenced(&client, &client, || {});
}

#[test]
#[ignore = ".ci/run long"]
fn a_worker_resumes_a_record_on_its_first_stream_or_together_with_a_failing_verdict() {
    let (_broker, client) = start();
    client.call("Topics/Produce", produce("q", "a b c")).unwrap();
    let [mut kept, mut closed] = [(); 2].map(|()| client.start("Queues/Work").unwrap());
    kept.send(json!({"queue": "q", "credit": 2}));
    let mut held = kept.until("deliveries").as_array().unwrap().clone();
    closed.send(json!({"queue": "q", "credit": 1}));
    held.push(closed.until("deliveries")[0].take());
    closed.send(json!({"verdicts": [verdict(&held[0], "RENEW"), verdict(&held[1], "RENEW")]}));
    closed.until("settled");
    kept.send(json!({"verdicts": [verdict(&held[0], "RENEW")]}));
    kept.until("settled");
    for delivery in &held[1..] {
        // Only a job takes a result.
        let invalid = json!({"receipt": delivery["receipt"], "action": "ACK", "result": bytes("r")});
        kept.send(json!({"verdicts": [verdict(delivery, "RENEW"), invalid]}));
        let response = kept.next().unwrap().unwrap();
        assert_eq!(each(&response["failures"], "error"), json!(["INVALID_REQUEST"]));
        assert_eq!(response["settled"], Value::Null);
    }
    drop(closed);
    // A release that waits for notes happens after seven seconds.
    let received = client.call("Queues/Receive", json!({"queue": "q", "wait_ms": 9000})).unwrap();
    assert_eq!(received["deliveries"], Value::Null);
    // The second round repeats an acknowledgement, as a worker does that has lost the response.
    for delivery in held.iter().chain(&held) {
        kept.send(json!({"verdicts": [verdict(delivery, "RENEW"), verdict(delivery, "ACK")]}));
        let receipt = &delivery["receipt"];
        assert_eq!(kept.next(), Ok(Some(json!({"settled": [receipt, receipt], "finished": [receipt]}))));
    }
}

#[test]
fn a_renewal_that_a_failed_verdict_replaces_stores_its_progress_or_reports_its_lost_lock() {
    let (_broker, client) = start();
    let held = ["running", "cancelled"].map(|id| {
        submit(&client, id);
        client.call("Queues/Receive", json!({"queue": "q", "wait_ms": 20_000})).unwrap()["deliveries"][0]
            .take()
    });
    client.call("Jobs/Cancel", json!({"queue": "q", "id": "cancelled"})).unwrap();
    let mut worker = client.start("Queues/Work").unwrap();
    for (delivery, error) in held.iter().zip(["MESSAGE_TOO_LARGE", "INVALID_RECORD_STATE"]) {
        let renewal = json!({"receipt": delivery["receipt"], "action": "RENEW", "progress": "half"});
        let large =
            json!({"receipt": delivery["receipt"], "action": "ACK", "result": bytes(&"x".repeat(300_000))});
        worker.send(json!({"queue": "q", "verdicts": [renewal, large]}));
        let response = worker.next().unwrap().unwrap();
        assert_eq!(each(&response["failures"], "error"), json!([error]));
        assert_eq!(response["failures"][0]["cancelled"] == true, *delivery == held[1]);
        assert_eq!(response["finished"], Value::Null);
    }
    assert_eq!(client.call("Jobs/Get", json!({"queue": "q", "id": "running"})).unwrap()["progress"], "half");
}

#[test]
#[ignore = ".ci/run long"]
fn a_failed_renewal_on_another_stream_and_a_short_one_leave_a_record_with_its_stream() {
    let (_broker, client) = start();
    client.call("Topics/Produce", produce("q", "a")).unwrap();
    let [mut worker, mut other] = [(); 2].map(|()| client.start("Queues/Work").unwrap());
    worker.send(json!({"queue": "q", "credit": 1}));
    let held = worker.until("deliveries")[0].take();
    worker.send(json!({"verdicts": [{"receipt": held["receipt"], "action": "RENEW", "duration_ms": 1000}]}));
    worker.until("settled");
    // Only a job takes progress.
    let invalid = json!({"receipt": held["receipt"], "action": "RENEW", "progress": "half"});
    other.send(json!({"queue": "q", "verdicts": [invalid]}));
    other.until("failures");
    drop(other);
    // A release that waits for notes happens after seven seconds.
    let received = client.call("Queues/Receive", json!({"queue": "q", "wait_ms": 9000})).unwrap();
    assert_eq!(received["deliveries"], Value::Null);
    worker.send(json!({"verdicts": [verdict(&held, "ACK")]}));
    assert_eq!(worker.next(), Ok(Some(finished(&held))));
}

#[test]
fn invalid_progress_does_not_fail_the_renewal_of_another_record() {
    let (_broker, client) = start();
    client.call("Topics/Produce", produce("q", "a b")).unwrap();
    let mut worker = client.start("Queues/Work").unwrap();
    worker.send(json!({"queue": "q", "credit": 2}));
    let held = worker.until("deliveries");
    let invalid = json!({"receipt": held[1]["receipt"], "action": "RENEW", "progress": "half"});
    worker.send(json!({"verdicts": [verdict(&held[0], "RENEW"), invalid]}));
    let response = worker.next().unwrap().unwrap();
    assert_eq!(response["settled"], json!([held[0]["receipt"]]));
    assert_eq!(each(&response["failures"], "error"), json!(["INVALID_REQUEST"]));
}

#[test]
fn a_stream_rejects_another_spelling_of_a_receipt() {
    let (_broker, client) = start();
    client.call("Topics/Produce", produce("q", "a")).unwrap();
    let held = client.call("Queues/Receive", json!({"queue": "q"})).unwrap()["deliveries"][0].take();
    let receipt = held["receipt"].as_str().unwrap();
    let (rest, offset) = receipt.rsplit_once('.').unwrap();
    for other in [format!("{rest}.0{offset}"), format!("{rest}.+{offset}"), "m".repeat(1024) + receipt] {
        let mut worker = client.start("Queues/Work").unwrap();
        worker.send(json!({"queue": "q", "verdicts": [{"receipt": other, "action": "RENEW"}]}));
        assert_fails(worker.next(), 3, "its receipt is not valid");
    }
}

#[test]
#[ignore = ".ci/run system"]
fn a_resumed_record_stays_fenced_while_its_verdicts_fail() {
    let (_broker, client) = start();
    client.call("Topics/Produce", produce("q", "a b")).unwrap();
    let [mut old, mut new] = [(); 2].map(|()| client.start("Queues/Work").unwrap());
    old.send(json!({"queue": "q", "credit": 1}));
    let held = old.until("deliveries")[0].take();
    new.send(json!({"queue": "q", "verdicts": [verdict(&held, "RENEW")]}));
    new.until("settled");
    drop(old);
    // Only a job takes a result. The old stream would release the record after seven seconds without a note.
    let (begun, invalid) =
        (Instant::now(), json!({"receipt": held["receipt"], "action": "ACK", "result": bytes("r")}));
    // The verdict is in flight for as long as the renewal of another record takes.
    let other = client.call("Queues/Receive", json!({"queue": "q"})).unwrap()["deliveries"][0].take();
    let renewal = json!({"receipt": other["receipt"], "action": "RENEW", "duration_ms": 600_000});
    while begun.elapsed() < Duration::from_secs(20) {
        new.send(json!({"verdicts": [invalid, renewal]}));
        assert_eq!(each(&new.until("failures"), "receipt"), json!([held["receipt"]]));
    }
    new.send(json!({"verdicts": [verdict(&held, "ACK")]}));
    assert_eq!(new.next(), Ok(Some(finished(&held))));
}

#[test]
fn verdicts_that_arrive_together_share_a_response_and_a_late_renewal_undoes_none() {
    let (_broker, client) = start();
    client.call("Topics/Produce", produce("q", &["a"; 200].join(" "))).unwrap();
    let mut worker = client.start("Queues/Work").unwrap();
    worker.send(json!({"queue": "q", "credit": 200}));
    for delivery in worker.until("deliveries").as_array().unwrap() {
        worker.send(json!({"verdicts": [verdict(delivery, "ACK"), verdict(delivery, "RENEW")]}));
    }
    worker.finish();
    let responses = Vec::from_iter(iter::from_fn(|| worker.next().unwrap()));
    assert_eq!(responses.iter().filter_map(|it| it["settled"].as_array()).flatten().count(), 400);
    assert!(responses.len() < 200);
    let received = client.call("Queues/Receive", json!({"queue": "q", "wait_ms": 500})).unwrap();
    assert_eq!(received["deliveries"], Value::Null);
}
