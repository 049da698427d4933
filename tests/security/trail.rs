//! Each change that can lose records, reduce redundancy or lock somebody out leaves one trace, with its user.

use alluvium::protocol::messages::offset_commit::OffsetCommitRequest;
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use super::{Endpoints, PASSWORD, run, run_ok, settings, sqs::Signer, start};
use crate::{
    amqp::client::{AUTO_DELETE, Client, DURABLE, EXCLUSIVE, Field},
    support::{
        broker::{Broker, http_get},
        cluster::{Cluster, StopMode},
        http::send,
        ports::free_addresses,
        wait::{eventually, wait_for},
        wire::Wire,
    },
};

/// The user whose changes the tests follow. ANONYMOUS prepares them.
const ADMIN: &str = "u0";
const HTTP: &str = "http.listen=127.0.0.1:0";
const AMQP: &str = "amqp.listen=127.0.0.1:0";
const QUEUE_PURGE: (u16, u16) = (50, 30);
const QUEUE_DELETE: (u16, u16) = (50, 40);
const NO_ACK: u8 = 2;

fn as_user(user: &str, line: &str) -> String {
    format!("{line} -X user={user} -X password={PASSWORD} -X sasl.mechanism=PLAIN")
}

fn request(base: &str, user: &str, line: &str, body: &str) -> Value {
    let authorization = format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{PASSWORD}")));
    let (status, response) = send(base, line, &[("Authorization", &authorization)], body.as_bytes());
    assert!((200..300).contains(&status), "{line}: {status} {response}");
    response
}

/// The changes in `/v1/events` that `reader` sees, as "ACTION: MESSAGE", oldest first. `user` is `None` for the broker's own.
fn changes(base: &str, reader: &str, user: Option<&str>) -> Vec<String> {
    let response = request(base, reader, "GET /v1/events?kind=change&limit=10000", "");

    let mut changes = Vec::new();
    for event in response["events"].as_array().expect("a list").iter().rev() {
        if event["change"]["user"].as_str() == user {
            let action = event["change"]["action"].as_str().expect("an action");
            changes.push(format!("{action}: {}", event["message"].as_str().expect("a message")));
        }
    }
    changes
}

/// How often the admin port lists the change, and how often the audit log does.
fn local_traces(broker: &Broker, change: &str) -> [usize; 2] {
    let (action, message) = change.split_once(": ").expect("an action");
    let count =
        |text: String| text.lines().filter(|line| line.contains(action) && line.contains(message)).count();
    [count(http_get(&broker.admin, "/events")), count(broker.log())]
}

/// A commit by a client that is not a member of the group.
fn commit(group: &str, topic: &str, offset: i64) -> OffsetCommitRequest {
    let partitions = vec![make!(offset_commit::OffsetCommitRequestPartition { committed_offset: offset })];
    let topics = vec![make!(offset_commit::OffsetCommitRequestTopic { name: topic.into(), partitions })];
    make!(offset_commit::OffsetCommitRequest { group_id: group.into(), topics })
}

fn open_transaction(endpoints: &Endpoints, id: &str, topic: &str, timeout_ms: i32) {
    let mut wire = Wire::open(&endpoints.open);
    let find = make!(find_coordinator::FindCoordinatorRequest { key: id.into(), key_type: 1 });
    eventually("there is a coordinator", || wire.call(&find, 2).error_code == 0);

    let init = make!(init_producer_id::InitProducerIdRequest {
        transactional_id: Some(id.into()),
        transaction_timeout_ms: timeout_ms
    });
    let producer = wait_for(|| Some(wire.call(&init, 1)).filter(|response| response.error_code == 0));
    let topic =
        make!(add_partitions_to_txn::AddPartitionsToTxnTopic { name: topic.into(), partitions: vec![0] });
    let add = make!(add_partitions_to_txn::AddPartitionsToTxnRequest {
        v3_and_below_transactional_id: id.into(),
        v3_and_below_producer_id: producer.producer_id,
        v3_and_below_producer_epoch: producer.producer_epoch,
        v3_and_below_topics: vec![topic]
    });
    wire.call(&add, 3);
}

enum Action<'a> {
    Command(&'a str),
    Http(&'a str, &'a str),
    /// A commit in topic `t` on a connection that does nothing else, as by a consumer that calls `assign()`.
    Commit(i64),
    Amqp((u16, u16)),
    Sqs(&'a str, Value),
}

struct Case<'a> {
    action: Action<'a>,
    /// Without the user.
    traces: &'a [&'a str],
}

fn case<'a>(action: Action<'a>, traces: &'a [&'a str]) -> Case<'a> {
    Case { action, traces }
}

#[test]
#[ignore = ".ci/run long"]
fn each_dangerous_action_leaves_one_trace_with_its_user() {
    use Action::{Amqp, Command, Commit, Http, Sqs};

    let source = Broker::ephemeral();
    run_ok(&source.bootstrap, "topic create copied");
    let (broker, endpoints) = start(&[HTTP, AMQP]);
    let schema = r#"{"schema": "\"string\""}"#;
    for line in [
        "topic create t doomed idle -p 1",
        "produce t 0 1 2 3 4 5 6 7 8 9",
        "produce doomed a b c",
        "user create u0",
        "user create ann",
        "acl create ann read topic:t",
    ] {
        run_ok(&endpoints.open, line);
    }
    let sqs = Signer::of(&broker.http, &endpoints, ADMIN);
    for line in [
        "queue create work --no-dead-letters",
        &format!("mirror create m --from {} --topics copied", source.bootstrap),
    ] {
        run_ok(&endpoints.secured, &as_user(ADMIN, line));
    }
    run_ok(&endpoints.open, "produce work a b c d");
    eventually("the topic is mirrored", || run(&endpoints.open, "topic describe copied", "").success);
    request(&broker.http, ADMIN, "POST /subjects/t-value/versions", schema);
    request(
        &broker.http,
        ADMIN,
        "PUT /v1/users/ann/access-keys/KEY1",
        &json!({"secret": PASSWORD}).to_string(),
    );
    open_transaction(&endpoints, "x", "idle", 600_000);

    let url = sqs.call("CreateQueue", &json!({"QueueName": "s"})).expect("a queue")["QueueUrl"].clone();
    let mut amqp = Client::open_as(&broker.amqp, ADMIN, PASSWORD, "/").expect("a connection");
    amqp.declare("a", DURABLE, []).expect("a queue");
    amqp.publish(["", "a"], "x y");
    eventually("the messages are stored", || amqp.count("a") == 2);

    let cases = [
        case(Command("topic delete doomed --dry-run"), &[]),
        case(Command("topic delete doomed --yes"), &["topic_deleted: deleted topic 'doomed' (3 records)"]),
        case(
            Command("topic trim t --before 1 --yes"),
            &["records_deleted: deleted the records of t-0 before offset 1 (1 record)"],
        ),
        case(Command("topic trim t --before 1 --yes"), &[]),
        case(
            Http("POST /v1/topics/t/trim", r#"{"before": "3"}"#),
            &["records_deleted: deleted the records of t-0 before offset 3 (2 records)"],
        ),
        case(Command("topic config set t retention.ms=90000000 --dry-run"), &[]),
        case(
            Command("topic config set t retention.ms=90000000"),
            &[
                "settings_changed: changed the settings of topic 't': retention.ms from the default to '90000000'",
            ],
        ),
        case(Command("topic config set t retention.ms=90000000"), &[]),
        case(
            Http("PATCH /v1/topics/t/settings", r#"{"retention.ms": null}"#),
            &[
                "settings_changed: changed the settings of topic 't': retention.ms from '90000000' to the default",
            ],
        ),
        case(
            Command("cluster config set log.retention.ms=80000000"),
            &[
                "settings_changed: changed the settings of all brokers: log.retention.ms from the default to '80000000'",
            ],
        ),
        case(
            Command("queue config work share.delivery.count.limit=3"),
            &[
                "settings_changed: changed the settings of group 'work': share.delivery.count.limit from '5' to '3'",
            ],
        ),
        case(Commit(4), &[]),
        case(Commit(6), &[]),
        case(
            Commit(5),
            &["offsets_rewound: moved the offsets of group 'g' in topic 't': partition 0 from 6 to 5"],
        ),
        case(Command("group seek g --to end --dry-run"), &[]),
        case(
            Command("group seek g --to end"),
            &[
                "offsets_reset: moved the offsets of group 'g' in topic 't': partition 0 from 5 to 10 (5 records)",
            ],
        ),
        case(
            Http("POST /v1/groups/g/seek", r#"{"topic": "t", "to": "start"}"#),
            &["offsets_reset: moved the offsets of group 'g' in topic 't': partition 0 from 10 to 3"],
        ),
        case(
            Command("group delete-offsets g --topics t --yes"),
            &["offsets_deleted: deleted the offsets of group 'g' in topic 't', partitions 0"],
        ),
        case(Commit(7), &[]),
        case(Command("group delete g --yes"), &["group_deleted: deleted group 'g' with its offsets"]),
        case(
            Command("queue seek shared t --to 4 --create"),
            &["offsets_reset: moved the offsets of group 'shared' in topic 't': partition 0 to 4"],
        ),
        case(
            Command("queue seek shared t --to end"),
            &[
                "offsets_reset: moved the offsets of group 'shared' in topic 't': partition 0 from 4 to 10 (6 records)",
            ],
        ),
        case(Command("queue purge work --yes"), &["queue_purged: purged queue 'work' (4 records)"]),
        case(
            Command("queue delete work --yes"),
            &["queue_deleted: deleted queue 'work'", "topic_deleted: deleted topic 'work' (4 records)"],
        ),
        case(Amqp(QUEUE_PURGE), &["queue_purged: purged AMQP queue 'a' in vhost '/' (2 records)"]),
        case(Amqp(QUEUE_DELETE), &["queue_deleted: deleted AMQP queue 'a' in vhost '/' (0 records)"]),
        case(
            Sqs(
                "SetQueueAttributes",
                json!({"QueueUrl": url, "Attributes": {"MessageRetentionPeriod": "60"}}),
            ),
            &[
                "settings_changed: changed the attributes of SQS queue 's': share.record.ttl.ms from the default to '60000'",
            ],
        ),
        case(Sqs("PurgeQueue", json!({"QueueUrl": url})), &["queue_purged: purged SQS queue 's'"]),
        case(
            Sqs("DeleteQueue", json!({"QueueUrl": url})),
            &["queue_deleted: deleted SQS queue 's'", "topic_deleted: deleted topic 's' (0 records)"],
        ),
        case(
            Command("transaction abort x --yes"),
            &["transaction_aborted: aborted the transaction of 'x' by fencing its producer"],
        ),
        case(
            Command("schema delete t-value --yes"),
            &["schema_deleted: soft-deleted subject 't-value', versions 1"],
        ),
        case(
            Command("mirror failover m --yes"),
            &["mirror_failed_over: failed over topic 'copied' of mirror 'm'"],
        ),
        case(Command("mirror delete m"), &["mirror_deleted: deleted mirror 'm'"]),
        case(
            Command("quota set producer_byte_rate=1000000 --for-user ann"),
            &["quotas_changed: changed quotas: user=ann producer_byte_rate=1000000"],
        ),
        case(Command("acl create ann write topic:t"), &[]),
        case(
            Command("acl create ann write topic:t --deny"),
            &["deny_acl_created: created the ACL 'deny User:ann write topic:t'"],
        ),
        case(
            Command("acl delete ann read topic:t --yes"),
            &["acl_deleted: deleted the ACL 'allow User:ann read topic:t'"],
        ),
        case(
            Command("user key delete KEY1 --yes"),
            &["access_key_deleted: deleted the access key KEY1 of user 'ann'"],
        ),
        case(
            Command("user create ann --replace"),
            &[
                "password_changed: changed the SCRAM-SHA-256 password of user 'ann'",
                "password_changed: changed the SCRAM-SHA-512 password of user 'ann'",
            ],
        ),
        case(
            Command("user delete ann --yes"),
            &[
                "acl_deleted: deleted the ACL 'allow User:ann write topic:t'",
                "password_deleted: deleted one of the passwords of user 'ann'",
                "user_deleted: deleted user 'ann'",
            ],
        ),
    ];

    let mut failures = Vec::new();
    let mut known = changes(&broker.http, ADMIN, Some(ADMIN)).len();
    for (number, Case { action, traces }) in cases.into_iter().enumerate() {
        match action {
            Command(line) => _ = run_ok(&endpoints.secured, &as_user(ADMIN, line)),
            Http(line, body) => _ = request(&broker.http, ADMIN, line, body),
            Commit(offset) => {
                let response = endpoints.connect_as(ADMIN).call(&commit("g", "t", offset), 8);
                assert_eq!(response.topics[0].partitions[0].error_code, 0);
            }
            Amqp(method) => {
                _ = amqp.call(method, &[Field::Short(0), Field::Text("a"), Field::Bits(0)]).expect("a reply")
            }
            Sqs(name, body) => _ = sqs.call(name, &body).expect("a response"),
        }

        let mut found = changes(&broker.http, ADMIN, Some(ADMIN)).split_off(known);
        known += found.len();
        found.sort();
        let expected: Vec<String> =
            traces.iter().map(|trace| trace.replacen(": ", ": user 'u0' ", 1)).collect();
        if found != expected {
            failures.push(format!("case {number}: {found:#?} instead of {expected:#?}"));
        }
        for change in found {
            eventually(&format!("one trace of {change}"), || local_traces(&broker, &change) == [1, 1]);
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(!(http_get(&broker.admin, "/events") + &broker.log()).contains(PASSWORD));
}

#[test]
#[ignore = ".ci/run long"]
fn the_brokers_own_deletions_leave_a_trace_with_their_reason() {
    let (broker, endpoints) = start(&[HTTP, AMQP, "offsets.retention.check.interval.ms=100"]);
    run_ok(&endpoints.open, "topic create t");
    open_transaction(&endpoints, "x", "t", 1_000);

    let connect = || Client::open_as(&broker.amqp, ADMIN, PASSWORD, "/").expect("a connection");
    let mut amqp = connect();
    amqp.declare("empty", EXCLUSIVE, []).expect("a queue");
    amqp.declare("exclusive", EXCLUSIVE, []).expect("a queue");
    amqp.declare("automatic", AUTO_DELETE, []).expect("a queue");
    amqp.declare("short", DURABLE, [("x-message-ttl", 1.into())]).expect("a queue");
    amqp.declare("expiring", DURABLE, [("x-expires", 3_000.into())]).expect("a queue");
    amqp.publish(["", "expiring"], "a b c");
    amqp.publish(["", "exclusive"], "a b");
    amqp.publish(["", "short"], "a");
    eventually("the messages are stored", || amqp.count("exclusive") == 2);
    amqp.consume("automatic", NO_ACK).expect("a consumer");
    amqp.close().expect("the end");

    let mut wire = Wire::open(&endpoints.open);
    let brief = OffsetCommitRequest { retention_time_ms: 1, ..commit("g", "t", 0) };
    eventually("the offset is committed", || wire.call(&brief, 4).topics[0].partitions[0].error_code == 0);

    let expected = [
        "messages_dropped: broker 1 dropped messages of queue 'short' (1 record): their time to live ended",
        "offsets_deleted: broker 1 deleted offsets of group 'g' (partitions: 1): they have expired (offsets.retention.minutes)",
        "queue_deleted: broker 1 deleted AMQP queue 'exclusive' in vhost '/' (2 records): it is exclusive, and its connection has closed",
        "queue_deleted: broker 1 deleted AMQP queue 'expiring' in vhost '/' (3 records): it has expired (x-expires)",
        "transaction_aborted: broker 1 aborted the transaction of 'x': it has timed out (transaction.timeout.ms)",
    ];
    for change in expected {
        eventually(change, || local_traces(&broker, change) == [1, 1]);
    }

    // On a busy machine, an empty queue may be listed because its messages could not be counted in time.
    let mut found = changes(&broker.http, ADMIN, None);
    found.retain(|change| !change.contains("'/': it is"));
    found.sort();
    assert_eq!(found, expected);
}

#[test]
fn a_change_is_shown_only_to_those_who_may_describe_its_resource() {
    let (broker, endpoints) = start(&[HTTP]);
    for line in [
        "topic create open secret",
        "topic config set open retention.ms=90000000",
        "topic config set secret retention.ms=90000000",
        "group seek g --to end --topics secret --create",
        "acl create u1 describe topic:open group:g",
        "acl create u2 describe,describe-configs topic:open",
        "acl create u3 read topic:secret --deny",
    ] {
        run_ok(&endpoints.open, line);
    }

    let seen_by = |reader| changes(&broker.http, reader, Some("ANONYMOUS"));
    let without_values = "settings_changed: user 'ANONYMOUS' changed the settings of topic 'open'";
    assert_eq!(seen_by(ADMIN).len(), 4);
    assert_eq!(seen_by("u1"), [without_values]);
    assert_eq!(seen_by("u2"), [format!("{without_values}: retention.ms from the default to '90000000'")]);
    assert_eq!(seen_by("u3"), [""; 0]);
}

#[test]
fn without_an_authorizer_a_deletion_is_logged_and_outlasts_a_flood_of_other_changes() {
    const KEPT: usize = 200;

    let broker = Broker::ephemeral();
    run_ok(&broker.bootstrap, "topic create doomed t");
    run_ok(&broker.bootstrap, "topic delete doomed --yes");
    run_ok(&broker.bootstrap, "group seek g --to end --topics t --create");

    let mut tool = Wire::open_as(&broker.bootstrap, "adminclient-1");
    for offset in (1..).take(KEPT + 10) {
        assert_eq!(tool.call(&commit("g", "t", offset), 8).topics[0].partitions[0].error_code, 0);
    }

    let found = changes(&broker.http, ADMIN, Some("ANONYMOUS"));
    assert_eq!(found.len(), KEPT + 1);
    assert_eq!(found[0], "topic_deleted: user 'ANONYMOUS' deleted topic 'doomed' (0 records)");
    eventually("the deletion is logged", || local_traces(&broker, &found[0]) == [1, 1]);
}

#[test]
fn a_deletion_that_outlasts_its_request_leaves_a_trace() {
    let broker = Broker::ephemeral();
    run_ok(&broker.bootstrap, "topic create t -p 1");
    run_ok(&broker.bootstrap, "produce t a b c");

    let partitions = vec![make!(delete_records::DeleteRecordsPartition { offset: 2 })];
    let topics = vec![make!(delete_records::DeleteRecordsTopic { name: "t".into(), partitions })];
    Wire::open(&broker.bootstrap)
        .call(&make!(delete_records::DeleteRecordsRequest { topics, timeout_ms: 0 }), 2);

    let change = "records_deleted: user 'ANONYMOUS' deleted the records of t-0 before offset 2 (2 records)";
    eventually(change, || local_traces(&broker, change) == [1, 1]);
}

#[test]
#[ignore = ".ci/run long"]
fn a_forwarded_change_leaves_one_trace_with_its_user_which_outlives_its_node() {
    let secured = free_addresses(3);
    let mut cluster = Cluster::start(&mut Vec::new);
    let open = cluster.bootstrap.clone();
    let start_node = |cluster: &mut Cluster, at: usize| {
        let mut arguments =
            vec!["--listen".to_owned(), format!("PLAINTEXT://{},SASL_PLAINTEXT://{}", open[at], secured[at])];
        let own =
            [HTTP, "replica.moves.disk.max.percent=100", "replica.moves.enable=false"].map(str::to_owned);
        arguments.extend(settings().into_iter().chain(own).map(|setting| format!("--set={setting}")));
        cluster.start_all(&mut || arguments.clone());
    };
    for at in 0..3 {
        cluster.end(at, StopMode::Stopped);
        start_node(&mut cluster, at);
    }
    let url = |cluster: &Cluster, at: usize| cluster.nodes[at].as_ref().expect("a node").http.clone();
    let brokers = cluster.brokers();
    run_ok(&brokers, "cluster health --wait");
    run_ok(&brokers, "topic create t d0 d1 d2 pair -p 1 --replication-factor 3");
    run_ok(&brokers, "produce t 0 1 2 3");
    run_ok(&brokers, "group seek g --to start --topics t --create");

    // Whichever node is the controller, the leader or the coordinator, the other two forward.
    let mut expected = Vec::new();
    for at in 0..3 {
        let call = |line: &str, body: Value| request(&url(&cluster, at), ADMIN, line, &body.to_string());
        let next = at + 1;
        call(&format!("DELETE /v1/topics/d{at}"), json!({}));
        call("PATCH /v1/topics/t/settings", json!({"retention.ms": format!("{next}00000000")}));
        call("POST /v1/groups/g/seek", json!({"topic": "t", "to": next.to_string()}));
        call("POST /v1/topics/t/trim", json!({"before": next.to_string()}));
        expected.extend([
            format!("deleted topic 'd{at}'"),
            format!("to '{next}00000000'"),
            format!("partition 0 from {at} to {next} (1 record)"),
            format!("of t-0 before offset {next} (1 record)"),
        ]);
    }

    let command = |line: &str| run(&secured[0], &as_user(ADMIN, line), "");
    for (line, trace) in [
        ("cluster reassign pair 0:1,3", "reassigned partitions of topic 'pair': 0 from"),
        ("cluster maintenance on 2", "put broker 2 into maintenance"),
        ("cluster maintenance off 2", "returned broker 2 to service"),
    ] {
        eventually(line, || command(line).success);
        expected.push(trace.to_owned());
        eventually("no replica moves", || !run_ok(&brokers, "cluster moves").contains("pair"));
    }

    let has_each_once = |base: &str, expected: &[String]| {
        let found = changes(base, ADMIN, Some(ADMIN));
        found.len() == expected.len()
            && expected.iter().all(|text| found.iter().any(|change| change.contains(text)))
    };
    for at in 0..3 {
        eventually("each node lists each change once", || has_each_once(&url(&cluster, at), &expected));
    }
    for change in changes(&url(&cluster, 0), ADMIN, Some(ADMIN)) {
        let mut traces: Vec<_> =
            cluster.nodes.iter().flatten().map(|node| local_traces(node, &change)).collect();
        traces.sort_unstable();
        assert_eq!(traces, [[0, 0], [0, 0], [1, 1]], "{change}");
    }

    cluster.end(2, StopMode::Killed);
    eventually("the partition is recovered", || command("cluster recover pair --yes").success);
    expected.push("held an unclean election in topic 'pair': partition 0 continues on broker 1".to_owned());

    start_node(&mut cluster, 2);
    eventually("a restarted node lists each change once", || has_each_once(&url(&cluster, 2), &expected));
}
