//! The key index: reads by key, conditional appends and deduplication.

use std::{fs, path::PathBuf, thread};

use log_store::batch::BatchBuilder;
use serde_json::{Value, json};

use super::{append, assert_rejected, get, run, run_ok, start, start_on};
use crate::support::{
    http::{each, send, send_json},
    peer::{self, Connection},
    wait::wait_for,
};

pub(super) const CREATE: &str = "topic create t -c key.index.enable=true -c retention.ms=-1";

pub(super) fn append_if(base: &str, key: &str, condition: (&str, &str), value: &str) -> (u16, Value) {
    send(
        base,
        &format!("POST /v1/topics/t/records?key={key}"),
        &[condition, ("Content-Type", "text/plain")],
        value.as_bytes(),
    )
}

fn etag(base: &str, query: &str) -> String {
    let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
    let response = agent.get(format!("{base}/v1/topics/t/records?{query}")).call().expect("a response");
    response.headers()["etag"].to_str().expect("text").to_owned()
}

#[test]
fn an_append_succeeds_only_with_the_current_etag() {
    let broker = start();
    let base = &broker.http;
    run_ok(&broker.bootstrap, CREATE, "");
    assert_eq!(etag(base, "key=a"), "\"-1\"");
    assert_eq!(append_if(base, "a", ("If-None-Match", "*"), "opened").0, 200);
    append(base, "t", json!([{"key": "b", "value": "other"}]));
    for stale in [("If-None-Match", "*"), ("If-Match", "\"1\"")] {
        let (status, body) = append_if(base, "a", stale, "lost");
        assert_eq!((status, &body["actual"]), (412, &json!(0)), "{body}");
    }
    assert_eq!(append_if(base, "a", ("If-Match", &etag(base, "key=a")), "paid").0, 200);
    let history = get(base, "topics/t/records?key=a");
    assert_eq!(
        (each(&history["records"], "value"), &history["complete"]),
        (json!(["opened", "paid"]), &json!(true))
    );
    assert_eq!(each(&get(base, "topics/t/records?key=a&offset=-1")["records"], "offset"), json!([2]));
    let first = get(base, "topics/t/records?key=a&limit=1");
    assert_eq!((&first["complete"], &first["next"]), (&json!(false), &json!("0:1")));
    assert_eq!(append_if(base, "a", ("If-Match", &etag(base, "key=a&limit=1")), "blind").0, 412);
    assert_eq!(etag(base, "key=a&offset=0:1"), "\"2\"");
    let at_end = |end: &str| {
        append(base, "t", json!([{"value": "x"}, {"value": "y", "headers": {"alluvium-expect-end": end}}]))
    };
    assert_rejected(at_end("2"), 412, "ends at offset 3, not 2");
    assert_eq!(each(&at_end("3").1["offsets"], "offset"), json!([3, 4]));
}

#[test]
fn a_bad_precondition_changes_nothing() {
    let broker = start();
    let (base, at) = (&broker.http, &broker.bootstrap);
    assert_rejected(append_if(base, "a", ("If-Match", "\"0\""), ""), 404, "no such topic");
    run_ok(at, &format!("{CREATE} -p 2"), "");
    run_ok(at, "topic create plain", "");
    assert_rejected(append_if(base, "a", ("If-Match", "soon"), ""), 400, "If-Match takes the ETag");
    assert_rejected(append_if(base, "a", ("If-None-Match", "\"3\""), ""), 400, "takes only *");
    assert_rejected(append_if(base, "a", ("alluvium-expect", "3"), ""), 400, "a record's header");
    let with =
        |key: Value, name: &str, value: &str| json!({"key": key, "value": "v", "headers": {name: value}});
    for (topic, records, words) in [
        (
            "t",
            json!([{"value": "fine"}, with(json!("a"), "alluvium-expect", "-2")]),
            "records[1]: the header alluvium-expect takes",
        ),
        ("t", json!([with(Value::Null, "alluvium-expect", "0")]), "needs a key"),
        ("t", json!([with(json!("a"), "alluvium-id", "")]), "is empty"),
        ("t", json!([{"key": "a", "value": "", "partition": 1}]), "murmur2"),
        (
            "t",
            ["a", "b", "c", "d"].map(|key| with(json!(key), "alluvium-expect", "-1")).into(),
            "one partition",
        ),
        (
            "t",
            json!([{"key": "a", "value": ""}, with(json!("a"), "alluvium-expect", "-1")]),
            "earlier record in its batch",
        ),
        ("plain", json!([with(json!("a"), "alluvium-expect", "-1")]), "no key index"),
    ] {
        assert_rejected(append(base, topic, records), 400, words);
    }
    assert_eq!(append(base, "plain", json!([with(json!("a"), "alluvium-id", "copied")])).0, 200);
    assert_rejected(send_json(base, "GET /v1/topics/plain/records?key=a", Value::Null), 400, "no key index");
    for (line, words) in [
        ("topic add-partitions t -p 3", "cannot get more partitions"),
        ("topic config set plain key.index.enable=true", "only be set when a topic is created"),
        ("topic config unset t key.index.enable", "only be set when a topic is created"),
        ("produce t x --tx", ""),
    ] {
        let ran = run(at, line, "");
        assert!(!ran.success && ran.stderr.contains(words), "{line}: {}", ran.stderr);
    }
    assert_eq!(get(base, "topics/t/records")["next"], "0:0,1:0");
}

#[test]
fn a_record_with_a_known_id_is_not_stored_again() {
    let broker = start();
    let base = &broker.http;
    run_ok(&broker.bootstrap, CREATE, "");
    let with_ids = |ids: &[&str]| {
        append(base, "t", ids.iter().map(|id| json!({"value": id, "headers": {"alluvium-id": id}})).collect())
            .1
    };
    with_ids(&["a", "b"]);
    let repeated = with_ids(&["c", "a", "d", "c"]);
    assert_eq!(
        (each(&repeated["offsets"], "offset"), &repeated["duplicates"]),
        (json!([2, 0, 3, 2]), &json!([1, 3]))
    );
    let once = || {
        let headers = [("If-None-Match", "*"), ("Idempotency-Key", "k"), ("Content-Type", "text/plain")];
        send(base, "POST /v1/topics/t/records?key=a", &headers, b"e").1["offsets"][0]["offset"].take()
    };
    assert_eq!([once(), once()], [4, 4], "a retry does not conflict with itself");
    // A condition is not dropped together with a duplicate.
    let stale = json!({"key": "a", "value": "", "headers": {"alluvium-id": "a", "alluvium-expect": "0"}});
    let new = json!({"key": "b", "value": "", "headers": {"alluvium-id": "z"}});
    assert_rejected(append(base, "t", json!([stale, new])), 409, "is atomic");
    assert_rejected(
        append(
            base,
            "t",
            json!([new, {"value": "", "headers": {"alluvium-id": "z", "alluvium-expect-end": "0"}}]),
        ),
        400,
        "different IDs",
    );
    assert_eq!(each(&get(base, "topics/t/records")["records"], "value"), json!(["a", "b", "c", "d", "e"]));
}

#[test]
fn kafka_producers_set_conditions_in_headers() {
    let broker = start();
    run_ok(&broker.bootstrap, CREATE, "");
    let mut connection = Connection::open(&broker.bootstrap).expect("a connection");
    let mut produce = |sequence: Option<i32>, headers: &[(&str, &str)]| {
        let mut batch =
            sequence.map_or_else(BatchBuilder::default, |it| BatchBuilder::default().producer(7, 0, it));
        for (name, value) in headers {
            batch.append(
                peer::now_ms(),
                Some(b"a"),
                Some(b"v"),
                &[(name.as_bytes(), Some(value.as_bytes()))],
            );
        }
        let response = connection
            .call(&peer::produce_request("t", 0, batch.build().to_bytes(), 30_000), 9)
            .expect("a response");
        let partition = &response.responses[0].partition_responses[0];
        (partition.error_code, partition.base_offset)
    };
    let (expect, id, rejected) = ("alluvium-expect", "alluvium-id", (87, -1));
    assert_eq!(produce(Some(0), &[(expect, "-1"), (id, "x")]), (0, 0));
    assert_eq!(produce(Some(0), &[(expect, "-1"), (id, "x")]), (0, 0), "a retry gets its first answer");
    assert_eq!(produce(Some(2), &[(expect, "0"), (id, "y")]), rejected);
    assert_eq!(produce(Some(2), &[(expect, "1")]), (0, 2));
    assert_eq!(produce(None, &[(id, "x")]), (0, 1));
    assert_eq!(produce(None, &[(id, "y"), (id, "x")]), rejected);
    assert_eq!(produce(Some(3), &[(id, "x")]), rejected);
    assert_eq!(produce(None, &[(id, "y")]), (0, 3), "a rejected batch leaves no ID behind");
}

#[test]
fn of_concurrent_appends_with_one_expectation_one_wins() {
    let broker = start();
    run_ok(&broker.bootstrap, CREATE, "");
    for round in -1..20 {
        let mut statuses = thread::scope(|scope| {
            let attempt = || append_if(&broker.http, "a", ("If-Match", &round.to_string()), "x").0;
            [(); 6].map(|()| scope.spawn(attempt)).map(|it| it.join().expect("a status"))
        });
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 412, 412, 412, 412, 412]);
    }
}

#[test]
fn key_files_are_built_again_when_they_are_missing_or_corrupt() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = start_on(data.path());
    run_ok(&broker.bootstrap, &format!("{CREATE} -c segment.bytes=1048576"), "");
    for round in 0..4 {
        let record = |key| json!({"key": format!("k{key}"), "value": "x".repeat(1200), "headers": {"alluvium-id": format!("{round}-{key}")}});
        assert_eq!(append(&broker.http, "t", (0..500).map(record).collect()).0, 200);
    }
    let files = || {
        let all = fs::read_dir(data.path().join("t-0"))
            .expect("the partition")
            .map(|it| it.expect("an entry").path());
        let mut files: Vec<PathBuf> =
            all.filter(|it| it.extension().is_some_and(|it| it == "keys")).collect();
        files.sort();
        (files.len() == 3).then_some(files)
    };
    let check = |base: &str| {
        for key in [0, 250, 499] {
            let history = get(base, &format!("topics/t/records?key=k{key}"));
            assert_eq!(each(&history["records"], "offset"), json!([key, key + 500, key + 1000, key + 1500]));
        }
        let repeated =
            append(base, "t", json!([{"key": "k1", "value": "", "headers": {"alluvium-id": "1-1"}}]));
        assert_eq!(repeated.1["offsets"][0]["offset"], 501);
    };
    let (files, contents) =
        wait_for(|| files().map(|files| (files.clone(), fs::read(&files[1]).expect("a key file"))));
    let zero_blocks = |path: &PathBuf| {
        fs::write(path, [&contents[..3000], &vec![0; contents.len() - 3000]].concat()).expect("writing")
    };
    zero_blocks(&files[1]);
    check(&broker.http);
    broker.kill();
    fs::remove_file(&files[0]).expect("removing");
    zero_blocks(&files[1]);
    fs::write(&files[2], &contents).expect("the file of another segment");
    check(&start_on(data.path()).http);
    assert!(fs::read(&files[1]).expect("a key file") == contents && files[0].exists());
}

#[test]
fn a_key_whose_records_were_deleted_is_new_again() {
    let broker = start();
    let base = &broker.http;
    run_ok(&broker.bootstrap, CREATE, "");
    append(base, "t", json!([{"key": "a", "value": ""}, {"key": "b", "value": ""}]));
    run_ok(&broker.bootstrap, "topic trim t --before 1 --yes", "");
    assert_eq!(["a", "b"].map(|key| append_if(base, key, ("If-None-Match", "*"), "").0), [200, 412]);
}
