//! Tests of `bench`: measurements, cleanup and error output.

use std::{
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    thread,
    time::Duration,
};

use super::{Broker, document, rows, run, run_ok, run_with, topic};

/// `bench consume` counts the topic's records. If no topic is given, it fills a temporary one and deletes it
/// afterwards.
#[test]
fn consume_counts_the_records_of_the_topic() {
    topic("counted", 1000);
    for line in ["bench consume counted --json", "bench consume counted --clients 3 -O json"] {
        let row = rows(&run_ok(line)).remove(0);
        assert_eq!((&row["records"], &row["in_topic"]), (&1000.into(), &1000.into()), "{line}: {row}");
        assert!(row["mb_per_second"].as_f64().expect("a figure") > 0.0, "{row}");
    }
    let broker = Broker::ephemeral();
    let ran = run_with(&broker.bootstrap, "bench consume --duration 1s --rate 500 -O json", "");
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(rows(&ran)[0]["in_topic"], 500);
    let left = run_with(&broker.bootstrap, "topic list -O json", "");
    assert!(rows(&left).is_empty(), "{left:?}");
}

/// `bench e2e` reads every acknowledged record and reports the latency from its scheduled send time.
#[test]
fn e2e_reads_what_it_writes() {
    let broker = Broker::ephemeral();
    let line = "bench e2e --duration 1s --rate 300 --clients 2";
    let table = run_with(&broker.bootstrap, line, "");
    assert_eq!(table.code, 0, "{table:?}");
    assert!(table.stdout.lines().next().is_some_and(|header| header.contains("P99-MS")), "{table:?}");
    let ran = run_with(&broker.bootstrap, &format!("{line} --json"), "");
    assert_eq!(ran.code, 0, "{ran:?}");
    let row = rows(&ran).remove(0);
    assert_eq!((&row["records"], &row["acknowledged"]), (&300.into(), &300.into()), "{row}");
    assert_eq!(row["failed"], 0, "{row}");
    let [median, tail, max] =
        ["p50_ms", "p99_ms", "max_ms"].map(|field| row[field].as_f64().expect("a figure"));
    assert!(0.0 < median && median <= tail && tail <= max, "{row}");
    let left = run_with(&broker.bootstrap, "topic list -O json", "");
    assert!(rows(&left).is_empty(), "{left:?}");
}

#[test]
fn a_temporary_topic_that_stays_is_an_error() {
    let broker = Broker::ephemeral_with(&["--set=delete.topic.enable=false"]);
    let ran = run_with(&broker.bootstrap, "bench produce --duration 100ms --rate 100 -p 1 --json", "");
    assert_eq!((ran.code, rows(&ran).len()), (1, 1), "{ran:?}");

    let left = rows(&run_with(&broker.bootstrap, "topic list -O json", ""));
    let error = &document(&ran)["errors"][0];
    assert_eq!(error["item"], left[0]["name"], "{error}");
    assert!(error["message"].as_str().is_some_and(|message| message.contains("was not deleted")), "{error}");
}

#[test]
fn json_flag_applies_to_errors() {
    for (line, code) in [("bench produce no-such-topic --json", 3), ("bench e2e --duration never --json", 2)]
    {
        let ran = run(line);
        assert_eq!((ran.code, ran.stderr.as_str()), (code, ""), "{line}: {ran:?}");
        assert_eq!(document(&ran)["errors"].as_array().map(Vec::len), Some(1), "{line}: {ran:?}");
    }
}

/// Starts a proxy for `broker` that delays CreateTopics and DeleteTopics requests by `hold`. It runs until the test
/// process exits.
fn delay_admin_requests(broker: String, hold: Duration) -> String {
    fn pass(mut client: TcpStream, mut broker: TcpStream, hold: Duration) -> io::Result<()> {
        let (mut responses, mut back) = (broker.try_clone()?, client.try_clone()?);
        thread::spawn(move || io::copy(&mut responses, &mut back));
        loop {
            let mut length = [0; 4];
            client.read_exact(&mut length)?;
            let mut frame = vec![0; u32::from_be_bytes(length) as usize];
            client.read_exact(&mut frame)?;
            if matches!(frame[..2], [0, 19 | 20]) {
                thread::sleep(hold);
            }
            broker.write_all(&[&length[..], &frame].concat())?;
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("its address").to_string();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let broker = TcpStream::connect(&broker).expect("the broker");
            // The thread exits when its connection closes.
            thread::spawn(move || pass(client, broker, hold));
        }
    });
    address
}

/// Creating or deleting a topic may take longer than the normal request timeout.
#[test]
#[ignore = ".ci/run long"]
fn waits_for_slow_topic_changes() {
    let broker = Broker::ephemeral();
    let slow = delay_admin_requests(broker.bootstrap.clone(), Duration::from_secs(11));
    let ran = run_with(&slow, "bench produce --duration 1s --rate 100 --timeout 10s -O json", "");
    assert_eq!(ran.code, 0, "{ran:?}");
    assert_eq!(rows(&ran)[0]["records"], 100);
    let left = run_with(&broker.bootstrap, "topic list -O json", "");
    assert!(rows(&left).is_empty(), "{left:?}");
}
