//! Slips of a first hour: input that has only one meaning is accepted, and an error names the flag to correct.

use std::net::TcpListener;

use super::{Broker, Running, run, run_ok, run_with, shared};

#[test]
fn a_number_or_boolean_in_a_header_is_stored_as_its_text() {
    run_ok("topic create numbered --partitions 1");
    let records = r#"{"value": "a", "headers": {"alluvium-priority": 9, "big": 12345678901234567890123, "on": true}}
{"value": "b", "headers": [["price", -1.50]]}
"#;
    let produced = run_with(shared(), "produce numbered --jsonl", records);
    assert_eq!(produced.code, 0, "{produced:?}");

    let headers = run_ok("consume numbered -e -f %h{%k=%v,}\\n").stdout;
    assert_eq!(headers, "alluvium-priority=9,big=12345678901234567890123,on=true,\nprice=-1.50,\n");

    let nested =
        run_with(shared(), "produce numbered --jsonl", r#"{"value": "c", "headers": {"list": [1]}}"#);
    assert!(nested.code != 0 && nested.stderr.contains("field 'headers'"), "{nested:?}");
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_admin_port_that_is_taken_names_its_flag() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("its address");

    let ran = run(&format!("server --ephemeral --port 0 --admin-listen {address}"));
    assert!(ran.code == 1 && ran.stderr.contains(&format!("{address} (--admin-listen")), "{ran:?}");
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_kafka_port_among_the_seeds_is_explained() {
    let other = Broker::ephemeral();
    let data = tempfile::tempdir().expect("a data directory");
    let ports = "--port 0 --admin-listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 --set=http.listen=";
    let line = format!(
        "server --node-id 2 --data-dir {} {ports} --seeds {}",
        data.path().display(),
        other.bootstrap
    );

    Running::start(&other.bootstrap, &line)
        .wait_for_stderr("--seeds takes the nodes' --peer-listen addresses");
}
