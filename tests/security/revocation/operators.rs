//! What operators see of a suspended route, and how a route changes hands.

use alluvium_formats::amqp::properties::Properties;
use serde_json::{Value, json};

use super::{
    Case, OPERATOR, PASSWORD, Revocation,
    forwarding::{BINDS, TO_QUEUE, bind, binding, declare_relay, declared, publish},
    start,
};
use crate::{
    amqp::client::{DURABLE, Field, header, method},
    security::{fails, run, run_ok},
    support::{http::each, wait::eventually},
};

#[test]
fn a_suspended_route_is_reported_and_taken_over_only_with_its_permissions() {
    let (broker, target) = start();
    let case = Case::new(&target, "ann", TO_QUEUE);
    let mut send = declared(&case);
    case.revoke(Revocation::Removed(TO_QUEUE[0]));
    send(&case, "waiting");
    let reason = "the user 'ann' may not write topic:ann-to (no ACL allows it)";
    let at = &target.endpoints.secured;
    let by = |user: &str, line: &str| {
        format!(
            "queue {line} --url {} -X user={user} -X password={PASSWORD} -X sasl.mechanism=PLAIN",
            target.http
        )
    };
    assert!(run(at, &by(OPERATOR, "describe ann-from"), "").stderr.contains(reason));
    for format in ["table", "wide", "json", "jsonl", "csv", "name"] {
        for line in ["routes --suspended", "take-over ann-from --dry-run"] {
            assert!(
                run_ok(at, &by(OPERATOR, &format!("{line} -O {format}"))).contains("ann-from"),
                "{line} as {format}"
            );
        }
    }
    let own = case.http("ann", "GET /v1/queues/ann-from", Value::Null);
    assert!(
        own["routes"] == json!([]) && own["warnings"].to_string().contains("its user lacks a permission"),
        "{own}"
    );
    broker.wait_for_log(&format!("will retry: {reason}"));
    broker.wait_for_log("a route is suspended");
    eventually("it is counted", || broker.metric("alluvium_suspended_routes") == 1);

    fails(at, &by(OPERATOR, "take-over --yes"), 2, "--of-user");
    case.run("acl create u1 read topic:ann-* group:ann-*");
    declare_relay(&case, "u1", "", "ann-to");
    for right in ["describe cluster", "write topic:ann-to", "alter-configs group:ann-from"] {
        fails(at, &by("u1", "take-over ann-from --yes"), 5, "");
        assert!(!case.has_passed("waiting"), "without {right}");
        case.run(&format!("acl create u1 {right}"));
    }
    run_ok(at, &by("u1", "take-over --of-user ann --yes"));
    eventually("the route works", || {
        case.has_passed("waiting") && broker.metric("alluvium_suspended_routes") == 0
    });
}

#[test]
fn a_binding_works_while_one_of_the_last_four_users_who_declared_it_may_use_it() {
    let (broker, target) = start();
    let case = Case::new(&target, "ann", BINDS);
    let mut send = binding(&case);
    case.revoke(Revocation::Denied(BINDS[0]));
    send(&case, "revoked");
    assert_eq!(broker.metric("alluvium_amqp_suspended_total"), 1);
    for right in BINDS.iter() {
        case.run(&format!("acl create * {right}"));
    }
    for user in ["u1", "u2", "u3", "u4", "u5", "u3"] {
        bind(&case, user);
    }
    let routes = case.http(OPERATOR, "GET /v1/routes?kind=binding", Value::Null);
    assert_eq!(each(&routes["routes"], "users"), json!([["u5", "u4", "u3", "u2"]]));
    case.run("acl create u5 all topic:* --deny");
    send(&case, "routed");
    assert_eq!(case.amqp(OPERATOR).drain("ann-to"), "routed");
}

#[test]
fn publishers_get_nacks_only_if_others_depend_on_a_suspended_binding() {
    let (_broker, target) = start();
    let case = Case::new(&target, "ann", &["read topic:exchange/orders", "all topic:@-* topic:exchange/@-*"]);
    let mut operator = case.amqp(OPERATOR);
    operator.exchange("orders", "direct", 0, [("alternate-exchange", "amq.fanout".into())]).unwrap();
    for queue in ["billing", "other", "unrouted"] {
        operator.queue(queue, []);
    }
    operator.bind("unrouted", "amq.fanout", "", []).unwrap();
    operator.bind("other", "orders", "both", []).unwrap();

    let mut ann = case.amqp("ann");
    let unnamed = ann.declare("", DURABLE, []).unwrap().0;
    ann.queue("ann-own", []);
    ann.exchange("ann-own", "fanout", 0, []).unwrap();
    ann.bind(&unnamed, "orders", "unnamed", []).unwrap();
    ann.bind("ann-own", "orders", "named", []).unwrap();
    ann.bind("ann-own", "ann-own", "", []).unwrap();
    let chain = json!({"source": "orders", "destination": "ann-own", "destination_type": "exchange", "routing_key": "chain"});
    case.http("ann", "POST /v1/amqp/bindings", chain);
    let admin = Case::new(&target, "admin", &["all topic:* group:*"]);
    for key in ["billing", "both"] {
        admin.amqp("@").bind("billing", "orders", key, []).unwrap();
    }
    case.run("user delete ann --yes");
    case.run("user delete admin --yes");
    case.run("acl create u2 read topic:* group:mirror");

    operator.select_confirms().unwrap();
    let mut is_confirmed = |key: &str| publish(&mut operator, ["orders", key], key);
    assert_eq!(["billing", "both"].map(&mut is_confirmed), [false; 2]);
    assert_eq!(["unnamed", "named", "chain"].map(&mut is_confirmed), [true; 3]);
    for rights in ["read topic:ann-own", "read topic:* group:*", "all topic:* group:ann-own"] {
        case.run(&format!("acl create u1 {rights}"));
        assert_eq!(["named", "chain"].map(&mut is_confirmed), [false; 2], "{rights}");
        case.run(&format!("acl delete u1 {rights} --yes"));
    }
    let queues = ["billing", "ann-own", unnamed.as_str(), "other", "unrouted"];
    assert_eq!(queues.map(|it| operator.drain(it)), ["", "", "", "both", "unnamed named chain"]);
}

#[test]
fn deleting_a_user_lists_its_routes_and_a_publisher_without_confirms_gets_an_error() {
    let (broker, target) = start();
    let case = Case::new(&target, "ann", BINDS);
    let mut publisher = bind(&case, "ann");
    publisher.queue("other", []);
    publisher.bind("other", "ann-in", "", []).unwrap();

    let as_operator =
        format!("--url {} -X user={OPERATOR} -X password={PASSWORD} -X sasl.mechanism=PLAIN", target.http);
    let preview = run(&target.endpoints.secured, &format!("user delete ann --dry-run {as_operator}"), "");
    assert!(
        preview.stderr.contains("binding route from 'exchange/ann-in' to 'ann-to', of ann"),
        "{}",
        preview.stderr
    );

    // Without credentials, the HTTP port lists nothing.
    let deletion = run(&target.endpoints.open, &format!("user delete ann --yes --url {}", target.http), "");
    assert!(deletion.success && deletion.stderr.contains("cannot list the routes"), "{}", deletion.stderr);

    let fields = [Field::Short(0), Field::Text("ann-in"), Field::Text(""), Field::Bits(0)];
    publisher.write(&[method((60, 40), &fields), header(0, &Properties::default())].concat()).unwrap();
    let (code, reason) = publisher.sync().expect_err("the channel is closed");
    assert!(code == 403 && reason.contains("suspended route"), "{code} {reason}");

    let dropped =
        |queue: &str| case.http(OPERATOR, &format!("GET /v1/queues/{queue}"), Value::Null)["dropped"].take();
    assert_eq!(["ann-to", "other"].map(dropped), [json!({"route_suspended": 1}), json!({})]);
    assert_eq!(case.amqp(OPERATOR).count("other"), 1);
    broker.wait_for_log("their route is suspended");
}

#[test]
fn a_user_who_is_denied_a_queues_topic_or_group_cannot_empty_it() {
    let (_broker, target) = start();
    let case = Case::new(&target, "ann", &["all topic:* group:*"]);
    let mut operator = case.amqp(OPERATOR);
    operator.queue("ann-from", []);
    case.produce("kept");

    let attempts = [
        ("PATCH /v1/groups/ann-from/settings", json!({"share.record.ttl.ms": "1"})),
        ("PATCH /v1/groups/ann-from/settings", json!({"amqp.max.length": "0"})),
        ("POST /v1/queues/ann-from/purge", Value::Null),
        ("DELETE /v1/groups/ann-from", Value::Null),
        ("DELETE /v1/queues/ann-from", Value::Null),
        ("DELETE /v1/topics/ann-from", Value::Null),
    ];
    let as_ann = format!("-X user=ann -X password={PASSWORD} -X sasl.mechanism=PLAIN");
    for resource in ["topic:ann-from", "group:ann-from"] {
        case.run(&format!("acl create ann all {resource} --deny"));

        for (line, body) in &attempts {
            let (status, response) = case.try_http("ann", line, body.clone());
            assert_eq!(status, 403, "{line}, denied {resource}: {response}");
        }
        fails(&target.endpoints.secured, &format!("topic trim ann-from --before end --yes {as_ann}"), 5, "");

        let fields = [Field::Short(0), Field::Text("ann-from"), Field::Bits(0)];
        for (name, id) in [("queue.purge", (50, 30)), ("queue.delete", (50, 40))] {
            let refusal = case.amqp("ann").call(id, &fields).err();
            assert_eq!(refusal.map(|(code, _)| code), Some(403), "{name}, denied {resource}");
        }

        case.run(&format!("acl delete ann all {resource} --deny --yes"));
    }
    assert_eq!(operator.drain("ann-from"), "kept");
}

#[test]
fn routes_to_the_default_exchange_obey_a_denial_on_the_queue_that_a_message_names() {
    let (broker, target) = start();
    let case = Case::new(&target, "ann", &["read,write topic:exchange/* topic:@-*"]);
    let mut operator = case.amqp(OPERATOR);
    for queue in ["open", "closed"] {
        operator.queue(queue, []);
    }
    let mut ann = case.amqp("ann");
    ann.queue("ann-from", [("x-message-ttl", 1.into()), ("x-dead-letter-exchange", "".into())]);
    ann.bind("ann-from", "amq.fanout", "", []).unwrap();
    ann.exchange("ann-in", "fanout", 0, [("alternate-exchange", "".into())]).unwrap();
    case.revoke(Revocation::Denied("write topic:closed"));

    ann.select_confirms().unwrap();
    let routes = [["ann-in", "closed"], ["ann-in", "open"], ["amq.fanout", "closed"], ["amq.fanout", "open"]];
    let confirmed = routes.map(|route| publish(&mut ann, route, route[0]));
    eventually("the other queue gets its messages", || operator.count("open") == 2);
    assert_eq!((confirmed, operator.count("closed")), ([false, true, true, true], 0));
    broker.wait_for_log("the user 'ann' may not write topic:closed");
    case.http(OPERATOR, "POST /v1/routes/take-over?user=ann", Value::Null);
    eventually("the dead letter has waited", || operator.drain("closed") == "amq.fanout");
}

#[test]
#[ignore = ".ci/run long"]
fn a_user_who_cannot_read_a_queue_may_route_its_dead_letters_but_not_to_itself() {
    let (_broker, target) = start();
    let case = Case::new(&target, "ann", &["write topic:@-*", "read group:@-from topic:@-to"]);
    case.http("ann", "PUT /v1/queues/ann-from", json!({}));
    case.run("queue config ann-from share.record.ttl.ms=1");
    case.produce("expired");
    eventually("it is forwarded", || {
        case.http(OPERATOR, "GET /v1/topics/ann-from.dead/records?offset=start", Value::Null)["records"][0]["value"]
            == "expired"
    });
    case.run("topic create ann-to --config errors.deadletterqueue.group.enable=true");
    case.http(
        "ann",
        "PATCH /v1/groups/ann-from/settings",
        json!({"errors.deadletterqueue.topic.name": "ann-to"}),
    );
    let routes = case.http(OPERATOR, "GET /v1/routes?suspended=true", Value::Null);
    assert_eq!(each(&routes["routes"], "destination"), json!(["ann-to"]));
}

#[test]
#[ignore = ".ci/run long"]
fn thousands_of_dead_letters_wait_without_blocking_their_queue_until_the_permission_returns() {
    let (_broker, target) = start();
    let case = Case::new(&target, "ann", TO_QUEUE);
    let mut send = declared(&case);
    case.revoke(Revocation::Removed(TO_QUEUE[0]));
    case.http(OPERATOR, "POST /v1/topics/ann-from/records", vec![json!({"value": "x"}); 5000].into());
    eventually("all have expired", || {
        case.http(OPERATOR, "GET /v1/queues/ann-from", Value::Null)["counts"]["dead_lettered"] == 5000
    });
    case.run("queue config ann-from share.record.ttl.ms=0");
    send(&case, "live");
    let mut operator = case.amqp(OPERATOR);
    assert_eq!((operator.drain("ann-from"), operator.count("ann-to")), ("live".to_owned(), 0));
    case.run("acl create ann write topic:ann-to");
    eventually("all are forwarded", || operator.count("ann-to") == 5000);
}

#[test]
#[ignore = ".ci/run long"]
fn a_running_redrive_ends_with_its_permission() {
    let (_broker, target) = start();
    let case = Case::new(&target, "ann", &["read,write topic:ann-*", "read group:ann-*"]);
    drop(declared(&case));
    case.http(
        OPERATOR,
        "POST /v1/topics/ann-from/records",
        vec![json!({"value": "fifteen letters"}); 1500].into(),
    );
    let mut operator = case.amqp(OPERATOR);
    eventually("all have expired", || operator.count("ann-to") == 1500);
    case.run("queue config ann-from share.record.ttl.ms=0");
    // The redrive then pauses for five seconds after its first 1,000 messages.
    case.run("quota set --for-user ann producer_byte_rate=1000");
    std::thread::scope(|scope| {
        let redrive = scope.spawn(|| case.try_http("ann", "POST /v1/queues/ann-from/redrive", Value::Null).0);
        eventually("it has begun", || operator.count("ann-from") > 0);
        case.revoke(Revocation::Denied("write topic:ann-from"));
        assert_eq!(redrive.join().unwrap(), 403);
    });
    assert_eq!(["ann-from", "ann-to"].map(|it| operator.count(it)), [1000, 500]);
}
