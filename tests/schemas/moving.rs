//! Records keep their schemas when they move: through a file, and with `topic copy` within and between clusters.

use serde_json::json;

use super::{assert_fails, avro, framed, get, register, run, run_ok, start};
use crate::support::{broker::Broker, home::Home, http::ok, toolchain::kafka, wait::eventually};

/// Two clusters with a topic `orders`. In `there`, the IDs 1 and 2 mean other schemas than in `here`.
fn two_clusters() -> (Broker, Broker) {
    let (here, there) = (start(), start());
    register(&there.http, "refunds-value", &avro(&["days:int"]));
    register(&there.http, "refunds-value", &avro(&["days:int", "reason"]));
    for broker in [&here, &there] {
        run_ok(&broker.bootstrap, "topic create orders -p 1", "");
    }
    (here, there)
}

fn decoded(broker: &Broker, topic: &str) -> String {
    run_ok(&broker.bootstrap, &format!("consume {topic} -o start -e --decode -f %v"), "")
}

fn home_with(profiles: &[(&str, &str)]) -> Home {
    let home = Home::new();
    for (name, brokers) in profiles {
        home.run(&format!("alluvium profile create {name} -B {brokers}")).exits(0);
    }
    home
}

#[test]
fn an_import_gets_the_ids_of_its_schemas_or_stops() {
    let (here, there) = two_clusters();
    register(&here.http, "orders-value", &avro(&["cents:int"]));
    run_ok(&here.bootstrap, r#"produce orders {"cents":995} --schema latest"#, "");
    let export = |flags: &str| run_ok(&here.bootstrap, &format!("consume orders -o start -e {flags}"), "");
    let import = |input: &str| run(&there.bootstrap, "produce orders --jsonl", input);

    assert_fails(import(&export("--jsonl")), 2, "of another registry");
    register(&there.http, "orders-value", &avro(&["cents:int"]));
    assert_fails(import(&export("-O jsonl")), 2, "here that ID means refunds-value");
    assert_fails(import(&export("--jsonl --decode")), 2, "add --schema latest");
    assert_fails(
        run(&there.bootstrap, "produce orders --jsonl --dry-run", &export("-O jsonl")),
        2,
        "refunds-value",
    );
    assert_eq!(decoded(&there, "orders"), "");

    assert!(import(&export("--jsonl")).success);
    assert_eq!(decoded(&there, "orders"), r#"{"cents":995}"#);
    run_ok(&there.bootstrap, "produce orders --jsonl --keep-schema-ids", &export("--jsonl"));
    assert_eq!(decoded(&there, "orders"), r#"{"cents":995}{"days":995}"#);
}

#[test]
fn a_copy_between_clusters_brings_versions_in_order_and_references() {
    let (here, there) = two_clusters();
    let money = json!({"type": "record", "name": "Money", "fields": [{"name": "cents", "type": "int"}]});
    register(&here.http, "money", &money.to_string());
    let references = json!([{"name": "Money", "subject": "money", "version": 1}]);
    let ids = [&["total:Money"][..], &["total:Money", "tip"]].map(|fields| {
        let body = json!({"schema": avro(fields), "references": references});
        ok(&here.http, "POST /subjects/orders-value/versions", body)["id"].take()
    });
    for id in ids.iter().rev() {
        run_ok(&here.bootstrap, &format!(r#"produce orders {{"total":{{"cents":5}}}} --schema {id}"#), "");
    }

    let home =
        home_with(&[("here", &here.bootstrap), ("there", &there.bootstrap), ("also", &here.bootstrap)]);
    let copy = "alluvium topic copy orders orders --from-profile here";
    home.run(&format!("{copy} --to-profile also")).exits(2).says("both the source and the target");
    home.run(&format!("{copy} --to-profile there --dry-run"))
        .exits(0)
        .says("would be registered as orders-value");
    assert_eq!(get(&there.http, "subjects"), json!(["refunds-value"]));

    for _ in 0..2 {
        home.run(&format!("{copy} --to-profile there")).exits(0);
        assert_eq!(decoded(&there, "orders"), decoded(&here, "orders"));
    }
    assert_eq!(get(&there.http, "subjects/orders-value/versions"), json!([1, 2]));
    assert!(get(&there.http, "subjects/orders-value/versions/latest")["schema"].to_string().contains("tip"));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_reference_of_an_older_record_does_not_become_the_latest_version() {
    let (here, there) = two_clusters();
    let cents = json!({"name": "cents", "type": "int"});
    for fields in [json!([cents]), json!([cents, {"name": "unit", "type": "string", "default": "EUR"}])] {
        register(
            &here.http,
            "money",
            &json!({"type": "record", "name": "Money", "fields": fields}).to_string(),
        );
    }
    for version in [2, 1] {
        let references = json!([{"name": "Money", "subject": "money", "version": version}]);
        let body = json!({"schema": avro(&["total:Money"]), "references": references});
        ok(&here.http, "POST /subjects/orders-value/versions", body);
        run_ok(&here.bootstrap, r#"produce orders {"total":{"cents":5}} --schema latest"#, "");
    }

    let home = home_with(&[("there", &there.bootstrap)]);
    home.run(&format!("alluvium topic copy orders orders -B {} --to-profile there", here.bootstrap)).exits(0);
    assert_eq!(decoded(&there, "orders"), decoded(&here, "orders"));
    assert!(get(&there.http, "subjects/money/versions/latest")["schema"].to_string().contains("unit"));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_copy_within_a_cluster_registers_the_subject_of_a_validating_target() {
    let broker = start();
    run_ok(&broker.bootstrap, "topic create orders -p 1", "");
    run_ok(&broker.bootstrap, &format!("topic create history -p 1 {}", super::VALIDATED), "");
    let id = register(&broker.http, "orders-value", &avro(&["cents:int"]));
    run_ok(&broker.bootstrap, r#"produce orders {"cents":995} --schema latest"#, "");

    run_ok(&broker.bootstrap, "topic copy orders history", "");
    assert_eq!(get(&broker.http, "subjects/history-value/versions/latest")["id"], id);
    assert_eq!(decoded(&broker, "history"), r#"{"cents":995}"#);
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_copy_leaves_the_targets_latest_version_and_integer_keys_alone() {
    let (here, there) = two_clusters();
    let id = register(&here.http, "orders-value", &avro(&["cents:long"]));
    let latest = register(&there.http, "orders-value", &avro(&["cents:long", "tip"]));
    // This is the number 25,201,001. It is also the ID, and an order.
    let key = alluvium_formats::records::json::encode_base64(&framed(id, &[0x80, 0x89, 0x69]));
    let line = json!({"key": {"base64": key}, "value": {"cents": 5}}).to_string();
    run_ok(&here.bootstrap, "produce orders --jsonl --schema latest", &line);

    let home = home_with(&[("there", &there.bootstrap)]);
    home.run(&format!("alluvium topic copy orders orders -B {} --to-profile there", here.bootstrap)).exits(0);
    assert_eq!(get(&there.http, "subjects/orders-value/versions/latest")["id"], latest);
    assert_eq!(decoded(&there, "orders"), r#"{"cents":5}"#);
    assert_eq!(run_ok(&there.bootstrap, "consume orders -o start -e -f %k{hex}", ""), "0000000001808969");
}

#[test]
#[ignore = ".ci/run cluster"]
fn keys_with_new_ids_are_partitioned_anew_and_binary_data_stays() {
    let (here, there) = two_clusters();
    for broker in [&here, &there] {
        run_ok(&broker.bootstrap, "topic create keyed -p 5", "");
    }
    register(&here.http, "keyed-key", &avro(&["id:int"]));
    // Each value begins like schema 1, which does not decode it.
    let value = json!({"base64": alluvium_formats::records::json::encode_base64(&framed(1, &[255; 3]))});
    let lines =
        String::from_iter((0..20).map(|id| format!("{}\n", json!({"key": {"id": id}, "value": value}))));
    let produce = "produce keyed --jsonl --key-schema latest --partitioner murmur2 --keep-schema-ids";
    run_ok(&here.bootstrap, produce, &lines);

    let home = home_with(&[("there", &there.bootstrap)]);
    home.run(&format!("alluvium topic copy keyed keyed -B {} --to-profile there", here.bootstrap)).exits(0);
    run_ok(&there.bootstrap, produce, &lines);
    let placed = run_ok(&there.bootstrap, "consume keyed -o start -e -f %p/%k{hex}/%v{hex}\\n", "");
    assert_eq!(
        (placed.lines().count(), std::collections::BTreeSet::from_iter(placed.lines()).len()),
        (40, 20)
    );
}

/// Kills the copy a few times, lets it finish, and compares the values.
fn assert_continues(home: &Home, from: &str, to: &str, flags: &str) {
    let copy = format!("alluvium topic copy wide narrow --from-profile {from} --to-profile {to} {flags}");
    let values = |topic: &str, profile: &str| {
        home.run(&format!(
            "alluvium consume {topic} -o start -e -f '%k\\n' --profile {profile} 2>/dev/null | sort"
        ))
        .exits(0)
        .text
    };
    eventually("a killed run has copied a part", || {
        home.run(&format!("timeout -s KILL 2 {copy} --rate 200"));
        !values("narrow", to).is_empty()
    });
    home.run(&format!("timeout -s KILL 1 {copy} --rate 200"));
    home.run(&copy).exits(0).says("continuing the copy");
    assert!(values("narrow", to) == values("wide", from));
}

/// The checkpoint of 120 partitions does not fit into one group's metadata for the target.
#[test]
#[ignore = ".ci/run cluster"]
fn a_killed_copy_between_clusters_continues_without_duplicates() {
    let (here, there) = (start(), start());
    let home = home_with(&[("here", &here.bootstrap), ("there", &there.bootstrap)]);
    home.run("alluvium topic create wide -p 120 --profile here && alluvium topic create narrow -p 1 --profile there").exits(0);
    home.run("seq 5000 | sed 's/.*/& v/' | alluvium produce wide -f '%k %v\\n' --profile here").exits(0);
    assert_continues(&home, "here", "there", "");
}

#[test]
#[ignore = ".ci/run interop"]
fn a_copy_goes_to_kafka_and_back_with_a_separate_registry() {
    let (here, registry) = two_clusters();
    let kafka = kafka();
    let home = home_with(&[("here", &here.bootstrap), ("kafka", &kafka.bootstrap)]);
    register(&here.http, "wide-value", &avro(&["cents:int"]));
    home.run("alluvium topic create wide back -p 3 --profile here && alluvium topic create narrow -p 2 --profile kafka").exits(0);
    home.run(r#"seq 5000 | sed 's/.*/& {"cents":&}/' | alluvium produce wide -f '%k %v\n' --schema latest --profile here"#).exits(0);

    home.run("alluvium topic copy wide narrow --from-profile here --to-profile kafka")
        .exits(2)
        .says("--to-registry");
    assert_continues(&home, "here", "kafka", &format!("--to-registry {}", registry.http));
    assert_eq!(get(&registry.http, "subjects/narrow-value/versions/latest")["id"], 3);

    // Here, ID 3 means a schema that does not even decode the records.
    register(&here.http, "users-value", &avro(&["name:string"]));
    register(&here.http, "places-value", &avro(&["city:string", "street:string"]));
    home.run("alluvium topic copy narrow back --from-profile kafka --to-profile here")
        .exits(1)
        .says("--from-registry");

    let back = format!(
        "alluvium topic copy narrow back --from-profile kafka --to-profile here --from-registry {}",
        registry.http
    );
    home.run(&back).exits(0);
    let sorted = |topic: &str| {
        home.run(&format!(
            "alluvium consume {topic} -o start -e --decode -f '%k %v\\n' --profile here | sort"
        ))
        .text
    };
    assert!(sorted("back") == sorted("wide"));
}
