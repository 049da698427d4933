//! The registry on three nodes, with faults.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use log_store::batch::BatchBuilder;
use serde_json::{Value, json};

use super::{
    ORDER, VALIDATED, append, avro, code, framed, get, register, run_ok, try_register, validation::send,
};
use crate::support::{
    cluster::StopMode,
    http::{ok, send_within},
    nodes::{Nodes, leader_of, random},
    seed::seed,
    wait::{eventually, wait_for},
    wire::Wire,
};

fn on_each<T: Send>(bases: &[String], work: impl Fn(usize, &str) -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let work = &work;
        let threads =
            Vec::from_iter(bases.iter().enumerate().map(|(at, base)| scope.spawn(move || work(at, base))));
        threads.into_iter().map(|it| it.join().expect("a client")).collect()
    })
}

#[test]
#[ignore = ".ci/run cluster"]
fn changes_are_decided_one_at_a_time_and_hold_at_once_on_every_node() {
    let (nodes, bases) = Nodes::start("http");
    let ids = on_each(&bases, |_, base| {
        Vec::from_iter((0..10).map(|at| register(base, &format!("s{at}"), &avro(&[&format!("f{at}")]))))
    });
    assert_eq!(ids, vec![Vec::from_iter(1..=10); 3]);
    run_ok(&nodes.cluster.brokers(), &format!("topic create t -p 3 {VALIDATED}"), "");
    for round in 0..9 {
        // Each of these is compatible with the first version, but not with the others.
        let subject = format!("s{round}");
        let mut statuses = on_each(&bases, |at, base| {
            let (of, default) =
                [("string", json!("")), ("boolean", json!(true)), ("null", json!(null))][at].clone();
            try_register(base, &subject, &json!({"type": "record", "name": "R", "fields": [{"name": "x", "type": of, "default": default}]}).to_string()).0
        });
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 409, 409]);
        let [first, second, third] = [0, 1, 2].map(|at| &bases[(round + at) % 3]);
        let id = register(first, "t-value", &avro(&[&format!("g{round}")]));
        assert_eq!(append(second, "t", &framed(id, b"\0")).0, 200);
        assert_eq!(get(third, &format!("schemas/ids/{id}"))["id"], id);
        ok(first, "DELETE /subjects/t-value", Value::Null);
        assert_eq!(code(second, "GET /subjects/t-value/versions"), 40401);
        ok(first, "DELETE /subjects/t-value?permanent=true", Value::Null);
        assert_eq!(
            (code(third, &format!("GET /schemas/ids/{id}")), append(second, "t", &framed(id, b"\0")).0),
            (json!(40403), 400)
        );
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_leader_that_is_cut_off_acknowledges_nothing_and_serves_only_known_ids() {
    let (nodes, bases) = Nodes::start("http");
    register(&bases[0], "s", ORDER);
    let leader = leader_of(&bases[0], "_schemas");
    let (lonely, other) = (&bases[leader], &bases[(leader + 1) % 3]);
    get(lonely, "subjects");
    nodes.isolate(leader, || {
        let statuses = on_each(&[lonely, lonely, other].map(String::clone), |at, base| match at {
            0 => try_register(base, "lost", &avro(&["a"])).0,
            1 => send_within(Duration::from_secs(60), base, "GET /subjects", &[], b"").0,
            _ => wait_for(|| Some(try_register(base, "kept", &avro(&["b"])).0).filter(|it| *it == 200)),
        });
        assert_eq!(
            (statuses, get(lonely, "schemas/ids/1")["schema"].take()),
            (vec![503, 503, 200], json!(ORDER))
        );
    });
    assert_eq!(wait_for(|| try_register(lonely, "lost", &avro(&["a"])).1["id"].as_i64()), 3);
}

#[test]
#[ignore = ".ci/run cluster"]
fn without_the_registrys_leader_known_ids_validate_and_unknown_ones_are_retried() {
    let (mut nodes, bases) = Nodes::start("http");
    let at = nodes.cluster.brokers();
    // The balancer would move `t` to the node that has no replica.
    run_ok(&at, "cluster balance off", "");
    run_ok(
        &at,
        "topic create _schemas -r 2 --config cleanup.policy=compact --config schema.registry.owner=true",
        "",
    );
    register(&bases[0], "t-value", ORDER);
    run_ok(&at, "topic create t -r 1 --config schema.validation.payload=true", "");
    let [registry, data] = ["_schemas", "t"].map(|topic| leader_of(&bases[0], topic));
    assert_ne!(registry, data, "topics take turns");
    let mut wire = Wire::open(&nodes.cluster.bootstrap[data]);
    let mut produce =
        |value: Vec<u8>| send(&mut wire, "t", BatchBuilder::default(), &[Some(&value)], &[]).error_code;
    assert_eq!(produce(framed(1, b"\0\0")), 0);
    nodes.cluster.end(registry, StopMode::Killed);
    assert_eq!([framed(1, b"\0\0"), framed(1, b""), framed(2, b"")].map(produce), [0, 87, 19]);
    // The lost leader may have issued IDs that the survivor never saw.
    eventually("the partition is recovered", || {
        super::run(&at, "cluster recover _schemas --yes", "").success
    });
    assert_eq!(wait_for(|| try_register(&bases[data], "new", &avro(&[])).1["id"].as_i64()), 1002);
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_id_means_one_schema_through_kills_pauses_and_partitions() {
    let ((mut nodes, bases), seed, is_done) = (Nodes::start("http"), seed(), AtomicBool::new(false));
    register(&bases[0], "first", ORDER);
    let acknowledged = thread::scope(|scope| {
        let clients = scope.spawn(|| {
            on_each(&bases, |client, _| {
                let numbers = (0_usize..).take_while(|_| !is_done.load(Relaxed));
                Vec::from_iter(numbers.map(|number| {
                    // Two of the clients register the same schemas. Each repeats a request until it has a response.
                    let (subject, schema) =
                        (format!("s{client}-{number}"), avro(&[&format!("f{}_{number}", client / 2)]));
                    let (body, mut bases) =
                        (json!({"schema": schema}).to_string(), bases.iter().cycle().skip(number));
                    let line = format!("POST /subjects/{subject}/versions");
                    let id = wait_for(|| {
                        send_within(Duration::from_secs(2), bases.next()?, &line, &[], body.as_bytes()).1
                                ["id"]
                                .as_i64()
                    });
                    thread::sleep(Duration::from_millis(10));
                    (subject, id, schema)
                }))
            })
        });
        for round in 0..4 {
            let leader = leader_of(&bases[0], "_schemas") as u64;
            nodes.inject(random((seed, round)) / 3 * 3 + leader);
        }
        is_done.store(true, Relaxed);
        clients.join().expect("the clients").concat()
    });
    let (mut schemas, mut ids) = (BTreeMap::new(), BTreeMap::new());
    assert!(acknowledged.len() > 20, "{}", acknowledged.len());
    for (_, id, schema) in &acknowledged {
        assert_eq!((*schemas.entry(id).or_insert(schema), *ids.entry(schema).or_insert(id)), (schema, id));
    }
    for base in &bases {
        let stored = wait_for(|| {
            crate::support::http::send_json(base, "GET /schemas?subjectPrefix=s", Value::Null)
                .1
                .as_array()
                .cloned()
        });
        let mut expected = Vec::from_iter(
            acknowledged.iter().map(|(subject, id, schema)| json!([subject, 1, id, schema]).to_string()),
        );
        expected.sort();
        assert_eq!(
            Vec::from_iter(
                stored
                    .iter()
                    .map(|it| json!([it["subject"], it["version"], it["id"], it["schema"]]).to_string())
            ),
            expected
        );
    }
}
